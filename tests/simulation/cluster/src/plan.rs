//! What a seed switches on. Each takes a random subset of features and faults, because one that is
//! always there hides what happens without it.

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::network::Odds;

/// Something that users or the operator do beside pushes and pulls.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    Drain,
    Rebalance,
    Relocation,
    Repair,
    Publishing,
    Cache,
    Eviction,
    NewTables,
}

/// Something that happens to a machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    OneWayCut,
    Isolation,
    Pause,
    Restart,
    Kill,
    PowerCut,
    PowerCutOfAllNodes,
    HungDisk,
    FullDisk,
    FailedDisk,
}

impl Fault {
    /// Whether it takes the rows in a node's memory.
    pub const fn ends_a_process(self) -> bool {
        use Fault::{FailedDisk, Kill, PowerCut, PowerCutOfAllNodes, Restart};
        matches!(
            self,
            Restart | Kill | PowerCut | PowerCutOfAllNodes | FailedDisk
        )
    }
}

/// A table of counters.
#[derive(Debug, Clone, Copy)]
pub struct Counters {
    pub is_dense: bool,
    pub is_on_disk: bool,
    pub shards: u32,
    pub replicas: u32,
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub members: u8,
    pub nodes: u8,
    pub clients: u8,
    pub counters: Vec<Counters>,
    /// The copies of the other tables.
    pub replicas: u32,
    pub checkpoint_after: Option<u64>,
    pub features: Vec<Feature>,
    pub faults: Vec<Fault>,
    pub odds: Odds,
    /// The largest error of a clock's rate, in thousandths.
    pub drift: u32,
    pub do_disks_lie: bool,
}

fn subset<T, const N: usize>(all: [T; N], dice: &mut StdRng) -> Vec<T> {
    all.into_iter().filter(|_| dice.random()).collect()
}

impl Plan {
    pub fn of(seed: u64) -> Self {
        use Fault::*;
        use Feature::*;
        let dice = &mut StdRng::seed_from_u64(!seed);
        let features = [
            Drain, Rebalance, Relocation, Repair, Publishing, Cache, Eviction, NewTables,
        ];
        let mut faults = subset([OneWayCut, Isolation, Pause, HungDisk, FullDisk], dice);
        if dice.random_ratio(3, 4) {
            let endings = [Restart, Kill, PowerCut, PowerCutOfAllNodes, FailedDisk];
            faults.extend(subset(endings, dice));
        }
        let may_be_in_memory = !faults.iter().any(|fault| fault.ends_a_process());
        let counters = (0..2).map(|_| Counters {
            is_dense: dice.random(),
            is_on_disk: !may_be_in_memory || dice.random(),
            shards: 1 << dice.random_range(0..3),
            replicas: dice.random_range(1..=3),
        });
        let counters = counters.collect();
        let mut odds = |most| u32::from(dice.random::<bool>()) * dice.random_range(0..most);
        let (lost, late, twice, drift) = (odds(60), odds(60), odds(30), odds(40));
        Self {
            seed,
            members: [1, 3, 3][dice.random_range(0..3)],
            nodes: dice.random_range(3..=4),
            clients: 2,
            counters,
            replicas: dice.random_range(1..=2),
            checkpoint_after: dice.random::<bool>().then_some(64 << 10),
            features: subset(features, dice),
            faults,
            odds: Odds { lost, late, twice },
            drift,
            do_disks_lie: false,
        }
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}
