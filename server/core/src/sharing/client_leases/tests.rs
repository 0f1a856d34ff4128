//! Leases on a virtual clock: first case by case, then with clients that lose answers, pause and
//! come back late.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::*;

const A: TableId = TableId(1);
const B: TableId = TableId(2);
const ANN: SessionNumber = SessionNumber(1);
const BOB: SessionNumber = SessionNumber(2);
const OWN: u64 = 2700;

fn region(table: TableId, number: u64) -> RegionId {
    RegionId(table.0 * 100 + number)
}

fn renew(leases: &mut ClientLeases, who: SessionNumber, applied: u64, now_ms: u64) -> Renewal {
    leases.renew(who, applied, now_ms, OWN, |_| true)
}

#[test]
fn a_region_that_was_never_attached_is_released_at_once() {
    let mut leases = ClientLeases::default();
    assert!(leases.drain(A, region(A, 0), 5));
    // Attached, but without a lease there is no reader.
    leases.attach(ANN, A, region(A, 1));
    assert!(leases.drain(A, region(A, 1), 5));
    assert_eq!(leases.next_release_ms(), None);
    // The client is still told to detach, until it confirms.
    for now_ms in [6, 7] {
        let told = renew(&mut leases, ANN, 0, now_ms);
        assert_eq!((told.drained, told.detach), (2 - 1, vec![region(A, 1)]));
    }
    assert_eq!(renew(&mut leases, ANN, 1, 8).detach, []);
}

/// I-6: a region is released once each reader has confirmed the detach or its lease has expired.
#[test]
fn a_region_waits_for_its_readers() {
    let mut leases = ClientLeases::default();
    for who in [ANN, BOB] {
        assert_eq!(renew(&mut leases, who, 0, 1000).sealed_ms, 2000);
        leases.attach(who, A, region(A, 0));
        leases.attach(who, B, region(B, 0));
    }
    assert!(!leases.drain(A, region(A, 0), 1500));
    assert_eq!(leases.next_release_ms(), Some(3000));
    let told = renew(&mut leases, ANN, 0, 1600);
    assert_eq!(told.detach, [region(A, 0)]);
    assert_eq!(leases.released(1700), []);
    assert_eq!(renew(&mut leases, ANN, told.drained, 1800).detach, []);
    // Bob is paused, so the node waits for his lease to expire. Ann's new lease does not matter.
    assert_eq!(leases.released(2999), []);
    assert_eq!(leases.released(3000), [region(A, 0)]);
    assert_eq!(leases.released(9000), []);
    // When Bob returns he is told to detach. The other table stays attached.
    assert_eq!(renew(&mut leases, BOB, 0, 9000).detach, [region(A, 0)]);
    assert_eq!(leases.figures(9000).attached, 1);
}

#[test]
fn the_last_acknowledgement_releases_at_once() {
    let mut leases = ClientLeases::default();
    renew(&mut leases, ANN, 0, 0);
    leases.attach(ANN, A, region(A, 0));
    assert!(!leases.drain(A, region(A, 0), 10));
    let told = renew(&mut leases, ANN, 0, 20);
    renew(&mut leases, ANN, told.drained, 30);
    assert_eq!(leases.released(30), [region(A, 0)]);
}

/// I-3: a client's lease on mutable rows is no longer than the node's own.
#[test]
fn the_lease_of_a_node_bounds_those_of_its_clients() {
    let mut leases = ClientLeases::default();
    for (own_ms, mutable_ms) in [(2700, 2000), (2000, 2000), (350, 350), (0, 0)] {
        let renewal = leases.renew(ANN, 0, 0, own_ms, |_| true);
        assert_eq!((renewal.sealed_ms, renewal.mutable_ms), (2000, mutable_ms));
    }
}

/// I-13: losing a grant detaches the regions of that table and no others.
#[test]
fn a_revoked_grant_detaches_its_regions() {
    let mut leases = ClientLeases::default();
    renew(&mut leases, ANN, 0, 0);
    let regions = [(A, 0), (A, 1), (B, 0)].map(|(table, at)| (table, region(table, at)));
    for (table, region) in regions {
        leases.attach(ANN, table, region);
    }
    let mut asked = Vec::new();
    let told = leases.renew(ANN, 0, 500, OWN, |table| {
        asked.push(table);
        table != A
    });
    assert_eq!(asked, [A, B]);
    assert_eq!(told.detach, [region(A, 0), region(A, 1)]);
    // The region is dropped before Ann confirms. The node waits for her old lease, not the new.
    assert!(!leases.drain(A, region(A, 0), 600));
    assert_eq!(leases.next_release_ms(), Some(2000));
    // After a new grant and attach, her confirmation of the earlier detach does not apply.
    leases.attach(ANN, A, region(A, 1));
    assert_eq!(renew(&mut leases, ANN, told.drained, 700).detach, []);
    assert!(!leases.drain(A, region(A, 1), 800));
}

