//! Rebuilding a catalogue that lost its disks from the nodes' records.

use std::assert_matches;

use mneme_meta::state::State;
use mneme_meta::state::command::{Command, Outcome};
use mneme_meta::state::events::Since;
use mneme_meta::state::rebuild::plan;
use mneme_proto::control::{Held, SealedReplica, TableRef};
use mneme_proto::grant::Level;
use mneme_proto::ids::{ClusterId, Epoch, Generation, Incarnation, ShardIndex, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::records::{Fate, NodeRecords, RebuildPlan, RememberedTable, TableRecord};
use mneme_proto::revocation::Revocation;

use crate::fixture::{Cluster, Process, refusal_of, spec, table_of};

/// Two nodes with a mutable and a sealed table, which ann may read.
struct Lost {
    cluster: Cluster,
    nodes: [Process; 2],
    mutable: TableId,
    sealed: TableId,
}

impl Lost {
    fn new() -> Self {
        let mut cluster = Cluster::new();
        let mut nodes = ["n1", "n2"].map(|name| cluster.register(name, vec![]));
        let mutable = cluster.served_table(spec("mutable"), &mut nodes);
        let sealed = cluster.served_table(spec("sealed"), &mut nodes);
        cluster.import(sealed, &mut nodes);
        cluster.grant(sealed, "ann", Some(Level::Read));
        Self {
            cluster,
            nodes,
            mutable,
            sealed,
        }
    }

    /// A node's records. With `lives` its process is still running; otherwise it has restarted
    /// after pushes.
    fn records(&self, node: usize, lives: bool) -> NodeRecords {
        let process = &self.nodes[node];
        let tables = self.cluster.state.tables().map(|table| {
            let map = TableMap {
                grants: table.grants(),
                ..self.cluster.map(table.id)
            };
            let sealed = self.cluster.held_sealed(table.id, process.node);
            let mut held: Vec<_> = sealed
                .into_iter()
                .map(|h| (h.shard.shard, h.held))
                .collect();
            if map.state == TableState::Mutable {
                held.clear();
                let began = Epoch(1);
                let rows = |shard| (ShardIndex(shard), Held::Rows { began });
                held.extend((0..4).map(rows).filter(|_| lives));
            }
            let record = TableRecord::from(&map);
            RememberedTable {
                record,
                held,
                positions: Vec::new(),
            }
        });
        let mut records = self.cluster.node_records(process, tables.collect());
        records.entry.dead = !lives;
        records
    }
}

/// Founds a new catalogue and rebuilds it.
fn rebuild(records: &[NodeRecords]) -> (Cluster, RebuildPlan) {
    let mut state = State::default();
    let cluster = ClusterId(5);
    state.apply(Command::Found { cluster });
    let (rebuilt, plan) = plan(records).unwrap();
    let outcome = state.apply(Command::Rebuild(rebuilt));
    assert_matches!(outcome, Outcome::Done { .. });
    (Cluster { state }, plan)
}

/// The fate and the number of missing nodes of the mutable table and of the sealed one.
fn fates(plan: &RebuildPlan) -> Vec<(Fate, usize)> {
    let names = Vec::from_iter(plan.tables.iter().map(|t| t.name.as_str()));
    assert_eq!(names, ["mutable", "sealed"]);
    Vec::from_iter(plan.tables.iter().map(|t| (t.fate, t.missing.len())))
}

#[test]
fn a_rebuild_restores_all_that_live_nodes_remember() {
    let mut lost = Lost::new();
    let before = lost.cluster.state.clone();
    let (mut cluster, plan) = rebuild(&[lost.records(0, true), lost.records(1, true)]);
    assert_eq!(fates(&plan), [(Fate::Whole, 0), (Fate::Whole, 0)]);
    assert_eq!((plan.cluster, plan.term), (ClusterId(77), 1));
    assert_eq!(cluster.state.cluster(), Some(ClusterId(77)));

    for id in [lost.mutable, lost.sealed] {
        let old = before.table(&TableRef::Id(id)).unwrap();
        let new = cluster.record(id);
        assert_eq!((&old.spec, &old.grants), (&new.spec, &new.grants));
        assert_eq!((old.state(), old.generation), (new.state(), new.generation));
        for (old, new) in old.shards.iter().zip(&new.shards) {
            // The copies keep their ids, but the new epochs invalidate all old maps.
            assert_eq!(old.replicas[0].copy, new.replicas[0].copy);
            assert!(new.epoch > old.epoch);
        }
    }
    // The same processes go on, and serve what they have.
    for process in &mut lost.nodes {
        cluster.serve(lost.mutable, process);
        cluster.serve(lost.sealed, process);
    }
    let map = cluster.map(lost.sealed);
    assert!(map.shards.iter().all(|s| s.replicas[0].region.is_some()));
}

/// A node may know only one of two revocations of a certificate.
#[test]
fn what_was_revoked_stays_revoked() {
    let lost = Lost::new();
    let revoked = |name: &str, issued_until_ms| Revocation {
        name: name.into(),
        role: None,
        issued_until_ms,
    };
    let mut records = [lost.records(0, true), lost.records(1, true)];
    records[0].revoked = vec![revoked("ann", 5)];
    records[1].revoked = vec![revoked("ann", 7), revoked("bob", 6)];
    let (cluster, _) = rebuild(&records);
    let remembered = cluster.state.revocations();
    assert_eq!(remembered.list, [revoked("ann", 7), revoked("bob", 6)]);
    // The list has a newer revision, so that nodes fetch it.
    assert!(remembered.changed > lost.cluster.state.revocations().changed);
}

/// A staged version stays staged if all processes that hold it are still running.
#[test]
fn a_rebuild_restores_staged_versions_from_their_nodes() {
    let mut lost = Lost::new();
    let load = lost.cluster.begin_load(lost.sealed);
    let mut staged = lost.cluster.sealed(lost.sealed, &mut lost.nodes);
    let records = |lives: bool| {
        [0, 1].map(|node| {
            let mut records = lost.records(node, lives || node == 0);
            let tables = &mut records.tables;
            let table = tables.iter_mut().find(|t| t.record.table == lost.sealed);
            let its = staged.iter().filter(|r| r.node == lost.nodes[node].node);
            let held = |replica: &SealedReplica| {
                let generation = load;
                let digest = replica.region.digest;
                (replica.shard, Held::Sealed { generation, digest })
            };
            table.unwrap().held.extend(its.map(held));
            records
        })
    };
    let loads = |cluster: &Cluster| {
        let table = cluster.record(lost.sealed);
        table.loads.iter().copied().collect::<Vec<_>>()
    };
    assert_eq!(loads(&rebuild(&records(false)).0), []);
    let (mut cluster, _) = rebuild(&records(true));
    assert_eq!(loads(&cluster), [load]);
    let other = staged[0].region.digest;
    staged[0].region.digest += 1;
    refusal_of(cluster.publish(lost.sealed, load, staged.clone()));
    staged[0].region.digest = other;
    let published = cluster.publish(lost.sealed, load, staged);
    assert_matches!(published, Outcome::Done { .. });
}

/// I-6: no id is reused, although no node knows the last ones that were given out.
#[test]
fn ids_after_a_rebuild_exceed_all_earlier_ones() {
    let lost = Lost::new();
    let before = &lost.cluster.state;
    let (mut cluster, _) = rebuild(&[lost.records(0, true), lost.records(1, true)]);
    assert_eq!(cluster.state.since(before.revision()), Since::Compacted);
    let node = cluster.register("n3", vec![]);
    assert!(node.node > lost.nodes[1].node && node.incarnation > lost.nodes[1].incarnation);
    assert!(node.generations.first > Generation(1 << 30));
    assert!(table_of(&cluster.create(1, spec("new"))) > lost.sealed);
    assert!(cluster.begin_load(lost.sealed).0 > 1 << 30);

    // The same holds for a second rebuild.
    let mut records = lost.records(0, true);
    records.term = 1;
    let (again, _) = rebuild(&[records]);
    assert!(again.state.revision() > cluster.state.revision());
}

#[test]
fn rows_of_a_process_that_ended_are_lost_and_sealed_ones_are_not() {
    let lost = Lost::new();
    let (mut cluster, plan) = rebuild(&[lost.records(0, true), lost.records(1, false)]);
    assert_eq!(fates(&plan), [(Fate::Lost, 0), (Fate::Whole, 0)]);
    let held = lost.cluster.held_sealed(lost.sealed, lost.nodes[1].node);
    let node = cluster.register("n2", held);
    assert_eq!(node.node, lost.nodes[1].node);
    assert_eq!(cluster.table_state(lost.sealed), TableState::Sealed);
    assert_eq!(cluster.table_state(lost.mutable), TableState::Lost);
}

#[test]
fn a_node_that_has_not_answered_is_named_and_awaited() {
    let lost = Lost::new();
    let (mut cluster, plan) = rebuild(&[lost.records(0, true)]);
    let missing: Vec<_> = plan.missing().map(|node| node.name.as_str()).collect();
    assert_eq!(missing, ["n2"]);
    assert_eq!(fates(&plan), [(Fate::Partly, 1), (Fate::Partly, 1)]);
    // The node's process may still be running, with its rows.
    let [_, n2] = &lost.nodes;
    assert!(cluster.state.node(n2.node).unwrap().entry.dead);
    let back = Command::NodeReturned {
        node: n2.node,
        incarnation: n2.incarnation,
    };
    assert!(matches!(cluster.state.apply(back), Outcome::Done { .. }));
    assert_eq!(cluster.table_state(lost.mutable), TableState::Mutable);
    // If the node restarts instead, only what is on its disk counts.
    cluster.register("n2", vec![]);
    assert_eq!(cluster.table_state(lost.mutable), TableState::Lost);
    assert_eq!(cluster.table_state(lost.sealed), TableState::Lost);
}

#[test]
fn a_table_that_one_of_its_nodes_has_forgotten_was_dropped() {
    let lost = Lost::new();
    let n1 = lost.records(0, true);
    let mut n2 = lost.records(1, true);
    n2.tables.retain(|table| table.record.table == lost.sealed);
    let (cluster, plan) = rebuild(&[n1, n2]);
    assert_eq!(fates(&plan), [(Fate::Dropped, 0), (Fate::Whole, 0)]);
    assert!(cluster.state.table(&TableRef::Id(lost.mutable)).is_err());
}

#[test]
fn the_newest_record_of_a_table_counts() {
    let mut lost = Lost::new();
    let old = lost.records(0, true);
    lost.cluster.import(lost.sealed, &mut lost.nodes);
    lost.cluster.grant(lost.sealed, "ann", None);
    let (cluster, plan) = rebuild(&[old, lost.records(1, true)]);
    let table = cluster.record(lost.sealed);
    assert_eq!((table.generation.0, table.grants.len()), (2, 0));
    // `n1` has only the previous version, so its shards of the new version are lost.
    assert_eq!(fates(&plan)[1], (Fate::Lost, 0));
}

#[test]
fn only_a_new_catalogue_is_rebuilt_and_of_one_cluster() {
    let mut lost = Lost::new();
    let records = [lost.records(0, true), lost.records(1, true)];
    let (rebuilt, _) = plan(&records).unwrap();
    let before = lost.cluster.state.clone();
    refusal_of(lost.cluster.state.apply(Command::Rebuild(rebuilt)));
    assert_eq!(lost.cluster.state, before);

    let [mine, mut other] = records;
    other.cluster = ClusterId(6);
    let refused = plan(&[mine, other]).unwrap_err().to_string();
    assert_contains!(refused, "'n1' and 'n2'");
    let nobody = plan(&[]).unwrap_err().to_string();
    assert_contains!(nobody, "no node remembers");
}

/// A dead node's rows are kept for its process, at an epoch that old maps do not name.
#[test]
fn a_dead_node_comes_back_with_its_rows() {
    let mut lost = Lost::new();
    let [n1, n2] = &lost.nodes;
    let (node, incarnation) = n1.id();
    let before = lost.cluster.map(lost.mutable);
    let other_life = Command::NodeDied {
        node,
        incarnation: Incarnation(incarnation.0 + 9),
    };
    refusal_of(lost.cluster.state.apply(other_life));
    let died = Command::NodeDied { node, incarnation };
    lost.cluster.state.apply(died.clone());
    let dead_at = lost.cluster.state.revision();
    lost.cluster.state.apply(died);
    assert_eq!(lost.cluster.state.revision(), dead_at, "it dies once");

    let after = lost.cluster.map(lost.mutable);
    for (before, after) in before.shards.iter().zip(&after.shards) {
        let its = after.replicas[0].incarnation == incarnation;
        assert_eq!(after.epoch.0, before.epoch.0 + u64::from(its));
        assert_eq!(after.began, before.began);
    }
    assert!(after.nodes.iter().any(|n| n.node == node && n.dead));
    // No new shard is placed on the dead node.
    let table = table_of(&lost.cluster.create(9, spec("new")));
    assert!(lost.cluster.record(table).is_on(n2.node));
    assert!(!lost.cluster.record(table).is_on(node));

    lost.cluster
        .state
        .apply(Command::NodeReturned { node, incarnation });
    assert_eq!(lost.cluster.table_state(lost.mutable), TableState::Mutable);
    let record = lost.cluster.state.node(node).unwrap();
    assert!(!record.entry.dead);
    let again = lost.cluster.registration("n1", vec![]);
    lost.cluster.state.apply(Command::Register(again));
    assert_eq!(lost.cluster.table_state(lost.mutable), TableState::Lost);
}
