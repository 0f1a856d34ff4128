//! The ages of a shard's rows, and the entries by which a primary removes rows. A row's *usage* is
//! its push count and its *stamp*, the time of its last push.
//!
//! Only the primary decides which rows go. It sweeps over their usages a piece at a time and orders
//! an entry that removes those it has found, so all copies remove the same rows (I-10). It skips
//! rows that uncommitted entries change, because their usages are about to change too.

use mneme_proto::retention::{AgeClock, Eviction, RetentionCounts, RetentionReport, Usage};

use super::Shard;
use super::entry::{Body, Entry};
use super::rows::Rows;
use super::rules::TableRules;
use super::sketch::Sketch;
use super::waiting::PendingEffect;
use super::work::Work;
use crate::limits::{
    AGEING_GAP_MS_MAX, EXPIRY_SWEEP_MS_MAX, EXPIRY_SWEEPS_PER_TTL, REMOVALS_WAITING_MAX,
    REMOVED_ROWS_AT_ONCE, SWEPT_SLOTS_AT_ONCE, TIME_LOGGED_EVERY_MS,
};

/// What the applied entries say about ages and removals.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Retained {
    /// The table's `age_resets` counter when this shard last reset its row ages.
    pub(super) age_resets: u32,
    /// See [`AgeClock::since`].
    pub(super) since: u64,
    pub(super) counts: RetentionCounts,
}

impl Retained {
    #[inline]
    pub(super) fn apply(&mut self, entry: &Entry) {
        let counts = &mut self.counts;
        let effects = &entry.effects;
        counts.admitted += u64::from(effects.admitted);
        counts.refused += u64::from(effects.refused);
        match entry.body {
            Body::ExpireRows => counts.expired += effects.len() as u64,
            Body::EvictRows => counts.evicted += effects.len() as u64,
            Body::ResetAges { resets, since } => (self.age_resets, self.since) = (resets, since),
            _ => {}
        }
    }
}

/// The state of admission, expiry and eviction that is not replicated. A new primary starts without
/// it.
#[derive(Debug, Default)]
pub(super) struct PrimaryRetention {
    pub(super) sketch: Option<Sketch>,
    /// The stamp of the last push.
    pub(super) stamp: u64,
    /// Where the sweep for expired rows goes on, while one is under way.
    expiry_cursor: Option<u64>,
    /// The shard's time from which the next such sweep is due.
    expiry_due_ms: u64,
    eviction_cursor: u64,
}

impl PrimaryRetention {
    /// Adapts to a change of the table's options.
    pub(super) fn follow(&mut self, before: &TableRules, after: &TableRules) {
        let is_wanted = |sketch: &Sketch| {
            after.retention.filters_keys() && sketch.bytes() == Sketch::bytes_for(after)
        };
        self.sketch.take_if(|sketch| !is_wanted(sketch));
        if before.retention.ttl_ms != after.retention.ttl_ms {
            self.expiry_cursor = None;
            self.expiry_due_ms = 0;
        }
    }
}

/// Which rows of a shard may be evicted.
#[derive(Debug, Clone, Copy)]
pub struct Cutoff {
    /// How rows are ranked.
    pub policy: Eviction,
    /// The shard's stamp at which they were ranked.
    pub now: u64,
    /// The highest rank that is evicted.
    pub rank: u64,
}

/// What one piece of a sweep has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Swept {
    /// The rows that its entry removes. If there are none, no entry was ordered.
    pub rows: u64,
    /// Whether it has reached the last slot, or cannot go on at present.
    pub has_ended: bool,
}

impl Swept {
    pub(crate) const NOTHING: Self = Self {
        rows: 0,
        has_ended: true,
    };
}

impl<R: Rows> Shard<R> {
    /// The table's rules as the shard has them.
    pub fn rules(&self) -> &TableRules {
        &self.rules
    }

    /// Converts the host's clock to the shard's time. With a time to live this is called several
    /// times a second, so a long gap means a pause or outage, and is capped so that rows do not
    /// age.
    pub(super) fn time_at(&mut self, now_ms: u64) -> u64 {
        let ttl_ms = self.rules.retention.ttl_ms;
        let gap_ms_max = ttl_ms.map_or(u64::MAX, |_| AGEING_GAP_MS_MAX);
        self.time.at(now_ms, self.last_ms(), gap_ms_max)
    }

