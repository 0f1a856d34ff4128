//! The storm: faults begin at random times, overlap, and all end with it.

use std::rc::Rc;
use std::time::Duration;

use mneme_net::Role;

use crate::ledger::below;
use crate::machine::{DiskFault, Machine};
use crate::network::Odds;
use crate::plan::Fault;
use crate::world::World;

/// The longest time between the beginnings of two faults.
const APART_MS: u64 = 4000;

/// The longest faults. Some are shorter than a lease, and some outlast every timeout.
const LASTS_MS: [u64; 3] = [1000, 5000, 14_000];

/// What ends a fault.
type Mend = Box<dyn FnOnce(&mut World)>;

/// Injects the plan's faults for `length`, and then ends those that are left.
///
/// # Errors
/// The first rule that was broken.
pub fn storm(world: &mut World, length: Duration) -> Result<(), String> {
    let (end, plan) = (world.now + length, world.ledger.plan.clone());
    let (mut next, mut mends) = (world.now, Vec::<(Duration, Mend)>::new());
    world.network.state().odds = plan.odds;
    while world.now < end {
        let now = world.now;
        if now >= next && !plan.faults.is_empty() {
            next = now + Duration::from_millis(below(APART_MS));
            let lasts = Duration::from_millis(below(*pick(&LASTS_MS)));
            let until = end.min(now + lasts);
            mends.push((until, begin(world, *pick(&plan.faults), until)));
        }
        for (_, mend) in Vec::from_iter(mends.extract_if(.., |(until, _)| *until <= now)) {
            mend(world);
        }
        world.tick()?;
    }
    mends.into_iter().for_each(|(_, mend)| mend(world));
    world.network.state().odds = Odds::default();
    Ok(())
}

fn pick<T>(among: &[T]) -> &T {
    &among[below(among.len() as u64) as usize]
}

fn machines_of(world: &World, roles: &[Role]) -> Vec<Rc<Machine>> {
    let fitting = world.machines.iter().filter(|(of, _)| roles.contains(of));
    fitting.map(|(_, machine)| Rc::clone(machine)).collect()
}

fn begin(world: &mut World, fault: Fault, until: Duration) -> Mend {
    use Role::{Admin, Catalogue, Node};
    let roles: &[Role] = match fault {
        Fault::OneWayCut | Fault::Isolation | Fault::Pause => &[Catalogue, Node, Admin],
        Fault::Restart | Fault::Kill => &[Catalogue, Node],
        // redb syncs the file of a member itself, which the disk does not see.
        _ => &[Node],
    };
    let machine = Rc::clone(pick(&machines_of(world, roles)));
    tracing::warn!("{fault:?} of {} until {until:?}", machine.name);
    world.ledger.count_fault(format_args!("{fault:?}"));
    match fault {
        Fault::OneWayCut | Fault::Isolation => return cut(world, &machine, fault),
        Fault::HungDisk => return spoil(machine, DiskFault::Hangs),
        Fault::FullDisk => return spoil(machine, DiskFault::Full),
        Fault::FailedDisk => return spoil(machine, DiskFault::Fails),
        Fault::Pause => {
            machine.is_paused.set(true);
            return Box::new(move |_| machine.is_paused.set(false));
        }
        Fault::Restart => machine.stop.borrow().notify_one(),
        Fault::Kill => stop_until(world, &machine, until),
        Fault::PowerCut => machine.syncs_until_power_cut.set(Some(below(8) as u32)),
        Fault::PowerCutOfAllNodes => {
            for node in machines_of(world, &[Node]) {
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
    let (is_whole, is_outward) = (fault == Fault::Isolation, below(2) == 0);
    for (_, other) in &world.machines {
        let (out, back) = ((ip, other.ip, id), (other.ip, ip, id));
        let cuts = &mut world.network.state().cuts;
        if is_whole {
            cuts.extend([out, back]);
        } else if below(2) == 0 {
            cuts.insert(if is_outward { out } else { back });
        }
    }
    Box::new(move |world| world.network.state().cuts.retain(|cut| cut.2 != id))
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
