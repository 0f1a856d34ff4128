//! Logs the progress of a recovery.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::time::{Instant, timeout};

use crate::limits::RECOVERY_PROGRESS_INTERVAL;
use crate::node::local_copies::RecoveringTables;

/// The target of progress lines: `mneme dev` shows them, though it is quiet otherwise.
const PROGRESS: &str = "mneme::recovery";

/// Bytes of checkpoints and log entries that a recovery has read.
#[derive(Debug)]
pub(super) struct Progress {
    began: Instant,
    total_bytes: AtomicU64,
    pub(super) done_bytes: AtomicU64,
}

impl Progress {
    pub(super) fn new() -> Self {
        Self {
            began: Instant::now(),
            total_bytes: 0.into(),
            done_bytes: 0.into(),
        }
    }

    pub(super) fn set_total(&self, bytes: u64) {
        self.total_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Logs a line at intervals until all tables are recovered.
    pub(super) async fn log(&self, tables: &RecoveringTables) {
        let megabytes = |bytes: &AtomicU64| bytes.load(Ordering::Relaxed).div_ceil(1_000_000);
        while !tables.is_empty() {
            let _ = timeout(RECOVERY_PROGRESS_INTERVAL, tables.emptied()).await;
            let done = megabytes(&self.done_bytes);
            let all = megabytes(&self.total_bytes);
            let seconds = self.began.elapsed().as_secs_f64();
            match tables.ids().len() {
                0 => {
                    tracing::info!(target: PROGRESS, "recovered {done} MB in {seconds:.1} s")
                }
                tables if all == 0 => {
                    tracing::info!(target: PROGRESS, tables, "recovering: reading the log")
                }
                tables => {
                    tracing::info!(target: PROGRESS, tables, "recovering: {done} of {all} MB")
                }
            }
        }
    }
}
