//! Hosts, their clocks, and what the network does to messages between them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, sleep_until};

use crate::Fault;
use crate::oracle::Oracle;

/// A host: members have the numbers 1 to 3, nodes those from 20, clients those from 77.
pub type Host = u64;

/// Each sender's messages arrive only in its own one of this many milliseconds. The order of
/// arrivals thus does not depend on the order in which tasks are woken, which is unspecified.
const SLOTS: u64 = 16;

/// The delay after which a reliable link resends a lost message.
const RESENT_AFTER: Duration = Duration::from_millis(30);

/// One actor's random number generator. No other actor draws from it, so its numbers are the same
/// in every run.
#[derive(Debug, Clone)]
pub struct Dice(Arc<Mutex<StdRng>>);

impl Dice {
    /// A number below `end`.
    pub fn below(&self, end: u64) -> u64 {
        lock(&self.0).random_range(0..end)
    }

    /// A random duration between `from` and `to` milliseconds.
    pub fn millis(&self, from: u64, to: u64) -> Duration {
        Duration::from_millis(from + self.below(to - from))
    }

    /// True once in `times`.
    pub fn once_in(&self, times: u64) -> bool {
        self.below(times) == 0
    }
}

/// The faults that are currently in effect.
#[derive(Debug, Default)]
struct ActiveFaults {
    /// Messages from the first to the second are lost.
    cuts: BTreeSet<(Host, Host)>,
    frozen: BTreeSet<Host>,
    /// When each host was last partitioned, reconnected, frozen or resumed.
    touched: BTreeMap<Host, Instant>,
    /// Whether fault injection has ended.
    calm: bool,
}

/// Everything that the hosts share.
#[derive(Debug)]
pub struct World {
    /// The checker of the invariants.
    pub oracle: Oracle,
    /// The planted bug, if any.
    pub fault: Option<Fault>,
    start: Instant,
    seed: u64,
    faults: Mutex<ActiveFaults>,
    changed: watch::Sender<()>,
    /// How many of a thousand messages are lost, and how many are duplicated.
    lost: u64,
    twice: u64,
    /// The maximum drift of a clock, in thousandths.
    drift: i64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    /// The world of a seed.
    #[must_use]
    pub fn new(seed: u64, fault: Option<Fault>) -> Self {
        let mut dice = StdRng::seed_from_u64(seed);
        let (lost, twice) = (dice.random_range(0..80), dice.random_range(0..50));
        Self {
            oracle: Oracle::new(),
            fault,
            start: Instant::now(),
            lost,
            twice,
            drift: dice.random_range(0..40),
            seed,
            faults: Mutex::default(),
            changed: watch::Sender::new(()),
        }
    }

    /// A generator seeded by the run's seed, the current time and `who`.
    #[must_use]
    pub fn dice(&self, who: impl Hash) -> Dice {
        let mut hasher = DefaultHasher::new();
        (self.seed, self.start.elapsed(), who).hash(&mut hasher);
        Dice(Arc::new(Mutex::new(StdRng::seed_from_u64(hasher.finish()))))
    }

    /// The time as a host's clock has it.
    #[must_use]
    pub fn clock(&self, host: Host) -> Duration {
        let passed = self.start.elapsed();
        // A third of the clocks run slow, a third exactly, and a third fast.
        let thousandths = 1000 + self.drift * ((host % 3) as i64 - 1);
        Duration::from_secs(1000 * host) + passed * thousandths as u32 / 1000
    }

    /// Waits for a message's delay and returns whether it arrives. Both depend only on the seed,
    /// the message, its hosts, its time of sending and the current faults.
    pub async fn travel(&self, from: Host, to: Host, message: u64) -> bool {
        let dice = self.dice((from, to, message));
        let slow = dice.once_in(20);
        let delay_ms = 1 + dice.below(if slow { 150 } else { 4 });
        let lost = dice.below(1000) < self.lost;
        let earliest = self.start.elapsed().as_millis() as u64 + delay_ms;
        let arrival = earliest + (from % SLOTS + SLOTS - earliest % SLOTS) % SLOTS;
        sleep_until(self.start + Duration::from_millis(arrival)).await;
        let arrives = {
            let faults = lock(&self.faults);
            faults.calm || !(lost || faults.cuts.contains(&(from, to)))
        };
        self.awake(to).await;
        self.oracle.message(from, to, message);
        arrives
    }

    /// Resends a message until it arrives.
    pub async fn carry(&self, from: Host, to: Host, message: u64) {
        while !self.travel(from, to, message).await {
            sleep(RESENT_AFTER).await;
        }
    }

    /// Whether a message is delivered a second time.
    pub fn comes_twice(&self, message: u64) -> bool {
        self.dice(message).below(1000) < self.twice && !self.is_calm()
    }

    /// Waits while a host is frozen.
    pub async fn awake(&self, host: Host) {
        let mut changed = self.changed.subscribe();
        while lock(&self.faults).frozen.contains(&host) {
            // This cannot fail: `self` owns the sender.
            let _ = changed.changed().await;
        }
    }

    /// Starts or stops dropping all messages from `from` to `to`.
    pub fn cut(&self, from: Host, to: Host, cut: bool) {
        let faults = &mut *lock(&self.faults);
        if cut {
            faults.cuts.insert((from, to));
        } else {
            faults.cuts.remove(&(from, to));
        }
        for host in [from, to] {
            faults.touched.insert(host, Instant::now());
        }
    }

    /// Freezes a host wherever it is, or resumes it.
    pub fn freeze(&self, host: Host, freeze: bool) {
        let faults = &mut *lock(&self.faults);
        if freeze {
            faults.frozen.insert(host);
        } else {
            faults.frozen.remove(&host);
        }
        faults.touched.insert(host, Instant::now());
        self.changed.send_replace(());
    }

    /// Whether a host has been neither frozen nor partitioned since `since`.
    #[must_use]
    pub fn is_well_since(&self, host: Host, since: Instant) -> bool {
        let faults = lock(&self.faults);
        let cut = faults.cuts.iter().any(|(a, b)| [*a, *b].contains(&host));
        let touched = faults.touched.get(&host).is_some_and(|at| *at >= since);
        !(cut || touched || faults.frozen.contains(&host))
    }

    /// Ends all faults.
    pub fn calm_down(&self) {
        let faults = &mut *lock(&self.faults);
        let cut = faults.cuts.iter().flat_map(|(from, to)| [*from, *to]);
        let hosts: Vec<Host> = faults.frozen.iter().copied().chain(cut).collect();
        let mut touched = std::mem::take(&mut faults.touched);
        touched.extend(hosts.into_iter().map(|host| (host, Instant::now())));
        *faults = ActiveFaults {
            calm: true,
            touched,
            ..ActiveFaults::default()
        };
        self.changed.send_replace(());
    }

    /// Whether fault injection has ended.
    #[must_use]
    pub fn is_calm(&self) -> bool {
        lock(&self.faults).calm
    }
}
