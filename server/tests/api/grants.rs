//! Grants at a node: each kind of frame, and what happens when a grant comes or goes (I-13).

use std::assert_matches;

use mneme_net::Role;
use mneme_proto::control::NodeRequest;
use mneme_proto::frame::{Missing, PushMode, Status};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::ids::{SessionId, ShardIndex, TableGeneration};
use mneme_proto::rdma::RdmaRequest;
use mneme_proto::refusal::Refusal;

use crate::support::{Client, TABLE, World, bytes, sgd, spec, until};

const SHARD: ShardIndex = ShardIndex(0);

/// Changes the grants of the table, as `mneme grant` would.
fn grant(world: &World, grants: &[(&str, Level)]) {
    let grant = |(principal, level): &(&str, Level)| Grant {
        principal: (*principal).into(),
        level: *level,
    };
    world.change(|map| map.grants = grants.iter().map(grant).collect());
}

/// Every kind of frame, with the level that it needs.
fn frames(client: &Client, session: SessionId) -> Vec<(Level, &'static str, Result<(), Refusal>)> {
    let generation = TableGeneration(1);
    let table = TABLE;
    let control = |request: NodeRequest| {
        let (_, needs) = request.needs().expect("it is about a table");
        let name = name_of(&request);
        (needs, name, client.control(request).map(drop))
    };
    let pull = |missing| client.pull(1, 0, missing, &[7]).map(drop);
    vec![
        (Level::Read, "pull", pull(Missing::Default)),
        (Level::Read, "pull, missing=error", pull(Missing::Error)),
        (Level::Write, "pull, missing=init", pull(Missing::Init)),
        (
            Level::Read,
            "pull with state",
            client.pull_state(1, &[7]).map(drop),
        ),
        (Level::Write, "push", client.assign_one(1, session, 1)),
        control(NodeRequest::OpenSessions {
            table,
            shards: vec![],
        }),
        control(NodeRequest::VoidSequence {
            table,
            shard: SHARD,
            session,
            sequence: 1,
        }),
        control(NodeRequest::ResolveSequence {
            table,
            shard: SHARD,
            epoch: 1.into(),
            session,
            sequence: 1,
        }),
        control(NodeRequest::RefreshTable { table }),
        control(NodeRequest::BeginLoad {
            table,
            generation,
            shards: vec![(SHARD, 1)],
        }),
        (
            Level::Write,
            "load",
            client.load(1, 0, Some(&[9]), &[1.0], 1),
        ),
        control(NodeRequest::LocateRows {
            table,
            generation,
            keys: vec![7],
        }),
        control(NodeRequest::FindRows {
            table,
            generation,
            keys: vec![7],
        }),
        control(NodeRequest::MergeRows {
            table,
            generation,
            step: Box::default(),
        }),
        control(NodeRequest::FinishLoad { table, generation }),
        control(NodeRequest::AbandonLoad { table, generation }),
        control(NodeRequest::Scan {
            table,
            shard: SHARD,
            generation: TableGeneration(0),
            cursor: 0,
            rows_max: 1,
            with_state: false,
            min_count: 0,
            keys_only: false,
        }),
        control(NodeRequest::Describe { table }),
        control(NodeRequest::Inspect { table }),
        control(NodeRequest::Digests { table }),
        control(NodeRequest::RemovedRows { table }),
        control(NodeRequest::CountIdleRows { table, ms: 1 }),
        control(NodeRequest::Scrub { table }),
        control(NodeRequest::CheckStateRoom {
            table,
            state_bytes: 4,
        }),
        control(NodeRequest::CloseSessions {
            table,
            sessions: Vec::new(),
        }),
        control(NodeRequest::TimeDisk {
            table,
            shard: SHARD,
        }),
        control(NodeRequest::Salvage {
            table,
            apply: true,
            only: None,
        }),
        control(NodeRequest::Attach {
            table,
            generation: TableGeneration(0),
            shards: vec![SHARD],
        }),
        control(NodeRequest::Rdma(RdmaRequest::Connect {
            pairs: vec![],
            reads: Some(table),
        })),
        control(NodeRequest::SealShards {
            table,
            generation: TableGeneration(2),
        }),
    ]
}

