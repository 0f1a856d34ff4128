//! Clients on the node's host: the same answers through a socket of their own, regions read in
//! place, and what becomes of these when the node drops them.

use std::assert_matches;
use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use mneme_memory::attached::{AttachSpec, Attached, gather};
use mneme_net::{LocalLink, Role};
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::frame::{Missing, PushMode, Status};
use mneme_proto::ids::{Epoch, ShardId, ShardIndex};
use mneme_proto::map::{CostOrigin, PathKind, RegionState, TableState};
use mneme_proto::refusal::Refusal;

use crate::support::{
    CLUSTER, Client, TABLE, World, begin, bytes, floats, metric, sgd, spec, until,
};

const SHARD: ShardIndex = ShardIndex(0);

/// Maps what the node handed out.
fn open((shard, files): (AttachedShard, Vec<OwnedFd>)) -> Attached {
    assert!(shard.has_file);
    let [file] = <[OwnedFd; 1]>::try_from(files).expect("one file");
    let wanted = AttachSpec {
        cluster: CLUSTER,
        shard: ShardId {
            table: TABLE,
            shard: SHARD,
        },
        region: shard.region.region,
        generation: shard.region.generation,
        row_bytes: 4,
    };
    Attached::open(file, &wanted).expect("the region asked for")
}

/// One value, read in place.
fn read(attached: &Attached, key: u64) -> (u8, f32) {
    let (mut row, mut status) = ([0; 4], [0]);
    let shards = [Some(attached.clone())];
    gather(&shards, [(0, key)].as_slice(), 4, &mut row, &mut status);
    (status[0], floats(&row)[0])
}

/// A table with key 7 = 1.0, its owner at the local socket, and the session that pushed.
fn filled(world: &World, client: &Client) -> (Client, mneme_proto::ids::SessionId) {
    world.create(spec(1, sgd(1.0)));
    let here = client.local();
    let session = here.open(1).expect("a session");
    here.assign_one(1, session, 1).expect("pushed");
    (here, session)
}

#[test]
fn the_local_socket_and_the_network_serve_the_same_rows() {
    let (world, node, client) = World::with_client();
    let (here, session) = filled(&world, &client);
    for door in [&client, &here] {
        let rows = door.pull(1, 0, Missing::Default, &[7, 8]).unwrap();
        let found = [Status::Found as u8, Status::Default as u8];
        assert_eq!(rows, [(found[0], vec![1.0]), (found[1], vec![0.5])]);
        let again = door.push(1, session, 1, PushMode::Assign, &[7], &bytes(&[9.0]));
        assert!(again.is_ok(), "a repeat is answered and not applied (I-2)");
        let refusal = door.row(9, 0, 7).unwrap_err();
        assert_matches!(refusal, Refusal::WrongEpoch { .. });
    }
    assert!(metric(&node, "mneme_answered_total") > 0);
    assert_eq!(metric(&node, "mneme_local_connections"), 1);

    // The node advertises the local path, with its host's id and the path's cost.
    let region = client.region();
    let path = &world.medium(&region).paths[0];
    let host = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    assert_eq!(
        (path.kind, path.locator.as_str()),
        (PathKind::Local, host.trim())
    );
    assert_eq!(path.cost.origin, CostOrigin::Probed);
}

#[test]
fn rows_are_read_in_place_as_they_change() {
    let (world, _node, client) = World::with_client();
    let (here, session) = filled(&world, &client);
    let ([mutable_ms, sealed_ms], _, detach) = here.renew(0);
    assert_eq!((sealed_ms, detach.len()), (2000, 0));
    assert!((1..=2000).contains(&mutable_ms));
    let attached = open(here.attach(0).unwrap());
    assert_eq!(read(&attached, 7), (Status::Found as u8, 1.0));
    for turn in 2..50 {
        let value = bytes(&[turn as f32]);
        here.push(1, session, turn, PushMode::Assign, &[7], &value)
            .unwrap();
        assert_eq!(read(&attached, 7), (Status::Found as u8, turn as f32));
    }
    assert_eq!(read(&attached, 8).0, Status::Missing as u8);

    // An attach is refused over QUIC, and for a generation that does not exist.
    let refusal = client.attach(0).unwrap_err();
    assert_matches!(refusal, Refusal::Mode { .. });
    let refusal = here.attach(4).unwrap_err();
    assert_matches!(refusal, Refusal::GenerationGone { .. });
}

/// I-3: when the successor of a shard answers, nobody can read the old one in place any more.
#[test]
fn a_reset_closes_the_region_before_its_successor_serves() {
    let (world, _node, client) = World::with_client();
    let (here, _) = filled(&world, &client);
    here.renew(0);
    let attached = open(here.attach(0).unwrap());
    world.change(|map| begin(map, 2));
    let successor = client.pull(2, 0, Missing::Error, &[7]).unwrap();
    assert_eq!(successor[0].0, Status::Missing as u8);
    assert!(!attached.is_live());
    let (shard, files) = here.attach(0).unwrap();
    assert_eq!(
        (shard.epoch, shard.has_file, files.len()),
        (Epoch(2), false, 0)
    );
}

