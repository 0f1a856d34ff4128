//! Replicated tables in the state machine: vacancies, promotions, removals, versions and rebuilds.

use std::assert_matches;
use std::time::Duration;

use mneme_meta::log_store::format::{decode, encode};
use mneme_meta::service::{Leases, diagnose};
use mneme_meta::state::State;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::events::Since;
use mneme_meta::state::fail_over::Promotion;
use mneme_meta::state::history::HistoryChange;
use mneme_meta::state::moves::MovePlan;
use mneme_meta::state::rebuild::plan;
use mneme_meta::state::record::{ShardRecord, TableRecord};
use mneme_meta::state::sickness::Diagnosis;
use mneme_proto::control::{Change, CopyRemoval, Held, HeldShard, ShardStatus, TableRef};
use mneme_proto::health::{NodeHealth, Sickness};
use mneme_proto::ids::{
    ClusterId, Epoch, Incarnation, LogIndex, NodeId, ShardId, ShardIndex, TableId,
};
use mneme_proto::maintenance::{Maintenance, MoveCause};
use mneme_proto::map::TableState;
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::records::{self, Fate, NodeRecords, RememberedTable};
use mneme_proto::recovery::{CopyPosition, LogPosition};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::Durability;

use crate::fixture::{
    Cluster, Process, place_command, refusal_of, region, shard_id, spec, table_of,
};

const SHARD: ShardIndex = ShardIndex(0);
const ROWS: Held = Held::Rows { began: Epoch(1) };

/// Four nodes, and a table whose only shard is on the first three. Node 0 is its primary.
struct Set {
    cluster: Cluster,
    nodes: Vec<Process>,
    table: TableId,
}

impl Set {
    fn new(durability: Durability) -> Self {
        Self::of(Cluster::new(), durability)
    }

    fn of(cluster: Cluster, durability: Durability) -> Self {
        let mut set = Self::unmade(cluster, durability, &[0, 1, 2]);
        (0..3).for_each(|node| set.serve(node));
        assert_eq!(set.record().state(), TableState::Mutable);
        set
    }

