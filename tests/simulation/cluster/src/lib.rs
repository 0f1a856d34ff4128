//! A deterministic simulation of a whole cluster: the real catalogue members, nodes and clients,
//! with their real QUIC and TCP links and files, all on one thread and a virtual clock.
//!
//! * `machine`, `stacks`, `network`, `tcp`, `disk`: what a process takes from its host.
//! * `world`: all machines, and the time that drives them in turn.
//! * `plan`: the features, faults and small limits that a seed switches on.
//! * `programs`: what members, nodes and clients run. `work` has the users and their checks.
//! * `faults`: what goes wrong, and when it ends. `files` has the wrong files.
//! * `commands`: a script of random commands and faults, which some seeds run instead.
//! * `ledger`: what users were promised, and the first rule that was broken.
//! * `scenario`: a script that brings its own tables, faults and checks, in place of a seed's.
//!
//! A *history*, the run of one seed, founds a cluster and makes its tables, lets users work through
//! a storm of faults, ends the faults, and then requires the cluster to recover fully in a bounded
//! time, with equal copies before and after a power cut.

#[cfg(not(mneme_simulation))]
compile_error!("run cargo in tests/simulation, or `make sim`: its configuration has the flags");

mod commands;
mod disk;
mod faults;
mod files;
mod ledger;
mod machine;
mod network;
mod plan;
mod programs;
mod scenario;
mod stacks;
mod tcp;
mod work;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

use ledger::Stage;
use plan::Plan;
use world::World;

pub use plan::Fault;
pub use scenario::{Scene, play, play_with_limits, play_with_shared_pools};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The virtual time within which a cluster without faults has its tables.
const SET_UP: Duration = Duration::from_secs(30);

/// How long faults are injected.
const STORM: Duration = Duration::from_secs(25);

/// The virtual time after the last fault within which the cluster must have recovered fully.
const RECOVERY: Duration = Duration::from_secs(90);

/// Among this many consecutive seeds, each lasting fault gets one seed. The others get storms.
const LASTING_EVERY: u64 = 32;

/// Among this many seeds, one has random commands. It is none of those that have partitions.
const COMMANDS_EVERY: u64 = 6;

/// Unoptimized async code needs more stack than a test's thread has.
const STACK_BYTES: usize = 32 << 20;

/// What happened in a history that broke no rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct History {
    /// A hash of the time, the addresses and the length of every packet.
    pub trace: u64,
    /// Its virtual length.
    pub length: Duration,
    /// How often calls succeeded, and how often a fault began while a feature was in use.
    pub counts: BTreeMap<String, u64>,
}

/// Runs the history of `seed`, and prints the logs of all its processes down to `log`.
///
/// # Errors
/// The broken rule or the panic, with the plan of the seed.
pub fn run(seed: u64, log: Option<tracing::Level>) -> Result<History, String> {
    let plan = match Fault::LASTING.get((seed % LASTING_EVERY) as usize) {
        Some(fault) => Plan::with_lasting(seed, *fault),
        None if seed % COMMANDS_EVERY == 1 => {
            return scenario::run_script(&Plan::for_commands(seed), log, commands::run);
        }
        None => Plan::of(seed),
    };
    run_plan(&plan, log)
}

/// Runs a history with power cuts, on disks whose syncs do not persist the log's in-place writes.
/// No cluster can survive that, so the run shows that the checks detect lost data.
///
/// # Errors
/// As [`run`].
pub fn run_on_lying_disks(seed: u64) -> Result<History, String> {
    let mut plan = Plan::of(seed);
    (plan.faults, plan.do_disks_lie) = (vec![Fault::PowerCutOfAllNodes], true);
    plan.counters
        .iter_mut()
        .for_each(|table| table.is_on_disk = true);
    run_plan(&plan, None)
}

fn run_plan(plan: &Plan, log: Option<tracing::Level>) -> Result<History, String> {
    run_in_thread(plan, log, live)
}

fn run_in_thread(
    plan: &Plan,
    log: Option<tracing::Level>,
    live: impl FnOnce(Plan) -> Result<History, String> + Send + 'static,
) -> Result<History, String> {
    let own = plan.clone();
    let history = move || {
        machine::install(own.seed);
        let _log = log.map(world::print_logs);
        live(own)
    };
    // A new thread has no state of an earlier history.
    let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
    let ended = thread.spawn(history).expect("a thread").join();
    let ended = ended.unwrap_or_else(|_| Err("the simulation panicked".into()));
    ended.map_err(|rule| format!("{rule}\n{plan:?}"))
}

fn live(plan: Plan) -> Result<History, String> {
    let mut world = World::new(plan, |site| site.client(work::operator));
    world.run_until(Stage::Filled, SET_UP)?;
    if let Some(role) = world.ledger.plan.has_old_copies() {
        let mut machines = world.machines_of(&[role]).into_iter();
        (machines.try_for_each(|machine| files::keep_copy(&machine))).expect("files");
    }
    world.run_until(Stage::Working, SET_UP)?;
    match world.ledger.plan.lasting {
        Some(fault) => faults::endure(&mut world, fault)?,
        None => faults::storm(&mut world, STORM)?,
    }
    world.ledger.enter(Stage::Recovering);
    world.run_until(Stage::Recovered, RECOVERY)?;
    faults::restart_from_disk(&mut world);
    world.ledger.enter(Stage::Restarting);
    world.run_until(Stage::Whole, RECOVERY)?;
    Ok(world.history())
}
