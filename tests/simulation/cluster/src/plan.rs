//! What a seed switches on. Each seed takes a random subset of features and faults, because one
//! that is always on would hide the bugs that occur only without it.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use mneme_client::TcpMode;
use mneme_net::Role;
use mneme_server::limits::SESSION_BYTES;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::network::Odds;

/// The constants that the product reads through `mneme_host::limit!`, with their small values. A
/// seed lowers all constants of a group or none.
const SMALL_LIMITS: [&[(&str, RangeInclusive<u64>)]; 7] = [
    &[
        ("SNAPSHOT_EVERY_ENTRIES", 4..=24),
        ("ENTRIES_KEPT", 0..=3),
        ("SNAPSHOT_PIECE_BYTES", 512..=4096),
    ],
    &[
        ("EVENTS_KEPT", 2..=32),
        ("NOTED_DELETIONS_MIN", 4..=256),
        ("REMOVED_KEPT_MS", 0..=8000),
    ],
    &[("SEGMENT_BYTES_MIN", 16 << 10..=32 << 10)],
    &[
        ("CHECKPOINT_PIECE_BYTES", 64..=1024),
        ("COPY_PIECE_BYTES", 256..=4096),
        ("WRITTEN_EARLY_BYTES_MIN", 1..=1),
    ],
    &[("REPLICATION_FRAME_BYTES", 128..=1024)],
    &[
        ("PUSH_FRAME_BYTES", 32..=512),
        ("TCP_FRAME_ROWS_BYTES", 16..=256),
    ],
    &[
        ("SESSIONS_BYTES_MAX", 2 * SESSION_BYTES..=4 * SESSION_BYTES),
        ("SESSION_IDLE_MS_MIN", 100..=2000),
    ],
];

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
    Snapshots,
    Tenants,
    Resets,
    /// Nodes have pools on devices that all hosts share. Clients read two tables there in place.
    SharedPools,
    /// The cluster begins at version 5. Its servers are replaced one by one, and it is finalized.
    Upgrade,
    /// The published table begins on disk, and moves between disk and memory.
    DiskTier,
    /// The published table keeps its previous version on disk.
    PreviousOnDisk,
}

/// Something that happens to a machine.
#[allow(missing_docs, reason = "most names say all")]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    OneWayCut,
    /// Its packets arrive, but it receives none.
    Deafness,
    Isolation,
    /// The network splits into two sides, with users on both, and then heals link by link.
    Partition,
    /// A node's lease is renewed, but all other answers of the catalogue reach it late.
    LaggingView,
    /// A node reaches the catalogue and the clients, but no other node.
    CutFromNodes,
    CutFromCatalogue,
    /// All its packets take longer, as if it were in another zone.
    Distance,
    /// No TCP segment arrives, at any machine. QUIC is not affected.
    StalledTcp,
    /// Its process has a tenth of a core, so that packets and handshakes take time.
    SlowProcessor,
    /// The long work that a map needs of a node does not end.
    HungJobs,
    /// Its disk has 16 MiB free.
    TightDisk,
    Pause,
    Restart,
    Kill,
    /// A node is killed, and mostly starts again at once. A user that is cut off meanwhile may go
    /// on reading the dead process's rows in place.
    KillBehindReader,
    PowerCut,
    /// A power cut of all nodes, and half of the time of all catalogue members too.
    PowerCutOfAllNodes,
    /// A member is killed. If it then needs a Raft snapshot, it loses power while it stores that.
    PowerCutInSnapshot,
    HungDisk,
    FullDisk,
    FailedDisk,
    /// Like [`Fault::FailedDisk`], but nobody restarts the node afterwards.
    UnnoticedDiskFailure,
    /// A node runs over a damaged file, until the file is put back.
    FlippedBit,
    /// Like [`Fault::FlippedBit`], in the record of a table's mutable copies.
    DamagedRecord,
    /// A bit flips in a file that a running node serves rows from, until the file is put back.
    BadBlock,
    /// A node runs over an earlier copy of its directory, until it gets its own again.
    OldDirectory,
    /// All catalogue members run over earlier copies of their directories at once.
    OldCatalogue,
    /// One member gets an empty disk, and an operator admits it again.
    LostMember,
    /// All members and nodes get empty disks, and found a new cluster at the same addresses.
    LostCluster,
}

