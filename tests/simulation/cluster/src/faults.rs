//! The *storm*: the phase in which faults begin at random times and overlap. All end with it.

use std::io;
use std::rc::Rc;
use std::time::Duration;

use mneme_net::Role;

use crate::files;
use crate::ledger::{Stage, below, happens};
use crate::machine::{DiskFault, Machine};
use crate::network::Odds;
use crate::plan::Fault;
use crate::world::World;

/// The longest time between the beginnings of two faults.
const APART_MS: u64 = 4000;

/// The longest faults. Some are shorter than a lease, and some outlast every timeout.
const LASTS_MS: [u64; 3] = [1000, 5000, 14_000];

/// The shortest and the longest time for which a partition is complete. Most outlast a fail-over.
const PARTITION_MS: [u64; 2] = [2000, 6000];

/// The time after that within which its links heal.
const HEALING_MS: u64 = 4000;

/// The time within which other copies take over from a node that is dead or sick.
const TAKEN_OVER: Duration = Duration::from_secs(15);

/// How long a deposed primary does not hear of that: about as long as its lease may still run.
const UNAWARE: Duration = Duration::from_secs(2);

/// The time allowed for the calls that check such a fail-over.
const CALLS: Duration = Duration::from_secs(12);

/// What ends a fault.
pub type Mend = Box<dyn FnOnce(&mut World)>;

/// Injects the plan's faults for `length`, and then ends those that are left.
///
/// # Errors
/// The first rule that was broken.
pub fn storm(world: &mut World, length: Duration) -> Result<(), String> {
    let (end, plan) = (world.now + length, world.ledger.plan.clone());
    let (mut next, mut mends) = (world.now, Vec::<(Duration, Mend)>::new());
    let mut next_partition = world.now + Duration::from_millis(APART_MS / 2);
    let mut next_upgrade = world.now;
    let mut catch_ups = None;
    world.network.state().odds = plan.odds;
    while world.now < end {
        let now = world.now;
        if now >= next_partition && plan.has_partitions {
            let [least, most] = PARTITION_MS;
            let until = now + Duration::from_millis(least + below(most - least) + HEALING_MS);
            next_partition = until + Duration::from_millis(below(APART_MS / 2));
            mends.push((until, begin(world, Fault::Partition, until)));
        }
        if now >= next && !plan.faults.is_empty() {
            // Beside partitions other faults are rarer, so that one side mostly takes pushes.
            let apart_ms = APART_MS * if plan.has_partitions { 3 } else { 1 };
            next = now + Duration::from_millis(below(apart_ms));
            let lasts = Duration::from_millis(below(*pick(&LASTS_MS)));
            let until = end.min(now + lasts);
            mends.push((until, begin(world, *pick(&plan.faults), until)));
        }
        // A catch-up takes a few ticks, which faults at random times would hardly meet.
        let begun = world
            .ledger
            .counts
            .borrow()
            .get("a catch-up has begun")
            .copied();
        if std::mem::replace(&mut catch_ups, begun) != begun && happens(400) {
            let mut faults = vec![
                Fault::Isolation,
                Fault::Pause,
                Fault::Kill,
                Fault::PowerCut,
                Fault::PowerCutOfAllNodes,
            ];
            faults.retain(|fault| plan.faults.contains(fault));
            if !faults.is_empty() {
                let (fault, node) = (
                    *pick(&faults),
                    Rc::clone(pick(&world.machines_of(&[Role::Node]))),
                );
                let until = end.min(now + Duration::from_millis(below(LASTS_MS[1])));
                world
                    .ledger
                    .count(format_args!("fault {fault:?} in a catch-up"));
                mends.push((until, strike(world, node, fault, until)));
            }
        }
        if now >= next_upgrade {
            next_upgrade = now + Duration::from_millis(below(APART_MS));
            let mut servers = world.machines_of(&[Role::Catalogue, Role::Node]);
            servers.retain(|server| server.is_old.get());
            if !servers.is_empty() {
                pick(&servers).stop.borrow().notify_one();
            }
        }
        for (_, mend) in Vec::from_iter(mends.extract_if(.., |(until, _)| *until <= now)) {
            mend(world);
        }
        world.tick()?;
    }
    mends.into_iter().for_each(|(_, mend)| mend(world));
    let servers = world.machines_of(&[Role::Catalogue, Role::Node]);
    let old = servers.iter().filter(|server| server.is_old.get());
    old.for_each(|server| server.kill());
    world.network.state().odds = Odds::default();
    Ok(())
}

