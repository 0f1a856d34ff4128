//! Records the snapshots that clients report, and serves their ages to clients and metrics.

use mneme_host::sort::SharedSort;
use mneme_net::Role;
use mneme_proto::backup::{BackupStage, LastSnapshot, SnapshotNote};
use mneme_proto::control::{CatalogueResponse, TableRef};
use mneme_proto::ids::TableId;

use crate::metrics::TableSnapshot;
use crate::service::access;
use crate::service::answer::{Answer, done};
use crate::service::caller::Caller;
use crate::service::clock::now_ms;
use crate::service::member::Member;
use crate::state::State;
use crate::state::command::Command;
use crate::state::snapshots::NotedSnapshot;

/// The tables among `ids` that `peer` may read, each once and in order, without caches.
fn readable(mut ids: Vec<TableId>, peer: &Caller, state: &State) -> Vec<TableId> {
    ids.shared_sort();
    let tables = state.tables().filter(|t| ids.binary_search(&t.id).is_ok());
    let tables = tables.filter(|table| access::may_read(peer, table, state));
    let tables = tables.filter(|table| table.options.cache_layout.is_none());
    tables.map(|table| table.id).collect()
}

/// Answers `LastSnapshot`.
pub(super) fn last_snapshot(state: &State, table: &TableRef) -> Answer {
    let begun_ms = state.snapshot_times().tables.get(&state.table(table)?.id);
    let last = match begun_ms {
        Some(&begun_ms) => LastSnapshot::Taken {
            begun_ms,
            age_ms: now_ms().saturating_sub(begun_ms),
        },
        None => LastSnapshot::Never,
    };
    Ok(CatalogueResponse::LastSnapshot(last))
}

impl Member {
    /// Answers `NoteSnapshot`. The answer is the same whatever tables it names (I-13).
    pub(super) async fn note_snapshot(&self, peer: &Caller, note: SnapshotNote) -> Answer {
        let noted = self.view.read(|state| {
            let stage = |stage| match stage {
                BackupStage::Complete(ids) => BackupStage::Complete(readable(ids, peer, state)),
                BackupStage::Begun => BackupStage::Begun,
            };
            let noted = NotedSnapshot {
                begun_ms: now_ms().saturating_sub(note.age_ms),
                tables: readable(note.tables, peer, state),
                backup: note.backup.filter(|_| peer.role == Role::Admin).map(stage),
                lacks_bundles: false,
            };
            let says_anything = !noted.tables.is_empty() || noted.backup.is_some();
            let takes_snapshots = matches!(peer.role, Role::Admin | Role::Client);
            (says_anything && takes_snapshots).then_some(noted)
        });
        match noted {
            Some(noted) => done(self.write(Command::NoteSnapshot(noted)).await?),
            None => self.done_without_change(),
        }
    }

    /// Sets the metrics about snapshots. Only the leader has them, since there is a series for each
    /// table.
    pub(super) fn sample_snapshots(&self) {
        if !self.group.leads() {
            return self.metrics.set_snapshots(None, &[]);
        }
        let now_ms = now_ms();
        let age_s = |then_ms: u64| now_ms.saturating_sub(then_ms) / 1000;
        let (backup_age_s, tables) = self.view.read(|state| {
            let times = state.snapshot_times();
            let tables = state.tables().map(|table| TableSnapshot {
                tenant: table.spec.tenant.clone(),
                table: table.spec.name.clone(),
                age_s: times.tables.get(&table.id).copied().map(age_s),
                is_left_out: times.left_out.binary_search(&table.id).is_ok(),
            });
            (times.backup_ms.map(age_s), Vec::from_iter(tables))
        });
        self.metrics.set_snapshots(backup_age_s, &tables);
    }
}
