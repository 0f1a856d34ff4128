//! The client's RDMA devices, and the resources on them that all nodes share. Each resource is
//! created on first use, which blocks. If that fails, the next use tries again.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use mneme_host::blocking::spawn_blocking;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_net::rdma::{
    Device, DeviceMemory, Devices, Domain, FramePair, FramePort, Landing, Memory, Rdma, RdmaError,
    ReadPair, Reader, Unconnected,
};
use tokio::runtime::Handle;

use crate::config::ClientConfig;
use crate::limits::RDMA_RENEWED_EVERY;

/// New queue pairs, which are not connected yet.
pub(crate) type NewPairs<P> = Result<Vec<Unconnected<P>>, RdmaError>;

/// A client's RDMA statistics.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct RdmaStats {
    /// Rows fetched by one-sided READs.
    pub rows_read: u64,
    /// READs that returned a torn row or another key's row. The row was then fetched by frame.
    pub rows_rejected: u64,
    /// Frames that were answered over RDMA.
    pub frames: u64,
    /// Set-ups and calls that failed over RDMA and fell back to another path.
    pub fallbacks: u64,
}

/// The live counters behind `RdmaStats`.
#[derive(Debug, Default)]
pub(crate) struct Counts {
    pub(crate) rows_read: AtomicU64,
    pub(crate) rows_rejected: AtomicU64,
    pub(crate) frames: AtomicU64,
    pub(crate) fallbacks: AtomicU64,
}

/// The kinds of warning, each of which a client logs only once.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Warning {
    SetUp,
    NoFrames,
    RequiredPathLeft,
    OtherQos,
}

#[derive(Debug)]
pub(crate) struct Adapter {
    pub(crate) rdma: Rdma,
    busy_poll: Duration,
    /// The runtimes of the I/O threads, or else the callers' runtime. Each gets a `Reader` and a
    /// `FramePort` on each device in use.
    runtimes: Vec<Handle>,
    devices: Mutex<Option<Arc<Devices>>>,
    parts: Mutex<Vec<Parts>>,
    /// A random number that spreads clients over equally good ports.
    pub(crate) salt: u64,
    /// Buffers that callers have registered.
    landings: ArcSwap<Vec<Weak<Landing>>>,
    /// Whether RDMA is turned off, or the host was found to have no device.
    is_absent: AtomicBool,
    /// Which kinds of [`Warning`] have been logged.
    has_warned: [AtomicBool; 4],
    pub(crate) counts: Counts,
}

/// The client's resources on one RDMA device.
#[derive(Debug)]
struct Parts {
    domain: Domain,
    readers: Vec<Reader>,
    /// A reader that never polls and waits for interrupts, for a test of the device.
    sleeper: Option<Reader>,
    ports: Vec<FramePort>,
}

/// Registers a caller's buffer on a further device. If that fails, its rows are copied, or take
/// another port if it is device memory.
fn add(landing: &Landing, domain: &Domain) {
    if let Err(error) = landing.add(domain) {
        tracing::debug!(%error, device = domain.device().name(), "a buffer is not registered");
    }
}

/// Releases RDMA devices that have failed or were removed, for as long as the client lives. An idle
/// client must do so too, because the kernel may wait for it.
async fn watch(adapter: Weak<Adapter>) {
    loop {
        tokio::time::sleep(RDMA_RENEWED_EVERY).await;
        let Some(adapter) = adapter.upgrade() else {
            return;
        };
        // Ignore the error: calls detect by themselves that no port is up.
        drop(spawn_blocking(move || adapter.usable().map(drop)).await);
    }
}

impl Adapter {
    pub(crate) fn new(config: &ClientConfig, runtimes: Vec<Handle>) -> Self {
        Self {
            rdma: config.rdma.clone(),
            busy_poll: Duration::from_micros(config.busy_poll_us),
            runtimes,
            devices: Mutex::default(),
            parts: Mutex::default(),
            salt: mneme_host::random(),
            landings: ArcSwap::default(),
            is_absent: AtomicBool::new(config.rdma == Rdma::Off),
            has_warned: Default::default(),
            counts: Counts::default(),
        }
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_absent.load(Ordering::Relaxed)
    }

    /// The number of runtimes, each of which gets its own queue pairs.
    pub(crate) const fn threads(&self) -> usize {
        self.runtimes.len()
    }

