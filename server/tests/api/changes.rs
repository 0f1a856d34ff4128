//! What a node keeps and what it releases when a table's map changes.

use std::thread;

use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::{FrameKind, LoadHeader, Missing, PushMode, Status};
use mneme_proto::ids::{Epoch, TableGeneration};
use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::refusal::Refusal;
use mneme_proto::string_ids::{self, KeyType, string_key};
use mneme_proto::tenant::{TenantLimits, TenantShare};
use mneme_server::NodeHandle;
use zerocopy::{FromZeros, IntoBytes};

use crate::support::{Client, TABLE, World, bytes, metric, sgd, spec, until};

const FOUND: u8 = Status::Found as u8;
/// Rows of a load whose index takes a while to be built.
const ROWS: u32 = 1 << 19;

fn used(node: &NodeHandle) -> u64 {
    metric(node, "mneme_pool_used_bytes")
}

/// Sends all rows of a generation.
fn load(world: &World, client: &Client, generation: u64) {
    let begun = world.begin_load(generation);
    client.begin(begun, ROWS.into()).unwrap();
    let rows = vec![1.0; FRAME_KEYS_MAX as usize];
    for first in (0..u64::from(ROWS)).step_by(rows.len()) {
        let keys: Vec<u64> = (first..).take(rows.len()).collect();
        let sent = client.load(generation, first, Some(&keys), &rows, FRAME_KEYS_MAX);
        sent.unwrap();
    }
}

/// I-12: a load frame that is resent after a late or lost answer counts against the quota once.
#[test]
fn a_repeated_load_frame_is_charged_once() {
    let world = World::new();
    let mut limits = TenantLimits::default();
    limits.max_bytes = Some(1 << 30);
    world.script.lock().unwrap().tenants.tenants = vec![TenantShare {
        name: "default".into(),
        limits,
        usage: Default::default(),
        rates: [None; 2],
    }];
    let node = world.start();
    let mut spec = spec(1, sgd(1.0));
    spec.key_type = KeyType::String;
    world.create(spec);
    let client = world.client(&node);
    let generation = world.begin_load(1);
    let claimed_rows = || world.script.lock().unwrap().claimed_rows;
    until("a load under the quota", || {
        client.begin(generation, 2).is_ok() && claimed_rows() > 0
    });
    let charged_after = |row: u64| {
        let header = LoadHeader {
            table: TABLE.0.into(),
            generation: generation.0.into(),
            first: row.into(),
            shard: 0.into(),
            rows: 1.into(),
            keyed: 1,
            reserved: [0; 7],
        };
        let id = row.to_string().repeat(200);
        let mut body = header.as_bytes().to_vec();
        body.extend(string_key(&id).to_le_bytes());
        body.extend(bytes(&[1.0]));
        string_ids::append(&mut body, &id);
        client.call(FrameKind::Load, body).unwrap();
        (claimed_rows(), used(&node))
    };
    // I-13: a frame of several shards cannot carry the rows of another table.
    let mut outer = LoadHeader::new_zeroed();
    let inner = vec![Some((
        FrameKind::Load,
        vec![outer.as_bytes().to_vec().into()],
    ))];
    outer.table = TABLE.0.into();
    outer.keyed = LoadHeader::SEVERAL;
    let body = [
        outer.as_bytes(),
        &mneme_proto::batch::encode(inner).concat(),
    ]
    .concat();
    assert!(
        client
            .call(FrameKind::Load, body)
            .unwrap_err()
            .to_string()
            .contains("one load only")
    );
    let first = charged_after(0);
    assert_eq!(charged_after(0), first);
    let second = charged_after(1);
    assert!(second.0 > first.0 && second.1 > first.1);
}

/// A load that is aborted while the node seals it, as at an import's deadline, frees its memory.
#[test]
fn a_load_given_up_while_it_is_sealed_leaves_nothing() {
    let (world, node, client) = World::with_table(spec(1, sgd(1.0)));
    until("the table", || client.open(1).is_ok());
    let before = used(&node);
    let mut generation = 0;
    until("one that is given up in the middle", || {
        generation += 1;
        load(&world, &client, generation);
        assert!(used(&node) > before);
        let other = world.client(&node);
        let sealing = thread::spawn(move || other.finish(generation));
        let abandon = NodeRequest::AbandonLoad {
            table: TABLE,
            generation: TableGeneration(generation),
        };
        assert_eq!(client.control(abandon).unwrap(), NodeResponse::Done);
        let sealed = sealing.join().unwrap();
        // The memory is released whether the abort or the seal came first.
        until("its bytes to go", || used(&node) == before);
        sealed.is_err_and(|refusal| refusal.to_string().contains("while it was being sealed"))
    });
}

/// The node drops a load that the catalogue's map no longer lists, even without an abort request.
#[test]
fn a_load_that_the_catalogue_gave_up_is_dropped() {
    let (world, node, client) = World::with_table(spec(1, sgd(1.0)));
    until("the table", || client.open(1).is_ok());
    let before = used(&node);
    for generation in [1, 2] {
        load(&world, &client, generation);
    }
    client.finish(1).unwrap();
    let (both, one) = (used(&node), (used(&node) - before) / 2);
    world.change(|map| map.loads = vec![TableGeneration(2)]);
    until("one of them to go", || used(&node) <= both - one);
    // Load 2 is still listed, so it can be finished.
    client.finish(2).unwrap();
    world.change(|map| map.loads.clear());
    until("all to go", || used(&node) == before);
}

/// Rows, log and sessions continue in a later epoch, and a request with the old epoch is told the
/// new one (I-3).
#[test]
fn rows_survive_a_change_of_epoch() {
    let (world, _node, client) = World::with_table(spec(1, sgd(1.0)));
    until("the table", || client.open(1).is_ok());
    let session = client.open(1).unwrap();
    let add = |epoch, sequence| {
        let one = bytes(&[1.0]);
        client.push(epoch, session, sequence, PushMode::Add, &[7], &one)
    };
    add(1, 1).unwrap();
    // As for a node that was declared dead and returns: it serves once it follows the new epoch.
    world.change(|map| map.shards[0].epoch = Epoch(2));
    until("the new epoch", || client.open(2).is_ok());
    assert_eq!(client.row(2, 0, 7), Ok((FOUND, vec![1.0])));
    assert!(matches!(add(1, 2), Err(Refusal::WrongEpoch { .. })));
    // I-2: the retry of push 1 is deduplicated, and push 2 is applied.
    add(2, 1).unwrap();
    add(2, 2).unwrap();
    let rows = client.pull(2, 0, Missing::Error, &[7]).unwrap();
    assert_eq!(rows, [(FOUND, vec![2.0])]);
}
