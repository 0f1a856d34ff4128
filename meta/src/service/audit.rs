//! The audit log: who changed or exported what. The leader writes a line with the target
//! [`AUDIT_TARGET`] for each such request that it has carried out, or whose outcome it does not
//! know. A request that is repeated is logged again, because the first leader may have failed
//! before it wrote its line.

use mneme_proto::bundle::{BundleEdit, BundleName};
use mneme_proto::control::{CatalogueRequest, TableRef};
use mneme_proto::grant::{AUDIT_TARGET, Level};
use mneme_proto::grantee::Grantee;
use mneme_proto::maintenance::Maintenance;
use mneme_proto::publish::{EraseStep, Switch};
use mneme_proto::refusal::Refusal;
use mneme_proto::repository::{RepositoryChange, normal_url};
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::{TenantEdit, TenantRequest};

use crate::service::access;
use crate::service::answer::Answer;
use crate::service::caller::Caller;
use crate::service::member::Declined;
use crate::state::State;

/// Whether a request may belong in the log.
pub(super) const fn is_wanted(request: &CatalogueRequest) -> bool {
    use CatalogueRequest as Ask;
    access::takes_effect_once(request)
        || matches!(
            request,
            Ask::CreateTable { .. }
                | Ask::AddMember { .. }
                | Ask::RemoveMember { .. }
                | Ask::Backup
                | Ask::NoteExport { .. }
        )
}

/// Describes a request that belongs in the log. Call it before the request is carried out, while
/// its table still has a name. Each verb must fit both "it ..." and "it may have ...".
pub(super) fn describe(request: &CatalogueRequest, state: &State) -> Option<String> {
    use CatalogueRequest as Ask;
    if !is_wanted(request) {
        return None;
    }
    let named = |table: &TableRef| match (state.table(table), table) {
        (Ok(record), _) => format!("table {}", record.spec.full_name()),
        (Err(_), TableRef::Name { tenant, name }) => format!("table {tenant}/{name}"),
        (Err(_), TableRef::Id(_)) => format!("table {table}"),
    };
    let version = |table, number| format!("version {number} of {}", named(&TableRef::Id(table)));
    Some(match request {
        Ask::CreateTable { spec, .. } => format!("created table {}", spec.full_name()),
        Ask::DropTable { table } => format!("dropped {}", named(table)),
        Ask::ResetTable { table, .. } => format!("emptied {}", named(table)),
        Ask::NoteExport { table } => format!("started an export of {}", named(table)),
        Ask::Publish {
            table, generation, ..
        } => format!("published {}", version(*table, *generation)),
        Ask::PublishAll(all) => {
            let versions = Vec::from_iter(all.iter().map(|own| version(own.table, own.to)));
            format!("published {}", versions.join(", "))
        }
        Ask::Erase(erase) => match &**erase {
            (table, EraseStep::Announce(keys)) => {
                format!("started to erase rows of {} (keys: {keys})", named(table))
            }
            (_, EraseStep::BeginLoad | EraseStep::End(())) => return None,
            (table, EraseStep::Replace(switch) | EraseStep::ReplacePrevious(switch)) => {
                let Switch { from, to, .. } = switch;
                let table = named(table);
                format!("replaced version {from} of {table} by {to} to erase rows")
            }
            (table, _) => format!("released a version of {} to erase rows", named(table)),
        },
        Ask::RestoreMutable { table } => format!("restored the mutable rows of {}", named(table)),
        Ask::RestoreRemovedCopies { table, .. } => {
            format!("restored removed copies of {}", named(table))
        }
        Ask::ReplaceLostShards { table } => format!("emptied the lost shards of {}", named(table)),
        Ask::ReleasePrevious { table } | Ask::ReleaseMutable { table } => {
            format!("released a version of {}", named(table))
        }
        Ask::SetTable { table, options } => {
            let ends_restore = (TableOptions::RESTORING.into(), false.to_string());
            let is_logged = |option: &&_| !TableOptions::is_of_fifth_version(option);
            let logged = options.iter().filter(is_logged);
            let set = Vec::from_iter(logged.map(|(name, to)| format!("{name}={to}"))).join(" ");
            let table = named(table);
            if options.contains(&ends_restore) {
                format!("restored {table} from a snapshot, or completed its import ({set})")
            } else {
                format!("set {set} of {table}")
            }
        }
        Ask::Grant {
            table,
            principal,
            level,
        } => {
            let mut line = granted(*level, &named(table), principal);
            if let Ok(record) = state.table(table) {
                let grantee = Grantee::of(principal);
                let owner = &record.spec.tenant;
                for (held, had) in record.grants.iter().filter(|(held, _)| *held != principal) {
                    if grantee.replaces(*level, owner, (Grantee::of(held), *had)) {
                        line += &format!(", and none to {held}");
                    }
                }
            }
            line
        }
        other => return of_cluster(other),
    })
}

