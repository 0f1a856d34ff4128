//! A network card checks no header and no grant. These tests cover the fences that keep its READs
//! away from rows that the client must not read.

use std::assert_matches;

use mneme_client::blocking::Client;
use mneme_client::{
    ClientError, Level, Missing, Optimizer, PathChoice, Refusal, ShardIndex, TableSpec,
};
use mneme_proto::rdma::{Purpose, RdmaRequest, RdmaResponse, Window};
use mneme_tests::cards::Faults;
use mneme_tests::rows::{Rows, dense, with_shards};
use mneme_tests::wait_until;

use super::rig::{PATIENCE, Rig, values};

fn small(name: &str) -> TableSpec {
    with_shards(1, dense(name, 100, 4, Optimizer::None))
}

/// Pulls key 1, and delays its READ while `meanwhile` runs.
fn pull_across(
    rig: &mut Rig,
    table: &Rows,
    meanwhile: impl FnOnce(&mut Rig),
) -> Result<Vec<f32>, ClientError> {
    assert_eq!(rig.read(table, &[1]), values(&[1], 4));
    rig.fabric.set(Faults {
        hold_reads: true,
        ..Faults::default()
    });
    std::thread::scope(|scope| {
        let pull = scope.spawn(|| table.pull_with(&[1], Missing::Default));
        wait_until(PATIENCE, "the READ is posted", || {
            rig.fabric.usage().waiting > 0
        });
        meanwhile(rig);
        rig.fabric.set(Faults::default());
        Ok(pull.join().expect("no panic")?.0)
    })
}

fn session(rig: &Rig, name: &str, of: &Rows) -> u64 {
    match rig.open(name, Purpose::Reads(of.table.id())) {
        Ok(RdmaResponse::Connected { session, .. }) => session,
        other => panic!("{other:?}"),
    }
}

fn attach(session: u64, of: &Rows) -> RdmaRequest {
    let map = of.table.map();
    let (generation, epoch) = (map.generation, map.shards[0].epoch);
    RdmaRequest::Attach {
        session,
        table: map.table,
        generation,
        shards: vec![(ShardIndex(0), epoch)],
    }
}

/// Makes the node register a table's memory, without a READ, and returns the first window.
fn window(rig: &Rig, of: &Rows) -> Window {
    match rig.ask("admin", attach(session(rig, "admin", of), of)) {
        Ok(RdmaResponse::Attached { shards, .. }) => shards[0].windows[0],
        other => panic!("{other:?}"),
    }
}

/// A sealed table of the same shape as [`small`], with other rows.
fn impostor(admin: &Client) -> Rows {
    let other = Rows::create(admin, small("other"));
    other.table.seal(None).expect("a seal");
    other
}

/// I-6: sealed dense rows carry no key, so only the address can tell them apart.
#[test]
fn a_read_that_is_delayed_past_deregistration_finds_no_other_rows() {
    let mut rig = Rig::new(1);
    let admin = rig.client(PathChoice::Quic);
    let (before, other) = (
        window(&rig, &rig.fill(small("t"), 100, true)),
        impostor(&admin),
    );
    let table = Rows::open(&rig.client(PathChoice::Rdma), "t");
    let pulled = pull_across(&mut rig, &table, |rig| {
        admin.drop_table("t").unwrap();
        wait_until(PATIENCE, "it is deregistered", || {
            rig.fabric.usage().windows == 0
        });
        let after = window(rig, &other);
        assert!(after.rkey == before.rkey && after.address >= before.address + before.bytes);
    });
    assert_matches!(
        pulled,
        Err(ClientError::Refused(Refusal::UnknownTable { .. }))
    );
}

/// I-6: a delayed READ gets no wrong row when a restarted node has reused its rkey.
#[test]
fn an_rkey_from_before_a_restart_reads_no_wrong_row() {
    let mut rig = Rig::new(1);
    let before = window(&rig, &rig.fill(small("t"), 100, true));
    let other = impostor(&rig.client(PathChoice::Quic));
    let table = Rows::open(&rig.client(PathChoice::Rdma), "t");
    let pulled = pull_across(&mut rig, &table, |rig| {
        rig.nodes.clear();
        rig.start_node();
        assert_eq!(window(rig, &other).rkey, before.rkey);
    });
    assert_eq!(pulled.unwrap(), values(&[1], 4));
    assert_eq!(rig.read(&table, &[2]), values(&[2], 4));
}

/// I-3, I-7, I-9: after its lease a node may have a successor, so mutable rows are discarded.
/// Sealed rows cannot change and stay readable.
#[test]
fn mutable_rows_that_arrive_after_the_lease_do_not_count() {
    let mut rig = Rig::new(1);
    rig.fill(small("t"), 100, false);
    // A seal does not wait until the node has fetched the new map, but a pull does.
    let published = rig.fill(small("sealed"), 100, true);
    assert_eq!(published.pull(&[2]), values(&[2], 4));
    // The pull is retried until its deadline, which must outlast the lease.
    let mut config = rig.config("admin", PathChoice::Rdma);
    config.deadline = PATIENCE / 2;
    let client = Client::connect(config).expect("a client");
    let [table, sealed] = ["t", "sealed"].map(|name| Rows::open(&client, name));
    let pulled = pull_across(&mut rig, &table, |rig| {
        rig.stop_catalogue();
        wait_until(PATIENCE, "the node's lease ends", || !rig.nodes[0].ready());
    });
    assert!(pulled.unwrap_err().to_string().contains("lease"));
    assert_eq!(rig.read(&sealed, &[2]), values(&[2], 4));
}

