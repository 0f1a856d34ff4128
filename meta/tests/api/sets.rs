//! Single changes of a replica set, which begins with one copy and grows to two or three.

// A panic in a step is a failed test.

use std::assert_matches;
use std::collections::{BTreeMap, BTreeSet};

use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::record::{ReplicaRecord, ShardRecord, TableRecord};
use mneme_meta::state::replica_set::{SetChange, SetStep};
use mneme_proto::control::{Held, HeldShard};
use mneme_proto::ids::{CopyId, Epoch, Incarnation, NodeId, ShardId, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;
use proptest::prelude::*;

use crate::fixture::{Cluster, Process, refusal_of, reset_command, shard_id, spec};

const NODES: u8 = 4;

/// Ids that primaries draw.
const DRAWN: u64 = 1 << 40;

/// A table of one shard, which `n0` has, and nodes that may take copies of it.
struct Sets {
    cluster: Cluster,
    nodes: Vec<Process>,
    table: TableId,
}

impl Sets {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let mut nodes = vec![cluster.register("n0", vec![])];
        let mut one = spec("t");
        one.durability = Durability::Memory;
        one.shards = 1;
        let table = cluster.served_table(one, &mut nodes);
        let others = (1..NODES).map(|n| cluster.register(&format!("n{n}"), vec![]));
        nodes.extend(others.collect::<Vec<_>>());
        Self {
            cluster,
            nodes,
            table,
        }
    }

    /// Like `new`, with copies on the first `copies` nodes.
    fn of(copies: u8) -> Self {
        let mut sets = Self::new();
        for node in 1..copies {
            let outcome = sets.apply(sets.change(sets.add(node)));
            assert_matches!(outcome, Outcome::Done { .. });
        }
        sets.serve();
        sets
    }

    fn id(&self) -> ShardId {
        shard_id(self.table, 0)
    }

    fn record(&self) -> &TableRecord {
        self.cluster.record(self.table)
    }

    fn shard(&self) -> &ShardRecord {
        &self.record().shards[0]
    }

    fn node(&self, node: u8) -> (NodeId, Incarnation) {
        self.nodes[usize::from(node)].id()
    }

    fn replica(&self, node: u8) -> &ReplicaRecord {
        let (node, _) = self.node(node);
        let mut replicas = self.shard().replicas.iter();
        replicas.find(|replica| replica.node == node).unwrap()
    }

    /// What a node's map says of its copy.
    fn told(&self, node: u8) -> (Epoch, Epoch) {
        let map = (self.cluster.state).map_on(self.record(), self.node(node).0);
        (map.shards[0].epoch, map.shards[0].began)
    }

    fn add(&self, node: u8) -> SetStep {
        let (node, incarnation) = self.node(node);
        SetStep::Add {
            node,
            incarnation,
            copy: CopyId(DRAWN + node.0),
        }
    }

    fn remove(&self, node: u8) -> SetStep {
        let (node, _) = self.node(node);
        SetStep::Remove { node }
    }

    fn promote(&self, node: u8) -> SetStep {
        let (node, incarnation) = self.node(node);
        SetStep::Promote { node, incarnation }
    }

    /// Builds the change for `step` with the shard's current epoch and primary incarnation.
    fn change(&self, step: SetStep) -> SetChange {
        let shard = self.shard();
        SetChange {
            shard: self.id(),
            epoch: shard.epoch,
            primary: shard.replicas[0].incarnation,
            step,
        }
    }

    /// Applies a change, and checks what holds of all of them.
    fn apply(&mut self, change: SetChange) -> Outcome {
        let before = self.cluster.state.clone();
        let epoch = self.shard().epoch;
        let outcome = self.cluster.state.apply(Command::ChangeSet(change));
        if matches!(outcome, Outcome::Refused(_)) {
            assert_eq!(
                self.cluster.state, before,
                "a refused change changes nothing"
            );
        } else {
            assert_eq!(self.shard().epoch.0, epoch.0 + 1);
            assert_eq!(change.epoch, epoch);
        }
        outcome
    }

    fn refusal(&mut self, change: SetChange) -> Refusal {
        refusal_of(self.apply(change))
    }

    /// Restarts a node with a process that holds `held`.
    fn restart(&mut self, node: u8, held: &[Held]) {
        let shard = self.id();
        let held = held.iter().cloned().map(|held| HeldShard { shard, held });
        let process = self.cluster.register(&format!("n{node}"), held.collect());
        self.nodes[usize::from(node)] = process;
    }

    /// All nodes report their copies.
    fn serve(&mut self) {
        for process in &mut self.nodes {
            self.cluster.serve(self.table, process);
        }
    }

    fn state(&self) -> TableState {
        self.cluster.table_state(self.table)
    }
}