/// The match is exhaustive, so a new kind of request does not compile until it is listed here.
const fn name_of(request: &NodeRequest) -> &'static str {
    match request {
        NodeRequest::OpenSessions { .. } => "open sessions",
        NodeRequest::VoidSequence { .. } => "void a sequence",
        NodeRequest::ResolveSequence { .. } => "resolve a sequence",
        NodeRequest::RefreshTable { .. } => "refresh a table",
        NodeRequest::BeginLoad { .. } => "begin a load",
        NodeRequest::LocateRows { .. } => "locate rows",
        NodeRequest::FindRows { .. } => "find rows",
        NodeRequest::MergeRows { .. } => "merge rows",
        NodeRequest::FinishLoad { .. } => "finish a load",
        NodeRequest::AbandonLoad { .. } => "abandon a load",
        NodeRequest::Persist { .. } => "persist",
        NodeRequest::Replaced { .. } => "ask for replaced rows",
        NodeRequest::PoolAccess => "ask for shared pools",
        NodeRequest::PoolRenew { .. } => "renew a lease on them",
        NodeRequest::PoolAttach { .. } => "attach their regions",
        NodeRequest::SealShards { .. } => "seal",
        NodeRequest::Scan { .. } => "scan",
        NodeRequest::Describe { .. } => "describe",
        NodeRequest::Inspect { .. } => "inspect",
        NodeRequest::Digests { .. } => "ask for digests",
        NodeRequest::RemovedRows { .. } => "ask for removed copies",
        NodeRequest::Cache { .. } => "use a cache",
        NodeRequest::View { .. } => "open a view",
        NodeRequest::LeaseView { .. } => "open a view under a lease",
        NodeRequest::RenewView { .. } => "renew a view's lease",
        NodeRequest::CloseView { .. } => "end a view's lease",
        NodeRequest::Holders { .. } => "ask for the holders of views",
        NodeRequest::CountIdleRows { .. } => "count idle rows",
        NodeRequest::Scrub { .. } => "scrub",
        NodeRequest::CheckStateRoom { .. } => "check the room for state",
        NodeRequest::CloseSessions { .. } => "close sessions",
        NodeRequest::Progress(()) => "ask for progress",
        NodeRequest::TimeDisk { .. } => "time the disk",
        NodeRequest::Salvage { .. } => "salvage",
        NodeRequest::Traffic(_) => "report or ask for traffic",
        NodeRequest::LastUse(_) => "ask for the last use",
        NodeRequest::TcpTicket => "ask for a TCP ticket",
        NodeRequest::Snapshot { .. } => "take or restore a snapshot",
        NodeRequest::Repository { .. } => "use a repository",
        NodeRequest::LocalAccess => "ask for the local socket",
        NodeRequest::LocalHello { .. } => "present a ticket",
        NodeRequest::Renew { .. } => "renew a lease",
        NodeRequest::Attach { .. } => "attach",
        NodeRequest::Rdma(_) => "use RDMA",
    }
}

/// I-13: no kind of frame passes below the level that it needs, and none is refused above it.
#[test]
fn every_frame_needs_its_level() {
    let (world, node, owner) = World::with_table(spec(1, sgd(1.0)));
    let session = owner.open(1).unwrap();
    let ann = world.peer(&node, Role::Client, "ann");
    let ann_here = ann.local();
    for has in [
        None,
        Some(Level::Read),
        Some(Level::Write),
        Some(Level::Admin),
    ] {
        let mut grants = vec![("c1", Level::Admin)];
        grants.extend(has.map(|level| ("ann", level)));
        grant(&world, &grants);
        // A revocation applies once the node has heard of it. A new grant is found by fetching the
        // map.
        until("the node to follow", || {
            let refused = matches!(
                ann.control(NodeRequest::Describe { table: TABLE }),
                Err(Refusal::NotPermitted { .. })
            );
            refused == has.is_none()
        });
        let by_both = [&ann, &ann_here].map(|ann| frames(ann, session));
        for (needs, name, answer) in by_both.into_iter().flatten() {
            let refused = matches!(answer, Err(Refusal::NotPermitted { .. }));
            assert_eq!(
                refused,
                has < Some(needs),
                "{name} with {has:?}: {answer:?}"
            );
            if has.is_none() {
                let refusal = answer.unwrap_err();
                assert!(!refusal.to_string().contains("'t'"), "{name}: {refusal}");
            }
        }
    }
}

/// A grant applies to the first request after it. A revocation applies to the first frame after the
/// node has heard of it, even on open links and sessions.
#[test]
fn grant_changes_apply_to_an_open_link() {
    let (world, node, owner) = World::with_table(spec(1, sgd(1.0)));
    let session = owner.open(1).unwrap();
    let push = |client: &Client, sequence, value: f32| {
        let payload = bytes(&[value]);
        client.push(1, session, sequence, PushMode::Assign, &[7], &payload)
    };
    push(&owner, 1, 1.0).unwrap();
    let ann = world.peer(&node, Role::Client, "ann");
    let refusal = ann.row(1, 0, 7).unwrap_err();
    assert_matches!(refusal, Refusal::NotPermitted { has: None, .. });
    grant(&world, &[("c1", Level::Admin), ("ann", Level::Write)]);
    // No polling: the catalogue has the grant, so the very first pull must succeed.
    let row = vec![(Status::Found as u8, vec![1.0])];
    assert_eq!(ann.pull(1, 0, Missing::Error, &[7]).unwrap(), row);
    let own = ann.open(1).unwrap();
    grant(&world, &[("c1", Level::Admin), ("ann", Level::Read)]);
    let mut sequence = 0;
    until("pushes to end", || {
        sequence += 1;
        let payload = bytes(&[2.0]);
        let pushed = ann.push(1, own, sequence, PushMode::Assign, &[7], &payload);
        matches!(
            pushed,
            Err(Refusal::NotPermitted {
                has: Some(Level::Read),
                ..
            })
        )
    });
    assert!(ann.row(1, 0, 7).is_ok());
    grant(&world, &[("c1", Level::Admin)]);
    until("pulls to end", || {
        let pulled = ann.pull(1, 0, Missing::Error, &[7]);
        matches!(pulled, Err(Refusal::NotPermitted { has: None, .. }))
    });
    assert!(push(&owner, 2, 3.0).is_ok(), "others go on");
}

/// I-9: a pull whose grant the node knows waits for no catalogue.
#[test]
fn a_known_grant_needs_no_catalogue() {
    let (world, _node, owner) = World::with_table(spec(1, sgd(1.0)));
    until("the shard", || world.reports_of(1, 0) == 1);
    owner.open(1).unwrap();
    world.script.lock().unwrap().silent = true;
    assert!(owner.row(1, 0, 7).is_ok());
}
