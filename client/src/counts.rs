//! Counts of a client's calls, and of the rows that it reads in place or by RDMA READ, which no
//! node sees.
//!
//! Counting must cost little beside a read of a hundred nanoseconds. Threads therefore count in
//! different cache lines, and only a sample of the keys is attributed to shards. A pull that is
//! answered in place is counted once, for both purposes.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, OnceLock};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_proto::frame::Status;
use mneme_proto::ids::ShardIndex;
use mneme_proto::limits::LATENCY_BUCKETS;
use mneme_proto::traffic::{DirectReads, latency_bucket};

use crate::limits::{
    CLOSED_TABLES_COUNTED, READ_SAMPLE_KEYS, READS_PER_COST_SAMPLE, THREAD_STRIPES,
};
use crate::router::Router;
use crate::stats::{Sums, TableStats};

/// A number below [`THREAD_STRIPES`] that few other threads have.
#[inline]
pub(crate) fn stripe() -> usize {
    static THREADS: AtomicUsize = AtomicUsize::new(0);
    thread_local!(static STRIPE: usize = match std::thread::current().name() {
        // Each large call has new helpers, which would soon have allocated all stripes.
        Some(mneme_host::pieces::HELPER_NAME) => 0,
        _ => THREADS.fetch_add(1, Ordering::Relaxed) % THREAD_STRIPES,
    });
    STRIPE.with(|stripe| *stripe)
}

/// The reads of one table on one path since the last report.
#[derive(Debug)]
pub(crate) struct ReadCounts([OnceLock<Box<Stripe>>; THREAD_STRIPES]);

#[derive(Debug)]
#[repr(align(128))]
struct Stripe {
    total_ns: AtomicU64,
    latencies: [AtomicU64; LATENCY_BUCKETS],
    /// Rows by shard index.
    shards: Box<[AtomicU64]>,
}

fn take(count: &AtomicU64) -> u64 {
    match count.load(Ordering::Relaxed) {
        0 => 0,
        _ => count.swap(0, Ordering::Relaxed),
    }
}

fn read(count: &AtomicU64) -> u64 {
    count.load(Ordering::Relaxed)
}

fn add(count: &AtomicU64, more: u64) {
    count.fetch_add(more, Ordering::Relaxed);
}

impl Stripe {
    fn new(shards: u32) -> Box<Self> {
        Box::new(Self {
            total_ns: AtomicU64::new(0),
            latencies: std::array::from_fn(|_| AtomicU64::new(0)),
            shards: (0..shards).map(|_| AtomicU64::new(0)).collect(),
        })
    }
}

impl Default for ReadCounts {
    fn default() -> Self {
        Self([const { OnceLock::new() }; THREAD_STRIPES])
    }
}

impl ReadCounts {
    fn add_to(&self, sums: &mut Sums) {
        for own in self.0.iter().filter_map(OnceLock::get) {
            let keys = own.shards.iter().map(read).sum();
            sums.add(keys, read(&own.total_ns), own.latencies.iter().map(read));
        }
    }

    /// Counts one direct read of `keys` keys. `key_at` returns the key at a position, or `None` if
    /// that key was not read directly and must be requested from its node. Returns whether it is
    /// one of the few that are also recorded as the path's cost.
    #[inline(always)]
    pub(crate) fn count(
        &self,
        router: &Router,
        keys: usize,
        key_at: impl Fn(usize) -> Option<u64>,
        took_ns: u64,
    ) -> bool {
        let own = self.0[stripe()].get_or_init(|| Stripe::new(router.shards()));
        own.latencies[latency_bucket(took_ns)].fetch_add(1, Ordering::Relaxed);
        // Seed the sample with the running time total, so that key patterns cannot bias it.
        let turn = own.total_ns.fetch_add(took_ns, Ordering::Relaxed);
        let fraction = (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 48) as usize;
        let mut first = 0;
        while first < keys {
            let run = (keys - first).min(READ_SAMPLE_KEYS);
            let shard = key_at(first + ((fraction * run) >> 16)).and_then(|k| router.shard(k).ok());
            if let Some(rows) = shard.and_then(|shard| own.shards.get(shard as usize)) {
                rows.fetch_add(run as u64, Ordering::Relaxed);
            }
            first += run;
        }
        turn == 0 || fraction < (1 << 16) / READS_PER_COST_SAMPLE
    }