#[test]
fn an_ended_session_leaves_no_state() {
    let mut leases = ClientLeases::default();
    renew(&mut leases, ANN, 0, 0);
    leases.attach(ANN, A, region(A, 0));
    assert!(!leases.drain(A, region(A, 0), 1));
    leases.attach(ANN, A, region(A, 1));
    leases.forget(ANN);
    assert_eq!(
        leases.released(1999),
        [],
        "its lease is waited for all the same"
    );
    assert_eq!(leases.released(2000), [region(A, 0)]);
    assert_eq!(leases.figures(2000), LeaseFigures::default());
    assert!(leases.holders.is_empty() && leases.sessions.is_empty());
}

/// An answer on its way to a client.
enum Answer {
    Renewed { sent_ms: u64, renewal: Renewal },
    Attached { drained: u64, region: RegionId },
}

/// A correct client: it counts a lease from the request, ends it early, and checks its mappings
/// after each read.
#[derive(Default)]
struct Client {
    map: Vec<RegionId>,
    until_ms: u64,
    drained: u64,
    on_the_way: Vec<(u64, Answer)>,
    paused_until_ms: u64,
    /// The region that a pull in progress is reading.
    pull: Option<RegionId>,
}

impl Client {
    fn receive(&mut self, now_ms: u64) {
        let arrived = |(at, _): &mut (u64, Answer)| *at <= now_ms;
        for (_, answer) in self.on_the_way.extract_if(.., arrived) {
            match answer {
                Answer::Renewed { sent_ms, renewal } if renewal.drained >= self.drained => {
                    self.map.retain(|region| !renewal.detach.contains(region));
                    self.drained = renewal.drained;
                    let until_ms = sent_ms + u64::from(renewal.sealed_ms) * 9 / 10;
                    self.until_ms = self.until_ms.max(until_ms);
                }
                Answer::Attached { drained, region } if drained >= self.drained => {
                    self.map.push(region);
                }
                // An answer older than the client's newest revision is ignored.
                Answer::Renewed { .. } | Answer::Attached { .. } => {}
            }
        }
    }

    /// The region whose bytes a pull returns now.
    fn returns(&mut self, now_ms: u64) -> Option<RegionId> {
        let region = self.pull.take()?;
        (now_ms < self.until_ms && self.map.contains(&region)).then_some(region)
    }
}

/// I-6, I-7 and I-13 over many random histories. No pull returns bytes of a released region, or of
/// a table whose grant was revoked more than a lease ago. No drain lasts longer than a lease.
#[test]
fn no_pull_returns_rows_of_a_released_region() {
    let lease_ms = CLIENT_LEASE.as_millis() as u64;
    let (mut returned, mut released) = (0, 0);
    for seed in 0..300 {
        let mut random = StdRng::seed_from_u64(seed);
        let mut leases = ClientLeases::default();
        let mut clients: Vec<Client> = (0..3).map(|_| Client::default()).collect();
        let mut standing: Vec<RegionId> = (0..8).map(|n| region(A, n)).collect();
        let mut draining: Vec<(RegionId, u64)> = Vec::new();
        let revoked_ms = random.random_range(2000..12_000);
        for now_ms in (0..12_000).step_by(10) {
            let may_read = |_| now_ms < revoked_ms;
            for (number, client) in clients.iter_mut().enumerate() {
                if now_ms < client.paused_until_ms {
                    continue;
                }
                let session = SessionNumber(number as u64);
                // A pull that started before a pause is validated after it.
                if let Some(region) = client.returns(now_ms) {
                    let gone = !standing.contains(&region)
                        && !draining.iter().any(|(draining, _)| *draining == region);
                    assert!(!gone, "seed {seed}, {now_ms} ms: {region} was released");
                    assert!(now_ms < revoked_ms + lease_ms, "seed {seed}: no grant");
                    returned += 1;
                }
                client.receive(now_ms);
                if !client.map.is_empty() {
                    client.pull = Some(client.map[random.random_range(0..client.map.len())]);
                }
                let back_ms = now_ms + random.random_range(0..60) * random.random_range(0..40);
                let lost = random.random_bool(0.2);
                if random.random_bool(0.05) {
                    let (sent_ms, applied) = (now_ms, client.drained);
                    let renewal = leases.renew(session, applied, now_ms, OWN, may_read);
                    let answer = Answer::Renewed { sent_ms, renewal };
                    client
                        .on_the_way
                        .extend((!lost).then_some((back_ms, answer)));
                } else if random.random_bool(0.1) && may_read(A) && !standing.is_empty() {
                    let region = standing[random.random_range(0..standing.len())];
                    let drained = leases.drained();
                    leases.attach(session, A, region);
                    let answer = Answer::Attached { drained, region };
                    client
                        .on_the_way
                        .extend((!lost).then_some((back_ms, answer)));
                } else if random.random_bool(0.003) {
                    client.paused_until_ms = now_ms + random.random_range(0..5000);
                }
            }
            if random.random_bool(0.01) && !standing.is_empty() {
                let region = standing.swap_remove(random.random_range(0..standing.len()));
                if !leases.drain(A, region, now_ms) {
                    draining.push((region, now_ms));
                }
            }
            for region in leases.released(now_ms) {
                draining.retain(|(draining, _)| *draining != region);
                released += 1;
            }
            let late = draining
                .iter()
                .find(|(_, since)| since + lease_ms <= now_ms);
            assert_eq!(late, None, "seed {seed}, {now_ms} ms");
        }
    }
    assert!(returned > 10_000 && released > 300, "{returned} {released}");
}