    /// All ports, also those that are down.
    pub(crate) fn devices(self: &Arc<Self>) -> Result<Arc<Devices>, RdmaError> {
        let mut devices = lock(&self.devices);
        if let Some(devices) = &*devices {
            return Ok(Arc::clone(devices));
        }
        self.rdma.allow_fork();
        let opened = Devices::open(&self.rdma);
        let is_absent = matches!(opened, Err(RdmaError::Off | RdmaError::NoDevice(_)));
        self.is_absent.store(is_absent, Ordering::Relaxed);
        let opened = Arc::clone(devices.insert(Arc::new(opened?)));
        self.runtimes[0].spawn(boxed(watch(Arc::downgrade(self))));
        Ok(opened)
    }

    /// The ports that are up; at least one. Frees the resources on failed or removed devices.
    pub(crate) fn usable(self: &Arc<Self>) -> Result<Vec<Device>, RdmaError> {
        let usable = self.devices()?.refresh();
        let has_ended = |parts: &mut Parts| parts.domain.device().has_ended();
        let ended = Vec::from_iter(lock(&self.parts).extract_if(.., has_ended));
        if !ended.is_empty() {
            self.live_landings()
                .iter()
                .for_each(|landing| landing.leave_ended());
        }
        // A new port must know its distance from the GPUs before routes are chosen.
        let mut on_gpus = self.live_landings();
        on_gpus.retain(|landing| landing.is_on_device());
        let mut new = usable.clone().unwrap_or_default();
        let mut all = lock(&self.parts);
        new.retain(|device| all.iter().all(|parts| parts.domain.device() != device));
        for landing in on_gpus {
            if let Err(error) = Self::offer(&mut all, &landing, &new) {
                tracing::warn!("no port can write a GPU's memory: {error}");
            }
        }
        usable
    }

    fn live_landings(&self) -> Vec<Arc<Landing>> {
        let all = self.landings.load();
        all.iter().filter_map(Weak::upgrade).collect()
    }