/// Injects `fault` into a random node, checks that the cluster still works, then ends the fault.
///
/// # Errors
/// The first rule that was broken.
pub fn endure(world: &mut World, fault: Fault) -> Result<(), String> {
    world.run_for(Duration::from_millis(below(APART_MS)))?;
    let node = Rc::clone(pick(&world.machines_of(&[Role::Node])));
    let mend = strike(
        world,
        Rc::clone(&node),
        fault,
        world.now + TAKEN_OVER + CALLS,
    );
    let end = world.now + TAKEN_OVER;
    hide_fail_over(world, &node, end - 2 * UNAWARE)?;
    world.run_for(end - world.now)?;
    world.ledger.enter(Stage::Enduring);
    world.run_until(Stage::Recovering, CALLS)?;
    mend(world);
    Ok(())
}

/// Keeps a user from hearing of a fail-over, and `node` too if it is deposed before `until`. Only
/// the node's lease then ends that user's reads of old rows (I-3).
fn hide_fail_over(world: &mut World, node: &Machine, until: Duration) -> Result<(), String> {
    let mend_user = cut(world, &some_user(world), Fault::CutFromCatalogue);
    while world.now < until {
        world.tick()?;
        if (world.ledger.counts.borrow()).contains_key("a primary was deposed") {
            let mend_node = cut(world, node, Fault::CutFromCatalogue);
            world.run_for(UNAWARE)?;
            mend_node(world);
            break;
        }
    }
    mend_user(world);
    Ok(())
}

/// Cuts the power of all nodes, unless that would lose a table that is only in memory.
pub fn restart_from_disk(world: &mut World) {
    if world.ledger.plan.counters.iter().all(|one| one.is_on_disk) {
        world.ledger.count("a power cut before the last comparison");
        for node in world.machines_of(&[Role::Node]) {
            node.lose_power();
            stop_until(world, &node, world.now);
        }
    }
}

fn pick<T>(among: &[T]) -> &T {
    &among[below(among.len() as u64) as usize]
}

fn begin(world: &mut World, fault: Fault, until: Duration) -> Mend {
    use Role::{Admin, Catalogue, Node};
    let roles: &[Role] = match fault {
        Fault::OneWayCut | Fault::Isolation | Fault::Pause => &[Catalogue, Node, Admin],
        Fault::Restart | Fault::Kill | Fault::PowerCut => &[Catalogue, Node],
        Fault::LostMember | Fault::PowerCutInSnapshot => &[Catalogue],
        _ => &[Node],
    };
    let machine = Rc::clone(pick(&world.machines_of(roles)));
    strike(world, machine, fault, until)
}

