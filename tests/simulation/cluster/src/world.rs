//! All machines of a *history* (one simulated run), and the true time. Each tick delivers the
//! packets that have arrived, and lets each process in turn run until the tick's end.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use mneme_net::Role;
use tracing::subscriber::DefaultGuard;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::layer::SubscriberExt;

use crate::History;
use crate::ledger::{Ledger, Stage, below};
use crate::machine::{self, Machine, Program};
use crate::network::Network;
use crate::plan::{Fault, Feature, Plan};
use crate::programs::{Site, ip_of};
use crate::work;

/// The length of a tick, which is also about the time that a packet takes.
const TICK: Duration = Duration::from_millis(4);

/// How long a supervisor waits before it starts a process that has ended.
const RESTART_AFTER: Duration = Duration::from_millis(500);

/// An upper bound on the size of one history's files.
const FILE_BYTES: u64 = 512 << 20;

/// Paths travel in packets, so those of all machines are padded to one length.
const PATH_BYTES: usize = 64;

thread_local! {
    /// The true time, at the start of this tick.
pub static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

pub struct World {
    pub now: Duration,
    pub ledger: Rc<Ledger>,
    pub network: Network,
    pub machines: Vec<(Role, Rc<Machine>)>,
    /// When each machine that has no process starts one, by its name.
    pub starts: BTreeMap<String, Duration>,
    folder: Folder,
}

impl World {
    /// The machines of `plan`. The operator's program is that of `operator`.
    pub fn new(plan: Plan, operator: impl FnOnce(&Rc<Site>) -> Program) -> Self {
        let folder = Folder::of(plan.seed).expect("a temporary folder");
        let mut world = Self {
            now: Duration::ZERO,
            network: Network::default(),
            ledger: Rc::new(Ledger::new(plan.clone(), folder.path.join("repository"))),
            machines: Vec::new(),
            starts: BTreeMap::new(),
            folder,
        };
        let site = Site::new(&world.folder.path, &world.ledger);
        for number in 1..=plan.members {
            world.add(
                &site,
                Role::Catalogue,
                "member",
                number,
                site.member(number),
            );
        }
        for number in 1..=plan.nodes {
            world.add(&site, Role::Node, "node", number, site.node());
        }
        for number in 1..=plan.clients {
            world.add(&site, Role::Admin, "user", number, site.client(work::user));
        }
        let operator = operator(&site);
        world.add(&site, Role::Admin, "operator", plan.clients + 1, operator);
        if plan.has(Feature::Tenants) {
            let tenant = site.client(work::tenant);
            world.add(&site, Role::Client, "tenant", plan.clients + 2, tenant);
        }
        if plan.faults.contains(&Fault::LostMember) {
            let admitter = site.admitter();
            world.add(&site, Role::Admin, "admitter", plan.clients + 3, admitter);
        }
        world
    }

    fn add(&mut self, site: &Site, role: Role, name: &str, number: u8, program: Program) {
        let (name, ip) = (format!("{name}{number}"), ip_of(role, number));
        site.issue(role, &name);
        let mut machine = Machine::new(
            &site.folder,
            name,
            ip,
            self.network.clone(),
            Rc::clone(&self.ledger),
            program,
        );
        machine.disk.get_mut().lies = self.ledger.plan.do_disks_lie;
        machine.is_old.set(self.ledger.plan.has(Feature::Upgrade));
        let drift = self.ledger.plan.drift;
        machine.rate = 1000 - drift + below(2 * u64::from(drift) + 1) as u32;
        self.machines.push((role, Rc::new(machine)));
    }

    pub fn machines_of(&self, roles: &[Role]) -> Vec<Rc<Machine>> {
        let fitting = self.machines.iter().filter(|(of, _)| roles.contains(of));
        fitting.map(|(_, machine)| Rc::clone(machine)).collect()
    }

    /// Lets one tick pass.
    ///
    /// # Errors
    /// The first rule that was broken.
    pub fn tick(&mut self) -> Result<(), String> {
        let now = self.now;
        NOW.set(now);
        self.network.deliver(now, &self.ledger);
        for (_, machine) in &self.machines {
            if !machine.is_running() {
                let start = self.starts.entry(machine.name.clone());
                if now >= *start.or_insert(now + RESTART_AFTER) {
                    self.starts.remove(&machine.name);
                    tracing::warn!("{} starts", machine.name);
                    machine.start(now);
                }
            }
            machine.run(now, now + TICK);
        }
        self.now += TICK;
        let broken = machine::first_panic().or_else(|| self.ledger.broken());
        broken.map_or(Ok(()), |rule| Err(format!("at {now:?}: {rule}")))
    }

    /// Lets `time` pass.
    ///
    /// # Errors
    /// The first rule that was broken.
    pub fn run_for(&mut self, time: Duration) -> Result<(), String> {
        (0..time.as_millis() / TICK.as_millis()).try_for_each(|_| self.tick())
    }

    /// Runs until the history reaches `stage`.
    ///
    /// # Errors
    /// A rule was broken, or that took longer than `within`.
    pub fn run_until(&mut self, stage: Stage, within: Duration) -> Result<(), String> {
        let end = self.now + within;
        while self.ledger.stage() < stage {
            if self.now > end {
                let awaited = self.ledger.awaited.borrow();
                return Err(format!("not {stage:?} within {within:?}: {awaited}"));
            }
            self.tick()?;
        }
        Ok(())
    }

    pub fn history(&self) -> History {
        let mut counts = self.ledger.counts.take();
        counts.insert("packets".into(), self.network.state().sent);
        History {
            trace: self.network.trace(),
            length: self.now,
            counts,
        }
    }
}

/// The folder for a history's files. Paths affect packets and request digests, so a seed must
/// always use the same folder. A lock serialises runs of the same seed.
struct Folder {
    path: PathBuf,
    _lock: File,
}

impl Folder {
    /// Creates the seed's folder, in `/dev/shm` if space allows, as catalogue members really fsync.
    fn of(seed: u64) -> io::Result<Self> {
        let cores = std::thread::available_parallelism()?.get() as u64;
        let free = rustix::fs::statvfs("/dev/shm").map_or(0, |disk| disk.f_bavail * disk.f_frsize);
        let parent = if free > cores * FILE_BYTES {
            "/dev/shm".into()
        } else {
            std::env::temp_dir()
        };
        let digits = PATH_BYTES.saturating_sub(parent.as_os_str().len());
        let path = parent.join(format!("mneme-{seed:0digits$}"));
        loop {
            fs::create_dir_all(&path)?;
            // Another run of this seed removes the folder before it releases the lock.
            let lock = match File::open(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                opened => opened?,
            };
            lock.lock()?;
            if lock.metadata()?.nlink() == 0 {
                continue;
            }
            if fs::read_dir(&path)?.next().is_none() {
                return Ok(Self { path, _lock: lock });
            }
            // The folder is left over from a run that was killed.
            fs::remove_dir_all(&path)?;
        }
    }
}

impl Drop for Folder {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.path);
    }
}

impl Drop for World {
    fn drop(&mut self) {
        self.machines.iter().for_each(|(_, machine)| machine.kill());
    }
}

/// Prints this thread's log, with the true time and the machine of each line.
pub fn print_logs(level: tracing::Level) -> DefaultGuard {
    let stamp: fn(&mut Writer<'_>) -> std::fmt::Result = |line| {
        let name = machine::current().map_or_else(String::new, |machine| machine.name.clone());
        write!(line, "{:8.3} {name:9}", NOW.get().as_secs_f64())
    };
    let log = tracing_subscriber::fmt().with_max_level(level);
    let ours = Targets::new().with_target("mneme", level);
    tracing::subscriber::set_default(log.with_timer(stamp).finish().with(ours))
}
