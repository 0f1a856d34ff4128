//! The audit log: who created, dropped, published, restored or granted what. The leader writes one
//! line with the target `mneme::audit` for each such request that it has carried out.

use mneme_proto::control::{CatalogueRequest, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::table_options::TableOptions;
use mneme_proto::tenant::{TenantEdit, TenantRequest};

use crate::service::caller::Caller;
use crate::state::State;

/// Describes a request that belongs in the log. Call it before the request is carried out, while
/// its table still has a name.
pub(super) fn describe(request: &CatalogueRequest, state: &State) -> Option<String> {
    use CatalogueRequest as Ask;
    let named = |table: &TableRef| {
        Some(format!(
            "table {}",
            state.table(table).ok()?.spec.full_name()
        ))
    };
    Some(match request {
        Ask::CreateTable { spec, .. } => format!("created table {}", spec.full_name()),
        Ask::DropTable { table } => format!("dropped {}", named(table)?),
        Ask::ResetTable { table } => format!("emptied {}", named(table)?),
        Ask::Publish {
            table, generation, ..
        } => {
            let table = named(&TableRef::Id(*table))?;
            format!("published version {generation} of {table}")
        }
        Ask::RestoreMutable { table } => format!("restored the mutable rows of {}", named(table)?),
        Ask::RestoreRemovedCopies { table, .. } => {
            format!("restored removed copies of {}", named(table)?)
        }
        Ask::ReleasePrevious { table } | Ask::ReleaseMutable { table } => {
            format!("released a version of {}", named(table)?)
        }
        Ask::SetTable { table, options } => {
            let ends_restore = (TableOptions::RESTORING.into(), false.to_string());
            match options.contains(&ends_restore) {
                true => format!("restored {} from a snapshot", named(table)?),
                false => format!("set {options:?} of {}", named(table)?),
            }
        }
        Ask::Grant {
            table,
            principal,
            level,
        } => {
            let level = level.map_or("none", Level::word);
            format!("granted {level} on {} to {principal}", named(table)?)
        }
        Ask::ChangeRepository(change) => format!("changed a repository: {change:?}"),
        Ask::Revoke(revocation) => format!("revoked certificates of {:?}", revocation.name),
        Ask::Unrevoke { name } => format!("took back the revocation of {name:?}"),
        Ask::RejoinNode { name } => format!("took back node {name:?}"),
        Ask::Backup => "backed up the catalogue".into(),
        Ask::Tenant(TenantRequest::Edit(edit)) => match edit {
            TenantEdit::Create { name, change } => format!("created tenant {name}: {change:?}"),
            TenantEdit::Set { name, change } => format!("changed tenant {name}: {change:?}"),
            TenantEdit::Drop { name } => format!("dropped tenant {name}"),
        },
        _ => return None,
    })
}

/// Logs that `peer` has done what [`describe`] returned.
pub(super) fn log(peer: &Caller, what: &str) {
    tracing::info!(target: "mneme::audit", "{peer} of tenant {} {what}", peer.tenant_name());
}