    /// Takes the stamp for the next push.
    #[inline]
    pub(super) fn advance_stamp(&mut self, now_ms: u64) {
        if self.rules.retention.keeps_usage() || self.rows.usage_bytes() > 0 {
            let first = Usage::stamp_at(self.time_at(now_ms));
            self.upkeep.stamp = (self.upkeep.stamp + 1).clamp(first, last_stamp(first));
        }
    }

    /// Whether the ages of the rows have yet to be reset, because an option was switched on.
    #[inline]
    fn has_outdated_ages(&self) -> bool {
        self.applied.retained.age_resets < self.rules.age_resets
    }

    /// The clock against which a primary measures the ages of its rows.
    pub fn age_clock_at(&mut self, now_ms: u64) -> AgeClock {
        let now = Usage::stamp_at(self.time_at(now_ms));
        let since = if self.has_outdated_ages() {
            now
        } else {
            self.applied.retained.since
        };
        AgeClock { now, since }
    }

    /// What the shard has admitted and removed, and the memory for that.
    pub fn retention_report(&self) -> RetentionReport {
        let mut report = RetentionReport::default();
        report.counts = self.applied.retained.counts;
        report.usage_bytes = self.rows.usage_bytes();
        if let Some(sketch) = &self.upkeep.sketch {
            report.sketch_bytes = sketch.bytes();
            report.sketch_keys = sketch.keys();
        }
        report
    }

    /// Counts the keys of the push that was just ordered. Call it only if its entry joins the log.
    #[inline]
    pub(crate) fn count_keys(&mut self, work: &Work) {
        if let Some(sketch) = &mut self.upkeep.sketch {
            work.count_in(sketch);
        }
    }

    /// Orders the entry that gives all rows age zero, and returns true, if one is due.
    #[inline]
    pub(crate) fn order_age_reset(&mut self, now_ms: u64, work: &mut Work) -> bool {
        let resets = self.rules.age_resets;
        let is_reset =
            |e: &Entry| matches!(e.body, Body::ResetAges { resets: r, .. } if r >= resets);
        if !self.has_outdated_ages() || self.uncommitted_after(self.last()).any(is_reset) {
            return false;
        }
        // Rows that a restore brings into an empty shard keep their ages.
        let since = match self.pending_rows() {
            0 => 0,
            _ => Usage::stamp_at(self.time_at(now_ms)),
        };
        self.order(work, now_ms, Body::ResetAges { resets, since });
        true
    }

    /// Orders an entry that records the time, and returns true, if the shard has been idle for so
    /// long that a restart would make its rows noticeably younger.
    pub(crate) fn order_time(&mut self, ttl_ms: u64, now_ms: u64, work: &mut Work) -> bool {
        let [least, most] = TIME_LOGGED_EVERY_MS;
        let due_ms = self.last_ms() + (ttl_ms / EXPIRY_SWEEPS_PER_TTL).clamp(least, most);
        let is_due = self.time_at(now_ms) >= due_ms && !self.has_uncommitted();
        if is_due {
            self.order_opening(now_ms, work);
        }
        is_due
    }

    /// Orders the removal of the next rows that are older than `ttl_ms`, if a sweep is due.
    pub(crate) fn order_expiry(&mut self, ttl_ms: u64, now_ms: u64, work: &mut Work) -> Swept {
        let time_ms = self.time_at(now_ms);
        if self.upkeep.expiry_cursor.is_none() && time_ms >= self.upkeep.expiry_due_ms {
            let pause_ms = (ttl_ms / EXPIRY_SWEEPS_PER_TTL).min(EXPIRY_SWEEP_MS_MAX);
            self.upkeep.expiry_cursor = Some(0);
            self.upkeep.expiry_due_ms = time_ms + pause_ms;
        }
        let Some(cursor) = self.upkeep.expiry_cursor.filter(|_| self.takes_removals()) else {
            return Swept::NOTHING;
        };
        let clock = self.age_clock_at(now_ms);
        let ttl = ttl_ms * Usage::STAMPS_PER_MS;
        let is_expired = |usage| clock.age(usage) >= ttl;
        let next = self.find_victims(cursor, u64::MAX, is_expired, &|_| false, work);
        self.upkeep.expiry_cursor = next;
        self.order_removal(Body::ExpireRows, next, now_ms, work)
    }

