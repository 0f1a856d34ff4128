//! Log positions only grow, and outlast a start over the wrong directory (I-1).

use mneme_meta::state::command::Command;
use mneme_proto::control::{Held, HeldShard};
use mneme_proto::ids::{LogIndex, ShardId, TableId};
use mneme_proto::map::TableState;
use mneme_proto::recovery::{CopyPosition, LogPosition};
use mneme_proto::schema::TableSpec;

use crate::fixture::{Cluster, Process, reset_command, shard_id, spec};

fn one_shard() -> (Cluster, TableId, Process) {
    let mut cluster = Cluster::new();
    let mut nodes = [cluster.register("n1", vec![])];
    let table = cluster.served_table(
        TableSpec {
            shards: 1,
            ..spec("t")
        },
        &mut nodes,
    );
    let [node] = nodes;
    (cluster, table, node)
}

fn shard(table: TableId) -> ShardId {
    shard_id(table, 0)
}

fn report(cluster: &mut Cluster, table: TableId, process: &Process, index: u64) {
    let copy = CopyPosition {
        shard: shard(table),
        began: cluster.map(table).shards[0].began,
        position: LogPosition {
            index: LogIndex(index),
            journal: 7,
        },
    };
    let node = process.node;
    let incarnation = process.incarnation;
    let positions = vec![copy];
    cluster.state.apply(Command::ReportPositions {
        node,
        incarnation,
        positions,
    });
}

fn known(cluster: &Cluster, process: &Process) -> Vec<u64> {
    let positions = cluster.state.node_state(process.node).positions;
    positions.iter().map(|copy| copy.position.index.0).collect()
}

#[test]
fn a_position_goes_back_only_with_a_reset() {
    let (mut cluster, table, first) = one_shard();
    let revision = cluster.state.revision();
    report(&mut cluster, table, &first, 9);
    report(&mut cluster, table, &first, 5);
    assert_eq!(cluster.state.revision(), revision);
    cluster.register("n1", vec![]);
    assert_eq!(cluster.table_state(table), TableState::Lost);
    report(&mut cluster, table, &first, 20);
    let held = Held::Rows {
        began: cluster.map(table).shards[0].began,
    };
    let last = cluster.register(
        "n1",
        vec![HeldShard {
            shard: shard(table),
            held,
        }],
    );
    assert_eq!(cluster.table_state(table), TableState::Mutable);
    assert_eq!(known(&cluster, &last), [9]);
    cluster.state.apply(reset_command(table));
    assert!(known(&cluster, &last).is_empty());
}

#[test]
fn a_shard_that_took_pushes_is_back_only_further_on() {
    let (mut cluster, table, first) = one_shard();
    report(&mut cluster, table, &first, 9);
    let untouched = HeldShard {
        shard: shard(table),
        held: Held::Untouched,
    };
    let next = cluster.register("n1", vec![untouched]);
    report(&mut cluster, table, &next, 9);
    assert_eq!(cluster.table_state(table), TableState::Lost);
    report(&mut cluster, table, &next, 10);
    assert_eq!(cluster.table_state(table), TableState::Mutable);
}
