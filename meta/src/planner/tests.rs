//! Plans that are carried out on the real state machine, with nodes that do as they are told.

use mneme_proto::control::{CopyRemoval, ShardReport, ShardStatus, TableRef};
use mneme_proto::maintenance::Maintenance;
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::table_options::TableOptions;

use super::*;
use crate::fixture::{self, place_command, region, registration, reset_command, shard_id, spec};
use crate::state::command::{Command, Outcome};
use crate::state::fail_over::Promotion;
use crate::state::history::HistoryChange;
use crate::state::sickness::Diagnosis;

const GIB: u64 = 1 << 30;

struct Cluster {
    state: State,
    observed: Observed,
}

impl Cluster {
    /// A node of 100 GiB in each of these domains.
    fn new(domains: &[&str]) -> Self {
        let state = fixture::Cluster::new().state;
        let observed = Observed::default();
        let mut cluster = Self { state, observed };
        domains
            .iter()
            .for_each(|domain| cluster.add_node(domain, 100));
        cluster
    }

    fn apply(&mut self, command: Command) {
        let outcome = self.state.apply(command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }

    fn add_node(&mut self, domain: &str, gib: u64) {
        let node = NodeId(self.observed.nodes.len() as u64 + 1);
        let mut registration = registration(&format!("n{node}"), Vec::new());
        registration.domain = domain.into();
        registration.pools[0].limit_bytes = gib * GIB;
        let facts = NodeFacts {
            is_responsive: true,
            pools: registration.pools.clone(),
            ..NodeFacts::default()
        };
        self.apply(Command::Register(registration));
        self.observed.nodes.insert(node, facts);
    }

    fn facts(&mut self, node: u64) -> &mut NodeFacts {
        self.observed.nodes.entry(NodeId(node)).or_default()
    }

    /// Creates a table with these replica sets and 1 GiB per shard.
    fn create(&mut self, sets: &[&[u64]]) -> TableId {
        self.create_in(sets, false)
    }

    /// A table `on_disk` waits for its first version.
    fn create_in(&mut self, sets: &[&[u64]], on_disk: bool) -> TableId {
        let number = self.observed.table_bytes.len() as u64 + 1;
        let command = place_command(number, spec(&format!("t{number}")), sets, on_disk);
        let id = fixture::table_of(&self.state.apply(command));
        self.observed
            .table_bytes
            .insert(id, sets.len() as u64 * GIB);
        if !on_disk {
            self.report(id);
        }
        id
    }

    fn table(&self, id: TableId) -> TableRecord {
        self.state
            .table(&TableRef::Id(id))
            .expect("it was made")
            .clone()
    }

    fn report(&mut self, table: TableId) {
        for (shard, set) in self.table(table).replica_sets() {
            for copy in &set.replicas {
                let generation = self.state.node(copy.node).expect("listed").generations_from;
                let report = ShardReport {
                    shard,
                    epoch: set.epoch,
                    generation: 0.into(),
                    status: ShardStatus::Serving(region(generation, 0)),
                };
                self.apply(Command::Report {
                    node: copy.node,
                    incarnation: copy.incarnation,
                    shards: vec![report],
                });
            }
        }
    }

    fn lose(&mut self, node: u64, silent_s: u64) {
        let node = NodeId(node);
        let incarnation = self.state.node(node).expect("a node").entry.incarnation;
        self.apply(Command::NodeDied { node, incarnation });
        let facts = self.observed.nodes.entry(node).or_default();
        (facts.is_responsive, facts.silent) = (false, Duration::from_secs(silent_s));
    }

    /// The primary of the first shard removes a backup.
    fn remove_copy(&mut self, table: TableId, node: u64) -> ShardId {
        let set = self.table(table).shards[0].clone();
        let (shard, epoch, node) = (0.into(), set.epoch, NodeId(node));
        self.apply(Command::RemoveCopies {
            by: (set.replicas[0].node, set.replicas[0].incarnation),
            table,
            copies: vec![CopyRemoval { shard, epoch, node }],
        });
        ShardId { table, shard }
    }

    fn maintain(&mut self, change: Maintenance) {
        self.apply(Command::Maintain {
            change,
            members: Vec::new(),
        });
    }

    fn plan(&self) -> Vec<Task> {
        plan(
            &self.state,
            &self.observed,
            self.state.upkeep().is_rebalancing,
        )
    }

    /// The primary asks for the end of a move.
    fn finish(&mut self, ShardId { table, shard }: ShardId, epoch: Epoch) {
        let primary = self.table(table).shards[shard.0 as usize].replicas[0].clone();
        let moves = vec![FinishedMove {
            shard,
            epoch,
            end: MoveEnd::Ready,
        }];
        self.apply(Command::FinishMoves {
            by: (primary.node, primary.incarnation),
            table,
            moves,
        });
        self.report(table);
    }

    /// Carries plans out until nothing can begin. Returns the moves in order.
    fn settle(&mut self) -> Vec<(ShardId, Epoch, MovePlan)> {
        let mut all = Vec::new();
        loop {
            let started = startable(&self.plan());
            if started.is_empty() {
                return all;
            }
            self.apply(Command::StartMoves(started.clone()));
            for (shard, epoch, _) in &started {
                self.finish(*shard, Epoch(epoch.0 + 1));
            }
            all.extend(started);
            assert!(all.len() < 1000, "the moves do not end");
        }
    }

    fn sets(&self, table: TableId) -> Vec<Vec<u64>> {
        let nodes = |set: &ShardRecord| set.replicas.iter().map(|copy| copy.node.0).collect();
        self.table(table).shards.iter().map(nodes).collect()
    }

    fn shards(&self) -> Vec<u32> {
        self.state.nodes().map(|node| node.shards).collect()
    }

    fn obstacle(&self) -> String {
        match &self.plan()[0].state {
            TaskState::Waits(why) => why.clone(),
            other => panic!("{other:?}"),
        }
    }
}

fn drain(node: &str, drains: bool) -> Maintenance {
    let node = node.into();
    Maintenance::Drain { node, drains }
}

#[test]
fn a_dead_node_is_waited_for_and_then_replaced_in_another_domain() {
    let mut cluster = Cluster::new(&["a", "b", "a", "c"]);
    let table = cluster.create(&[&[1, 2], &[4, 3]]);
    cluster.lose(2, 10);
    assert!(cluster.obstacle().contains("'n2' may come back for 291 s"));
    assert_eq!(cluster.settle(), []);
    cluster.lose(2, 301);
    cluster.settle();
    assert_eq!(cluster.sets(table), [[1, 4], [4, 3]]);
    assert_eq!(cluster.plan(), []);
}

#[test]
fn a_returning_node_keeps_its_turn_until_its_attempts_are_used_up() {
    let mut cluster = Cluster::new(&[]);
    cluster.state = State::default();
    let found = HistoryChange::Found(1.into(), mneme_proto::version::CLUSTER_VERSION_FIFTH);
    cluster.apply(Command::History(found));
    for domain in ["a", "b", "c"] {
        cluster.add_node(domain, 100);
    }
    let table = cluster.create(&[&[1, 2]]);
    let shard = cluster.remove_copy(table, 2);
    let node = NodeId(2);
    let joiner = |cluster: &Cluster| startable(&cluster.plan()).pop()?.2.joiner;
    cluster.facts(2).pools[0].used_bytes = 100 * GIB - GIB / 2;
    cluster.facts(2).has_failed_joiner = true;
    assert_eq!(joiner(&cluster), None);
    cluster.facts(2).has_failed_joiner = false;
    assert_eq!(joiner(&cluster), Some(node));

    cluster.observed.retried.insert(shard);
    assert_eq!(joiner(&cluster), Some(NodeId(3)));
    // Its removed copy makes room for a whole one.
    cluster.lose(3, 301);
    assert_eq!(joiner(&cluster), Some(node));
}

#[test]
fn a_returning_node_keeps_its_turn_for_a_copy_that_cannot_catch_up() {
    let mut cluster = Cluster::new(&["a", "b", "c"]);
    let mut spec = spec("t");
    spec.durability = Durability::Memory;
    let table = fixture::table_of(
        &cluster
            .state
            .apply(place_command(1, spec, &[&[1, 2]], false)),
    );
    cluster.report(table);
    let shard = cluster.remove_copy(table, 2);
    let joiner = |cluster: &Cluster| startable(&cluster.plan()).pop()?.2.joiner;
    cluster.facts(2).has_failed_joiner = true;
    assert_eq!(joiner(&cluster), None);
    cluster.observed.retried.insert(shard);
    assert_eq!(joiner(&cluster), Some(NodeId(3)));
}

#[test]
fn a_stop_waits_for_a_sick_node_as_long_as_repairs_do() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    let table = cluster.create(&[&[1, 2, 3]]);
    cluster.remove_copy(table, 2);
    for (sickness, sick_s, waits) in [
        (Sickness::DiskHung, 10, true),
        (Sickness::DiskHung, 301, false),
        (Sickness::DiskFailed, 10, false),
    ] {
        cluster.facts(2).sickness = Some((sickness, Duration::from_secs(sick_s)));
        let awaiting = awaiting_copies(&cluster.state, &cluster.observed, "n1");
        assert_eq!(!awaiting.is_empty(), waits, "{sickness:?} for {sick_s} s");
    }
}

