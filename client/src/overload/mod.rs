//! Decides whether an overloaded node has room for a call. It reads no clock: times are nanoseconds
//! since boot. Concurrent updates may be lost, which only changes when a call is refused.
//!
//! After a late call, a node is *watched*: its calls are counted and timed. If many are late
//! although it answers, the client *sheds* calls to it for a period. A call then needs the time
//! that is expected with the calls in flight, times a margin that follows the share of late calls.
//! Refusals never prolong a period, so each overload has to show itself again.

mod program;
mod refusals;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use arc_swap::ArcSwap;

pub use self::program::Delivered;
pub(crate) use self::program::Program;
pub(crate) use self::refusals::Refusals;
use crate::lateness::{SIZES, size_class};
use crate::limits::{
    ANSWERS_PER_MISS, BUSY_WITH, HOPELESS_WEIGHT, LONE_CALL_STEPS, MARGIN_ANSWERS, MARGIN_MAX,
    MARGIN_WHOLE_MAX, OVERLOAD_OWED, OVERLOAD_PROBED_AFTER, OVERLOAD_WATCHED, PULL_REVIEWED_EVERY,
    SHED_PERIOD, STEP_FADES_IN, WEIGHT_BYTES, WEIGHT_PER_PERIOD,
};
use crate::router::NodeRoute;

/// The margin of 1, in fixed point.
const ONE: u64 = 1 << 20;

fn ns(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).unwrap_or(u64::MAX)
}

/// What the time of a call depends on, and what it may take.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Demand {
    bytes: u64,
    pub(crate) within: Duration,
    /// See [`Timeouts::is_shortened`].
    is_shortened: bool,
}

/// The timeouts that a client's calls have had: a bit for each half of a power of two.
#[derive(Debug, Default)]
struct Timeouts(AtomicU64);

impl Timeouts {
    #[inline]
    fn bit(within: Duration) -> u64 {
        let us = (within.as_micros().min(u32::MAX.into()) as u64).max(1);
        1 << (us * us).ilog2()
    }

    #[inline]
    fn add(&self, within: Duration) {
        if self.0.load(Relaxed) & Self::bit(within) == 0 {
            self.0.fetch_or(Self::bit(within), Relaxed);
        }
    }

    /// Whether other calls have had about three times as long. This one has then probably spent
    /// most of its time in the program's queue, and refusing it leaves later ones more time.
    #[inline]
    fn is_shortened(&self, within: Duration) -> bool {
        self.0.load(Relaxed) & (Self::bit(within) << 3 | Self::bit(within) << 4) != 0
    }

    /// Whether they have had all lengths over a factor of four. They are then no constants, but
    /// what requests had left.
    fn are_remainders(&self) -> bool {
        let all = self.0.load(Relaxed);
        all & all >> 1 & all >> 2 & all >> 3 != 0
    }
}

/// What a call has found at a node when it was sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Entry {
    /// The calls in flight before it.
    pub(crate) ahead: u64,
    /// Its size, which counts as in flight.
    bytes: u64,
    /// Its timeout divided by its expected time, in the units of a margin.
    spare: u64,
    /// Whether it was sent only because the node was idle.
    is_probe: bool,
}

/// A call that has ended.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ended {
    pub(crate) bytes: u64,
    /// `None` if the node was not watched when it was sent.
    pub(crate) entry: Option<Entry>,
    pub(crate) took: Duration,
}

impl Ended {
    /// `bytes` is its size if it was not counted.
    #[inline]
    pub(crate) fn of(call: Option<&InFlight>, bytes: u64, took: Duration) -> Self {
        let entry = call.map(|own| own.entry);
        let bytes = entry.map_or(bytes, |own| own.bytes);
        Self { bytes, entry, took }
    }

    /// For how many calls it counts when a node's late calls are weighed against its timely ones.
    fn weight(self) -> u64 {
        match self.entry {
            Some(entry) if entry.spare < ONE => HOPELESS_WEIGHT,
            _ => self.size_weight(),
        }
    }

    fn size_weight(self) -> u64 {
        (self.bytes / WEIGHT_BYTES).clamp(1, HOPELESS_WEIGHT)
    }
}