/// Begins a fault. A machine that it stops starts again at `until` at the latest.
pub fn strike(world: &mut World, machine: Rc<Machine>, fault: Fault, until: Duration) -> Mend {
    tracing::warn!("{fault:?} of {} until {until:?}", machine.name);
    world.ledger.count_fault(format_args!("{fault:?}"));
    match fault {
        Fault::OneWayCut
        | Fault::Deafness
        | Fault::Isolation
        | Fault::CutFromNodes
        | Fault::CutFromCatalogue => {
            return cut(world, &machine, fault);
        }
        Fault::Partition => return partition(world, machine, until),
        Fault::LaggingView => return lag(machine),
        Fault::DamagedRecord => return mistake(vec![machine], files::damage_a_record),
        Fault::FlippedBit => return mistake(vec![machine], files::flip_a_bit),
        Fault::BadBlock => return damage(vec![machine], |node| files::flip_a_served_bit(node)),
        Fault::OldDirectory => return mistake(vec![machine], files::use_old_copy),
        Fault::OldCatalogue => {
            return mistake(world.machines_of(&[Role::Catalogue]), files::use_old_copy);
        }
        Fault::HungDisk => return spoil(machine, DiskFault::Hangs),
        Fault::FullDisk => return spoil(machine, DiskFault::Full),
        Fault::FailedDisk => return spoil(machine, DiskFault::Fails),
        Fault::UnnoticedDiskFailure => {
            machine.disk_fault.set(Some(DiskFault::Fails));
            return Box::new(move |_| machine.disk_fault.set(None));
        }
        Fault::Distance => {
            world.network.state().distant.insert(machine.ip);
            return Box::new(move |world| _ = world.network.state().distant.remove(&machine.ip));
        }
        Fault::StalledTcp => {
            let before = std::mem::replace(&mut world.network.state().odds.stalled, 1000);
            return Box::new(move |world| world.network.state().odds.stalled = before);
        }
        Fault::SlowProcessor => {
            machine.busy_for.set(Some(Duration::ZERO));
            return Box::new(move |_| machine.busy_for.set(None));
        }
        Fault::TightDisk => {
            let before = machine.free_bytes.replace(16 << 20);
            return Box::new(move |_| machine.free_bytes.set(before));
        }
        Fault::HungJobs => {
            machine.has_hung_jobs.set(true);
            return Box::new(move |_| machine.has_hung_jobs.set(false));
        }
        Fault::Pause => {
            machine.is_paused.set(true);
            return Box::new(move |_| machine.is_paused.set(false));
        }
        Fault::Restart => machine.stop.borrow().notify_one(),
        Fault::Kill => stop_until(world, &machine, until),
        Fault::KillBehindReader => {
            let start = *pick(&[world.now, world.now, until]);
            stop_until(world, &machine, start);
            return cut(world, &some_user(world), Fault::Isolation);
        }
        Fault::PowerCutInSnapshot => {
            stop_until(world, &machine, until);
            machine.fails_in_snapshot.set(true);
        }
        Fault::LostMember => {
            let members = world.machines_of(&[Role::Catalogue]);
            if members.iter().all(|member| !member.has_lost_disk.get()) {
                stop_until(world, &machine, until);
                files::wipe(&machine).expect("files");
            }
        }
        Fault::LostCluster => {
            for server in world.machines_of(&[Role::Catalogue, Role::Node]) {
                server.kill();
                files::wipe(&server).expect("files");
                server.has_lost_disk.set(false);
            }
        }
        // A catalogue member may commit nothing for a long time, so cut the power at once.
        Fault::PowerCut if machine.is_member() => machine.lose_power(),
        Fault::PowerCut => machine.syncs_until_power_cut.set(Some(below(8) as u32)),
        Fault::PowerCutOfAllNodes => {
            let roles = [Role::Node, Role::Catalogue];
            for node in world.machines_of(&roles[..=below(2) as usize]) {
                node.lose_power();
                let start = world.now + (until - world.now) / (1 + below(4) as u32);
                stop_until(world, &node, start);
            }
        }
    }
    Box::new(move |_| machine.syncs_until_power_cut.set(None))
}

fn stop_until(world: &mut World, machine: &Rc<Machine>, until: Duration) {
    machine.kill();
    world.starts.insert(machine.name.clone(), until);
}