impl Fault {
    /// The faults of one node that other copies must make up for while they last.
    pub(crate) const LASTING: [Self; 7] = {
        use Fault::*;
        [
            Isolation,
            CutFromNodes,
            Pause,
            Kill,
            HungDisk,
            FullDisk,
            FailedDisk,
        ]
    };
}

/// A table of counters.
#[derive(Debug, Clone, Copy)]
pub struct Counters {
    pub is_dense: bool,
    pub is_on_disk: bool,
    pub shards: u32,
    pub replicas: u32,
    pub min_replicas: u32,
}

/// The kind of the table that gets gradients.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Training {
    Dense,
    /// It is hashed, and users delete some of its rows.
    Deleting,
    /// It is hashed, and has a time to live.
    Expiring,
}

#[derive(Debug, Clone)]
pub struct Plan {
    pub seed: u64,
    pub members: u8,
    pub nodes: u8,
    pub clients: u8,
    pub counters: Vec<Counters>,
    pub training: Training,
    /// The number of replicas of all other tables.
    pub replicas: u32,
    pub checkpoint_after: Option<u64>,
    pub features: Vec<Feature>,
    pub faults: Vec<Fault>,
    /// A fault that comes alone, instead of a storm, and lasts until other copies have taken over.
    pub lasting: Option<Fault>,
    /// Whether one partition follows another throughout the storm.
    pub has_partitions: bool,
    pub tcp: TcpMode,
    /// The constants that have smaller values than in production, by name.
    pub limits: BTreeMap<&'static str, u64>,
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
            Snapshots, Tenants, Resets,
        ];
        let mut features = subset(features, dice);
        let has_partitions = seed.is_multiple_of(3);
        let shares_pools = dice.random_ratio(1, if has_partitions { 2 } else { 4 });
        features.extend(shares_pools.then_some(SharedPools));
        let limits = subset(SMALL_LIMITS, dice).concat().into_iter();
        let limits = BTreeMap::from_iter(limits.map(|(name, all)| (name, dice.random_range(all))));
        let passing = [
            OneWayCut,
            Partition,
            LaggingView,
            Isolation,
            CutFromNodes,
            Pause,
            HungDisk,
            FullDisk,
        ];
        let mut faults = subset(passing, dice);
        let may_be_in_memory = dice.random_ratio(1, 4);
        if !may_be_in_memory {
            let endings = [Restart, Kill, PowerCut, PowerCutOfAllNodes, FailedDisk];
            faults.extend(subset(endings, dice));
            if shares_pools {
                // Few of these meet a reader's lease, so they are drawn more often than others.
                faults.extend([KillBehindReader; 3]);
            }
            features.extend(dice.random_ratio(1, 4).then_some(Upgrade));
            faults.extend(dice.random_ratio(1, 3).then_some(FlippedBit));
            faults.extend(dice.random_ratio(1, 3).then_some(OldDirectory));
        }
        // Nodes cannot detect an old catalogue in cluster version 1, or with wrong files.
        let has_wrong_files = faults.contains(&FlippedBit) || faults.contains(&OldDirectory);
        let is_recognised = !features.contains(&Upgrade) && !has_wrong_files;
        faults.extend((is_recognised && dice.random()).then_some(OldCatalogue));
        let members = [1, 3, 3][dice.random_range(0..3)];
        let has_spare_member = members > 1 && !faults.contains(&OldCatalogue);
        faults.extend((has_spare_member && dice.random()).then_some(LostMember));
        let sends_snapshots = members > 1 && limits.contains_key("SNAPSHOT_EVERY_ENTRIES");
        faults.extend(sends_snapshots.then_some(PowerCutInSnapshot));
        let counters = (0..2).map(|_| Counters {
            is_dense: dice.random(),
            is_on_disk: !may_be_in_memory || dice.random(),
            shards: 1 << dice.random_range(0..3),
            replicas: dice.random_range(1 + u32::from(has_partitions)..=3),
            min_replicas: 1,
        });
        let counters: Vec<_> = counters.collect();
        if seed % 5 >= 3 && features.contains(&Publishing) && !features.contains(&Upgrade) {
            features.extend((seed % 10 != 4).then_some(DiskTier));
            features.extend((seed % 5 == 4).then_some(PreviousOnDisk));
            let may_have_wrong_files = !may_be_in_memory && !faults.contains(&OldCatalogue);
            faults.extend(may_have_wrong_files.then_some(BadBlock));
        }
        let mut odds = |most| u32::from(dice.random::<bool>()) * dice.random_range(0..most);
        let drift = odds(40);
        let odds = Odds {
            lost: odds(60),
            late: odds(60),
            twice: odds(30),
            stalled: odds(10),
            broken: odds(10),
        };
        let checkpoint_after = dice.random::<bool>().then_some(64 << 10);
        Self {
            seed,
            members,
            nodes: dice.random_range(3..=4),
            clients: 2,
            counters,
            replicas: dice.random_range(1..=2),
            checkpoint_after: limits
                .get("SEGMENT_BYTES_MIN")
                .copied()
                .or(checkpoint_after),
            features,
            faults,
            lasting: None,
            has_partitions,
            tcp: match dice.random_range(0..5) {
                0 => TcpMode::Off,
                1 | 2 => TcpMode::Tls,
                _ => TcpMode::Clear,
            },
            training: [Training::Dense, Training::Deleting, Training::Expiring]
                [dice.random_range(0..3)],
            limits,
            odds,
            drift,
            do_disks_lie: false,
        }
    }

    /// The plan of `seed` with one lasting fault, and tables that have three copies on disk.
    pub fn with_lasting(seed: u64, fault: Fault) -> Self {
        let mut plan = Self::of(seed);
        (plan.faults, plan.lasting, plan.replicas) = (Vec::new(), Some(fault), 2);
        plan.features.retain(|feature| *feature != Feature::Upgrade);
        // Calls must work at once beside the fault, so none may be refused for lack of a session.
        plan.limits.remove("SESSIONS_BYTES_MAX");
        if plan.has(Feature::Drain) {
            plan.nodes = 4;
        }
        for (table, min_replicas) in plan.counters.iter_mut().zip(1..) {
            table.min_replicas = min_replicas;
            (table.is_on_disk, table.shards, table.replicas) = (true, 4, 3);
        }
        plan
    }

    /// A plan without features and faults, for a scenario that brings its own.
    pub fn calm(members: u8, nodes: u8) -> Self {
        Self {
            members,
            nodes,
            clients: 0,
            checkpoint_after: None,
            features: Vec::new(),
            faults: Vec::new(),
            odds: Odds::default(),
            drift: 0,
            tcp: TcpMode::Tls,
            limits: BTreeMap::new(),
            ..Self::of(0)
        }
    }

    /// The plan of `seed` for an operator who gives random commands, and causes the faults itself.
    pub fn for_commands(seed: u64) -> Self {
        let Self {
            members,
            tcp,
            limits,
            ..
        } = Self::of(seed);
        Self {
            seed,
            tcp,
            limits,
            ..Self::calm(members, 3)
        }
    }

    /// The role whose directories are copied before the storm, for a fault that puts them back.
    pub fn has_old_copies(&self) -> Option<Role> {
        self.faults.iter().find_map(|fault| match fault {
            Fault::OldDirectory => Some(Role::Node),
            Fault::OldCatalogue => Some(Role::Catalogue),
            _ => None,
        })
    }

    /// Whether this run is allowed to lose `table`. A node loses the data that it received while
    /// using an old directory, and cluster version 1 loses tables created during restarts.
    pub fn may_lose(&self, table: &str) -> bool {
        let is_new = ["passing", "emptied"].contains(&table) || table.starts_with("restored");
        self.faults.contains(&Fault::OldDirectory) || self.has(Feature::Upgrade) && is_new
    }

    pub fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }
}