/// The load of one node, as this client's calls show it.
#[derive(Debug, Default)]
pub(crate) struct Load {
    watched_until_ns: AtomicU64,
    /// The end of its latest period of shedding.
    sheds_until_ns: AtomicU64,
    /// When a probe last ended a period.
    reopened_ns: AtomicU64,
    /// When it was last known to answer, and when a call to it last ended.
    heard_ns: AtomicU64,
    used_ns: AtomicU64,
    /// A debt, in timely answers, that late calls raise.
    owed: AtomicU64,
    margin: AtomicU64,
    /// The calls in flight, and the sum of their sizes.
    in_flight: AtomicU64,
    bytes_in_flight: AtomicU64,
    /// For each size of call, the mean *step*: the time that each call in flight adds to it.
    steps_ns: [AtomicU64; SIZES],
}

impl Load {
    /// Counts a call as in flight until [`Load::leave`].
    pub(crate) fn enter(&self, demand: Demand) -> Entry {
        let ahead = self.in_flight.fetch_add(1, Relaxed);
        let [usual, needed] = self.needs_ns(demand, ahead);
        self.bytes_in_flight.fetch_add(demand.bytes, Relaxed);
        Entry {
            ahead,
            bytes: demand.bytes,
            spare: ns(demand.within).saturating_mul(ONE) / usual.max(1),
            is_probe: ahead == 0 && needed > ns(demand.within),
        }
    }

    pub(crate) fn leave(&self, entry: Entry) {
        self.bytes_in_flight.fetch_sub(entry.bytes, Relaxed);
        self.in_flight.fetch_sub(1, Relaxed);
    }

    #[inline]
    fn sheds(&self, now_ns: u64) -> bool {
        now_ns < self.sheds_until_ns.load(Relaxed)
    }

    /// The time that a call is expected to take, and that time with the margin.
    #[inline]
    fn needs_ns(&self, demand: Demand, ahead: u64) -> [u64; 2] {
        let step = self.steps_ns[size_class(demand.bytes)].load(Relaxed);
        let has_full_margin = demand.is_shortened || self.is_busy();
        let most = [MARGIN_WHOLE_MAX, MARGIN_MAX][usize::from(has_full_margin)];
        let (usual, margin) = (step * (ahead + LONE_CALL_STEPS), self.margin.load(Relaxed));
        [usual, usual.saturating_mul(margin.min(most * ONE)) / ONE]
    }

    /// Whether a call is not to be sent. A silent node is never full, because its calls must find
    /// another copy or name the fault. An idle one gets a call now and then, which is a probe.
    #[inline]
    pub(crate) fn is_full(&self, now_ns: u64, demand: Demand) -> bool {
        let ahead = self.in_flight.load(Relaxed);
        let [usual, needed] = self.needs_ns(demand, ahead);
        needed > ns(demand.within)
            && self.sheds(now_ns)
            && now_ns <= self.heard_ns.load(Relaxed) + usual + ns(PULL_REVIEWED_EVERY)
            && (ahead > 0 || now_ns <= self.used_ns.load(Relaxed) + ns(OVERLOAD_PROBED_AFTER))
    }

    #[inline]
    fn is_busy(&self) -> bool {
        self.bytes_in_flight.load(Relaxed) >= BUSY_WITH.1
            && self.in_flight.load(Relaxed) >= BUSY_WITH.0
    }

    /// The step of a call that is still in flight. Later calls count too, if they are more than the
    /// earlier ones: callers that share frames come in waves, whose first call waits for all.
    fn step_ns(&self, entry: Entry, took: Duration) -> u64 {
        let others = self.in_flight.load(Relaxed).saturating_sub(1);
        ns(took) / (entry.ahead.max(others) + LONE_CALL_STEPS)
    }

    /// Records an answer that ends no call.
    pub(crate) fn heard(&self, now_ns: u64) {
        self.heard_ns.store(now_ns, Relaxed);
    }

