//! Renews the write-ahead log once in each interval, so that a deleted row leaves the node's files
//! in bounded time.
//!
//! The modification time of an empty file says when the last complete renewal began. A crash thus
//! only repeats the work.

use std::fs::File;
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_host::sync::lock;
use tokio::time::{sleep, timeout};

use super::Scrubber;
use crate::limits::{RENEWAL_WARNED_EVERY, SCRUB_PAUSE};

const MARK: &str = "renewed";

impl Scrubber {
    pub(in crate::node) async fn renew_log(self: Arc<Self>, interval: Duration) {
        let found = block_in_place(|| self.mark().metadata()?.modified());
        // A new log, or one of an earlier release, waits a whole interval.
        match found {
            Ok(renewed) if renewed <= clock::wall() => *lock(&self.renewed) = Some(renewed),
            _ => self.note_renewal(clock::wall()),
        }
        self.local_copies.until_recovered().await;
        loop {
            if self.log_age() >= interval {
                self.renew().await;
            }
            let left = Some(interval.saturating_sub(self.log_age())).filter(|own| !own.is_zero());
            let [shortest, longest] = SCRUB_PAUSE;
            sleep(left.unwrap_or(interval).clamp(shortest, longest)).await;
        }
    }

    async fn renew(&self) {
        let began = clock::wall();
        let mut renewing = pin!(self.local_copies.storage.log.renew());
        loop {
            let outcome = timeout(RENEWAL_WARNED_EVERY, &mut renewing).await;
            let is_stuck = !matches!(outcome, Ok(Ok(())));
            self.is_renewal_stuck.store(is_stuck, Ordering::Relaxed);
            match outcome {
                Ok(Ok(())) => return self.note_renewal(began),
                Ok(Err(error)) => return tracing::warn!("deleted rows stay in the log: {error}"),
                Err(_) => tracing::warn!(
                    "deleted rows stay in the log until each shard has a checkpoint: see `mneme \
                     status` for shards that are lost or not recovered"
                ),
            }
        }
    }

    /// Whether the last renewal has failed, or is still waiting after a long time.
    pub(in crate::node) fn is_renewal_stuck(&self) -> bool {
        self.is_renewal_stuck.load(Ordering::Relaxed)
    }

    /// The time since the last complete renewal began. The log has no older record.
    pub(super) fn log_age(&self) -> Duration {
        let renewed = *lock(&self.renewed);
        let age = renewed.and_then(|at| clock::wall().duration_since(at).ok());
        age.unwrap_or_default()
    }

    fn mark(&self) -> PathBuf {
        self.local_copies.storage.log.folder().join(MARK)
    }

    fn note_renewal(&self, began: SystemTime) {
        *lock(&self.renewed) = Some(began);
        let mut options = File::options();
        options.write(true).create(true).truncate(true).mode(0o600);
        // If this fails, the next process only renews the log too early.
        let _ = block_in_place(|| options.open(self.mark())?.set_modified(began));
    }
}