    fn parts_on<'a>(all: &'a mut Vec<Parts>, device: &Device) -> Result<&'a mut Parts, RdmaError> {
        let known = all.iter().position(|parts| parts.domain.device() == device);
        let at = known.unwrap_or(all.len());
        if known.is_none() {
            all.push(Parts {
                domain: device.domain()?,
                readers: Vec::new(),
                sleeper: None,
                ports: Vec::new(),
            });
        }
        Ok(&mut all[at])
    }

    /// Creates `per_thread` queue pairs for READs on each runtime, listed round-robin by runtime.
    pub(crate) fn read_pairs(&self, device: &Device, per_thread: usize) -> NewPairs<ReadPair> {
        let mut all = lock(&self.parts);
        let parts = Self::parts_on(&mut all, device)?;
        for runtime in &self.runtimes[parts.readers.len()..] {
            let reader = Reader::new(&parts.domain, runtime, self.busy_poll)?;
            parts.readers.push(reader);
        }
        for landing in &self.live_landings() {
            add(landing, &parts.domain);
        }
        let made = parts.readers.iter().map(|reader| reader.pairs(per_thread));
        let mut made = made.collect::<Result<Vec<_>, _>>()?;
        let mut pairs = Vec::new();
        for _ in 0..per_thread {
            pairs.extend(made.iter_mut().filter_map(Vec::pop));
        }
        Ok(pairs)
    }

    /// Like [`Adapter::read_pairs`], for pairs whose completions are found by interrupts.
    pub(crate) fn sleeping_pairs(&self, device: &Device, per_thread: usize) -> NewPairs<ReadPair> {
        let mut all = lock(&self.parts);
        let parts = Self::parts_on(&mut all, device)?;
        let domain = &parts.domain;
        let reader = match &mut parts.sleeper {
            Some(reader) => reader,
            none => none.insert(Reader::new(domain, &self.runtimes[0], Duration::ZERO)?),
        };
        reader.pairs(per_thread * self.threads())
    }

    /// Creates one queue pair for frames on each runtime.
    pub(crate) fn frame_pairs(&self, device: &Device, _per_thread: usize) -> NewPairs<FramePair> {
        let mut all = lock(&self.parts);
        let Parts { domain, ports, .. } = Self::parts_on(&mut all, device)?;
        for runtime in &self.runtimes[ports.len()..] {
            ports.push(FramePort::new(domain, runtime, self.busy_poll)?);
        }
        ports.iter().map(FramePort::pair).collect()
    }

    /// Registers `memory`, so that RDMA READs write into it directly until the result is dropped.
    /// Devices that the client starts to use later register the memory at their first use.
    pub(crate) fn register(self: &Arc<Self>, memory: Memory) -> Result<Arc<Landing>, RdmaError> {
        let usable = self.usable()?;
        let mut all = lock(&self.parts);
        if all.is_empty() {
            Self::parts_on(&mut all, &usable[0])?;
        }
        let landing = Arc::new(Landing::new(&all[0].domain, memory)?);
        let reading = all.iter().filter(|parts| !parts.readers.is_empty());
        reading.for_each(|parts| add(&landing, &parts.domain));
        Ok(self.keep(landing))
    }

    /// Registers device memory with every port that is up and accepts it; at least one.
    pub(crate) fn register_device(
        self: &Arc<Self>,
        memory: DeviceMemory,
    ) -> Result<Arc<Landing>, RdmaError> {
        let usable = self.usable()?;
        let mut all = lock(&self.parts);
        let landing = Landing::in_device(memory);
        Self::offer(&mut all, &landing, &usable)?;
        Ok(self.keep(landing.into()))
    }

    /// Registers device memory with these ports. Fails if it is registered with none afterwards.
    fn offer(all: &mut Vec<Parts>, landing: &Landing, usable: &[Device]) -> Result<(), RdmaError> {
        let refused = Vec::from_iter(usable.iter().filter_map(|device| {
            let added = Self::parts_on(all, device).and_then(|own| landing.add(&own.domain));
            Some((device, added.err()?))
        }));
        let has_it = |device: &&Device| landing.distance(device).is_some();
        let gbits = |device: &Device| device.port().map_or(0, |port| port.gbits);
        let known = all.iter().map(|parts| parts.domain.device());
        let fastest = known.filter(has_it).map(gbits).max();
        for (device, mut error) in refused {
            let name = device.name();
            let Some(fastest) = fastest else {
                if let RdmaError::Verb { why, .. } = &mut error {
                    *why = format!("{why} on {name}, and no other port accepts it");
                }
                return Err(error);
            };
            if gbits(device) > fastest {
                let what = "a faster port has refused the GPU memory, so calls take slower ports";
                tracing::warn!(%error, device = name, "{what}");
            } else {
                tracing::debug!(%error, device = name, "calls take other ports");
            }
            device.note_refusal();
        }
        Ok(())
    }

    /// Lists a buffer for the devices that are used later. The caller holds the lock of `parts`.
    fn keep(&self, landing: Arc<Landing>) -> Arc<Landing> {
        self.landings.rcu(|all| {
            let live = all.iter().filter(|landing| landing.strong_count() > 0);
            Vec::from_iter(live.cloned().chain([Arc::downgrade(&landing)]))
        });
        landing
    }

    /// The registered buffer that `rows` is a part of.
    pub(crate) fn landing_of(&self, rows: &[u8]) -> Option<Arc<Landing>> {
        let all = self.landings.load();
        all.iter()
            .filter_map(Weak::upgrade)
            .find(|landing| landing.offset_of(rows).is_some())
    }

    /// Counts a call that falls back to another path.
    pub(crate) fn fell_back(&self) {
        self.counts.fallbacks.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts and logs a failed set-up. Only the first is logged as a warning.
    pub(crate) fn setup_failed(&self, node: &str, why: impl Display) {
        self.fell_back();
        let what = format_args!("calls take another path: {why}");
        self.warn(Warning::SetUp, node, what);
    }

    /// Logs the first warning of each kind as such, and later ones for debugging.
    pub(crate) fn warn(&self, kind: Warning, node: &str, what: impl Display) {
        if self.has_warned[kind as usize].swap(true, Ordering::Relaxed) {
            tracing::debug!(node, "{what}")
        } else {
            tracing::warn!(node, "{what}")
        }
    }

    pub(crate) fn stats(&self) -> RdmaStats {
        let counts = &self.counts;
        let read = |count: &AtomicU64| count.load(Ordering::Relaxed);
        RdmaStats {
            rows_read: read(&counts.rows_read),
            rows_rejected: read(&counts.rows_rejected),
            frames: read(&counts.frames),
            fallbacks: read(&counts.fallbacks),
        }
    }
}
