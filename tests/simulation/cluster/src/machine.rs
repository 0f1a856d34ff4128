//! A machine: its clock, its disk, and its one process, which has a runtime of its own. To pause
//! the process is not to drive that runtime, and to kill it is to drop it.

use std::cell::{Cell, RefCell, RefMut};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Once;
use std::task::{Context, Poll};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mneme_host::simulated::{Host, Listener, Stream};
use mneme_host::{blocking, random};
use rand::SeedableRng;
use rand::rngs::StdRng;
use rustix::process::{Resource, getrlimit, setrlimit};
use tokio::runtime::{Builder, LocalOptions, LocalRuntime, RngSeed};
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{advance, sleep, sleep_until};

use crate::disk::Disk;
use crate::ledger::{Ledger, Stage, happens};
use crate::network::Network;
use crate::plan::Fault;
use crate::stacks;

/// What a tenth of a core takes to receive a packet and act on it, and for a handshake.
pub const PACKET_TIME: Duration = Duration::from_micros(400);
const HANDSHAKE_TIME: Duration = Duration::from_millis(10);

const FREE_BYTES: u64 = 1 << 30;

/// What a process does from its start to its end.
pub type Program = Box<dyn Fn(Rc<Machine>) -> Pin<Box<dyn Future<Output = ()>>>>;

/// What is wrong with a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskFault {
    Hangs,
    Full,
    Fails,
}

pub struct Machine {
    pub name: String,
    pub ip: IpAddr,
    /// How many milliseconds its clock counts in a second.
    pub rate: u32,
    pub is_paused: Cell<bool>,
    /// With a finite processor, how long the process stands still for the work that it has done.
    pub busy_for: Cell<Option<Duration>>,
    /// Whether its process speaks only cluster version 5.
    pub is_old: Cell<bool>,
    /// Whether its directory is a wrong one or has a damaged file.
    pub has_wrong_files: Cell<bool>,
    /// Whether it has got an empty disk in place of its first.
    pub has_lost_disk: Cell<bool>,
    pub disk_fault: Cell<Option<DiskFault>>,
    /// The power fails within the sync that counts this down to zero.
    pub syncs_until_power_cut: Cell<Option<u32>>,
    /// Whether the power fails while its member stores the next Raft snapshot that it is sent.
    pub fails_in_snapshot: Cell<bool>,
    /// The number of faults that keep the catalogue's answers, but for renewals, from its node.
    pub lags: Cell<u32>,
    pub has_hung_jobs: Cell<bool>,
    /// The free space that its disk reports while it is not full.
    pub free_bytes: Cell<u64>,
    /// Asks the process to shut down gracefully.
    pub stop: RefCell<Rc<Notify>>,
    pub disk: RefCell<Disk>,
    network: Network,
    ledger: Rc<Ledger>,
    program: Program,
    process: RefCell<Option<Process>>,
    /// The runtime's clock and the machine's when the process started.
    began: Cell<(Instant, Duration)>,
    has_lost_power: Cell<bool>,
    /// The time that its boot clock has gained in stalls. Its timers know nothing of it.
    stalled_for: Cell<Duration>,
}

struct Process {
    runtime: LocalRuntime,
    main: JoinHandle<()>,
}

/// The simulated host behind `mneme_host`. It answers for the machine whose process is running.
struct Answers {
    generator: RefCell<StdRng>,
    /// The simulated date at the start: yesterday's midnight. It must be near the real date for
    /// certificate checks, and before the real modification times of files.
    midnight: SystemTime,
}

thread_local! {
    static CURRENT: RefCell<Option<Rc<Machine>>> = const { RefCell::new(None) };
    static PANIC: RefCell<Option<String>> = const { RefCell::new(None) };
}