#[test]
fn no_stop_waits_for_a_repair_that_a_staged_version_blocks() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    let table = cluster.create(&[&[1, 2, 3]]);
    let shard = cluster.remove_copy(table, 2);
    cluster.lose(1, 10);
    cluster.lose(3, 10);
    cluster.apply(Command::BeginLoad {
        table: TableRef::Id(table),
        stand_ins: vec![(0.into(), NodeId(4))],
    });
    cluster.observed.loading.insert(table);
    for node in [1, 3] {
        let incarnation = cluster.state.node(NodeId(node)).unwrap().entry.incarnation;
        cluster.facts(node).is_responsive = true;
        let node = NodeId(node);
        cluster.apply(Command::NodeReturned { node, incarnation });
    }
    let set = cluster.table(table).shards[0].clone();
    cluster.apply(Command::Promote(vec![Promotion {
        shard,
        epoch: set.epoch,
        node: set.replicas[0].node,
        incarnation: set.replicas[0].incarnation,
    }]));
    let tasks = cluster.plan();
    assert!(format!("{tasks:?}").contains("--staged"), "{tasks:?}");
    assert!(awaiting_copies(&cluster.state, &cluster.observed, "n1").is_empty());
}

#[test]
fn a_stop_waits_for_returning_copies_but_not_without_end() {
    let mut cluster = Cluster::new(&["a", "b", "c", "d"]);
    let table = cluster.create(&[&[1, 2, 3]]);
    let waits = |cluster: &Cluster, name| {
        !awaiting_copies(&cluster.state, &cluster.observed, name).is_empty()
    };
    assert!(!waits(&cluster, "n1"));
    let shard = cluster.remove_copy(table, 2);
    let all = ["n1", "n2", "n3", "n4"].map(|name| waits(&cluster, name));
    assert_eq!(all, [true, false, true, false]);
    cluster.facts(2).fault = Some("it is full".into());
    assert!(!waits(&cluster, "n1"));
    cluster.facts(2).fault = None;
    cluster.observed.retried.insert(shard);
    assert!(!waits(&cluster, "n1"));
    cluster.observed.retried.clear();
    cluster.lose(2, 301);
    assert!(!waits(&cluster, "n1"));
    cluster.lose(2, 10);
    assert!(waits(&cluster, "n1"));
    cluster.maintain(drain("n2", true));
    assert!(!waits(&cluster, "n1"));
}