/// I-4, I-6: memory that cannot be deregistered is never freed, and pulls do not read its old rows.
#[test]
fn memory_is_given_back_only_when_it_is_deregistered() {
    let rig = Rig::new(1);
    let admin = rig.client(PathChoice::Quic);
    let used = || {
        rig.nodes[0]
            .node()
            .pools()
            .iter()
            .map(|pool| pool.used_bytes())
            .sum::<u64>()
    };
    for refuse_deregistration in [false, true] {
        rig.fill(small("t"), 100, false);
        let (table, one) = (Rows::open(&rig.client(PathChoice::Rdma), "t"), used());
        rig.read(&table, &[1]);
        rig.fabric.set(Faults {
            refuse_deregistration,
            ..Faults::default()
        });
        admin.reset_table("t").unwrap();
        rig.fabric.set(Faults::default());
        assert_eq!(table.pull(&[1]), [0.0; 4]);
        admin.drop_table("t").unwrap();
        let kept = if refuse_deregistration {
            (1, one)
        } else {
            (0, 0)
        };
        wait_until(PATIENCE, "all else is given back", || {
            (rig.fabric.usage().windows, used()) == kept
        });
    }
}

/// I-13: READs end when the grant is revoked, or when the table sets `rdma_reads=false`.
#[test]
fn reads_end_with_a_revocation_or_with_rdma_reads_false() {
    let rig = Rig::new(1);
    rig.fill(small("t"), 100, true);
    let admin = rig.client(PathChoice::Rdma);
    admin.grant("t", "ann", Some(Level::Read)).unwrap();
    let ann = Rows::open(
        &Client::connect(rig.config("ann", PathChoice::Rdma)).unwrap(),
        "t",
    );
    rig.read(&ann, &[1]);
    admin.grant("t", "ann", None).unwrap();
    wait_until(PATIENCE, "her pair is destroyed", || {
        rig.fabric.usage().pairs == 0
    });
    let refused = ann.pull_with(&[1], Missing::Default).unwrap_err();
    assert_matches!(refused, ClientError::Refused(Refusal::NotPermitted { .. }));

    let table = Rows::open(&admin, "t");
    rig.read(&table, &[1]);
    admin
        .set_table("t", &[("rdma_reads".into(), "false".into())])
        .unwrap();
    wait_until(PATIENCE, "it is deregistered", || {
        rig.fabric.usage().windows == 0
    });
    assert_eq!(
        (table.pull(&[1]), admin.rdma_stats().frames),
        (values(&[1], 4), 1)
    );
    let other = impostor(&admin);
    assert!(
        rig.ask("admin", attach(session(&rig, "admin", &other), &table))
            .is_err()
    );
}

/// I-13: another principal cannot use a session.
#[test]
fn another_principal_cannot_use_a_session() {
    let rig = Rig::new(1);
    let session = session(&rig, "admin", &rig.fill(small("t"), 100, true));
    for request in [
        RdmaRequest::Renew { session },
        RdmaRequest::Close { session },
    ] {
        assert_eq!(rig.ask("ann", request), Ok(RdmaResponse::Closed));
    }
    assert!(matches!(
        rig.ask("admin", RdmaRequest::Renew { session }),
        Ok(RdmaResponse::Lease { .. })
    ));
}

/// I-13: readers share a protection domain, and so its keys, only while they have the same grants.
#[test]
fn a_domain_holds_only_what_all_its_readers_may_read() {
    let rig = Rig::new(1);
    let admin = rig.client(PathChoice::Quic);
    let [shared, own] = ["shared", "red/own"].map(|name| rig.fill(small(name), 100, true));
    let key = |name, session| match rig.ask(name, attach(session, &shared)) {
        Ok(RdmaResponse::Attached { shards, .. }) => shards[0].windows[0].rkey,
        other => panic!("{other:?}"),
    };
    let [of_ann, of_bob] = ["ann", "bob"].map(|name| {
        admin.grant("shared", name, Some(Level::Read)).unwrap();
        session(&rig, name, &shared)
    });
    assert_eq!(key("ann", of_ann), key("bob", of_bob));

    admin.grant("red/own", "ann", Some(Level::Read)).unwrap();
    assert_eq!(
        rig.ask("ann", attach(of_ann, &own)),
        Ok(RdmaResponse::Closed)
    );
    assert_eq!(rig.fabric.usage().windows, 1);
    let of_ann = session(&rig, "ann", &shared);
    assert_ne!(key("ann", of_ann), key("bob", of_bob));

    // One session READs the tables of two tenants.
    let ann = Client::connect(rig.config("ann", PathChoice::Rdma)).unwrap();
    for name in ["shared", "red/own"] {
        assert_eq!(rig.read(&Rows::open(&ann, name), &[1]), values(&[1], 4));
    }
    // The session that attached only the other table could reach this one too.
    admin.grant("red/own", "ann", None).unwrap();
    wait_until(PATIENCE / 6, "her sessions end", || {
        rig.ask("ann", RdmaRequest::Renew { session: of_ann }) == Ok(RdmaResponse::Closed)
    });
}

also_on! {[
    a_read_that_is_delayed_past_deregistration_finds_no_other_rows,
    an_rkey_from_before_a_restart_reads_no_wrong_row,
    mutable_rows_that_arrive_after_the_lease_do_not_count,
    memory_is_given_back_only_when_it_is_deregistered,
    a_domain_holds_only_what_all_its_readers_may_read,
] and [
    reads_end_with_a_revocation_or_with_rdma_reads_false,
]}