/// Installs the simulated host on this thread, with random numbers seeded by `seed`.
pub fn install(seed: u64) {
    // All machines of all histories share this process's limit of open files.
    let mut files = getrlimit(Resource::Nofile);
    files.current = files.maximum;
    setrlimit(Resource::Nofile, files).expect("a process may raise its limit so far");
    static HOOKED: Once = Once::new();
    HOOKED.call_once(|| {
        let print = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            PANIC.with_borrow_mut(|first| *first = first.take().or(Some(panic.to_string())));
            print(panic);
        }));
    });
    let today = SystemTime::now().duration_since(UNIX_EPOCH);
    let days = today.expect("a date after 1970").as_secs() / 86_400 - 1;
    mneme_host::simulated::install(Box::leak(Box::new(Answers {
        generator: RefCell::new(StdRng::seed_from_u64(seed)),
        midnight: UNIX_EPOCH + Duration::from_secs(days * 86_400),
    })));
    mneme_net::SIMULATED_BIND.get_or_init(|| {
        |address| {
            let machine = current().expect("only a process binds");
            machine.network.bind(machine.ip, address.port())
        }
    });
}

/// Takes the message of the first task panic, which the task's runtime would otherwise swallow.
pub fn first_panic() -> Option<String> {
    PANIC.take()
}

/// The machine whose process is running.
pub fn current() -> Option<Rc<Machine>> {
    CURRENT.with_borrow(Clone::clone)
}

impl Machine {
    pub fn new(
        folder: &Path,
        name: String,
        ip: IpAddr,
        network: Network,
        ledger: Rc<Ledger>,
        program: Program,
    ) -> Self {
        Self {
            disk: RefCell::new(Disk::new(folder.join(&name)).expect("a folder")),
            name,
            ip,
            rate: 1000,
            is_paused: false.into(),
            busy_for: None.into(),
            is_old: false.into(),
            has_wrong_files: false.into(),
            has_lost_disk: false.into(),
            disk_fault: None.into(),
            syncs_until_power_cut: None.into(),
            fails_in_snapshot: false.into(),
            lags: 0.into(),
            has_hung_jobs: false.into(),
            free_bytes: FREE_BYTES.into(),
            stop: RefCell::default(),
            network,
            ledger,
            program,
            process: RefCell::default(),
            began: (Instant::now(), Duration::ZERO).into(),
            has_lost_power: false.into(),
            stalled_for: Cell::default(),
        }
    }

    pub fn data(&self) -> PathBuf {
        self.disk.borrow().root().to_owned()
    }

    pub fn is_member(&self) -> bool {
        self.name.starts_with("member")
    }

    pub fn is_running(&self) -> bool {
        self.process.borrow().is_some()
    }

    fn as_current<T>(self: &Rc<Self>, work: impl FnOnce() -> T) -> T {
        CURRENT.set(Some(Rc::clone(self)));
        let result = work();
        CURRENT.set(None);
        result
    }

    /// The machine's time at the true time `now`.
    fn time_at(&self, now: Duration) -> Duration {
        now * self.rate / 1000
    }

    /// The machine's time, as its running process sees it.
    pub fn time(&self) -> Duration {
        let (began, time) = self.began.get();
        time + (tokio::time::Instant::now().into_std() - began)
    }

    pub fn start(self: &Rc<Self>, now: Duration) {
        let runtime = Builder::new_current_thread()
            .enable_time()
            .start_paused(true)
            .rng_seed(RngSeed::from_bytes(&random::<[u8; 8]>()))
            .build_local(LocalOptions::default())
            .expect("a runtime without I/O");
        let began = runtime.block_on(async { tokio::time::Instant::now() });
        self.began.set((began.into_std(), self.time_at(now)));
        self.stop.take();
        let main = runtime.spawn_local((self.program)(Rc::clone(self)));
        self.process.replace(Some(Process { runtime, main }));
    }

    /// Charges work to a finite processor.
    pub fn spend(&self, time: Duration) {
        self.busy_for.update(|busy| Some(busy? + time));
    }

    /// Runs the process from the true time `from` to `to`.
    pub fn run(self: &Rc<Self>, mut from: Duration, to: Duration) {
        let step = self
            .busy_for
            .get()
            .map_or(to - from, |_| Duration::from_millis(1));
        while from < to {
            if self.busy_for.get() < Some(step) {
                self.drive(from, from + step);
            }
            self.busy_for
                .update(|busy| Some(busy?.saturating_sub(step)));
            from += step;
        }
    }