/// When a process ends, only its own copies are lost.
#[test]
fn a_copy_outlives_the_processes_of_other_nodes() {
    for ended in [0, 1] {
        let mut sets = Sets::of(2);
        let kept = 1 - ended;
        let before = sets.replica(kept).clone();
        let (_, copy) = sets.told(kept);
        sets.restart(ended, &[]);
        assert_eq!(sets.replica(kept), &before);
        // The node that did not restart keeps its copy.
        assert_eq!(sets.told(kept), (sets.shard().epoch, copy));
        assert!(sets.replica(ended).gone);
        assert_eq!(sets.state(), TableState::Mutable);
        // The lost copy does not come back, so losing the second copy loses the shard.
        sets.serve();
        assert!(sets.replica(ended).gone);
        sets.restart(kept, &[]);
        assert_eq!(sets.state(), TableState::Lost);
    }
}

/// As in format 2, whose logs are still replayed, the only copy is replaced by a new one in a new
/// epoch.
#[test]
fn an_only_copy_ends_with_its_process() {
    for (held, state) in [
        (&[][..], TableState::Lost),
        (&[Held::Untouched], TableState::Mutable),
    ] {
        let mut sets = Sets::of(1);
        let next = Epoch(sets.shard().epoch.0 + 1);
        sets.restart(0, held);
        assert_eq!(sets.told(0), (next, next));
        assert_eq!(sets.state(), state);
    }
}

#[test]
fn a_copy_that_its_node_still_holds_counts() {
    let mut sets = Sets::of(2);
    let (epoch, began) = sets.told(1);
    sets.restart(1, &[Held::Rows { began }]);
    // Nothing ended, so the primary's pushes go on.
    assert_eq!(sets.told(1), (epoch, began));
    assert!(!sets.replica(1).gone);
    // Restarting the primary starts a new epoch but keeps its copy.
    let (epoch, began) = sets.told(0);
    sets.restart(0, &[Held::Rows { began }]);
    assert_eq!(sets.told(0), (Epoch(epoch.0 + 1), began));
    assert_eq!(sets.shard().replicas[0].node, sets.node(0).0);
    // A node that holds rows under another copy id has lost the listed copy.
    let other = Epoch(began.0 + 1);
    sets.restart(0, &[Held::Rows { began: other }]);
    assert!(sets.replica(0).gone);
}

#[test]
fn the_next_primary_is_an_available_copy() {
    let mut sets = Sets::of(3);
    sets.restart(0, &[]);
    sets.restart(1, &[]);
    for gone in [0, 1] {
        let refused = sets.refusal(sets.change(sets.promote(gone)));
        assert_matches!(refused, Refusal::Conflict { .. });
    }
    // A primary that has lost its copy cannot add or remove others.
    sets.refusal(sets.change(sets.remove(2)));
    sets.refusal(sets.change(sets.add(3)));
    sets.apply(sets.change(sets.promote(2)));
    let order: Vec<_> = sets.shard().replicas.iter().map(|r| r.node).collect();
    assert_eq!(order, [2, 0, 1].map(|node| sets.node(node).0));
    // The primary removes the lost copies, and may then add a new copy on the same node.
    for gone in [0, 1] {
        sets.refusal(sets.change(sets.add(gone)));
        sets.apply(sets.change(sets.remove(gone)));
        sets.refusal(sets.change(sets.remove(gone)));
        sets.apply(sets.change(sets.add(gone)));
        assert!(!sets.replica(gone).gone);
    }
    sets.refusal(sets.change(sets.remove(2)));
}