    /// Records a call that was answered in time.
    pub(crate) fn answered(&self, now_ns: u64, call: Ended) {
        if now_ns >= self.watched_until_ns.load(Relaxed) {
            return;
        }
        self.heard_ns.store(now_ns, Relaxed);
        self.used_ns.store(now_ns, Relaxed);
        let Some(entry) = call.entry else { return };
        let step = &self.steps_ns[size_class(call.bytes)];
        let own = self.step_ns(entry, call.took);
        let margin = self.margin.load(Relaxed);
        if !self.sheds(now_ns) {
            let owed = self.owed.load(Relaxed).saturating_sub(call.weight());
            self.owed.store(owed, Relaxed);
        } else if entry.is_probe {
            // It has met its deadline, so the node was left idle without need. But if the last
            // period has ended in this way too, the node has no room for all calls either.
            if now_ns > self.reopened_ns.load(Relaxed) + ns(SHED_PERIOD) {
                self.reopened_ns.store(now_ns, Relaxed);
                self.sheds_until_ns.store(now_ns, Relaxed);
            }
            self.margin.store(ONE, Relaxed);
            step.fetch_min(own, Relaxed);
        } else {
            let lower = margin - margin / MARGIN_ANSWERS;
            self.margin.store(ONE.max(lower), Relaxed);
            // A size whose calls are all refused is never timed, so it must recover by itself.
            for other in self.steps_ns.iter().filter(|own| !std::ptr::eq(*own, step)) {
                let before = other.load(Relaxed);
                other.store(before - before / STEP_FADES_IN, Relaxed);
            }
        }
        add_to_mean(step, own);
    }

    /// Has calls counted and timed, after one that was late and `took` so long.
    fn watch(&self, now_ns: u64, took: Duration) {
        let until_ns = now_ns + ns(OVERLOAD_WATCHED + 2 * took);
        if self.watched_until_ns.fetch_max(until_ns, Relaxed) <= now_ns {
            let known = self.steps_ns.iter().chain([&self.owed]);
            known.for_each(|own| own.store(0, Relaxed));
            self.margin.store(ONE, Relaxed);
        }
    }

    /// Whether it has not been heard for longer than an answer may be overdue.
    pub(crate) fn is_unheard(&self, now_ns: u64) -> bool {
        now_ns > self.heard_ns.load(Relaxed) + ns(PULL_REVIEWED_EVERY)
    }

    /// Records a late call. `is_answering` says whether the node has answered anything while the
    /// call waited. Returns whether a period of shedding begins.
    fn missed(&self, now_ns: u64, call: Ended, is_answering: bool) -> bool {
        self.watch(now_ns, call.took);
        self.used_ns.store(now_ns, Relaxed);
        if is_answering {
            self.heard_ns.store(now_ns, Relaxed);
        } else if self.is_unheard(now_ns) {
            return false;
        }
        let ended_ns = self.sheds_until_ns.load(Relaxed);
        if let Some(entry) = call.entry {
            // Calls are late in bursts, which count once: a higher margin would have refused them.
            let margin = self.margin.load(Relaxed);
            if now_ns < ended_ns && entry.spare >= margin {
                (self.margin).store((2 * margin).min(MARGIN_MAX * ONE), Relaxed);
            }
            // The call was cut short, so it can only raise the mean.
            let step = &self.steps_ns[size_class(call.bytes)];
            let own = self.step_ns(entry, call.took);
            if own > step.load(Relaxed) {
                add_to_mean(step, own);
            }
        }
        let debt = ANSWERS_PER_MISS * call.weight();
        let begins = now_ns >= ended_ns && self.owed.fetch_add(debt, Relaxed) > OVERLOAD_OWED;
        if begins {
            let periods = call.size_weight().div_ceil(WEIGHT_PER_PERIOD);
            let until_ns = now_ns + ns(SHED_PERIOD) * periods;
            self.sheds_until_ns.store(until_ns, Relaxed);
            // An overload that returns at once keeps its margin.
            (self.watched_until_ns).fetch_max(until_ns + ns(OVERLOAD_WATCHED), Relaxed);
            self.owed.store(0, Relaxed);
        }
        begins
    }
}