/// Describes a request that is about no table.
fn of_cluster(request: &CatalogueRequest) -> Option<String> {
    use CatalogueRequest as Ask;
    Some(match request {
        Ask::ChangeRepository(RepositoryChange::Add { name, url }) => {
            // A URL that is refused may hold credentials.
            format!("added repository {name} at {}", normal_url(url).ok()?)
        }
        Ask::ChangeRepository(RepositoryChange::Remove { name }) => {
            format!("removed repository {name}")
        }
        Ask::SetReadOnly {
            repository,
            read_only,
        } => {
            let state = if *read_only { "read-only" } else { "writable" };
            format!("made repository {repository} {state}")
        }
        Ask::ChangeRepository(RepositoryChange::Grant {
            name,
            principal,
            level,
        }) => granted(*level, &format!("repository {name}"), principal),
        Ask::Revoke(revocation) => {
            let role = revocation.role.as_deref().unwrap_or("every");
            format!("revoked certificates of {} ({role} role)", revocation.name)
        }
        Ask::Unrevoke { name } => format!("unrevoked certificates of {name}"),
        Ask::Tenant(TenantRequest::Edit(edit)) => match edit {
            TenantEdit::Create { name, change } => format!("created tenant {name}{change}"),
            TenantEdit::Set { name, change } => format!("changed tenant {name}{change}"),
            TenantEdit::Drop { name } => format!("dropped tenant {name}"),
        },
        Ask::Maintain(change) => of_maintenance(change),
        Ask::EvenPrimaries(evens) => format!("changed cluster settings: even_primaries={evens}"),
        Ask::EditBundle(edit) => of_bundle(&edit.0, &edit.1),
        Ask::RejoinNode { name } => format!("let node {name} rejoin"),
        Ask::RemoveNode { name } => format!("removed node {name}"),
        Ask::RenameNode { from, to } => format!("renamed node {from} to {to}"),
        Ask::AddMember { member } => format!("added member {member} to the catalogue"),
        Ask::RemoveMember { member } => format!("removed member {member} from the catalogue"),
        Ask::Backup => "backed up the catalogue".into(),
        Ask::Rebuild { dry_run: false, .. } => "asked for a rebuild of the catalogue".into(),
        Ask::RebuildFrom { dry_run: false, .. } => {
            "asked for a rebuild of the catalogue with a backup".into()
        }
        _ => return None,
    })
}

fn of_bundle(name: &BundleName, edit: &BundleEdit) -> String {
    let bundle = format!("bundle {name}");
    match edit {
        BundleEdit::Begin {
            replace_open,
            spare_ms,
            ..
        } => {
            let instead = match (replace_open, spare_ms) {
                (false, _) => "",
                (true, 0) => ", in place of any open one",
                (true, _) => ", in place of an open one that is too old",
            };
            format!("opened a version of {bundle}{instead}")
        }
        BundleEdit::Commit { number, adopt, .. } => {
            let verb = if *adopt { "adopted" } else { "committed" };
            format!("{verb} version {number} of {bundle}")
        }
        BundleEdit::Discard { number } => {
            format!("discarded version {number} of {bundle}, if open")
        }
        BundleEdit::Label { label, to, .. } => match to {
            Some(number) => format!("labelled version {number} of {bundle} as {label}"),
            None => format!("removed label {label} of {bundle}"),
        },
        BundleEdit::Drop { number, unused } => match unused {
            Some(_) => format!("pruned version {number} of {bundle}"),
            None => format!("dropped version {number} of {bundle}"),
        },
        BundleEdit::DropAll => format!("dropped {bundle}"),
        BundleEdit::Grant { principal, level } => granted(*level, &bundle, principal),
        BundleEdit::Restore(_) => format!("restored {bundle} from a backup"),
    }
}

fn of_maintenance(change: &Maintenance) -> String {
    let verb = |starts: bool| if starts { "started" } else { "ended" };
    match change {
        Maintenance::Drain { node, drains } => format!("{} a drain of node {node}", verb(*drains)),
        Maintenance::Rebalance { runs } => format!("{} a rebalancing", verb(*runs)),
        Maintenance::Set {
            repair_after_ms,
            copy_bytes_per_s,
        } => {
            let settings = [
                repair_after_ms.map(|ms| format!("repair_after_ms={ms}")),
                copy_bytes_per_s.map(|bytes| format!("copy_bytes_per_s={bytes}")),
            ];
            let settings = Vec::from_iter(settings.into_iter().flatten()).join(" ");
            format!("changed cluster settings: {settings}")
        }
        Maintenance::Finalize => "finalized the cluster's upgrade".into(),
    }
}

fn granted(level: Option<Level>, on: &str, principal: &str) -> String {
    let level = level.map_or("none", Level::word);
    format!("granted {level} on {on} to {principal}")
}

/// Logs that `peer` has done what [`describe`] returned, unless the answer says that it has not.
pub(super) fn log(peer: &Caller, what: &str, answer: &Answer) {
    let doubt = match answer {
        Ok(_) => return tracing::info!(target: AUDIT_TARGET, "{peer} {what}"),
        Err(Declined::NotLeader(_)) => "this member could not confirm that it leads".into(),
        Err(Declined::Refused(refusal)) if refusal.is_transient() => refusal.to_string(),
        // The command has taken effect, and a node has failed to follow it.
        Err(Declined::Refused(failed @ (Refusal::ShardFailed { .. } | Refusal::NoNodes))) => {
            failed.to_string()
        }
        Err(Declined::Refused(_)) => return,
    };
    tracing::info!(target: AUDIT_TARGET, "{peer} may have {what}: {doubt}");
}