/// I-3: a request that was made before something else happened does nothing.
#[test]
fn a_change_that_names_anything_outdated_is_refused() {
    let mut sets = Sets::of(2);
    let joins = sets.change(sets.add(2));
    let leaves = sets.change(sets.remove(1));
    sets.apply(joins);
    for late in [joins, leaves] {
        let refused = sets.refusal(late);
        assert_matches!(refused, Refusal::WrongEpoch { .. });
    }
    let late = sets.change(sets.add(3));
    sets.restart(3, &[]);
    let refused = sets.refusal(late);
    assert_eq!(refused, Refusal::StaleIncarnation { node: "n3".into() });
    let late = sets.change(sets.promote(1));
    let (_, began) = sets.told(1);
    sets.restart(1, &[Held::Rows { began }]);
    let refused = sets.refusal(late);
    assert_eq!(refused, Refusal::StaleIncarnation { node: "n1".into() });
    let mut other = sets.change(sets.add(3));
    other.primary.0 += 1;
    let refused = sets.refusal(other);
    assert_eq!(refused, Refusal::StaleIncarnation { node: "n0".into() });
}

/// Only the death of the primary starts a new epoch.
#[test]
fn a_dead_node_stays_in_its_sets() {
    let mut sets = Sets::of(2);
    let before = sets.shard().clone();
    for (node, fenced) in [(1, 0), (0, 1)] {
        let (node, incarnation) = sets.node(node);
        let died = Command::NodeDied { node, incarnation };
        sets.cluster.state.apply(died);
        assert_eq!(sets.shard().replicas, before.replicas);
        assert_eq!(sets.shard().epoch.0, before.epoch.0 + fenced);
    }
}

#[test]
fn sealed_rows_are_lost_with_their_last_copy() {
    let mut sets = Sets::of(2);
    let table = sets.table;
    let mut nodes = sets.nodes.clone();
    sets.cluster.import(table, &mut nodes);
    sets.nodes = nodes;
    let refused = sets.refusal(sets.change(sets.add(2)));
    assert_matches!(refused, Refusal::TableState { .. });
    sets.restart(0, &[]);
    assert_eq!(sets.state(), TableState::Sealed);
    sets.restart(1, &[]);
    assert_eq!(sets.state(), TableState::Lost);
}

#[derive(Debug, Clone, Copy)]
enum Step {
    Push,
    /// A change is requested, and reaches the catalogue later.
    Ask(Ask, u8),
    /// The catalogue gets one of the requests, or gets it again.
    Get(u8),
    Restart {
        node: u8,
        keeps: bool,
    },
    Die(u8),
    Reset,
}

#[derive(Debug, Clone, Copy)]
enum Ask {
    Add,
    Remove,
    Promote,
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let ask = prop_oneof![3 => Just(Ask::Add), 1 => Just(Ask::Remove), 1 => Just(Ask::Promote)];
    let step = prop_oneof![
        6 => Just(Step::Push),
        5 => (ask, 0..NODES).prop_map(|(ask, node)| Step::Ask(ask, node)),
        5 => any::<u8>().prop_map(Step::Get),
        2 => (0..NODES, any::<bool>()).prop_map(|(node, keeps)| Step::Restart { node, keeps }),
        1 => (0..NODES).prop_map(Step::Die),
        1 => Just(Step::Reset),
    ];
    prop::collection::vec(step, 1..80)
}

/// The catalogue's replica set, and a model of the pushes that the nodes hold.
struct World {
    sets: Sets,
    /// Pushes that each copy holds.
    copies: BTreeMap<(NodeId, CopyId), BTreeSet<u32>>,
    acknowledged: BTreeSet<u32>,
    /// Every change that was ever requested.
    asked: Vec<SetChange>,
    /// The last number of a push or a copy.
    last: u32,
}

impl World {
    fn new() -> Self {
        let mut world = Self {
            sets: Sets::new(),
            copies: BTreeMap::new(),
            acknowledged: BTreeSet::new(),
            asked: Vec::new(),
            last: 0,
        };
        world.make_empty();
        world
    }

    /// Nodes make the copies that the catalogue has begun.
    fn make_empty(&mut self) {
        for replica in self.sets.shard().replicas.iter().filter(|r| !r.gone) {
            self.copies.entry((replica.node, replica.copy)).or_default();
        }
    }