fn add_to_mean(mean: &AtomicU64, value: u64) {
    match mean.load(Relaxed) {
        0 => mean.store(value, Relaxed),
        before => mean.store((15 * before + value) / 16, Relaxed),
    }
}

/// A call that counts as in flight until it is dropped. It is for bindings.
#[doc(hidden)]
#[derive(Debug)]
pub struct InFlight {
    load: Arc<Load>,
    entry: Entry,
    /// The sum of the [`Program`]'s pauses when it began.
    paused_ns: u64,
}

impl InFlight {
    pub(crate) fn new(load: &Arc<Load>, demand: Demand) -> Self {
        let (load, entry) = (Arc::clone(load), load.enter(demand));
        Self {
            load,
            entry,
            paused_ns: 0,
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.load.leave(self.entry);
    }
}

/// The nodes of a client that are watched or shed.
#[derive(Debug, Default)]
pub(crate) struct Overloads {
    /// Until when any node is watched, and until when any sheds. They are 0 without such a node,
    /// so that calls need not read the clock.
    watched_until_ns: AtomicU64,
    sheds_until_ns: AtomicU64,
    timeouts: Timeouts,
    pub(crate) program: Program,
    pub(crate) shedding: ArcSwap<Vec<(Arc<NodeRoute>, Arc<Load>)>>,
}

impl Overloads {
    /// [`Load::missed`] for one of the client's nodes.
    pub(crate) fn missed(
        &self,
        (node, load): (&Arc<NodeRoute>, &Arc<Load>),
        now_ns: u64,
        call: Ended,
        is_answering: bool,
    ) {
        if load.missed(now_ns, call, is_answering) {
            self.shedding.rcu(|before| {
                let is_other = |own: &Arc<Load>| own.sheds(now_ns) && !Arc::ptr_eq(own, load);
                let others = before.iter().filter(|(_, own)| is_other(own)).cloned();
                Vec::from_iter(others.chain([(Arc::clone(node), Arc::clone(load))]))
            });
            (self.sheds_until_ns).fetch_max(load.sheds_until_ns.load(Relaxed), Relaxed);
        }
        (self.watched_until_ns).fetch_max(load.watched_until_ns.load(Relaxed), Relaxed);
    }

    /// Whether any node is watched.
    pub(crate) fn is_watching(&self, now_ns: u64) -> bool {
        now_ns < self.watched_until_ns.load(Relaxed)
    }

    /// Records the timeout of a call that is sent. Returns whether any node is watched.
    #[inline]
    pub(crate) fn begin_call(&self, within: Duration, now_ns: impl FnOnce() -> u64) -> bool {
        let was_watched = self.watched_until_ns.load(Relaxed) > 0;
        let is_watched = was_watched && lasts(&self.watched_until_ns, now_ns).is_some();
        if was_watched && !is_watched {
            self.timeouts.0.store(0, Relaxed);
        }
        self.timeouts.add(within);
        is_watched
    }

    pub(crate) fn demand(&self, bytes: u64, within: Duration) -> Demand {
        Demand {
            bytes,
            within,
            is_shortened: self.timeouts.is_shortened(within),
        }
    }

    /// Whether [`Overloads::sheds_at`] has to be asked.
    #[inline]
    pub(crate) fn may_shed(&self) -> bool {
        self.sheds_until_ns.load(Relaxed) > 0
    }

    /// The time, if any node sheds.
    #[inline]
    pub(crate) fn sheds_at(&self, now_ns: impl FnOnce() -> u64) -> Option<u64> {
        lasts(&self.sheds_until_ns, now_ns)
    }
}

/// The time, if it is before `until`. Otherwise that becomes 0.
#[inline]
fn lasts(until: &AtomicU64, now_ns: impl FnOnce() -> u64) -> Option<u64> {
    let until_ns = until.load(Relaxed);
    let has_moved = || (until.compare_exchange(until_ns, 0, Relaxed, Relaxed)).is_err();
    ((until_ns > 0).then(now_ns)).filter(|now_ns| *now_ns < until_ns || has_moved())
}

#[cfg(test)]
mod tests;
