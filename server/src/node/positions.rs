//! Reports the log position of each mutable shard. At a later start, the node compares its data
//! directory with these positions, and does not serve a shard that is behind its position (I-1).

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::sort::SharedSort;
use mneme_proto::ids::{ShardId, ShardIndex, TableId};
use mneme_proto::recovery::{CopyPosition, LogPosition};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};

use super::local_copies::LocalCopies;
use crate::limits::{CLOSE_WAIT, POSITIONS_INTERVAL, POSITIONS_INTERVAL_PER_NODE};
use crate::log::JournalId;
use crate::tables::MutableShard;

/// Tells the catalogue the positions that have changed.
pub(super) struct PositionReporter {
    local_copies: Arc<LocalCopies>,
    /// The catalogue's term, and the positions that it has acknowledged in that term. A rebuilt
    /// catalogue knows no positions.
    reported: Mutex<(u64, FxHashMap<ShardId, CopyPosition>)>,
}

/// The log position of a shard. Only committed entries are applied, so if the shard has a journal,
/// the log is fsynced up to this position.
pub(super) fn position_of(table: TableId, shard: ShardIndex, rows: &MutableShard) -> CopyPosition {
    let core = rows.core();
    let journal = core.journal_id().map_or(0, |journal| journal.0);
    CopyPosition {
        shard: ShardId { table, shard },
        began: rows.began,
        position: LogPosition {
            index: core.last(),
            journal,
        },
    }
}

impl PositionReporter {
    pub(super) fn new(local_copies: &Arc<LocalCopies>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            reported: Mutex::default(),
        }
    }

    /// Reports at intervals until the node stops.
    pub(super) async fn run(self: Arc<Self>) {
        loop {
            let nodes = self.local_copies.catalogue.roster.lock().await.nodes.len() as u32;
            sleep(POSITIONS_INTERVAL.max(POSITIONS_INTERVAL_PER_NODE * nodes)).await;
            let positions = block_in_place(|| self.positions());
            if let Err(refusal) = self.report(positions).await {
                tracing::debug!(%refusal, "log positions were not reported");
            }
        }
    }

    /// Records the positions when the node stops. The copy in the data directory is used if the
    /// catalogue cannot be reached, and by `mneme server check`.
    pub(super) async fn record_final(&self) {
        let positions = self.positions();
        let storage = &self.local_copies.storage;
        // Shards that are out of service keep the position last recorded.
        let before = storage.directory.positions().unwrap_or_default();
        let mut journals: FxHashMap<_, _> = before.iter().copied().collect();
        let logged = positions.iter().map(|copy| copy.position);
        journals.extend(logged.map(|at| (JournalId(at.journal), at.index)));
        journals.retain(|id, _| storage.log.holds(*id));
        let mut journals = Vec::from_iter(journals);
        journals.shared_sort_by_key(|(id, _)| id.0);
        if journals != before
            && let Err(error) = block_in_place(|| storage.directory.put_positions(&journals))
        {
            tracing::debug!(%error, "log positions were not written");
        }
        if let Err(error) = block_in_place(|| self.local_copies.catalogue.follower.store()) {
            tracing::debug!(%error, "the catalogue's history was not written");
        }
        let reported = timeout(CLOSE_WAIT, self.report(positions)).await;
        if !matches!(reported, Ok(Ok(()))) {
            tracing::info!("the catalogue was not told where the log ends");
        }
    }

    /// The positions of all served shards that have rows to lose.
    fn positions(&self) -> Vec<CopyPosition> {
        let mut positions = Vec::new();
        for table in self.local_copies.engine.tables.all() {
            let touched = table.shards().filter(|(_, rows)| rows.is_touched());
            positions.extend(touched.map(|(shard, rows)| position_of(table.id, shard, rows)));
        }
        positions.retain(|copy| copy.position.index.0 > 0);
        positions
    }

    async fn report(&self, positions: Vec<CopyPosition>) -> Result<(), Refusal> {
        let catalogue = &self.local_copies.catalogue;
        let mut reported = self.reported.lock().await;
        let term = catalogue.term();
        let (known_term, known) = &*reported;
        let is_new =
            |copy: &CopyPosition| *known_term != term || known.get(&copy.shard) != Some(copy);
        let changed = Vec::from_iter(positions.iter().copied().filter(is_new));
        catalogue.report_positions(&changed).await?;
        let by_shard = positions.into_iter().map(|copy| (copy.shard, copy));
        *reported = (term, by_shard.collect());
        Ok(())
    }
}
