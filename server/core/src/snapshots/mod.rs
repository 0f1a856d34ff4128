//! The snapshots that are being taken of this node's shards.
//!
//! A client groups shards into lanes. A [`Lane`] gives the rows of its shards in pieces, to the
//! client or to a thread that writes them into a repository. While a lane has too many saved rows
//! (old values that pushes overwrote before it read them), pushes to its table wait.

mod lane;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use mneme_net::Principal;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::LANE_FORGOTTEN;
use rustc_hash::FxHashMap;

use crate::contention::lock;
use crate::limits::{Budget, LANES_MAX, LANES_PER_TABLE_MAX, check_limit};
use crate::tables::Table;

pub use lane::Lane;

/// A lane's table, its principal, and the number that this principal chose.
type LaneKey = (TableId, String, u64);

/// All lanes of a node.
#[derive(Debug, Default)]
pub struct Lanes {
    open: Mutex<FxHashMap<LaneKey, Arc<Lane>>>,
    /// The length of `open`, which lets a push skip the lock.
    count: AtomicUsize,
    saved_bytes: Arc<AtomicUsize>,
    budget: Budget,
}

impl Lanes {
    pub(crate) fn within(budget: Budget) -> Self {
        Self {
            budget,
            ..Self::default()
        }
    }

    /// Begins a lane that captures these shards as they are now, unless it has begun already.
    ///
    /// # Errors
    /// [`Refusal::Limit`]; those of [`Table::source`].
    pub fn begin(
        &self,
        table: &Table,
        peer: &Principal,
        number: u64,
        generation: TableGeneration,
        with_usage: bool,
        shards: &[ShardIndex],
    ) -> Result<Arc<Lane>, Refusal> {
        let key = (table.id, peer.to_string(), number);
        if let Some(lane) = lock(&self.open).get(&key) {
            return Ok(Arc::clone(lane));
        }
        let lane = Arc::new(Lane::begin(self, table, generation, with_usage, shards)?);
        let mut open = lock(&self.open);
        let of_table = open.keys().filter(|(of, ..)| *of == table.id).count();
        let what = "lanes of snapshots on the node";
        check_limit(what, 1, open.len() as u64, LANES_MAX as u64)?;
        let what = "lanes of snapshots of the table";
        check_limit(what, 1, of_table as u64, LANES_PER_TABLE_MAX as u64)?;
        let lane = Arc::clone(open.entry(key).or_insert(lane));
        self.count.store(open.len(), Ordering::Relaxed);
        Ok(lane)
    }

    /// Finds a lane, and notes that its client is alive.
    ///
    /// # Errors
    /// [`Refusal::Snapshot`] if there is none.
    pub fn get(&self, table: &Table, peer: &Principal, number: u64) -> Result<Arc<Lane>, Refusal> {
        let key = (table.id, peer.to_string(), number);
        let lane = lock(&self.open).get(&key).cloned();
        let lane = lane.ok_or_else(|| Refusal::Snapshot {
            why: LANE_FORGOTTEN.into(),
        })?;
        lane.note_request();
        Ok(lane)
    }

    /// Ends a lane, if it exists.
    pub fn end(&self, table: &Table, peer: &Principal, number: u64) {
        let key = (table.id, peer.to_string(), number);
        self.end_where(|of, _| *of == key);
    }

    /// Ends the lanes whose clients have been silent for too long.
    pub fn forget_idle(&self, now_ms: u64) {
        self.end_where(|_, lane| lane.is_idle(now_ms));
    }

    fn end_where(&self, ends: impl Fn(&LaneKey, &Lane) -> bool) {
        let mut open = lock(&self.open);
        for (_, lane) in open.extract_if(|key, lane| ends(key, lane)) {
            lane.fail("the snapshot was given up");
        }
        self.count.store(open.len(), Ordering::Relaxed);
    }

    /// The size of the rows that all lanes have saved.
    pub fn saved_bytes(&self) -> usize {
        self.saved_bytes.load(Ordering::Relaxed)
    }

    /// Whether a lane of the table has saved as many rows as it may, so that changes must wait.
    pub(crate) fn is_full(&self, table: TableId) -> bool {
        lock(&self.open)
            .iter()
            .any(|((of, ..), lane)| *of == table && lane.is_full())
    }

    /// Waits until every lane of the table can save more rows, or has failed.
    pub(crate) async fn until_room(&self, table: TableId) {
        if self.count.load(Ordering::Relaxed) == 0 {
            return;
        }
        let full: Vec<Arc<Lane>> = lock(&self.open)
            .iter()
            .filter(|((of, ..), lane)| *of == table && lane.is_full())
            .map(|(_, lane)| Arc::clone(lane))
            .collect();
        for lane in full {
            Box::pin(lane.until_room()).await;
        }
    }
}

#[cfg(test)]
mod tests;
