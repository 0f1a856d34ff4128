//! Access control in the catalogue (I-13). The certificate identifies the principal. A node may act
//! only for itself, a client may do what it is granted, and an admin may do everything.
//!
//! A client without a grant gets the same answer whether or not a table exists. The one exception
//! is that creating a table reveals whether its name is taken, to those who may create it.

use std::collections::BTreeMap;

use mneme_net::Role;
use mneme_proto::bundle::{BundleEdit, BundleName};
use mneme_proto::control::{CatalogueRequest, Change, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::ids::{NodeId, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::TenantRequest;

use crate::service::bundles;
use crate::service::caller::Caller;
use crate::state::State;
use crate::state::record::TableRecord;

/// A request's name in metrics and refusals.
pub(super) fn word(request: &CatalogueRequest) -> &'static str {
    match request {
        CatalogueRequest::Hello => "hello",
        CatalogueRequest::Register(_) => "register",
        CatalogueRequest::Heartbeat { .. } => "heartbeat",
        CatalogueRequest::Report { .. } => "report",
        CatalogueRequest::TakeGenerations { .. } => "take_generations",
        CatalogueRequest::NodeTables { .. } => "node_tables",
        CatalogueRequest::CreateTable { .. } => "create_table",
        CatalogueRequest::DropTable { .. } => "drop_table",
        CatalogueRequest::ResetTable { .. } => "reset_table",
        CatalogueRequest::BeginLoad { .. } => "begin_load",
        CatalogueRequest::Publish { .. } | CatalogueRequest::PublishAll(_) => "publish",
        CatalogueRequest::NoteVersion { .. } => "note_version",
        CatalogueRequest::ListTables => "list_tables",
        CatalogueRequest::GetMap { .. } | CatalogueRequest::UpdateMaps(_) => "get_map",
        CatalogueRequest::Watch { .. } | CatalogueRequest::WatchTables { .. } => "watch",
        CatalogueRequest::Status => "status",
        CatalogueRequest::Versions { .. } => "versions",
        CatalogueRequest::SetTable { .. } => "set_table",
        CatalogueRequest::Grant { .. } => "grant",
        CatalogueRequest::Grants { .. } => "grants",
        CatalogueRequest::Join { .. } => "join",
        CatalogueRequest::AddMember { .. } => "add_member",
        CatalogueRequest::RemoveMember { .. } => "remove_member",
        CatalogueRequest::Members | CatalogueRequest::Answering => "list_members",
        CatalogueRequest::Remember(_) | CatalogueRequest::RememberWithLineage(_) => "remember",
        CatalogueRequest::Rebuild { .. } | CatalogueRequest::RebuildFrom { .. } => "rebuild",
        CatalogueRequest::Revoke(_) => "revoke_certificates",
        CatalogueRequest::Unrevoke { .. } => "unrevoke_certificates",
        CatalogueRequest::Revocations => "list_revoked_certificates",
        CatalogueRequest::ReleasePrevious { .. } => "release_previous",
        CatalogueRequest::RestoreMutable { .. } => "restore_mutable",
        CatalogueRequest::ReleaseMutable { .. } => "release_mutable",
        CatalogueRequest::RemoveNode { .. } => "remove_node",
        CatalogueRequest::NodeState { .. } => "node_state",
        CatalogueRequest::ReportPositions { .. } => "report_positions",
        CatalogueRequest::RenameNode { .. } => "rename_node",
        CatalogueRequest::ReplaceLostShards { .. } => "replace_lost_shards",
        CatalogueRequest::RemoveCopies { .. } => "remove_copies",
        CatalogueRequest::ListCopies => "list_copies",
        CatalogueRequest::ChangeRepository(_) => "change_repositories",
        CatalogueRequest::ListRepositories => "list_repositories",
        CatalogueRequest::SetReadOnly { .. } => "set_read_only",
        CatalogueRequest::ListReadOnly => "list_read_only",
        CatalogueRequest::FinishMoves { .. } => "finish_moves",
        CatalogueRequest::NodeStops { .. } => "node_stops",
        CatalogueRequest::AnnounceMember { .. } => "announce_member",
        CatalogueRequest::Maintain(_) | CatalogueRequest::EvenPrimaries(_) => {
            "maintain_the_cluster"
        }
        CatalogueRequest::ListMoves { .. } => "list_moves",
        CatalogueRequest::Stoppable { .. } => "check_a_stop",
        CatalogueRequest::ListRemovedCopies { .. } => "list_removed_copies",
        CatalogueRequest::RestoreRemovedCopies { .. } => "restore_removed_copies",
        CatalogueRequest::Tenant(TenantRequest::Edit(_)) => "change_tenants",
        CatalogueRequest::Tenant(TenantRequest::List) => "list_tenants",
        CatalogueRequest::Tenant(TenantRequest::CheckRoom { .. }) => "check_a_quota",
        CatalogueRequest::Tenant(TenantRequest::CheckMemory { .. }) => "check_memory",
        CatalogueRequest::Tenant(TenantRequest::Claim { .. }) => "claim_a_quota",
        CatalogueRequest::Following(_) => "follow",
        CatalogueRequest::Refuses { .. } => "refuse_the_catalogue",
        CatalogueRequest::RejoinNode { .. } => "rejoin_node",
        CatalogueRequest::Backup => "back_up_the_catalogue",
        CatalogueRequest::Health => "health",
        CatalogueRequest::NoteExport { .. } => "note_export",
        CatalogueRequest::NoteSnapshot(_) => "note_snapshot",
        CatalogueRequest::LastSnapshot { .. } => "last_snapshot",
        CatalogueRequest::Erase(_) => "erase",
        CatalogueRequest::DroppedErasure(_) => "dropped_erasure",
        CatalogueRequest::EditBundle(_) => "edit_bundle",
        CatalogueRequest::ReadBundles(_) => "read_bundles",
    }
}

/// Whether a request must be deduplicated, so that it takes effect once however often it is
/// retried.
pub(super) const fn takes_effect_once(request: &CatalogueRequest) -> bool {
    matches!(
        request,
        CatalogueRequest::DropTable { .. }
            | CatalogueRequest::ResetTable { .. }
            | CatalogueRequest::BeginLoad { .. }
            | CatalogueRequest::Publish { .. }
            | CatalogueRequest::PublishAll(_)
            | CatalogueRequest::NoteVersion { .. }
            | CatalogueRequest::EditBundle(_)
            | CatalogueRequest::Erase(_)
            | CatalogueRequest::SetTable { .. }
            | CatalogueRequest::Grant { .. }
            | CatalogueRequest::Rebuild { .. }
            | CatalogueRequest::RebuildFrom { .. }
            | CatalogueRequest::RejoinNode { .. }
            | CatalogueRequest::ReleasePrevious { .. }
            | CatalogueRequest::RestoreMutable { .. }
            | CatalogueRequest::ReleaseMutable { .. }
            | CatalogueRequest::RemoveNode { .. }
            | CatalogueRequest::RenameNode { .. }
            | CatalogueRequest::ReplaceLostShards { .. }
            | CatalogueRequest::ChangeRepository(_)
            | CatalogueRequest::SetReadOnly { .. }
            | CatalogueRequest::Maintain(_)
            | CatalogueRequest::EvenPrimaries(_)
            | CatalogueRequest::RestoreRemovedCopies { .. }
            | CatalogueRequest::Revoke(_)
            | CatalogueRequest::Unrevoke { .. }
            | CatalogueRequest::Tenant(TenantRequest::Edit(_))
    )
}

/// Who may ask a request.
enum Rule<'a> {
    /// Every principal. The answer is filtered to what the principal may read.
    Anyone,
    /// Whoever may create the table of this tenant and name.
    Creators(&'a str, &'a str),
    /// Whoever may create the table of this tenant and name, or may write it.
    Writers(&'a str, &'a str),
    /// Principals with one of these roles.
    Roles(&'static [Role]),
    /// The node of this name.
    NodeNamed(&'a str),
    /// The node with this id.
    Node(NodeId),
    /// Principals with at least this level for the table.
    Table(&'a mut TableRef, Level),
    /// Whoever may load a new version of the table.
    NewVersion(&'a mut TableRef),
    /// Whoever may publish a version of each of these tables.
    Publish(Vec<TableId>),
    /// Whoever may make this edit of the bundle.
    Bundle(&'a BundleName, &'a BundleEdit),
}

const ADMINS: Rule<'_> = Rule::Roles(&[Role::Admin]);

/// The rule for a request. The match is exhaustive, so a new request without a rule does not
/// compile.
fn rule(request: &mut CatalogueRequest) -> Rule<'_> {
    use CatalogueRequest as Ask;
    match request {
        Ask::Hello
        | Ask::ListTables
        | Ask::ListCopies
        | Ask::ListMoves {
            with_rebalance: false,
        }
        | Ask::Watch { .. }
        | Ask::Status => Rule::Anyone,
        Ask::ListRepositories | Ask::ListReadOnly => Rule::Anyone,
        Ask::Health | Ask::NoteSnapshot(_) => Rule::Anyone,
        Ask::WatchTables { .. } | Ask::UpdateMaps(_) | Ask::ReadBundles(_) => Rule::Anyone,
        Ask::EditBundle(edit) => match &edit.1 {
            BundleEdit::Restore(_) => ADMINS,
            other => Rule::Bundle(&edit.0, other),
        },
        Ask::Following(_) => Rule::Roles(&[Role::Node]),
        Ask::Refuses { name, .. } => Rule::NodeNamed(name),
        Ask::RememberWithLineage(told) => Rule::NodeNamed(&told.0.entry.name),
        Ask::RejoinNode { .. } | Ask::Backup | Ask::RebuildFrom { .. } => ADMINS,
        Ask::ChangeRepository(_) | Ask::SetReadOnly { .. } | Ask::ListMoves { .. } => ADMINS,
        Ask::Register(registration) => Rule::NodeNamed(&registration.name),
        Ask::Remember(records) => Rule::NodeNamed(&records.entry.name),
        Ask::Heartbeat { node, .. }
        | Ask::Report { node, .. }
        | Ask::ReportPositions { node, .. }
        | Ask::RemoveCopies { node, .. }
        | Ask::FinishMoves { node, .. }
        | Ask::NodeStops { node, .. }
        | Ask::TakeGenerations { node, .. }
        | Ask::NodeTables { node, .. } => Rule::Node(*node),
        Ask::CreateTable { spec, .. } => Rule::Creators(&spec.tenant, &spec.name),
        Ask::DroppedErasure(table) => Rule::Creators(&table.0, &table.1),
        Ask::Tenant(request) => match request {
            TenantRequest::Edit(_) => ADMINS,
            TenantRequest::List => Rule::Anyone,
            TenantRequest::CheckRoom { tenant, table, .. }
            | TenantRequest::CheckMemory { tenant, table, .. } => Rule::Writers(tenant, table),
            TenantRequest::Claim { node, .. } => Rule::Node(*node),
        },
        Ask::Join { .. } | Ask::AnnounceMember { .. } => Rule::Roles(&[Role::Catalogue]),
        Ask::AddMember { .. } => Rule::Roles(&[Role::Admin, Role::Catalogue]),
        Ask::RemoveMember { .. }
        | Ask::RemoveNode { .. }
        | Ask::RenameNode { .. }
        | Ask::Maintain(_)
        | Ask::EvenPrimaries(_)
        | Ask::Stoppable { .. }
        | Ask::Members
        | Ask::Answering
        | Ask::Rebuild { .. }
        | Ask::Revoke(_)
        | Ask::Unrevoke { .. } => ADMINS,
        Ask::Revocations | Ask::NodeState { .. } => Rule::Roles(&[Role::Admin, Role::Node]),
        Ask::GetMap { table } | Ask::Versions { table } => Rule::Table(table, Level::Read),
        Ask::NoteExport { table } | Ask::LastSnapshot { table } => Rule::Table(table, Level::Read),
        Ask::BeginLoad { table, .. } | Ask::ReleasePrevious { table } => Rule::NewVersion(table),
        Ask::Publish { table, .. } | Ask::NoteVersion { table, .. } => Rule::Publish(vec![*table]),
        Ask::PublishAll(all) => Rule::Publish(all.iter().map(|switch| switch.table).collect()),
        Ask::Erase(erase) => Rule::Table(&mut erase.0, Level::Admin),
        Ask::DropTable { table }
        | Ask::SetTable { table, .. }
        | Ask::ResetTable { table, .. }
        | Ask::RestoreMutable { table }
        | Ask::ReleaseMutable { table }
        | Ask::ReplaceLostShards { table }
        | Ask::ListRemovedCopies { table }
        | Ask::RestoreRemovedCopies { table, .. }
        | Ask::Grant { table, .. }
        | Ask::Grants { table } => Rule::Table(table, Level::Admin),
    }
}

/// A principal's access level for a table. Nodes and catalogue members may read; they change a
/// table only through their reports.
pub(super) fn level(peer: &Caller, table: &TableRecord, state: &State) -> Option<Level> {
    level_by(peer, &table.spec.tenant, &table.grants, state)
}

/// A principal's access level for any object of `tenant` that has these grants.
pub(super) fn level_by(
    peer: &Caller,
    tenant: &str,
    grants: &BTreeMap<String, Level>,
    state: &State,
) -> Option<Level> {
    match peer.role {
        Role::Admin => Some(Level::Admin),
        Role::Node | Role::Catalogue => Some(Level::Read),
        Role::Client if administers(peer, tenant, state) => Some(Level::Admin),
        Role::Client => {
            let granted = |name: &String| grants.get(name).copied();
            peer.grantees.iter().filter_map(granted).max()
        }
    }
}

fn administers(peer: &Caller, tenant: &str, state: &State) -> bool {
    let record = state.tenant(tenant);
    record.is_some_and(|record| record.has_admin(peer.grantee()))
}

/// Checks that `peer` may create tables in `tenant`. A client whose certificate names a tenant may
/// do so only there. Other clients may in tenants that they administer or that nobody has created.
pub(super) fn may_create(peer: &Caller, tenant: &str, state: &State) -> Result<(), Refusal> {
    let why = match (peer.role, peer.tenant.as_deref()) {
        (Role::Admin, _) => return Ok(()),
        (Role::Node | Role::Catalogue, _) => return Err(denied(peer, "create_table")),
        (Role::Client, Some(own)) if own == tenant => return state.check_tenant(own),
        (Role::Client, Some(own)) => format!("its certificate is of tenant '{own}'"),
        (Role::Client, None) => {
            let is_closed = state.tenant(tenant).is_some_and(|t| t.is_closed);
            if !is_closed || administers(peer, tenant, state) {
                return Ok(());
            }
            format!("this needs a certificate from `mneme cert issue NAME --tenant {tenant}`")
        }
    };
    let action = format!("create tables in tenant '{tenant}': {why}");
    Err(Refusal::permission_denied(peer.to_string(), action))
}

/// Whether a principal may read a table, and so see it in lists.
pub(super) fn may_read(peer: &Caller, table: &TableRecord, state: &State) -> bool {
    level(peer, table, state).is_some()
}

fn may_read_id(peer: &Caller, id: TableId, state: &State) -> bool {
    let table = state.table(&TableRef::Id(id));
    table.is_ok_and(|table| may_read(peer, table, state))
}

/// Whether a principal is told of a change. A dropped table has no grants left, so clients learn of
/// the drop from its nodes when they ask for its rows.
pub(super) fn may_watch(peer: &Caller, change: &Change, state: &State) -> bool {
    match change {
        Change::Table(id) => may_read_id(peer, *id, state),
        Change::Dropped(_) => peer.role != Role::Client,
        Change::Node(_) => true,
    }
}

/// Checks that `peer` may send `request`, before any of it is executed. A table name in the request
/// is replaced by the table's id, so that the request acts on the table that was checked even if
/// the name passes to another table meanwhile.
///
/// # Errors
/// [`Refusal::PermissionDenied`] if the principal's role or name does not allow the request;
/// [`Refusal::NotPermitted`] without a sufficient grant; [`Refusal::UnknownTable`].
pub(super) fn check(
    peer: &Caller,
    request: &mut CatalogueRequest,
    state: &State,
) -> Result<(), Refusal> {
    if let CatalogueRequest::PublishAll(all) = request {
        // A refusal must say nothing about the tables of others (I-13).
        for switch in all {
            switch
                .erasures
                .retain(|known| may_read_id(peer, known.table, state));
        }
    }
    let action = word(request);
    let allowed = match rule(request) {
        Rule::Anyone => true,
        Rule::Creators(tenant, name) => return bundles::check_creator(peer, tenant, name, state),
        Rule::Bundle(name, edit) => return bundles::check_edit(peer, name, edit, state),
        Rule::Writers(tenant, _) if may_create(peer, tenant, state).is_ok() => true,
        Rule::Writers(tenant, name) => {
            if bundles::check_creator(peer, tenant, name, state).is_ok() {
                return Ok(());
            }
            let tenant = tenant.into();
            let name = name.into();
            let table = TableRef::Name { tenant, name };
            return permitted(peer, &table, Level::Write, action, state).map(drop);
        }
        Rule::Roles(roles) => roles.contains(&peer.role),
        Rule::NodeNamed(name) => peer.role == Role::Node && peer.name == name,
        Rule::Node(node) => {
            // An unknown node passes here and is refused later, by the check of its incarnation.
            let name = state.node(node).map(|n| n.entry.name.as_str());
            peer.role == Role::Node && name.is_none_or(|name| name == peer.name)
        }
        Rule::Table(table, needs) => {
            *table = TableRef::Id(permitted(peer, table, needs, action, state)?);
            true
        }
        Rule::NewVersion(table) => {
            *table = TableRef::Id(may_replace(peer, table, action, state)?);
            true
        }
        Rule::Publish(tables) => {
            for table in &tables {
                may_replace(peer, &TableRef::Id(*table), action, state)?;
            }
            !tables.is_empty()
        }
    };
    if allowed {
        return Ok(());
    }
    Err(denied(peer, action))
}

fn denied(peer: &Caller, action: &str) -> Refusal {
    Refusal::permission_denied(peer.to_string(), action.replace('_', " "))
}

/// Returns the table's id if the principal has the level `needs` for it.
fn permitted(
    peer: &Caller,
    table: &TableRef,
    needs: Level,
    action: &str,
    state: &State,
) -> Result<TableId, Refusal> {
    let found = state.table(table);
    let has = found.as_ref().ok().and_then(|r| level(peer, r, state));
    match found {
        Ok(record) if has >= Some(needs) => return Ok(record.id),
        Err(unknown) if peer.role != Role::Client => return Err(unknown),
        _ if peer.role != Role::Client => return Err(denied(peer, action)),
        _ => {}
    }
    // Only a principal that may list the table is told its name.
    let named = found.ok().filter(|_| has.is_some());
    Err(Refusal::NotPermitted {
        principal: peer.recorded().name,
        table: named.map_or_else(|| table.to_string(), |record| record.spec.name.clone()),
        needs,
        has,
    })
}

/// Returns the table's id if `peer` may replace the table's rows with a sealed version. Loads and
/// rollbacks normally need write access. A mutable table needs admin access, because its first
/// version ends pushes for everybody. The load is checked as well as the publish, so that nobody
/// uploads rows that will be refused.
fn may_replace(
    peer: &Caller,
    table: &TableRef,
    action: &str,
    state: &State,
) -> Result<TableId, Refusal> {
    let id = permitted(peer, table, Level::Write, action, state)?;
    let table = TableRef::Id(id);
    if state.table(&table)?.takes_pushes() {
        permitted(peer, &table, Level::Admin, action, state)?;
    }
    Ok(id)
}

/// Checks the table that a creation returns. A retry gets the table that the first attempt created,
/// so the caller must still be allowed to read it, and its name must be the requested one.
///
/// # Errors
/// [`Refusal::NotPermitted`]; [`Refusal::Conflict`] if the request's number was used to create
/// another table.
pub(super) fn check_made(
    peer: &Caller,
    table: TableId,
    (tenant, name): &(String, String),
    state: &State,
) -> Result<(), Refusal> {
    let table = TableRef::Id(table);
    permitted(peer, &table, Level::Read, "create_table", state)?;
    let spec = &state.table(&table)?.spec;
    if (&spec.tenant, &spec.name) == (tenant, name) {
        return Ok(());
    }
    let what = format!("the request to create table '{tenant}/{name}'");
    let other = spec.full_name();
    let why = format!("its request number has already created table '{other}': use another number");
    Err(Refusal::conflict(what, why))
}

/// One request of every kind.
#[cfg(test)]
#[path = "../../../proto/tests/api/samples/mod.rs"]
mod samples;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::registration;

    fn principal(role: Role, name: &str) -> Caller {
        let name = name.into();
        Caller::new(mneme_net::Principal { role, name }, None)
    }

    /// I-13: nobody speaks for a node but the node, and only clients change tables.
    #[test]
    fn roles_and_names_are_checked() {
        let state = State::default();
        let register = CatalogueRequest::Register(registration("n1", vec![]));
        let heartbeat = CatalogueRequest::Heartbeat {
            node: NodeId(1),
            incarnation: 1.into(),
            pools: vec![],
            disk: Default::default(),
            vitals: Default::default(),
        };
        let cases = [
            (Role::Node, "n1", &register, true),
            (Role::Node, "n2", &register, false),
            (Role::Client, "n1", &register, false),
            (Role::Admin, "n1", &register, false),
            (Role::Node, "n1", &heartbeat, true),
            (Role::Admin, "n1", &heartbeat, false),
            (Role::Node, "n1", &CatalogueRequest::ListTables, true),
        ];
        for (role, name, request, allowed) in cases {
            let checked = check(&principal(role, name), &mut request.clone(), &state);
            assert_eq!(checked.is_ok(), allowed, "{role} {name} {}", word(request));
        }
        let refused = check(&principal(Role::Node, "n2"), &mut register.clone(), &state);
        assert_eq!(
            refused.unwrap_err().to_string(),
            "permission denied: node 'n2' may not register"
        );
    }

    /// The table of requests to the catalogue in `docs/reference/requests.md`: a kind of request
    /// that has no row there fails.
    #[test]
    fn every_request_to_the_catalogue_has_a_row_in_the_reference() {
        let row = |request: &mut CatalogueRequest| {
            let name = format!("{request:?}");
            let end = name.find(|c: char| !c.is_alphanumeric());
            let name = name[..end.unwrap_or(name.len())].to_owned();
            let who = match rule(request) {
                Rule::Anyone => "every role; clients are shown what they are granted".into(),
                Rule::Creators(..) | Rule::Writers(..) => "`client`, `admin`".into(),
                Rule::Bundle(..) => "grant `write` or `admin` on the bundle, by the edit".into(),
                Rule::Roles([Role::Node]) => "`node`; the request in it has its own rule".into(),
                Rule::Roles(roles) => {
                    Vec::from_iter(roles.iter().map(|role| format!("`{}`", role.word()))).join(", ")
                }
                Rule::NodeNamed(_) | Rule::Node(_) => "the `node` of that name".into(),
                Rule::Table(_, level) => format!("grant `{level}`"),
                Rule::NewVersion(_) | Rule::Publish(_) => {
                    "grant `write`; `admin` where the table takes pushes".into()
                }
            };
            format!("| `{name}` | {who} |")
        };
        let mut requests = samples::catalogue_requests();
        let rows: Vec<String> = requests.iter_mut().map(row).collect();
        let page = include_str!("../../../docs/reference/requests.md");
        let section = page.split("\n## Catalogue\n").nth(1).expect("a section");
        let section = section.split("\n## ").next().unwrap_or_default();
        let found: Vec<&str> = section.lines().filter(|l| l.starts_with("| `")).collect();
        assert!(
            found == rows,
            "docs/reference/requests.md, Catalogue:\n{}",
            rows.join("\n")
        );
    }
}