    /// Creates a table that no node serves yet. `placed` lists three nodes for each shard.
    fn unmade(mut cluster: Cluster, durability: Durability, placed: &[usize]) -> Self {
        let nodes = Vec::from_iter((0..4).map(|n| cluster.register(&format!("n{n}"), vec![])));
        let mut spec = spec("t");
        spec.durability = durability;
        let ids = Vec::from_iter(placed.iter().map(|node| nodes[*node].node.0));
        let sets = Vec::from_iter(ids.chunks(3));
        let table = table_of(&cluster.state.apply(place_command(1, spec, &sets, false)));
        Self {
            cluster,
            nodes,
            table,
        }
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

    fn number(&self, node: NodeId) -> usize {
        self.nodes.iter().position(|p| p.node == node).unwrap()
    }

    fn members(&self) -> Vec<usize> {
        self.shard()
            .members()
            .map(|r| self.number(r.node))
            .collect()
    }

    fn gone(&self) -> Vec<usize> {
        let gone = self.shard().members().filter(|r| r.gone);
        gone.map(|r| self.number(r.node)).collect()
    }

    /// The primary, on which the maps of clients and the renewals of nodes must agree.
    fn primary(&self) -> Option<usize> {
        let map = self.cluster.map(self.table);
        let primary = map.shards[0]
            .primary()
            .map(|r| map.nodes[r.node as usize].node);
        for process in &self.nodes {
            let assigned = self.cluster.state.assignments(process.node, 0.into());
            let mut shards = assigned.tables.iter().flat_map(|(_, shards)| shards);
            assert_eq!(shards.any(|s| s.is_primary), primary == Some(process.node));
        }
        primary.map(|node| self.number(node))
    }

    /// Applies a command, and checks that the state keeps its sums and survives a snapshot.
    fn apply(&mut self, command: Command) -> Outcome {
        let outcome = self.cluster.state.apply(command);
        let mut counted = self.record().clone();
        counted.count();
        assert_eq!(&counted, self.record());
        let stored = encode("state", &self.cluster.state).unwrap();
        assert_eq!(
            decode::<State>("state", &stored).unwrap(),
            self.cluster.state
        );
        outcome
    }

    fn serve(&mut self, node: usize) {
        self.cluster.serve(self.table, &mut self.nodes[node]);
    }

    fn fail(&mut self, node: usize, epoch: Epoch) {
        let mut shards = self
            .cluster
            .serving_report(self.table, &mut self.nodes[node]);
        (shards[0].epoch, shards[0].status) = (epoch, ShardStatus::Failed("no disk".into()));
        self.apply(self.nodes[node].report_command(shards));
    }

    fn die(&mut self, node: usize) {
        let (node, incarnation) = self.nodes[node].id();
        self.apply(Command::NodeDied { node, incarnation });
    }

    fn restart(&mut self, node: usize, held: &[Held]) {
        let shard = self.id();
        let held = held.iter().cloned().map(|held| HeldShard { shard, held });
        self.nodes[node] = self.cluster.register(&format!("n{node}"), held.collect());
    }

    fn promote(&mut self, node: usize) {
        self.apply(Command::Promote(vec![Promotion {
            shard: self.id(),
            epoch: self.shard().epoch,
            node: self.nodes[node].node,
            incarnation: self.nodes[node].incarnation,
        }]));
    }

    fn remove(&mut self, by: usize, epoch: Epoch, nodes: &[usize]) {
        let removal = |node: &usize| CopyRemoval {
            shard: SHARD,
            epoch,
            node: self.nodes[*node].node,
        };
        let remove = |table| Command::RemoveCopies {
            by: self.nodes[by].id(),
            table,
            copies: nodes.iter().map(removal).collect(),
        };
        // A command that is refused does not affect the others of its batch.
        self.apply(Command::Batch(vec![remove(0.into()), remove(self.table)]));
    }

    fn position(&self, index: u64) -> CopyPosition {
        CopyPosition {
            shard: self.id(),
            began: Epoch(1),
            position: LogPosition {
                index: LogIndex(index),
                journal: 1,
            },
        }
    }

    /// What a running node would tell a new catalogue now.
    fn records(&self, node: usize, index: u64) -> NodeRecords {
        let state = &self.cluster.state;
        let process = &self.nodes[node];
        let table = RememberedTable {
            record: records::TableRecord::from(&state.map_on(self.record(), process.node)),
            held: vec![(SHARD, ROWS)],
            positions: vec![self.position(index)],
        };
        self.cluster.node_records(process, vec![table])
    }
}

/// I-3: there is no primary between the death of one and the promotion of the next.
#[test]
fn a_dead_primary_leaves_a_vacancy_that_its_peers_hear_of() {
    let mut set = Set::new(Durability::Disk);
    let epoch = set.shard().epoch;
    let before = set.cluster.state.revision();
    set.die(0);
    assert_eq!((set.primary(), set.shard().epoch.0), (None, epoch.0 + 1));
    let feed = |node: usize| set.cluster.state.since_on(set.nodes[node].node, before);
    assert_eq!(feed(1), Since::Changes(vec![Change::Table(set.table)]));
    assert_eq!(feed(3), Since::Changes(vec![]));
    let copies = set.cluster.state.copies(set.record());
    assert_eq!(copies.under_replicated_shards, 1);
    for unfit in [0, 3] {
        set.promote(unfit);
        assert_eq!(set.primary(), None);
    }
    set.promote(2);
    set.promote(1);
    assert_eq!((set.primary(), set.members()), (Some(2), vec![2, 0, 1]));
}

#[test]
fn a_restarted_primary_is_promoted_only_once_it_has_recovered() {
    let mut set = Set::new(Durability::Disk);
    let old = set.nodes[0].id();
    for _ in 0..2 {
        set.restart(0, &[ROWS]);
        assert_eq!(set.shard().vacancy.unwrap().leased_to, Some(old));
    }
    set.promote(0);
    assert_eq!(set.primary(), None);
    set.serve(0);
    set.promote(0);
    assert_eq!(set.primary(), Some(0));
}

/// I-1: a backup that has lost its rows does not pass for one that never had any.
#[test]
fn an_empty_copy_is_never_promoted() {
    let mut set = Set::new(Durability::Memory);
    set.restart(1, &[Held::Untouched]);
    set.serve(1);
    set.die(0);
    set.promote(1);
    assert_eq!((set.primary(), set.gone()), (None, vec![1]));
}

fn of_version(version: u32) -> Cluster {
    let mut cluster = Cluster::default();
    let found = HistoryChange::Found(ClusterId(77), version);
    cluster.state.apply(Command::History(found));
    cluster
}

/// I-1: after a reset, one replica set takes pushes while another is still being created. A copy
/// that has served may also have confirmed a push that a second copy confirms after reporting.
#[test]
fn a_set_that_has_served_keeps_its_rows_while_its_table_is_being_created() {
    let mut set = Set::unmade(of_version(2), Durability::Memory, &[0, 1, 2, 3, 1, 2]);
    (0..3).for_each(|node| set.serve(node));
    let primary = set.shard().replicas[0].clone();
    set.restart(1, &[]);
    assert_eq!(set.record().state(), TableState::Creating);
    assert_eq!(
        (set.gone(), set.shard().primary()),
        (vec![1], Some(&primary))
    );
    assert!(set.record().shards[1].replicas[1].gone);
    set.restart(3, &[]);
    assert!(set.record().shards[1].members().all(|copy| !copy.gone));
    assert_eq!(set.gone(), [1]);
}

#[test]
fn restarts_lose_nothing_of_a_table_that_is_being_created() {
    let restarted = |version, durability, made| {
        let mut set = Set::unmade(of_version(version), durability, &[0, 1, 2]);
        (0..made).for_each(|node| set.serve(node));
        (0..3).for_each(|node| set.restart(node, &[]));
        set
    };
    for durability in [Durability::Memory, Durability::Disk] {
        for made in 0..3 {
            let mut set = restarted(2, durability, made);
            assert_eq!((set.gone(), set.primary()), (vec![], None));
            assert!(set.shard().vacancy.unwrap().leased_to.is_some(), "I-3");
            (0..3).for_each(|node| set.serve(node));
            set.promote(0);
            assert_eq!(set.record().state(), TableState::Mutable);
            assert_eq!((set.primary(), set.members()), (Some(0), vec![0, 1, 2]));
            // In version 1 a member decides as those of release 0.3.0 do.
            assert_eq!(restarted(1, durability, made).gone(), [0, 1, 2]);
        }
    }
}

#[test]
fn only_the_primary_of_the_epoch_removes_copies() {
    let mut set = Set::new(Durability::Disk);
    let epoch = set.shard().epoch;
    set.remove(1, epoch, &[0, 2]);
    set.remove(0, Epoch(epoch.0 + 1), &[1]);
    set.remove(0, epoch, &[0]);
    assert_eq!((set.members(), set.shard().epoch), (vec![0, 1, 2], epoch));
    set.remove(0, epoch, &[1, 2]);
    assert_eq!((set.members(), set.shard().epoch.0), (vec![0], epoch.0 + 1));
    // A removed copy stays removed, until a reset makes the set full again.
    set.restart(1, &[ROWS]);
    assert_eq!(set.members(), [0]);
    let moves = [3, 1, 2].map(|node| (SHARD, set.nodes[node].node)).to_vec();
    let table = TableRef::Id(set.table);
    set.apply(Command::ResetTable {
        table,
        moves,
        restore_id: 0,
        keeps_rows: false,
    });
    assert_eq!((set.members(), set.primary()), (vec![0, 3, 1], Some(0)));
}

#[test]
fn a_failed_copy_is_gone_unless_it_is_the_last() {
    let mut set = Set::new(Durability::Disk);
    // All three reports name the same epoch, although the first report ends it.
    let epoch = set.shard().epoch;
    (0..3).for_each(|node| set.fail(node, epoch));
    assert_eq!((set.gone(), set.primary()), (vec![0, 1], None));
    assert_eq!(set.shard().vacancy.unwrap().leased_to, None);
    set.restart(1, &[ROWS]);
    assert_eq!(set.gone(), [0]);
}

#[test]
fn a_salvaged_copy_replaces_its_set_and_a_late_position_does_not() {
    let mut set = Set::new(Durability::Disk);
    (0..3).for_each(|node| set.restart(node, &[]));
    for (index, members) in [(9, vec![0, 1, 2]), (9 + (1 << 32), vec![1])] {
        assert_eq!(set.record().state(), TableState::Lost);
        set.apply(Command::ReportPositions {
            node: set.nodes[1].node,
            incarnation: set.nodes[1].incarnation,
            positions: vec![set.position(index)],
        });
        assert_eq!(set.members(), members);
    }
    set.serve(1);
    set.promote(1);
    assert_eq!(set.primary(), Some(1));
}

/// I-8: a publish needs equal digests from all copies, except those whose nodes died or restarted.
#[test]
fn a_version_needs_equal_copies_on_all_nodes_that_were_there() {
    let mut set = Set::new(Durability::Disk);
    let table = set.table;
    let generation = set.cluster.begin_load(set.table);
    let sealed = set.cluster.sealed(table, &mut set.nodes);
    let mut different = sealed.clone();
    different[2].region.digest += 1;
    for wrong in [different, sealed[..2].to_vec()] {
        let refused = refusal_of(set.cluster.publish(table, generation, wrong));
        assert_matches!(refused, Refusal::Conflict { .. });
    }
    set.die(0);
    set.restart(1, &[ROWS]);
    set.apply(Command::Publish {
        table,
        generation,
        replicas: sealed[1..].to_vec(),
        keep_mutable: true,
    });
    assert_eq!(
        (set.record().state(), set.members()),
        (TableState::Sealed, vec![2])
    );
    let table = TableRef::Id(table);
    set.apply(Command::RestoreMutable { table });
    set.serve(2);
    set.promote(2);
    assert_eq!(set.primary(), Some(2));
}

#[test]
fn clients_find_a_live_sealed_copy_first() {
    let mut set = Set::new(Durability::Disk);
    set.cluster.import(set.table, &mut set.nodes);
    set.die(0);
    let map = set.cluster.map(set.table);
    let first = map.shards[0].primary().unwrap();
    assert_eq!(map.nodes[first.node as usize].node, set.nodes[1].node);
}

/// I-1: node 0 has the highest index, but it was removed in an epoch that it never heard of.
#[test]
fn a_rebuild_keeps_the_newest_set_and_its_furthest_copy_leads() {
    let mut set = Set::new(Durability::Disk);
    let stale = set.records(0, 99);
    set.die(0);
    set.promote(1);
    set.remove(1, set.shard().epoch, &[0]);
    let mut records = vec![stale, set.records(1, 7), set.records(2, 8)];
    let table = set.table;
    let mut rebuild = |records: &[NodeRecords]| {
        let (rebuilt, plan) = plan(records).unwrap();
        assert_eq!(plan.tables[0].fate, Fate::Whole);
        set.cluster = Cluster::new();
        set.apply(Command::Rebuild(rebuilt));
        assert_eq!(set.record().id, table);
        (set.members(), set.gone(), set.shard().vacancy.is_some())
    };
    assert_eq!(rebuild(&records), (vec![2, 1], vec![], false));
    // A node that has forgotten the table costs its own copy only.
    records[2].tables.clear();
    assert_eq!(rebuild(&records), (vec![1, 2], vec![2], false));
    records[1].entry.dead = true;
    assert_eq!(rebuild(&records), (vec![1, 2], vec![2], true));
}

/// A seal keeps pushes out for as long as its load is open.
#[test]
fn a_load_ends_when_no_live_copy_carries_it_on() {
    let mut set = Set::new(Durability::Disk);
    let generation = set.cluster.begin_load(set.table);
    let give_up = |set: &mut Set| {
        let mut shards = set.cluster.serving_report(set.table, &mut set.nodes[0]);
        (shards[0].generation, shards[0].status) = (generation, ShardStatus::Failed("idle".into()));
        set.cluster.report(&set.nodes[0], shards);
        set.record().loads.is_empty()
    };
    set.restart(0, &[ROWS]);
    set.restart(1, &[ROWS]);
    assert!(!give_up(&mut set));
    set.die(2);
    assert!(give_up(&mut set));
}

#[test]
fn a_node_that_comes_back_with_a_version_keeps_its_copy() {
    let mut set = Set::new(Durability::Disk);
    let table = set.table;
    let generation = set.cluster.begin_load(set.table);
    let sealed = set.cluster.sealed(table, &mut set.nodes);
    set.restart(1, &[ROWS]);
    let mut shards = set.cluster.serving_report(table, &mut set.nodes[1]);
    let region = region(set.nodes[1].generation(), sealed[1].region.digest);
    (shards[0].generation, shards[0].status) = (generation, ShardStatus::Serving(region));
    set.cluster.report(&set.nodes[1], shards);
    set.cluster.publish(table, generation, sealed);
    assert_eq!(
        (set.record().generation, set.members()),
        (generation, vec![0, 1, 2])
    );
}

/// I-1: the import gave the copy sealed rows, but not the mutable rows that it had lost.
#[test]
fn a_rollback_does_not_bring_a_lost_copy_back() {
    let mut set = Set::new(Durability::Memory);
    set.restart(0, &[]);
    let table = set.table;
    let generation = set.cluster.begin_load(set.table);
    let replicas = set.cluster.sealed(table, &mut set.nodes);
    set.apply(Command::Publish {
        table,
        generation,
        replicas,
        keep_mutable: true,
    });
    assert!(set.gone().is_empty());
    let table = TableRef::Id(table);
    set.apply(Command::RestoreMutable { table });
    assert_eq!((set.members(), set.primary()), (vec![1, 2], None));
}

#[test]
fn a_primary_on_a_sick_disk_drops_only_a_copy_that_cannot_take_over() {
    use Sickness::{DiskFull, DiskHung};
    let mut set = Set::of(of_version(2), Durability::Disk);
    let now = Duration::ZERO;
    let [primary, backup] = [0, 1].map(|at| set.nodes[at].id());
    let copy = CopyRemoval {
        shard: SHARD,
        epoch: set.shard().epoch,
        node: backup.0,
    };
    let may_remove = |set: &Set, disks: &[Option<Sickness>]| {
        let mut leases = Leases::new(now);
        for (process, &disk) in [primary, backup].into_iter().zip(disks) {
            let health = NodeHealth {
                disk,
                ..NodeHealth::default()
            };
            leases.record_health(process.0, process.1, 0.into(), health, now);
        }
        leases.may_remove(&set.cluster.state, primary.0, set.table, &copy, now)
    };
    assert!(may_remove(&set, &[None, None]) && may_remove(&set, &[]));
    for disk in [DiskFull, DiskHung].map(Some) {
        assert!(!may_remove(&set, &[disk, None]) && !may_remove(&set, &[disk, disk]));
    }
    assert!(may_remove(&set, &[Some(DiskFull), Some(DiskHung)]));
    assert!(!may_remove(&set, &[Some(DiskHung), Some(DiskFull)]));
    // A new leader has heard no heartbeat yet.
    let diagnosis = Diagnosis::Node(primary.0, primary.1, Some(DiskHung));
    set.apply(Command::Diagnose(diagnosis));
    assert!(!may_remove(&set, &[]));
}

/// A set of nodes 0 and 1 that needs a repair.
fn short_set() -> Set {
    let mut set = Set::of(of_version(2), Durability::Disk);
    set.remove(0, set.shard().epoch, &[2]);
    set
}

/// Lets the leader judge a network in which the even nodes reach each other, and so do the odd
/// ones. Only `reporters` have noticed the split.
fn judge_halves(set: &mut Set, reporters: &[usize], disk_of_3: Option<Sickness>) {
    let now = Duration::ZERO;
    let mut leases = Leases::new(now);
    let ids = Vec::from_iter(set.nodes.iter().map(Process::id));
    for (at, &(node, incarnation)) in ids.iter().enumerate() {
        let across = [1, 3].into_iter().filter(|_| reporters.contains(&at));
        let health = NodeHealth {
            disk: disk_of_3.filter(|_| at == 3),
            reached: vec![ids[(at + 2) % 4].0],
            unreached: across.map(|by| ids[(at + by) % 4].0).collect(),
            ..NodeHealth::default()
        };
        leases.record_heartbeat(node, incarnation, now, vec![]);
        leases.record_health(node, incarnation, 0.into(), health, now);
    }
    let commands = diagnose(&set.cluster.state, &mut leases, now);
    set.apply(Command::Batch(commands));
}

#[test]
fn the_halves_of_a_network_do_not_depose_each_other_in_turn() {
    let mut set = short_set();
    judge_halves(&mut set, &[0], None);
    assert_eq!(set.primary(), None);
    set.promote(1);
    judge_halves(&mut set, &[0, 1], None);
    assert_eq!((set.primary(), set.members()), (Some(1), vec![1, 0]));
}

/// Node 0 can fill a copy on node 2, while its backup reaches only node 3.
#[test]
fn a_primary_does_not_give_way_to_a_backup_that_could_not_repair_the_set() {
    let stays = |change: fn(NodeId, Incarnation) -> Vec<Command>, reporters: &[usize], disk| {
        let mut set = short_set();
        let (node, incarnation) = set.nodes[3].id();
        set.apply(Command::Batch(change(node, incarnation)));
        judge_halves(&mut set, reporters, disk);
        set.primary() == Some(0)
    };
    let none = |_, _| vec![];
    let sick = |node, incarnation| {
        let diagnosis = Diagnosis::Node(node, incarnation, Some(Sickness::CutOff));
        vec![Command::Diagnose(diagnosis)]
    };
    let drain = |_, _| {
        let change = Maintenance::Drain {
            node: "n3".into(),
            drains: true,
        };
        vec![Command::Maintain {
            change,
            members: vec![],
        }]
    };
    assert!(!stays(none, &[0], None));
    assert!(stays(none, &[0, 3], None));
    assert!(stays(none, &[0], Some(Sickness::DiskFull)));
    assert!(stays(sick, &[0], None));
    assert!(stays(drain, &[0], None));
}

/// A copy that has moved lacks the mutable rows of a rollback, which this table does not keep.
#[test]
fn a_new_version_leaves_out_sick_copies_beside_one_that_has_moved() {
    let mut set = Set::of(of_version(2), Durability::Disk);
    let version = set.cluster.import(set.table, &mut set.nodes);
    let digest = set.shard().replicas[0].contents[&version].digest;
    let joiner = set.nodes[3].id();
    let plan = MovePlan {
        cause: MoveCause::Drain,
        joiner: Some(joiner.0),
        leaver: Some(set.nodes[2].node),
        successor: None,
    };
    let begun = vec![(set.id(), set.shard().epoch, plan)];
    set.apply(Command::StartMoves(begun));
    let finished = FinishedMove {
        shard: SHARD,
        epoch: set.shard().epoch,
        end: MoveEnd::Copied {
            versions: vec![(version, digest)],
            has_mutable: false,
        },
    };
    set.apply(Command::FinishMoves {
        by: joiner,
        table: set.table,
        moves: vec![finished],
    });
    set.serve(3);
    for sick in 0..2 {
        let (node, incarnation) = set.nodes[sick].id();
        let diagnosis = Diagnosis::Node(node, incarnation, Some(Sickness::DiskFull));
        set.apply(Command::Diagnose(diagnosis));
    }
    assert_eq!(set.members(), [0, 1, 3]);
    set.cluster.begin_load(set.table);
    assert_eq!(set.members(), [3]);
}
