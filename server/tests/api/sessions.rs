//! After a shard's log starts over, no session of the new log is mistaken for one of the old log
//! (I-2). These tests use real links and a scripted catalogue.

use mneme_proto::frame::{Missing, PushMode, Status};
use mneme_proto::ids::{SessionId, ShardIndex};
use mneme_proto::refusal::Refusal;

use crate::support::{Client, World, begin, bytes, sgd, spec, until};

const SHARD: ShardIndex = ShardIndex(0);

fn assign(client: &Client, epoch: u64, session: SessionId, key: u64) -> Result<u32, Refusal> {
    let pushed = client.push(epoch, session, 1, PushMode::Assign, &[key], &bytes(&[1.0]));
    pushed.map(|outcome| outcome.rows.get())
}

/// Checks that `x`'s session from the previous log is refused, and that new sessions in `epoch`
/// work for both clients. Each session numbers its pushes from 1.
fn both_push(x: &Client, y: &Client, earlier: SessionId, epoch: u64) {
    let theirs = y.open(epoch).unwrap();
    let refusal = assign(x, epoch, earlier, 1).unwrap_err();
    assert_eq!(refusal, Refusal::UnknownSession { shard: SHARD });
    assert_eq!(assign(y, epoch, theirs, 2), Ok(1));
    let ours = x.open(epoch).unwrap();
    assert_eq!(assign(x, epoch, ours, 3), Ok(1));
    let rows = y.pull(epoch, 0, Missing::Error, &[1, 2, 3]).unwrap();
    let found = rows
        .iter()
        .map(|(status, _)| *status == Status::Found as u8);
    assert_eq!(found.collect::<Vec<_>>(), [false, true, true]);
}

#[test]
fn a_reset_ends_all_sessions() {
    let world = World::new();
    let node = world.start();
    let (x, y) = (world.client(&node), world.client(&node));
    world.create(spec(1, sgd(1.0)));
    until("the shard to be reported", || world.reports_of(1, 0) == 1);
    let earlier = x.open(1).unwrap();
    world.change(|map| begin(map, 2));
    until("the next shard", || world.reports_of(2, 0) == 1);
    both_push(&x, &y, earlier, 2);
}

/// A restart recreates a shard that had taken no push, and the shard's old sessions are refused.
#[test]
fn a_restart_ends_all_sessions() {
    let world = World::new();
    let node = world.start();
    world.create(spec(1, sgd(1.0)));
    until("the shard to be reported", || world.reports_of(1, 0) == 1);
    let earlier = world.client(&node).open(1).unwrap();
    drop(node);
    let node = world.start();
    until("the shard made anew", || world.reports_of(2, 0) == 1);
    let (x, y) = (world.client(&node), world.client(&node));
    both_push(&x, &y, earlier, 2);
}
