//! Log positions only grow, and outlast a start over the wrong directory (I-1).

use mneme_meta::state::command::Command;
use mneme_proto::control::{Held, HeldShard};
use mneme_proto::ids::{LogIndex, TableId};
use mneme_proto::map::TableState;
use mneme_proto::recovery::{CopyPosition, LogPosition};

use crate::fixture::{Cluster, Process, reset_command, shard_id, spec};

fn one_shard() -> (Cluster, TableId, Process) {
    let mut cluster = Cluster::new();
    let mut nodes = [cluster.register("n1", vec![])];
    let mut spec = spec("t");
    spec.shards = 1;
    let table = cluster.served_table(spec, &mut nodes);
    let [node] = nodes;
    (cluster, table, node)
}

/// Restarts the node with a process that holds `held` of the table's shard.
fn restart(cluster: &mut Cluster, table: TableId, held: Held) -> Process {
    let shard = shard_id(table, 0);
    cluster.register("n1", vec![HeldShard { shard, held }])
}

fn report(cluster: &mut Cluster, table: TableId, process: &Process, index: u64) {
    let copy = CopyPosition {
        shard: shard_id(table, 0),
        began: cluster.map(table).shards[0].began,
        position: LogPosition {
            index: LogIndex(index),
            journal: 7,
        },
    };
    cluster.state.apply(Command::ReportPositions {
        node: process.node,
        incarnation: process.incarnation,
        positions: vec![copy],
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
    let began = cluster.map(table).shards[0].began;
    let last = restart(&mut cluster, table, Held::Rows { began });
    assert_eq!(cluster.table_state(table), TableState::Mutable);
    assert_eq!(known(&cluster, &last), [9]);
    cluster.state.apply(reset_command(table));
    assert!(known(&cluster, &last).is_empty());
}

#[test]
fn a_lost_shard_returns_only_with_a_later_log_position() {
    let (mut cluster, table, first) = one_shard();
    report(&mut cluster, table, &first, 9);
    let next = restart(&mut cluster, table, Held::Untouched);
    report(&mut cluster, table, &next, 9);
    assert_eq!(cluster.table_state(table), TableState::Lost);
    report(&mut cluster, table, &next, 10);
    assert_eq!(cluster.table_state(table), TableState::Mutable);
}
