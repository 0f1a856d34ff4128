//! A scenario: one client follows a script, and says itself when each fault begins and ends.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use mneme_client::Client;
use tokio::time::{Instant, sleep};

use crate::faults::{self, Mend};
use crate::ledger::{Ledger, Order, Stage};
use crate::plan::{Fault, Feature, Plan};
use crate::world::World;
use crate::{History, files, work};

/// The virtual time within which a script must end.
const LENGTH_MAX: Duration = Duration::from_mins(15);

/// How often a script looks at what it waits for.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);

/// A cluster without tables, as a script sees it. Its machines are `member1`, `node1` and so on,
/// and the script's own is `operator1`.
pub struct Scene {
    /// The script's client.
    pub client: Client,
    pub(crate) ledger: Rc<Ledger>,
}

impl Scene {
    /// Begins a fault of a machine, which lasts until [`Scene::mend`].
    pub async fn strike(&self, machine: &str, fault: Fault) {
        self.order(machine, Order::Strike(fault)).await;
    }

    /// Ends the fault of a machine. One that was stopped starts again.
    pub async fn mend(&self, machine: &str) {
        self.order(machine, Order::Mend).await;
    }

    /// Makes the copy of a machine's directory that [`Fault::OldDirectory`] puts back.
    pub async fn copy_directory(&self, machine: &str) {
        self.order(machine, Order::CopyDirectory).await;
    }

    /// Lets the boot clock of the next process that reaches `event` jump by `time`, as if its host
    /// had been suspended there. Unlike [`Fault::Pause`], this can interrupt synchronous code.
    pub fn stall_at(&self, event: &'static str, time: Duration) {
        self.ledger.stall.replace(Some((event, time)));
    }

    /// Whether the simulation has counted `event`.
    pub fn has_reached(&self, event: &str) -> bool {
        self.times(event) > 0
    }

    /// How often the simulation has counted `event`.
    pub fn times(&self, event: &str) -> u64 {
        self.ledger.counts.borrow().get(event).copied().unwrap_or(0)
    }

    async fn order(&self, machine: &str, order: Order) {
        self.ledger.order.set(Some((machine.into(), order)));
        sleep(LOOK_INTERVAL).await;
    }

    /// Waits until `holds` is true.
    ///
    /// # Panics
    /// If that takes more than `seconds` of virtual time.
    pub async fn within(&self, seconds: u64, what: &str, holds: impl AsyncFn() -> bool) {
        let end = Instant::now() + Duration::from_secs(seconds);
        while !holds().await {
            assert!(Instant::now() < end, "not within {seconds} s: {what}");
            sleep(LOOK_INTERVAL).await;
        }
    }
}

/// Runs `script` on a cluster with `members` catalogue members and `nodes` nodes. `MNEME_SIM_LOG`
/// names the level down to which its logs are printed.
///
/// # Panics
/// If the script panics, or does not end.
pub fn play(members: u8, nodes: u8, script: impl AsyncFn(&Scene) + Copy + Send + 'static) {
    play_plan(&Plan::calm(members, nodes), script);
}

/// Like [`play`]. Each node also has a pool of the tier `cxl`, which the client reads in place.
pub fn play_with_shared_pools(
    members: u8,
    nodes: u8,
    script: impl AsyncFn(&Scene) + Copy + Send + 'static,
) {
    let mut plan = Plan::calm(members, nodes);
    plan.features.push(Feature::SharedPools);
    play_plan(&plan, script);
}

/// Like [`play`], with other values for the constants that `limits` names.
pub fn play_with_limits(
    members: u8,
    nodes: u8,
    limits: &[(&'static str, u64)],
    script: impl AsyncFn(&Scene) + Copy + Send + 'static,
) {
    let mut plan = Plan::calm(members, nodes);
    plan.limits.extend(limits.iter().copied());
    play_plan(&plan, script);
}

fn play_plan(plan: &Plan, script: impl AsyncFn(&Scene) + Copy + Send + 'static) {
    let log = std::env::var("MNEME_SIM_LOG").ok();
    let log = log.map(|level| level.parse().expect("a level"));
    run_script(plan, log, script).unwrap_or_else(|why| panic!("{why}"));
}

pub(crate) fn run_script(
    plan: &Plan,
    log: Option<tracing::Level>,
    script: impl AsyncFn(&Scene) + Copy + Send + 'static,
) -> Result<History, String> {
    let operator = async move |client: &Client, ledger: &Rc<Ledger>| {
        work::until_alive(client, ledger).await;
        let (client, ledger) = (client.clone(), Rc::clone(ledger));
        let scene = Scene { client, ledger };
        script(&scene).await;
        scene.ledger.enter(Stage::Whole);
    };
    let live = move |plan| follow_orders(World::new(plan, |site| site.client(operator)));
    crate::run_in_thread(plan, log, live)
}

fn follow_orders(mut world: World) -> Result<History, String> {
    let mut mends = BTreeMap::<String, Mend>::new();
    while world.ledger.stage() < Stage::Whole {
        if world.now > LENGTH_MAX {
            return Err(format!("the script has not ended within {LENGTH_MAX:?}"));
        }
        world.tick()?;
        let Some((machine, order)) = world.ledger.order.take() else {
            continue;
        };
        if let Some(mend) = mends.remove(&machine) {
            mend(&mut world);
            world.starts.remove(&machine);
        }
        let named = world.machines.iter().find(|(_, one)| one.name == machine);
        let named = Rc::clone(&named.expect("a machine of this name").1);
        match order {
            Order::Mend => {}
            Order::CopyDirectory => files::keep_copy(&named).expect("files"),
            Order::Strike(fault) => {
                let mend = faults::strike(&mut world, named, fault, LENGTH_MAX);
                mends.insert(machine, mend);
            }
        }
    }
    Ok(world.history())
}