    fn drive(self: &Rc<Self>, from: Duration, to: Duration) {
        let process = self.process.borrow();
        let Some(running) = process.as_ref().filter(|_| !self.is_paused.get()) else {
            return;
        };
        let (began, time) = self.began.get();
        let at = |now| tokio::time::Instant::from(began + (self.time_at(now) - time));
        self.as_current(|| {
            running.runtime.block_on(async {
                let missed = at(from).saturating_duration_since(tokio::time::Instant::now());
                if !missed.is_zero() {
                    advance(missed).await;
                }
                sleep_until(at(to)).await;
            });
        });
        let has_ended = running.main.is_finished() || self.has_lost_power.get();
        drop(process);
        if has_ended {
            self.kill();
        }
    }

    /// Kills the process. Its writes stay, synced or not. The next process runs this release.
    pub fn kill(self: &Rc<Self>) {
        self.network.close(self.ip);
        self.syncs_until_power_cut.set(None);
        self.as_current(|| drop(self.process.take()));
        self.is_old.set(false);
        if self.has_lost_power.take() {
            let survivors = self.data().with_extension("survivors");
            self.disk.borrow_mut().replace(&survivors).expect("files");
        }
    }

    /// Cuts the power. The process runs until [`Machine::kill`], but its writes and packets are
    /// lost.
    pub fn lose_power(&self) {
        if !self.has_lost_power.replace(true) {
            tracing::warn!("{} loses power", self.name);
            self.network.close(self.ip);
            self.network.silence(self.ip);
            let survivors = self.data().with_extension("survivors");
            let (disk, dice) = (
                &mut self.disk.borrow_mut(),
                &mut StdRng::from_seed(random()),
            );
            disk.write_survivors(&survivors, dice).expect("files");
        }
    }

    /// Suspends the calling thread for one request to the disk.
    fn wait_for_disk(&self) {
        blocking::sleep(Duration::from_millis(random::<u64>() % 4));
        while self.disk_fault.get() == Some(DiskFault::Hangs) {
            blocking::sleep(Duration::from_millis(50));
        }
    }

    /// Perhaps lets the power fail, mostly between the two commits in which a member stores a Raft
    /// snapshot and purges its log.
    fn take_in_snapshot(&self) {
        let may_fail = self.ledger.plan.faults.contains(&Fault::PowerCutInSnapshot)
            && self.ledger.stage() <= Stage::Working;
        if self.fails_in_snapshot.take() || may_fail && happens(600) {
            self.ledger.count("a power cut in a Raft snapshot");
            self.syncs_until_power_cut.set(Some(happens(250).into()));
        }
    }

    fn count_sync(&self) {
        let syncs = self.syncs_until_power_cut.get();
        self.syncs_until_power_cut
            .set(syncs.and_then(|syncs| syncs.checked_sub(1)));
        if syncs == Some(0) {
            self.lose_power();
        }
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        if !self.disk.borrow().holds(file, "")? {
            return Ok(());
        }
        if stacks::is_in_thread() && self.disk.borrow().may_take_time(file)? {
            self.wait_for_disk();
        }
        self.count_sync();
        let mut disk = self.disk.borrow_mut();
        match self.disk_fault.get() {
            Some(DiskFault::Fails) => Err(io::Error::other("the disk fails")),
            Some(DiskFault::Full) if disk.has_grown(file)? => Err(ErrorKind::StorageFull.into()),
            _ => disk.sync(file),
        }
    }
}

impl Host for Answers {
    fn now(&self) -> Instant {
        tokio::time::Instant::now().into_std()
    }

    fn boot_ns(&self) -> u64 {
        let machine = current().expect("only a process asks");
        (Duration::from_secs(1000) + machine.time() + machine.stalled_for.get()).as_nanos() as u64
    }

    fn wall(&self) -> SystemTime {
        self.midnight + current().map_or(Duration::ZERO, |machine| machine.time())
    }