    /// Takes the counts, as one report for each node, by its index in `router`.
    pub(crate) fn take(&self, router: &Router, by_rdma: bool) -> BTreeMap<u32, DirectReads> {
        let stripes: Vec<_> = self.0.iter().filter_map(OnceLock::get).collect();
        let mut reports = BTreeMap::new();
        for shard in (0..router.shards()).take_while(|_| !stripes.is_empty()) {
            let counts = stripes.iter().filter_map(|s| s.shards.get(shard as usize));
            if let rows @ 1.. = counts.map(take).sum::<u64>() {
                let empty = || DirectReads {
                    table: router.table,
                    by_rdma,
                    ..DirectReads::default()
                };
                let report = reports.entry(router.node_of(shard)).or_insert_with(empty);
                report.shards.push((ShardIndex(shard), rows));
            }
        }
        if let Some(first) = reports.values_mut().next() {
            let bucket = |at: usize| stripes.iter().map(|s| take(&s.latencies[at])).sum::<u64>();
            first.latencies = (0..LATENCY_BUCKETS).map(bucket).collect();
            let used = first.latencies.iter().rposition(|count| *count > 0);
            first.latencies.truncate(used.map_or(0, |last| last + 1));
            first.total_ns = stripes.iter().map(|s| take(&s.total_ns)).sum();
        }
        reports
    }
}

/// The pulls or the pushes of a table.
#[derive(Debug, Default)]
pub(crate) struct CallCounts {
    /// Its keys are not attributed to shards.
    calls: ReadCounts,
    failures: AtomicU64,
    slow_calls: AtomicU64,
    /// The calls that an overload has refused, which have no latency.
    refused: AtomicU64,
}

impl CallCounts {
    #[inline]
    fn stripe(&self) -> &Stripe {
        self.calls.0[stripe()].get_or_init(|| Stripe::new(1))
    }

    /// Counts a call that has ended.
    #[inline]
    pub(crate) fn count(&self, keys: usize, took: Duration) {
        let own = self.stripe();
        let took_ns = took.as_nanos() as u64;
        add(&own.latencies[latency_bucket(took_ns)], 1);
        add(&own.total_ns, took_ns);
        add(&own.shards[0], keys as u64);
    }

    pub(crate) fn count_trouble(&self, is_slow: bool, has_failed: bool) {
        add(&self.slow_calls, is_slow.into());
        add(&self.failures, has_failed.into());
    }

    fn add_to(&self, sums: &mut Sums) {
        self.calls.add_to(sums);
        sums.failures += read(&self.failures);
        sums.slow_calls += read(&self.slow_calls);
        sums.refused += read(&self.refused);
    }
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct CacheLine(AtomicU64);

/// The calls of an open table.
#[derive(Debug)]
pub(crate) struct TableCounts {
    /// Its name in [`crate::ClientStats`].
    pub(crate) name: String,
    padding_key: Option<u64>,
    /// The pulls that were answered in place since the last report. `reported` sums earlier ones.
    pub(crate) in_place: ReadCounts,
    reported: Mutex<Sums>,
    /// All other pulls.
    pub(crate) pulls: CallCounts,
    pub(crate) pushes: CallCounts,
    missing_keys: [OnceLock<Box<CacheLine>>; THREAD_STRIPES],
}

/// Without an early exit, the compiler checks many statuses at once.
#[inline]
pub(crate) fn are_all_found(statuses: &[Status]) -> bool {
    statuses.iter().fold(0, |all, own| all | *own as u8) <= Status::Found as u8
}

impl TableCounts {
    /// Counts the keys of a pull that had no row.
    #[inline]
    pub(crate) fn count_missing(&self, keys: &[u64], statuses: &[Status]) {
        if !are_all_found(statuses) {
            let is_missing = |(key, status): &(&u64, &Status)| {
                **status != Status::Found && Some(**key) != self.padding_key
            };
            self.add_missing(keys.iter().zip(statuses).filter(is_missing).count());
        }
    }