    /// A push is acknowledged when it is held by every copy of the current set, and of every set
    /// that the primary has requested since.
    fn push(&mut self) {
        self.sets.serve();
        let shard = self.sets.shard();
        if shard.replicas.iter().any(|replica| replica.gone) {
            return;
        }
        let joiner = |change: &SetChange| match change.step {
            SetStep::Add { node, copy, .. } if change.epoch == shard.epoch => Some((node, copy)),
            _ => None,
        };
        let listed = shard.replicas.iter().map(|r| (r.node, r.copy));
        let needed: BTreeSet<_> = listed.chain(self.asked.iter().filter_map(joiner)).collect();
        if !needed.iter().all(|copy| self.copies.contains_key(copy)) {
            return;
        }
        self.last += 1;
        for copy in needed {
            self.copies.get_mut(&copy).unwrap().insert(self.last);
        }
        self.acknowledged.insert(self.last);
    }

    fn ask(&mut self, ask: Ask, node: u8) {
        let step = match ask {
            Ask::Remove => self.sets.remove(node),
            Ask::Promote => self.sets.promote(node),
            Ask::Add => {
                let primary = &self.sets.shard().replicas[0];
                let Some(rows) = self.copies.get(&(primary.node, primary.copy)).cloned() else {
                    return;
                };
                self.last += 1;
                let (node, incarnation) = self.sets.node(node);
                let copy = CopyId(DRAWN + u64::from(self.last));
                self.copies.insert((node, copy), rows);
                SetStep::Add {
                    node,
                    incarnation,
                    copy,
                }
            }
        };
        self.asked.push(self.sets.change(step));
    }

    fn restart(&mut self, node: u8, keeps: bool) {
        let (id, _) = self.sets.node(node);
        let mut held = Vec::new();
        if keeps {
            let its = self.copies.keys().filter(|(on, _)| *on == id);
            held.extend(its.map(|(_, copy)| Held::Rows {
                began: Epoch(copy.0),
            }));
        } else {
            let listed = self.sets.shard().replicas.iter().find(|r| r.node == id);
            let rows = listed.and_then(|r| self.copies.get(&(id, r.copy)));
            held.extend(rows.filter(|r| r.is_empty()).map(|_| Held::Untouched));
            self.copies.retain(|(on, _), _| *on != id);
        }
        self.sets.restart(node, &held);
        if held.contains(&Held::Untouched) {
            self.make_empty();
        }
    }

    fn step(&mut self, step: Step) {
        match step {
            Step::Push => self.push(),
            Step::Ask(ask, node) => self.ask(ask, node),
            Step::Get(which) => {
                if let Some(at) = usize::from(which).checked_rem(self.asked.len()) {
                    // Prefer recent requests, which are the likeliest to be accepted.
                    self.sets.apply(self.asked[self.asked.len() - 1 - at / 8]);
                }
            }
            Step::Restart { node, keeps } => self.restart(node, keeps),
            Step::Die(node) => {
                let (node, incarnation) = self.sets.node(node);
                let died = Command::NodeDied { node, incarnation };
                self.sets.cluster.state.apply(died);
                let back = Command::NodeReturned { node, incarnation };
                self.sets.cluster.state.apply(back);
            }
            Step::Reset => {
                let epoch = self.sets.shard().epoch;
                let reset = reset_command(self.sets.table);
                self.sets.cluster.state.apply(reset);
                if self.sets.shard().epoch != epoch {
                    self.acknowledged.clear();
                    self.make_empty();
                }
            }
        }
    }

    /// I-1: whichever copy of the set becomes the primary, it has every acknowledged push.
    fn check(&self) {
        let shard = self.sets.shard();
        for replica in shard.replicas.iter().filter(|replica| !replica.gone) {
            let rows = self.copies.get(&(replica.node, replica.copy));
            let rows = rows.expect("a listed copy is there, or known to be gone");
            assert!(
                self.acknowledged.is_subset(rows),
                "{replica:?} has {rows:?}"
            );
        }
        let nodes: BTreeSet<_> = shard.replicas.iter().map(|replica| replica.node).collect();
        assert_eq!(nodes.len(), shard.replicas.len(), "one copy on a node");
        let table = self.sets.record();
        assert_eq!(table.state() == TableState::Lost, shard.is_lost());
        let mut counted = table.clone();
        counted.count();
        assert_eq!(&counted, table, "sums are kept as they change");
        for node in self.sets.cluster.state.nodes() {
            let listed = nodes.contains(&node.entry.node);
            assert_eq!(node.shards, u32::from(listed), "{}", node.entry.name);
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn no_change_of_a_set_loses_an_acknowledged_push(steps in steps()) {
        let mut world = World::new();
        for step in steps {
            world.step(step);
            world.check();
        }
    }
}