    /// Scans one batch of slots from `cursor`. Returns the number of rows that have had no push for
    /// `ms`, and the next cursor.
    pub fn count_idle(&mut self, cursor: u64, ms: u64, now_ms: u64) -> (u64, Option<u64>) {
        let clock = self.age_clock_at(now_ms);
        let mut rows = 0;
        let is_idle = |usage| clock.age(usage) / Usage::STAMPS_PER_MS >= ms;
        let next = self
            .rows
            .each_by_usage(cursor, SWEPT_SLOTS_AT_ONCE, is_idle, |_| {
                rows += 1;
                true
            });
        (rows, next)
    }

    /// Samples about `rows` rows, and appends the eviction ranks of the evictable ones to `ranks`.
    /// Ranks depend on the time, so it returns the stamp for which they were computed.
    pub(crate) fn sample_ranks(
        &mut self,
        policy: Eviction,
        rows: u64,
        is_spared: &dyn Fn(u64) -> bool,
        now_ms: u64,
        ranks: &mut Vec<u64>,
    ) -> u64 {
        let now = last_stamp(Usage::stamp_at(self.time_at(now_ms)));
        self.waiting.map();
        let seed = self.held().index.0.wrapping_add(now << 16);
        self.rows.sample(rows, seed, |key, usage| {
            if self.waiting.row(key) == PendingEffect::Untouched && !is_spared(key) {
                ranks.push(policy.rank(usage, now));
            }
        });
        now
    }

    /// Orders the removal of up to `most` of the next rows within `cutoff`.
    pub(crate) fn order_evictions(
        &mut self,
        cutoff: Cutoff,
        most: u64,
        is_spared: &dyn Fn(u64) -> bool,
        now_ms: u64,
        work: &mut Work,
    ) -> Swept {
        if !self.takes_removals() || most == 0 {
            return Swept::NOTHING;
        }
        let is_low = |usage| cutoff.policy.rank(usage, cutoff.now) <= cutoff.rank;
        let next = self.find_victims(self.upkeep.eviction_cursor, most, is_low, is_spared, work);
        self.upkeep.eviction_cursor = next.unwrap_or(0);
        self.order_removal(Body::EvictRows, next, now_ms, work)
    }

    /// Whether rows that are to be removed wait for the commit of their entries.
    pub(crate) fn has_uncommitted_removals(&self) -> bool {
        self.waiting.removals() > 0
    }

    /// Whether few enough removals are uncommitted that more may be ordered.
    fn takes_removals(&self) -> bool {
        self.waiting.removals() < REMOVALS_WAITING_MAX
    }

    /// Collects up to `most` rows that match `is_victim` in `work`. Returns the next cursor.
    fn find_victims(
        &mut self,
        cursor: u64,
        most: u64,
        is_victim: impl Fn(Usage) -> bool,
        is_spared: &dyn Fn(u64) -> bool,
        work: &mut Work,
    ) -> Option<u64> {
        work.begin(&self.rules);
        self.waiting.map();
        let effects = &mut work.entry.effects;
        let most = most.min(REMOVED_ROWS_AT_ONCE);
        effects.removes = true;
        self.rows
            .each_by_usage(cursor, SWEPT_SLOTS_AT_ONCE, is_victim, |key| {
                if self.waiting.row(key) == PendingEffect::Untouched && !is_spared(key) {
                    effects.local_keys.push(key);
                }
                (effects.local_keys.len() as u64) < most
            })
    }

    fn order_removal(
        &mut self,
        body: Body,
        next: Option<u64>,
        now_ms: u64,
        work: &mut Work,
    ) -> Swept {
        let effects = &mut work.entry.effects;
        // A lookup of all keys at once brings their buckets into the cache for the removal.
        self.rows
            .locate_each(&effects.local_keys, &mut effects.slots);
        let rows = effects.len() as u64;
        self.number(work, now_ms, body);
        Swept {
            rows,
            has_ended: next.is_none(),
        }
    }
}

/// The last stamp of the millisecond that begins with `first`.
const fn last_stamp(first: u64) -> u64 {
    first + Usage::STAMPS_PER_MS - 1
}