#[test]
fn the_shards_with_the_fewest_copies_are_repaired_first() {
    let mut cluster = Cluster::new(&[""; 6]);
    cluster.create(&[&[1, 2, 4], &[1, 2, 4]]);
    let worst = cluster.create(&[&[1, 2, 3], &[1, 2, 3]]);
    cluster.lose(2, 400);
    cluster.lose(3, 400);
    let first = startable(&cluster.plan());
    assert_eq!(Vec::from_iter(first.iter().map(|m| m.0.table)), [worst; 2]);
    assert_eq!(cluster.settle().len(), 6);
    assert_eq!(cluster.shards()[1..3], [0, 0]);
}

#[test]
fn a_drain_moves_only_copies_and_reports_what_blocks_it() {
    let mut cluster = Cluster::new(&["", ""]);
    let alone = cluster.create(&[&[1], &[2]]);
    let copied = cluster.create(&[&[1, 2]]);
    cluster.maintain(drain("n1", true));
    cluster.settle();
    assert_eq!(cluster.sets(alone), [[2], [2]]);
    assert!(cluster.obstacle().contains("add a node"));
    cluster.add_node("", 1);
    assert_contains!(cluster.obstacle(), "room");
    cluster.add_node("", 100);
    cluster.observed.loading.insert(copied);
    assert!(cluster.obstacle().contains("staged"));
    cluster.observed.loading.clear();
    cluster.settle();
    assert_eq!(cluster.sets(copied), [[4, 2]]);
}