    #[inline]
    pub(crate) fn add_missing(&self, keys: usize) {
        if keys > 0 {
            let own = self.missing_keys[stripe()].get_or_init(Box::default);
            add(&own.0, keys as u64);
        }
    }

    /// [`ReadCounts::take`] for `in_place`.
    pub(crate) fn take_in_place(&self, router: &Router) -> BTreeMap<u32, DirectReads> {
        let sums = &mut *lock(&self.reported);
        let reports = self.in_place.take(router, false);
        for report in reports.values() {
            let keys = report.shards.iter().map(|(_, rows)| rows).sum();
            sums.add(keys, report.total_ns, report.latencies.iter().copied());
        }
        reports
    }

    fn add_to(&self, [pulls, pushes]: &mut [Sums; 2]) {
        let reported = lock(&self.reported);
        pulls.add(reported.keys, reported.total_ns, reported.latencies);
        self.in_place.add_to(pulls);
        drop(reported);
        let missing = self.missing_keys.iter().filter_map(OnceLock::get);
        pulls.missing_keys += missing.map(|own| read(&own.0)).sum::<u64>();
        self.pulls.add_to(pulls);
        self.pushes.add_to(pushes);
    }
}

/// The pulls of calls with several tables. Each stripe of threads has one histogram for its latest
/// list of tables, which is added to theirs when the list changes or statistics are read.
#[derive(Debug)]
pub(crate) struct JointCounts([OnceLock<Box<JointStripe>>; THREAD_STRIPES]);

#[derive(Debug)]
#[repr(align(128))]
struct JointStripe(Mutex<Joint>);

#[derive(Debug)]
struct Joint {
    /// The tables, each with its number of keys.
    tables: Vec<(Arc<TableCounts>, u64)>,
    total_ns: u64,
    latencies: [u64; LATENCY_BUCKETS],
    /// The calls that were slow, those that have failed, and those that were refused.
    troubles: [u64; 3],
    /// A bit for each of `latencies` that is not 0.
    used: u64,
}

const _: () = assert!(LATENCY_BUCKETS <= u64::BITS as usize);

impl Joint {
    fn fold(&mut self) {
        let buckets = || {
            let rests =
                std::iter::successors(Some(self.used), |rest| Some(rest & rest.checked_sub(1)?));
            rests
                .take_while(|rest| *rest != 0)
                .map(|rest| rest.trailing_zeros() as usize)
        };
        for (table, keys) in self.tables.drain(..) {
            let own = table.pulls.stripe();
            buckets().for_each(|at| add(&own.latencies[at], self.latencies[at]));
            add(&own.total_ns, self.total_ns);
            add(&own.shards[0], keys);
            if self.troubles != [0; 3] {
                add(&table.pulls.slow_calls, self.troubles[0]);
                add(&table.pulls.failures, self.troubles[1]);
                add(&table.pulls.refused, self.troubles[2]);
            }
        }
        buckets().for_each(|at| self.latencies[at] = 0);
        (self.total_ns, self.troubles, self.used) = (0, [0; 3], 0);
    }
}

impl JointCounts {
    pub(crate) const fn new() -> Self {
        Self([const { OnceLock::new() }; THREAD_STRIPES])
    }

    /// Counts a pull of each of this client's `tables`, with its keys. A refused one has no `took`.
    #[inline]
    pub(crate) fn count<'t>(
        &self,
        tables: impl Iterator<Item = (&'t Arc<TableCounts>, usize)> + Clone,
        took: Option<Duration>,
        [is_slow, has_failed]: [bool; 2],
    ) {
        let new = || Joint {
            tables: Vec::new(),
            total_ns: 0,
            latencies: [0; _],
            troubles: [0; 3],
            used: 0,
        };
        let stripe = self.0[stripe()].get_or_init(|| JointStripe(new().into()).into());
        let own = &mut *lock(&stripe.0);
        let known = own.tables.iter().map(|(table, _)| Arc::as_ptr(table));
        if !tables
            .clone()
            .map(|(table, _)| Arc::as_ptr(table))
            .eq(known)
        {
            own.fold();
            (own.tables).extend(tables.clone().map(|(table, _)| (Arc::clone(table), 0)));
        }
        for ((_, sum), (_, keys)) in own.tables.iter_mut().zip(tables) {
            *sum += keys as u64;
        }
        own.troubles[0] += u64::from(is_slow);
        own.troubles[1] += u64::from(has_failed);
        let Some(took_ns) = took.map(|took| took.as_nanos() as u64) else {
            return own.troubles[2] += 1;
        };
        own.total_ns += took_ns;
        own.latencies[latency_bucket(took_ns)] += 1;
        own.used |= 1 << latency_bucket(took_ns);
    }

