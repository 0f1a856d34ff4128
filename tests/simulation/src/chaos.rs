//! Fault injection: which faults happen, and when. A majority of the members always keeps its
//! disks.

use std::sync::Arc;
use std::time::Duration;

use mneme_net::{Principal, Role};
use mneme_proto::control::CatalogueRequest;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use crate::caller::Caller;
use crate::group::{Group, MEMBERS};
use crate::node::Nodes;
use crate::reader;
use crate::world::{Host, World};

/// Injects random faults for `length`, and returns when the last of them has ended.
pub async fn storm(world: &Arc<World>, group: &Group, nodes: &Nodes, length: Duration) {
    let end = Instant::now() + length;
    let dice = world.dice("storm");
    let mut running = JoinSet::new();
    let mut wiped = false;
    while Instant::now() < end {
        sleep(dice.millis(100, 1500)).await;
        let member = MEMBERS[dice.below(3) as usize];
        let (world, group) = (world.clone(), group.clone());
        match dice.below(13) {
            0 | 1 => {
                let others = MEMBERS.into_iter().filter(|other| *other != member);
                running.spawn(part(world, member, others.collect()));
            }
            2 => drop(running.spawn(stop_for_a_while(world, member))),
            3 | 4 => drop(running.spawn(restart(world, group, member))),
            5 if !wiped => {
                wiped = true;
                running.spawn(lose_disk(world, group, member));
            }
            6 => nodes.restart(nodes.any(&dice)),
            7 | 8 => {
                // Pause a node until it is taken for dead, and start a replacement.
                let node = nodes.any(&dice);
                running.spawn(stop_for_long(world, nodes.host(node)));
                nodes.replace(node);
            }
            9 => drop(running.spawn(silence(world))),
            10 | 11 => {
                let readers = reader::hosts();
                let reader = readers[dice.below(readers.len() as u64) as usize];
                match dice.below(3) {
                    0 => running.spawn(part(world, reader, vec![nodes.host(nodes.any(&dice))])),
                    1 => running.spawn(stop_for_a_while(world, reader)),
                    _ => running.spawn(stop_for_long(world, reader)),
                };
            }
            _ => drop(running.spawn(stop_for_a_while(world, nodes.host(nodes.any(&dice))))),
        }
    }
    while running.join_next().await.is_some() {}
}

/// Pauses all catalogue members for a few seconds.
async fn silence(world: Arc<World>) {
    let dice = world.dice("silence");
    MEMBERS
        .iter()
        .for_each(|member| world.freeze(*member, true));
    sleep(dice.millis(1000, 6000)).await;
    MEMBERS
        .iter()
        .for_each(|member| world.freeze(*member, false));
}

/// Cuts a host off from others, in one direction or in both.
async fn part(world: Arc<World>, host: Host, others: Vec<Host>) {
    let dice = world.dice("part");
    let ways = dice.below(3);
    let cut = |on: bool| {
        for other in &others {
            if ways != 0 {
                world.cut(host, *other, on);
            }
            if ways != 1 {
                world.cut(*other, host, on);
            }
        }
    };
    cut(true);
    sleep(dice.millis(300, 4000)).await;
    cut(false);
}

async fn stop_for_a_while(world: Arc<World>, host: Host) {
    world.freeze(host, true);
    sleep(world.dice(host).millis(200, 3000)).await;
    world.freeze(host, false);
}

async fn stop_for_long(world: Arc<World>, host: Host) {
    world.freeze(host, true);
    sleep(world.dice(host).millis(3000, 7000)).await;
    world.freeze(host, false);
}

async fn restart(world: Arc<World>, group: Group, member: Host) {
    if group.running(member).is_none() {
        return;
    }
    group.kill(member);
    sleep(world.dice(member).millis(10, 3000)).await;
    if group.running(member).is_none() {
        group.start(member).await;
    }
}

/// Wipes a member's disk. An operator then admits the member on its new disk.
async fn lose_disk(world: Arc<World>, group: Group, member: Host) {
    // With fewer voters, this member might be the only one.
    if group.running(member).is_none() || group.votes() < MEMBERS.len() {
        return;
    }
    group.kill(member);
    group.wipe(member);
    sleep(world.dice(member).millis(10, 2000)).await;
    group.start(member).await;
    let principal = Principal {
        role: Role::Admin,
        name: "operator".into(),
    };
    let mut operator = Caller::new(&world, &group, 79, principal, "add");
    let let_in = async {
        loop {
            let add = CatalogueRequest::AddMember { member };
            operator.ask(add, Duration::from_secs(5)).await;
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        biased;
        () = group.join(member) => {}
        () = let_in => {}
    }
}