/// I-1: a cancelled move's new copy may be deleted, so a late request must not add it to the set.
#[test]
fn a_cancelled_move_cannot_be_finished_and_its_id_is_not_given_again() {
    let mut cluster = Cluster::new(&["", ""]);
    let table = cluster.create(&[&[1]]);
    let shard = shard_id(table, 0);
    let mut ids = Vec::new();
    for _ in 0..2 {
        cluster.maintain(drain("n1", true));
        cluster.apply(Command::StartMoves(startable(&cluster.plan())));
        assert_eq!(obsolete(&cluster.state), []);
        cluster.maintain(drain("n1", false));
        let cancelled = obsolete(&cluster.state);
        ids.push(cancelled[0].1);
        cluster.apply(Command::CancelMoves(cancelled));
        ids.iter().for_each(|epoch| cluster.finish(shard, *epoch));
        assert_eq!(cluster.sets(table), [[1]]);
    }
    assert!(ids[0] < ids[1]);
}

#[test]
fn replicas_are_raised_and_lowered() {
    let mut cluster = Cluster::new(&[""; 3]);
    let table = cluster.create(&[&[1], &[2], &[3], &[1]]);
    for copies in [3, 1, 2] {
        let options = vec![(TableOptions::REPLICAS.into(), copies.to_string())];
        cluster.apply(Command::SetTable {
            table: TableRef::Id(table),
            options,
        });
        // I-3: in a table not marked as replicated, nodes would treat every copy as the primary.
        assert!(cluster.table(table).is_replicated());
        cluster.settle();
        let sets = cluster.sets(table);
        assert!(sets.iter().all(|set| set.len() == copies), "{sets:?}");
        assert_eq!(Vec::from_iter(sets.iter().map(|set| set[0])), [1, 2, 3, 1]);
    }
}