fn cut(world: &World, machine: &Machine, fault: Fault) -> Mend {
    let (id, ip): (u64, _) = (mneme_host::random(), machine.ip);
    let (is_whole, is_outward) = (fault != Fault::OneWayCut, below(2) == 0);
    let is_cut = |role: &Role| match fault {
        Fault::CutFromNodes => *role == Role::Node,
        Fault::CutFromCatalogue => *role == Role::Catalogue,
        _ => true,
    };
    for (_, other) in world.machines.iter().filter(|(role, _)| is_cut(role)) {
        let (out, back) = ((ip, other.ip, id), (other.ip, ip, id));
        let cuts = &mut world.network.state().cuts;
        if fault == Fault::Deafness {
            cuts.insert(back, Duration::MAX);
        } else if is_whole {
            cuts.extend([(out, Duration::MAX), (back, Duration::MAX)]);
        } else if below(2) == 0 {
            cuts.insert(if is_outward { out } else { back }, Duration::MAX);
        }
    }
    Box::new(move |world| heal(world, id))
}

/// One of the clients that push and pull, or a scenario's only client.
fn some_user(world: &World) -> Rc<Machine> {
    let users = world.ledger.plan.clients.max(1).into();
    Rc::clone(pick(&world.machines_of(&[Role::Admin])[..users]))
}

fn heal(world: &World, id: u64) {
    world.network.state().cuts.retain(|cut, _| cut.2 != id);
}

/// Cuts `node`, one user and perhaps further servers off from all other machines. That user keeps
/// its old maps and reaches `node`, while the others push to new primaries.
fn partition(world: &World, node: Rc<Machine>, until: Duration) -> Mend {
    let id = mneme_host::random();
    let user = some_user(world).ip;
    let mut side = vec![node.ip, user];
    for (role, per_thousand) in [(Role::Catalogue, 500), (Role::Node, 150)] {
        let servers = world.machines_of(&[role]);
        if servers.len() > 1 && happens(per_thousand) {
            side.push(pick(&servers).ip);
        }
    }
    let healing_ms = HEALING_MS.min((until - world.now).as_millis() as u64);
    let does_user_heal_last = happens(700);
    let all = world.machines.iter().map(|(_, machine)| machine.ip);
    for far in all.filter(|ip| !side.contains(ip)) {
        for &near in &side {
            let heals = if near == user && does_user_heal_last {
                until
            } else {
                until - Duration::from_millis(below(healing_ms + 1))
            };
            let link = [((near, far, id), heals), ((far, near, id), heals)];
            world.network.state().cuts.extend(link);
        }
    }
    let catch_up = happens(700).then(|| lag(node));
    Box::new(move |world| {
        heal(world, id);
        catch_up.into_iter().for_each(|mend| mend(world));
    })
}

fn lag(node: Rc<Machine>) -> Mend {
    node.lags.update(|faults| faults + 1);
    Box::new(move |_| node.lags.update(|faults| faults - 1))
}

fn spoil(node: Rc<Machine>, fault: DiskFault) -> Mend {
    node.disk_fault.set(Some(fault));
    Box::new(move |_| {
        node.disk_fault.set(None);
        // After a failed sync a node uses its log no more, and tells its operator to restart it.
        if fault == DiskFault::Fails {
            node.kill();
        }
    })
}

/// Restarts machines over wrong files, and at the end over the right ones.
fn mistake(machines: Vec<Rc<Machine>>, make: fn(&Machine) -> io::Result<files::Undo>) -> Mend {
    damage(machines, |machine| {
        machine.kill();
        make(machine)
    })
}

/// Gives machines wrong files, and at the end restarts them over the right ones.
fn damage(
    mut machines: Vec<Rc<Machine>>,
    make: impl Fn(&Rc<Machine>) -> io::Result<files::Undo>,
) -> Mend {
    machines.retain(|machine| !machine.has_wrong_files.replace(true));
    let spoil = |machine: Rc<Machine>| (make(&machine).expect("files"), machine);
    let spoiled = Vec::from_iter(machines.into_iter().map(spoil));
    Box::new(move |world| {
        for (undo, machine) in spoiled {
            machine.kill();
            undo(&machine, &world.ledger).expect("files");
            machine.has_wrong_files.set(false);
        }
    })
}
