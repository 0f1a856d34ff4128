//! A primary removes the rows that have outlived their time to live, and evicts rows at its table's
//! limit. No request waits for these entries.

use std::ops::DerefMut;

use mneme_proto::retention::Eviction;

use super::{LogStore, Replica};
use crate::limits::{EVICTED_AMONG_ONE_IN, EVICTION_SAMPLE_ROWS};
use crate::shard::retention::{Cutoff, Swept};
use crate::shard::rows::Rows;
use crate::shard::work::Work;

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// Whether the copy would accept a push. Otherwise its rows neither age nor are removed.
    pub(crate) fn may_remove(&mut self, work: &mut Work) -> bool {
        self.prepare(work).is_ok()
            && !self.shard.rules().is_restoring
            && self.shard.check_open(self.shard.epoch()).is_ok()
            && self.check_copies().is_ok()
    }

    /// Resets all row ages if a retention option was switched on. Runs before the next push.
    #[inline]
    pub(super) fn reset_ages(&mut self, now_ms: u64, work: &mut Work) {
        if self.shard.order_age_reset(now_ms, work) {
            self.propose_unawaited(work);
        }
    }

    fn propose_unawaited(&mut self, work: &mut Work) {
        self.propose(work);
        self.write_soon();
    }

    /// Lets the rows age, and removes some that have expired. Call it at every
    /// `RETENTION_INTERVAL` while the node has its lease, and again at once if it returns true.
    pub fn expire_rows(&mut self, now_ms: u64, work: &mut Work) -> bool {
        // A shard that has never had a push must stay without entries.
        if !self.may_remove(work) || self.shard.rows().is_empty() {
            return false;
        }
        self.reset_ages(now_ms, work);
        let Some(ttl_ms) = self.shard.rules().retention.ttl_ms else {
            return false;
        };
        let swept = self.shard.order_expiry(ttl_ms, now_ms, work);
        if swept.rows > 0 || self.shard.order_time(ttl_ms, now_ms, work) {
            self.propose_unawaited(work);
        }
        !swept.has_ended
    }

    fn evict_rows(
        &mut self,
        cutoff: Cutoff,
        most: u64,
        is_spared: &dyn Fn(u64) -> bool,
        now_ms: u64,
        work: &mut Work,
    ) -> Swept {
        if !self.may_remove(work) {
            return Swept::NOTHING;
        }
        let swept = self
            .shard
            .order_evictions(cutoff, most, is_spared, now_ms, work);
        if swept.rows > 0 {
            self.propose_unawaited(work);
        }
        swept
    }
}

/// Evicts the lowest-ranked rows across a table's primaries, and returns their number. `lock(i)`
/// locks primary `i` of `shards`. Each lock is held briefly, and never two at once.
///
/// The table has `excess` rows too many, of which this call evicts up to `most`. It evicts fewer if
/// the remaining rows are spared or have uncommitted pushes, or if the shards take no entries.
pub fn evict<R: Rows, S: LogStore<R>, G: DerefMut<Target = Replica<R, S>>>(
    (shards, mut lock): (usize, impl FnMut(usize) -> G),
    (policy, excess, most): (Eviction, u64, u64),
    is_spared: &dyn Fn(u64) -> bool,
    now_ms: u64,
    work: &mut Work,
) -> u64 {
    let mut evicted = 0;
    let most = most.min(excess);
    while evicted < most {
        let sizes = Vec::from_iter((0..shards).map(|at| lock(at).rows().len()));
        let rows = sizes.iter().sum::<u64>().max(1);
        let mut ranks = Vec::new();
        let sample = |(at, size): (usize, &u64)| {
            let mut shard = lock(at);
            let own = (EVICTION_SAMPLE_ROWS * size).div_ceil(rows);
            shard.may_remove(work).then(|| {
                let now = (shard.shard).sample_ranks(policy, own, is_spared, now_ms, &mut ranks);
                (at, now, 0)
            })
        };
        let mut open = Vec::from_iter(sizes.iter().enumerate().filter_map(sample));
        let Some(rank) = cutoff_rank(&mut ranks, excess - evicted, rows) else {
            break;
        };
        // Each call begins with another shard, so that all lose rows at the same rate.
        let first = mneme_proto::mix64::mix64(now_ms ^ rank) as usize % open.len();
        open.rotate_left(first);
        let before = evicted;
        while evicted < most && !open.is_empty() {
            open.retain_mut(|&mut (at, now, ref mut ends)| {
                if evicted < most {
                    let cutoff = Cutoff { policy, now, rank };
                    let left = most - evicted;
                    let swept = lock(at).evict_rows(cutoff, left, is_spared, now_ms, work);
                    evicted += swept.rows;
                    *ends += u32::from(swept.has_ended);
                }
                // A sweep starts mid-shard, so it must reach the end twice to see all rows.
                *ends < 2
            });
        }
        if evicted == before {
            break;
        }
    }
    evicted
}

/// The highest rank to evict if `wanted` of `rows` rows are to go, given the ranks of a sample.
fn cutoff_rank(ranks: &mut [u64], wanted: u64, rows: u64) -> Option<u64> {
    ranks.sort_unstable();
    let sampled = ranks.len() as u64;
    let lowest = if rows <= EVICTION_SAMPLE_ROWS {
        wanted
    } else {
        (wanted.saturating_mul(sampled) / rows).max(sampled / EVICTED_AMONG_ONE_IN)
    };
    let (low, high) = ranks.split_at(lowest.max(1).min(sampled) as usize);
    // Many rows may tie at the cutoff rank. Evict those of strictly lower rank first.
    let below = low.iter().rfind(|rank| Some(*rank) != high.first());
    below.or(low.last()).copied()
}