#[test]
fn a_rebalancing_fills_nodes_by_their_size_and_spreads_primaries() {
    let mut cluster = Cluster::new(&["", ""]);
    let table = cluster.create(&[&[1_u64, 2][..]; 64]);
    cluster.add_node("", 100);
    cluster.add_node("", 50);
    assert_eq!(cluster.plan(), []);
    cluster.maintain(Maintenance::Rebalance { runs: true });
    let copied = cluster
        .settle()
        .into_iter()
        .filter(|m| m.2.joiner.is_some())
        .count() as u32;
    let shards = cluster.shards();
    for (shards, even) in shards.iter().zip([36.6, 36.6, 36.6, 18.3]) {
        assert!((f64::from(*shards) / even - 1.0).abs() < 0.1, "{shards}");
    }
    assert_eq!(copied, shards[2] + shards[3], "no copy moves twice");
    let led = |node| {
        cluster
            .sets(table)
            .iter()
            .filter(|set| set[0] == node)
            .count()
    };
    assert!(
        (1..=4).all(|node| (14..=18).contains(&led(node))),
        "{:?}",
        [1, 2, 3, 4].map(led)
    );
}

#[test]
fn copies_that_share_a_failure_domain_move_apart_when_they_can() {
    let mut cluster = Cluster::new(&["a", "a", "b"]);
    let table = cluster.create(&[&[1, 2], &[2, 1], &[1, 3]]);
    cluster.facts(3).is_responsive = false;
    assert!(cluster.plan().is_empty());
    cluster.facts(3).is_responsive = true;
    assert_eq!(cluster.settle().len(), 2);
    assert_eq!(cluster.sets(table), [[1, 3], [2, 3], [1, 3]]);
    assert!(cluster.plan().is_empty());
}

#[test]
fn copies_leave_a_failed_disk_at_once_and_a_full_one_after_the_wait() {
    for (sickness, sick_s, moves) in [
        (Sickness::DiskFailed, 0, 1),
        (Sickness::DiskFull, 299, 0),
        (Sickness::DiskFull, 301, 1),
    ] {
        let mut cluster = Cluster::new(&["a", "b", "c"]);
        cluster.create(&[&[1, 2]]);
        let diagnosis = Diagnosis::Node(NodeId(2), 2.into(), Some(sickness));
        cluster.apply(Command::Diagnose(diagnosis));
        let facts = cluster.facts(2);
        facts.fault = Some("it is sick".into());
        facts.sickness = Some((sickness, Duration::from_secs(sick_s)));
        assert_eq!(cluster.settle().len(), moves, "{sickness:?}");
        assert_eq!(cluster.shards()[1], u32::from(moves == 0));
    }
}

#[test]
fn a_table_on_disk_needs_disk_space_and_no_memory() {
    let mut cluster = Cluster::new(&[""]);
    cluster.add_node("", 0);
    cluster.create_in(&[&[1]], true);
    cluster.maintain(drain("n1", true));
    assert!(cluster.obstacle().contains("disk space"));
    cluster.facts(2).free_disk_bytes = 10 * GIB;
    assert_eq!(cluster.plan()[0].plan.joiner, Some(NodeId(2)));
}

#[test]
fn disks_are_evened_out_apart_from_memory() {
    let mut cluster = Cluster::new(&["", ""]);
    cluster.create(&[&[1], &[2]]);
    let table = cluster.create_in(&[&[1], &[1], &[1], &[1]], true);
    for (facts, gib) in cluster.observed.nodes.values_mut().zip([96, 100]) {
        facts.free_disk_bytes = gib * GIB;
    }
    let tasks = plan(&cluster.state, &cluster.observed, true);
    assert_eq!(
        Vec::from_iter(tasks.iter().map(|t| t.shard.table)),
        [table; 2]
    );
}

#[test]
fn no_table_is_mutable_and_on_disk() {
    let mut cluster = Cluster::new(&[""]);
    let id = cluster.create_in(&[&[1]], true);
    let set = |tier: &str| Command::SetTable {
        table: TableRef::Id(id),
        options: vec![(TableOptions::TIER.into(), tier.into())],
    };
    assert!(format!("{:?}", cluster.state.apply(reset_command(id))).contains("--tier auto"));
    cluster.apply(set("auto"));
    cluster.apply(reset_command(id));
    assert!(format!("{:?}", cluster.state.apply(set("disk"))).contains("table seal"));
}