/// I-6: a dropped table's memory stays allocated and counted until its reader has detached or the
/// reader's lease has expired. Then it is freed.
#[test]
fn a_dropped_region_waits_for_its_reader() {
    let (world, node, client) = World::with_client();
    for says_so in [true, false] {
        let (here, _) = filled(&world, &client);
        here.renew(0);
        let (shard, files) = here.attach(0).unwrap();
        let region = shard.region.region;
        let attached = open((shard, files));
        assert_eq!(metric(&node, "mneme_attached_regions"), 1);
        world.drop_table();
        until("the drop", || !attached.is_live());
        if says_so {
            // The client keeps renewing its lease, so only its acknowledgement frees the region.
            let told = || here.renew(0);
            until("the client to be told", || told().2 == [region]);
            here.renew(told().1);
        }
        until("the memory", || metric(&node, "mneme_pool_used_bytes") == 0);
        assert_eq!(metric(&node, "mneme_draining_regions"), 0);
        assert_eq!(read(&attached, 7).0, 0, "asked of the node, by RPC");
    }
}

/// I-8: a superseded generation can be read in place until it is dropped and its readers are done.
/// Its region never shows the new generation's rows.
#[test]
fn a_superseded_generation_drains() {
    let (world, _node, client) = World::with_client();
    let (here, _) = filled(&world, &client);
    here.renew(0);
    let mutable = open(here.attach(0).unwrap());
    let mut sealed = Vec::new();
    for generation in 1..4 {
        let id = world.begin_load(generation);
        here.begin(id, 1).unwrap();
        let value = 10.0 * generation as f32;
        here.load(generation, 0, Some(&[7]), &[value], 1).unwrap();
        here.finish(generation).unwrap();
        assert!(here.attach(generation).is_err(), "it is not published");
        // A superseded region is kept only under a lease, which three loads may outlast.
        here.renew(0);
        world.change(|map| {
            map.state = TableState::Sealed;
            map.previous = map.generation;
            map.generation = id;
        });
        let rows = here.pull(1, generation, Missing::Error, &[7]).unwrap();
        assert_eq!(rows[0].1, [value]);
        assert!(!mutable.is_live());
        let (shard, files) = here.attach(generation).unwrap();
        assert_eq!(shard.region.state, RegionState::Sealed);
        sealed.push((shard.region.region, open((shard, files)), value));
    }
    for (_, attached, value) in &sealed {
        assert_eq!(read(attached, 7), (Status::Found as u8, *value));
    }
    // The first generation must be detached: it is neither published nor kept for a rollback.
    let (_, drained, mut detach) = here.renew(0);
    let mutable = detach
        .iter()
        .position(|region| sealed.iter().all(|(r, ..)| r != region));
    detach.remove(mutable.unwrap());
    assert_eq!(detach, [sealed[0].0]);
    assert!(here.attach(1).is_err());
    here.renew(drained);
    until("the first one's end", || !sealed[0].1.is_live());
    assert_eq!(read(&sealed[0].1, 7).0, 0);
    assert!(sealed[1].1.is_live() && sealed[2].1.is_live());
}

/// I-13: when a grant is revoked, the next renewal recalls the table's regions.
#[test]
fn without_a_grant_there_is_no_lease_on_its_regions() {
    let (world, _node, client) = World::with_client();
    let (here, _) = filled(&world, &client);
    here.renew(0);
    let (shard, _) = here.attach(0).unwrap();
    let mut grants = Vec::new();
    world.change(|map| grants = std::mem::take(&mut map.grants));
    until("the node to hear", || {
        here.renew(0).2 == [shard.region.region]
    });
    let refusal = here.attach(0).unwrap_err();
    assert_matches!(refusal, Refusal::NotPermitted { .. });
    let (_, drained, _) = here.renew(0);
    assert_eq!(here.renew(drained).2, []);
    world.change(|map| map.grants = grants);
    here.attach(0).unwrap();
    assert_eq!(here.renew(drained).2, []);
}

#[test]
fn a_local_session_needs_a_ticket() {
    let world = World::new();
    let node = world.start();
    world.create(spec(1, sgd(1.0)));
    let other = world.peer(&node, Role::Node, "n2");
    let refusal = other.control(NodeRequest::LocalAccess).unwrap_err();
    assert_matches!(refusal, Refusal::PermissionDenied { .. });

    let client = world.client(&node);
    let access = client.control(NodeRequest::LocalAccess).unwrap();
    let NodeResponse::LocalAccess { socket, ticket } = access else {
        panic!("{access:?}");
    };
    let connect = |ticket| {
        let deadline = Instant::now() + Duration::from_secs(20);
        let link = LocalLink::connect(&socket, ticket, deadline);
        client.handle.block_on(link)
    };
    let error = connect([7; 32]).unwrap_err().to_string();
    assert!(error.contains("unknown or used ticket"), "{error}");
    connect(ticket).unwrap();
    assert!(connect(ticket).is_err(), "a ticket is good once");
    drop(client);
    node.shutdown();

    let node = world.start_with(false);
    let client = world.client(&node);
    let refusal = client.control(NodeRequest::LocalAccess).unwrap_err();
    assert_contains!(refusal, "--no-local");
    let region = client.region();
    let paths = world.medium(&region).paths;
    assert!(paths.iter().all(|path| path.kind == PathKind::Quic));
}
