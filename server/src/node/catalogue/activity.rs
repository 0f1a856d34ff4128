//! What the node is busy with, for the next heartbeat.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use mneme_host::sync::lock;
use mneme_proto::ids::{ShardId, TableId};
use mneme_proto::moves::Activity;

use crate::limits::HEARTBEAT_INTERVAL;

/// The node's copying and loading. Clones share it.
#[derive(Debug, Clone, Default)]
pub(crate) struct ActivityBoard(Arc<Mutex<Board>>);

#[derive(Debug, Default)]
struct Board {
    copying: BTreeMap<ShardId, u16>,
    problems: BTreeMap<TableId, String>,
    loading: Vec<TableId>,
    bytes_per_s: u64,
}

/// Shows the progress of one shard's copy until it is dropped.
#[derive(Debug)]
pub(crate) struct CopyProgress(ActivityBoard, ShardId);

impl CopyProgress {
    pub(crate) fn set(&self, done: u64, all: u64) {
        let thousandths = (done as f64 / all.max(1) as f64 * 1000.0).min(1000.0) as u16;
        self.0.lock().copying.insert(self.1, thousandths);
    }
}

impl Drop for CopyProgress {
    fn drop(&mut self) {
        self.0.lock().copying.remove(&self.1);
    }
}

impl ActivityBoard {
    fn lock(&self) -> MutexGuard<'_, Board> {
        lock(&self.0)
    }

    pub(crate) fn copying(&self, shard: ShardId) -> CopyProgress {
        CopyProgress(self.clone(), shard)
    }

    /// Sets why the rows of tables cannot be moved to new regions.
    pub(crate) fn set_problems(&self, problems: BTreeMap<TableId, String>) {
        self.lock().problems = problems;
    }

    pub(crate) fn set_loading(&self, tables: Vec<TableId>) {
        self.lock().loading = tables;
    }

    /// Builds a heartbeat's activity report. `received_bytes`, the bytes copied to this node since
    /// the last report, update the moving average of the copy rate.
    pub(super) fn report(&self, received_bytes: u64) -> Activity {
        let mut board = self.lock();
        let rate = (received_bytes as f64 / HEARTBEAT_INTERVAL.as_secs_f64()) as u64;
        board.bytes_per_s = match board.bytes_per_s {
            0 => rate,
            before => (3 * before + rate) / 4,
        };
        Activity {
            copying: board.copying.clone().into_iter().collect(),
            copied_bytes_per_s: board.bytes_per_s,
            problems: board.problems.clone().into_iter().collect(),
            loading: board.loading.clone(),
        }
    }
}
