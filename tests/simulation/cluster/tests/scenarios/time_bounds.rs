//! Promised times. The process tests of these faults check only the outcome, because they share
//! their machine with other work.

use mneme_client::Client;
use mneme_proto::member::MemberRole;
use tokio::time::Instant;

use super::*;

/// The longest wait for a new primary, or for a new leader of the catalogue.
const FAIL_OVER: Duration = Duration::from_secs(3);

/// How long a call may outlast its deadline.
const OVERRUN: Duration = Duration::from_millis(100);

const SECOND: Duration = Duration::from_secs(1);

/// Awaits `call`, and checks that it has taken at most `bound`.
async fn at_most<T>(bound: Duration, what: &str, call: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let outcome = call.await;
    let took = begun.elapsed();
    assert!(took <= bound, "{what}: {took:?} is more than {bound:?}");
    outcome
}

#[test]
fn pushes_resume_within_three_seconds_of_the_loss_of_a_primary() {
    for (fault, replicas) in [(Fault::Kill, 2), (Fault::Kill, 3), (Fault::Pause, 2)] {
        play(1, 3, async move |scene| {
            let table = create(scene, "t", replicas, 1).await;
            sleep(5 * SECOND).await;
            scene.strike("node1", fault).await;
            let what = format!("{fault:?} of one of {replicas} copies");
            let pushed = at_most(FAIL_OVER, &what, add(&table, TAKEN_OVER)).await;
            pushed.unwrap();
            assert_eq!(pull(&table).await.unwrap(), 2.0);
        });
    }
}

#[test]
fn commands_resume_within_three_seconds_of_the_loss_of_the_leader() {
    play(3, 1, async |scene| {
        for (name, fault) in [
            ("killed", Fault::Kill),
            ("paused", Fault::Pause),
            ("stopped", Fault::Restart),
        ] {
            sleep(10 * SECOND).await;
            let members = scene.client.members().await.unwrap();
            let leader = members.iter().find(|one| one.role == MemberRole::Leader);
            let leader = format!("member{}", leader.unwrap().member);
            scene.strike(&leader, fault).await;
            let created = at_most(FAIL_OVER, name, scene.client.create_table(spec(name))).await;
            created.unwrap();
            scene.mend(&leader).await;
        }
    });
}

#[test]
fn a_command_without_a_majority_ends_at_its_deadline() {
    play(3, 1, async |scene| {
        sleep(5 * SECOND).await;
        scene.strike("member1", Fault::Kill).await;
        scene.strike("member2", Fault::Kill).await;
        let bound = scene.client.config().deadline + SECOND / 2;
        let created = at_most(bound, "a command", scene.client.create_table(spec("t"))).await;
        assert!(created.is_err());
    });
}

#[test]
fn calls_on_a_silent_network_end_at_their_deadlines() {
    play(1, 1, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        let config = scene.client.config().clone();
        scene.strike("operator1", Fault::Isolation).await;
        // The first pulls have a link, and the last has to dial.
        for _ in 0..4 {
            let pulled = at_most(config.deadline + OVERRUN, "a pull", pull(&table)).await;
            assert!(pulled.is_err());
        }
        let bound = config.connect_timeout + SECOND / 2;
        let connected = at_most(bound, "a new client", Client::connect(config)).await;
        assert!(connected.is_err());
    });
}

#[test]
fn a_partial_pull_ends_at_its_deadline_before_its_node_is_declared_dead() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        scene.strike("node1", Fault::Kill).await;
        let options = PullOptions {
            deadline: Some(SECOND),
            ..PullOptions::default()
        };
        let keys = keys();
        let mut out = [0; 4 * KEYS];
        let pulling = table.pull_partial(&keys, &mut out, &options);
        let partial = at_most(SECOND + OVERRUN, "a partial pull", pulling).await;
        assert_eq!(partial.unwrap().unavailable[0].node, "node1");
    });
}

/// I-9: no catalogue tells the client of the fault.
#[test]
fn a_reader_of_sealed_rows_leaves_a_failed_node_by_itself() {
    for fault in [Fault::Kill, Fault::Pause] {
        play(1, 3, async move |scene| {
            let table = create(scene, "t", 2, 1).await;
            table.seal(None).await.unwrap();
            pull(&table).await.unwrap();
            let node = table.where_key(0).await.unwrap().node;
            scene.strike("member1", Fault::Pause).await;
            scene.strike(&node, fault).await;
            let pulls = async {
                for _ in 0..20 {
                    assert_eq!(pull(&table).await.unwrap(), 1.0);
                }
            };
            at_most(2 * SECOND, "20 pulls", pulls).await;
        });
    }
}

#[test]
fn a_client_finds_a_cluster_that_is_back_within_five_seconds() {
    play(1, 2, async |scene| {
        let table = create(scene, "t", 1, 1).await;
        table.seal(None).await.unwrap();
        let machines = ["member1", "node1", "node2"];
        for machine in machines {
            scene.strike(machine, Fault::Kill).await;
        }
        for _ in 0..2 {
            assert!(pull(&table).await.is_err());
        }
        for machine in machines {
            scene.mend(machine).await;
        }
        // The processes start meanwhile.
        sleep(SECOND).await;
        let found = scene.within(30, "rows", async || pull(&table).await.is_ok());
        at_most(5 * SECOND, "the first rows", found).await;
    });
}