    fn boot_id(&self) -> String {
        current().expect("only a process asks").name.clone()
    }

    fn variable(&self, name: &str) -> Option<String> {
        let is_old = current().is_some_and(|machine| machine.is_old.get());
        (is_old && name == "MNEME_TEST_CLUSTER_VERSION").then(|| "5".into())
    }

    fn limit(&self, name: &str) -> Option<u64> {
        current()?.ledger.plan.limits.get(name).copied()
    }

    fn reached(&self, event: &'static str) {
        let machine = current().expect("only a process runs that code");
        machine.ledger.count(event);
        let stall = (machine.ledger.stall.borrow_mut()).take_if(|(at, _)| *at == event);
        if let Some((_, time)) = stall {
            machine.stalled_for.update(|before| before + time);
        }
        match event {
            "a handshake" => machine.spend(HANDSHAKE_TIME),
            "a Raft snapshot was sent" => machine.take_in_snapshot(),
            // The member repairs that, but only earlier releases may cause it.
            "a member's log has a gap" => machine.ledger.require(false, || event.into()),
            _ => {}
        }
    }

    fn catalogue_lag(&self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async {
            while current().is_some_and(|machine| machine.lags.get() > 0) {
                sleep(Duration::from_millis(50)).await;
            }
        })
    }

    fn job_lag(&self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        // Such work takes no virtual time otherwise, and no map would arrive during it.
        let time = Duration::from_millis([0, 0, 5, 150][random::<u64>() as usize % 4]);
        Box::pin(async move {
            sleep(time).await;
            while current().is_some_and(|machine| machine.has_hung_jobs.get()) {
                sleep(Duration::from_millis(50)).await;
            }
        })
    }

    fn listen(&self, addr: SocketAddr) -> Box<dyn Listener> {
        current()
            .expect("only a process binds")
            .network
            .listen(addr)
    }

    fn connect(&self, addr: SocketAddr) -> Box<dyn Stream> {
        let machine = current().expect("only a process connects");
        machine.network.connect(machine.ip, addr)
    }

    fn generator(&self) -> RefMut<'_, StdRng> {
        self.generator.borrow_mut()
    }

    fn sync(&self, file: &File) -> io::Result<()> {
        current().map_or(Ok(()), |machine| machine.sync(file))
    }

    fn will_write(&self, file: &File, offset: u64, bytes: usize) {
        let machine = current().expect("only a process writes");
        let mut disk = machine.disk.borrow_mut();
        disk.will_write(file, offset, bytes).expect("files");
    }

    fn will_read(&self) -> io::Result<()> {
        let machine = current().expect("only a process reads");
        // Scans and mending run in ordinary tasks, which cannot be suspended here. The thread of a
        // snapshot holds a lock here, but no other task takes that lock.
        if stacks::is_in_thread() {
            machine.wait_for_disk();
        }
        match machine.disk_fault.get() {
            Some(DiskFault::Fails) => Err(io::Error::other("the disk fails")),
            _ => Ok(()),
        }
    }

    fn free_bytes(&self, _: &Path) -> u64 {
        match current().and_then(|machine| machine.disk_fault.get()) {
            Some(DiskFault::Full) => 0,
            _ => current().map_or(FREE_BYTES, |machine| machine.free_bytes.get()),
        }
    }

    fn thread(&self, work: Box<dyn FnOnce()>) -> Pin<Box<dyn Future<Output = ()>>> {
        let Some(member) = current().filter(|machine| machine.is_member()) else {
            return Box::pin(stacks::Thread::new(work));
        };
        // The disk does not see redb's syncs, but a member makes each commit on a thread of its
        // own. The wait lets concurrent commits end in any order.
        Box::pin(stacks::Thread::new(Box::new(move || {
            member.wait_for_disk();
            work();
            member.count_sync();
        })))
    }

    fn is_in_thread(&self) -> bool {
        stacks::is_in_thread()
    }

    fn block(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
        stacks::block(poll);
    }
}
