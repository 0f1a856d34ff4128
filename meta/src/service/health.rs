//! The report on nodes and tables that need an operator's attention.

use mneme_proto::control::CatalogueResponse;
use mneme_proto::health::{ClusterHealth, TableNotes};

use crate::limits::COUNT_CURRENT_FOR;
use crate::service::access;
use crate::service::caller::Caller;
use crate::service::member::Member;
use crate::state::record::TableRecord;

impl Member {
    /// Answers `Health`.
    pub(super) fn cluster_health(&self, peer: &Caller) -> CatalogueResponse {
        let mut health = ClusterHealth::default();
        let (leases, now) = self.leases();
        let is_silent = |node| leases.silent(node, now) > COUNT_CURRENT_FOR;
        self.view.read(|state| {
            let readable = state.tables().filter(|t| access::may_read(peer, t, state));
            let notes = |t| table_notes(t, leases.counts.uncounted(state, t, is_silent));
            health.tables = readable.filter_map(notes).collect();
        });
        CatalogueResponse::Health(health)
    }
}

/// What lists must say of a table, if anything.
fn table_notes(table: &TableRecord, uncounted: Vec<String>) -> Option<TableNotes> {
    let mut notes = TableNotes::default();
    notes.is_restoring = table.options.restoring;
    notes.uncounted = uncounted;
    let has_any = notes != TableNotes::default();
    notes.table = table.id;
    has_any.then_some(notes)
}