    /// Adds all counts to those of their tables.
    pub(crate) fn fold(&self) {
        (self.0.iter().filter_map(OnceLock::get)).for_each(|own| lock(&own.0).fold());
    }
}

/// The counts of a client's tables. They outlast a table's handles, and continue if a table of the
/// same name is opened.
#[derive(Debug, Default)]
pub(crate) struct ClientCounts {
    open: Vec<Arc<TableCounts>>,
    /// The pulls and pushes of tables that were closed, each with the value of `closings` then.
    closed: BTreeMap<String, (u64, [Sums; 2])>,
    closings: u64,
}

impl ClientCounts {
    /// The counts of a table that is being opened.
    pub(crate) fn open(&mut self, name: String, padding_key: Option<u64>) -> Arc<TableCounts> {
        if self.open.len() == self.open.capacity() {
            self.keep_closed();
        }
        self.open.push(Arc::new(TableCounts {
            name,
            padding_key,
            in_place: ReadCounts::default(),
            reported: Mutex::default(),
            pulls: CallCounts::default(),
            pushes: CallCounts::default(),
            missing_keys: [const { OnceLock::new() }; _],
        }));
        Arc::clone(&self.open[self.open.len() - 1])
    }

    fn keep_closed(&mut self) {
        for table in self.open.extract_if(.., |own| Arc::strong_count(own) == 1) {
            self.closings += 1;
            let (closing, sums) = self.closed.entry(table.name.clone()).or_default();
            *closing = self.closings;
            table.add_to(sums);
            if self.closed.len() > CLOSED_TABLES_COUNTED {
                let oldest = self.closed.values().map(|(closing, _)| *closing).min();
                self.closed.retain(|_, (own, _)| Some(*own) != oldest);
            }
        }
    }

    /// The statistics of all tables, without their versions.
    pub(crate) fn tables(&mut self) -> BTreeMap<String, TableStats> {
        self.keep_closed();
        let mut all = self.closed.clone();
        for table in &self.open {
            table.add_to(&mut all.entry(table.name.clone()).or_default().1);
        }
        let stats = |[pulls, pushes]: &[Sums; 2]| TableStats {
            version: None,
            pulls: pulls.into(),
            pushes: pushes.into(),
            is_open: false,
        };
        let all = all.into_iter();
        all.map(|(name, (_, sums))| (name, stats(&sums))).collect()
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::TableKind;

    use super::*;
    use crate::testing::router;

    #[test]
    fn counts_outlast_reports_and_handles() {
        let (mut all, router) = (ClientCounts::default(), router(TableKind::Hashed, 1, 4, 2));
        for round in 1..=3 {
            let table = all.open("t".into(), Some(0));
            (table.in_place).count(&router, 48, |at| Some(at as u64), 500);
            assert!(round == 2 || !table.take_in_place(&router).is_empty());
            table.pulls.count(3, Duration::from_millis(1));
            table.count_missing(
                &[0, 1, 2],
                &[Status::Default, Status::Missing, Status::Found],
            );
            let pulls = &all.tables()["t"].pulls;
            let counted = [pulls.calls, pulls.keys, pulls.missing_keys];
            assert_eq!(counted, [2 * round, 51 * round, round]);
            assert_eq!(pulls.latencies_ns, [(512, round), (1 << 20, round)]);
        }
    }

    #[test]
    fn only_the_latest_closed_tables_are_kept() {
        let mut all = ClientCounts::default();
        let _open = all.open("open".into(), None);
        (0..CLOSED_TABLES_COUNTED + 1).for_each(|at| drop(all.open(at.to_string(), None)));
        let tables = all.tables();
        assert_eq!(tables.len(), CLOSED_TABLES_COUNTED + 1);
        assert!(tables.contains_key("open") && !tables.contains_key("0"));
    }
}
