//! What all processes of a *history* (one simulated run) share with its driver: the stage, what
//! users were promised, and the first rule that was broken.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::path::PathBuf;
use std::time::Duration;

use mneme_proto::ids::TableId;
use tokio::sync::broadcast;

use crate::plan::{Fault, Feature, Plan};

/// A reader that is further behind than this many pushes skips some.
const PUSHES_ANNOUNCED: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Stage {
    SettingUp,
    /// The tables have their first rows.
    Filled,
    Working,
    /// A lasting fault goes on, and other copies must have taken over.
    Enduring,
    Recovering,
    /// All copies are back and equal. The nodes now lose power, unless rows are only in memory.
    Recovered,
    /// What the copies have on disk must be equal too.
    Restarting,
    Whole,
}

/// The counters by table and key.
pub type Counts = BTreeMap<(usize, u64), Count>;

/// What is known of a counter, to which each push adds one.
#[derive(Debug, Clone, Copy, Default)]
pub struct Count {
    /// The pushes that have begun, except those that were reported as not applied.
    pub begun: u32,
    pub acknowledged: u32,
    /// The highest value that anybody has read.
    pub seen: u32,
}

/// What a scenario asks for a machine. Each order first ends that machine's fault.
pub enum Order {
    Mend,
    Strike(Fault),
    CopyDirectory,
}

pub struct Ledger {
    pub plan: Plan,
    /// The folder of snapshots, which all machines share and which has no faults.
    pub repository: PathBuf,
    pub counters: RefCell<Counts>,
    /// Announces the table and a key of each acknowledged push to counters.
    pub pushed: broadcast::Sender<(usize, u64)>,
    /// When the last acknowledged gradient of each key of the trained table was begun.
    pub trained: RefCell<BTreeMap<u64, Duration>>,
    /// The keys of that table whose deletion was acknowledged.
    pub deleted: RefCell<BTreeSet<u64>>,
    /// The initial value that was first read for each key of that table.
    pub initial_values: RefCell<BTreeMap<u64, f32>>,
    /// The newest version of the sealed table that a load was begun for.
    pub version: Cell<u32>,
    /// Whether the tenant's grant on the first table of counters has been revoked at all nodes.
    pub is_revoked: Cell<bool>,
    /// Whether a reset has failed, and so may still take effect.
    pub is_reset_in_doubt: Cell<bool>,
    /// The tables whose corrupted record a node has overwritten, so that the simulation cannot undo
    /// the corruption.
    pub lost_records: RefCell<Vec<TableId>>,
    pub order: Cell<Option<(String, Order)>>,
    /// The event at which a scenario stalls the next process that reaches it, and for how long.
    pub stall: RefCell<Option<(&'static str, Duration)>>,
    /// The users that have not finished their last call.
    pub users: Cell<u32>,
    /// Why the history does not reach its next stage.
    pub awaited: RefCell<String>,
    pub counts: RefCell<BTreeMap<String, u64>>,
    at_work: RefCell<Vec<Feature>>,
    stage: Cell<Stage>,
    broken: RefCell<Option<String>>,
}

impl Ledger {
    pub fn new(plan: Plan, repository: PathBuf) -> Self {
        Self {
            plan,
            repository,
            counters: RefCell::default(),
            pushed: broadcast::Sender::new(PUSHES_ANNOUNCED),
            trained: RefCell::default(),
            deleted: RefCell::default(),
            initial_values: RefCell::default(),
            version: 0.into(),
            is_revoked: false.into(),
            is_reset_in_doubt: false.into(),
            lost_records: RefCell::default(),
            order: None.into(),
            stall: None.into(),
            users: 0.into(),
            awaited: RefCell::new("the catalogue".into()),
            counts: RefCell::default(),
            at_work: RefCell::default(),
            stage: Stage::SettingUp.into(),
            broken: RefCell::default(),
        }
    }

    pub fn stage(&self) -> Stage {
        self.stage.get()
    }

    pub fn enter(&self, stage: Stage) {
        tracing::warn!("the history enters {stage:?}");
        self.stage.set(stage);
    }

    /// Waits, in a process, until the history has reached `stage`.
    pub async fn reached(&self, stage: Stage) {
        while self.stage() < stage {
            pause(100).await;
        }
    }

    pub fn require(&self, holds: bool, rule: impl FnOnce() -> String) {
        if !holds {
            self.broken.borrow_mut().get_or_insert_with(rule);
        }
    }

    pub fn broken(&self) -> Option<String> {
        self.broken.borrow().clone()
    }

    pub fn count(&self, event: impl Display) {
        *self
            .counts
            .borrow_mut()
            .entry(event.to_string())
            .or_default() += 1;
    }

    /// Counts a call by its outcome.
    pub fn called<T>(&self, call: &str, result: Result<T, impl Display>) -> Option<T> {
        self.count(format_args!(
            "{call}: {}",
            ["failed", "done"][usize::from(result.is_ok())]
        ));
        result
            .inspect_err(|error| tracing::info!("{call}: {error}"))
            .ok()
    }

    /// Does `work`, and counts the faults that begin meanwhile.
    pub async fn during<T>(&self, feature: Feature, work: impl Future<Output = T>) -> T {
        self.at_work.borrow_mut().push(feature);
        let result = work.await;
        let mut at_work = self.at_work.borrow_mut();
        let at = at_work.iter().position(|other| *other == feature);
        at_work.remove(at.expect("it was added"));
        result
    }

    pub fn count_fault(&self, fault: impl Display) {
        self.count(format_args!("fault {fault}"));
        for feature in self.at_work.borrow().iter() {
            self.count(format_args!("fault {fault} in {feature:?}"));
        }
    }
}

/// A random number below `end`.
pub fn below(end: u64) -> u64 {
    mneme_host::random::<u64>() % end
}

/// Draws whether something happens that does so `per_thousand` times in a thousand.
pub fn happens(per_thousand: u32) -> bool {
    per_thousand > 0 && below(1000) < u64::from(per_thousand)
}

/// Sleeps for a random virtual time of at most `most_ms`.
pub async fn pause(most_ms: u64) {
    tokio::time::sleep(Duration::from_millis(1 + below(most_ms))).await;
}
