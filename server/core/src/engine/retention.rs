//! Expiry and eviction on a node: the background task that removes rows before a table is full, and
//! the handling of requests that find the table full because that task fell behind.

use std::cell::RefCell;

use futures::future::BoxFuture;
use mneme_host::blocking::block_in_place;
use mneme_proto::frame::PushView;
use mneme_proto::refusal::Refusal;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout_at};

use super::pieces::split_off_parts;
use super::{Engine, InDoubt, Outcome, Scratch, Sent};
use crate::clock::now_ms;
use crate::gate::RequestScheduler;
use crate::limits::{RETENTION_INTERVAL, ROOM_TRIES};
use crate::shard::work::Work;
use crate::tables::eviction::evict_ahead;
use crate::tables::row_limit::{Admission, share};
use crate::tables::{Commit, Table};

/// Whether a multi-part push has more keys than this node's share of an evicting table's row limit.
/// Clients combine queued pushes into one frame, so each part alone may still fit.
#[inline]
pub(super) fn overfills(table: &Table, view: &PushView<'_>) -> bool {
    let is_over = |max| view.keys.len() as u64 > share(table, max);
    table.rules.retention.evict.is_some()
        && view.parts.len() > 1
        && table.spec.rows_max().is_some_and(is_over)
}

impl Engine {
    /// Commits the parts one at a time, so that a later part can evict the rows of an earlier one.
    pub(super) async fn push_part_by_part(
        &self,
        sent: Sent,
        scheduler: Option<&RequestScheduler>,
        table: &Table,
        view: &PushView<'_>,
        scratch: &RefCell<Scratch>,
    ) -> Result<Vec<Result<Outcome, Refusal>>, InDoubt> {
        let mut rest = *view;
        let mut settled = Vec::<Result<Outcome, Refusal>>::new();
        for part in view.parts {
            let own = split_off_parts(&mut rest, 1);
            // An unsettled part is sent again, so the later parts of its shard must wait.
            let mut earlier = view.parts.iter().zip(&settled);
            match earlier.find(|(other, settled)| other.shard == part.shard && settled.is_err()) {
                Some((_, open)) => settled.push(open.clone()),
                None => settled.extend(
                    self.order_and_commit(sent, scheduler, table, &own, scratch)
                        .await?,
                ),
            }
        }
        Ok(settled)
    }

    /// Calls `admit` for a permit to insert rows. If nothing can be evicted because all rows have
    /// uncommitted pushes, waits for those commits and retries.
    pub(super) async fn admitted<'t, F: Future<Output = Result<Admission<'t>, Refusal>>>(
        &self,
        table: &Table,
        admit: impl Fn() -> F,
    ) -> Result<Admission<'t>, Refusal> {
        let mut tries = 1..ROOM_TRIES;
        loop {
            let admission = admit().await;
            if table.allowance.take_eviction_due() {
                self.eviction_due.notify_one();
            }
            let is_busy = matches!(admission, Err(Refusal::Unavailable { .. }));
            if !is_busy || table.rules.retention.evict.is_none() || tries.next().is_none() {
                return admission;
            }
            let mut commit = Commit::default();
            for (_, shard) in table.primaries() {
                commit.order(shard, |_| Ok(()))?;
            }
            commit.finish().await?;
        }
    }

    /// Removes expired rows and evicts rows before tables fill up, until the node stops.
    pub fn remove_rows(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let mut work = Work::default();
            let mut tick = Instant::now();
            // Sweeps for expired rows begin at a tick, and go on while any has rows left.
            let mut is_sweeping = false;
            loop {
                if Instant::now() >= tick {
                    tick = Instant::now() + RETENTION_INTERVAL;
                    is_sweeping = true;
                }
                let mut tables = self.tables.all();
                tables.retain(|table| table.rules.retention.keeps_usage() && table.is_mutable());
                let sweeps = std::mem::take(&mut is_sweeping);
                let mut is_evicting = false;
                for table in tables.iter().filter(|table| self.takes_pushes(table)) {
                    block_in_place(|| {
                        is_sweeping |= sweeps && expire(table, &mut work);
                        is_evicting |= evict_ahead(table, &mut work);
                    });
                }
                drop(tables);
                if is_sweeping || is_evicting {
                    yield_now().await
                } else {
                    drop(timeout_at(tick, self.eviction_due.notified()).await)
                }
            }
        })
    }

    /// Whether the node's lease, its log and its snapshots would let a push through.
    fn takes_pushes(&self, table: &Table) -> bool {
        self.moment().lease_live
            && !self.lanes.is_full(table.id)
            && self.log_of(table).is_none_or(|log| log.fault().is_none())
    }
}

/// Sweeps a piece of each primary for expired rows. Returns whether any has more to sweep.
fn expire(table: &Table, work: &mut Work) -> bool {
    let mut has_more = false;
    for (_, shard) in table.primaries() {
        let has_changed = shard.change(|core| {
            let before = (core.held(), core.last());
            has_more |= core.expire_rows(now_ms(), work);
            before != (core.held(), core.last())
        });
        if has_changed {
            shard.wake_senders();
        }
    }
    std::thread::yield_now();
    has_more
}
