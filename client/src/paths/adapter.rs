//! The client's RDMA device, and the resources on it that all nodes share. Each resource is created
//! on first use, which blocks. If that fails, the next use tries again.

use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use mneme_net::rdma::{
    Domain, FramePair, FramePort, Landing, Memory, Rdma, RdmaError, ReadPair, Reader, Unconnected,
};
use tokio::runtime::Handle;

use crate::config::ClientConfig;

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

#[derive(Debug)]
pub(crate) struct Adapter {
    rdma: Rdma,
    busy_poll: Duration,
    /// The runtimes of the I/O threads, or else the callers' runtime. Each gets a `Reader` and a
    /// `FramePort`.
    runtimes: Vec<Handle>,
    parts: Mutex<Parts>,
    /// Buffers that callers have registered.
    landings: ArcSwap<Vec<Weak<Landing>>>,
    /// Whether RDMA is turned off, or the host was found to have no device.
    is_absent: AtomicBool,
    has_warned: AtomicBool,
    pub(crate) counts: Counts,
}

#[derive(Debug, Default)]
struct Parts {
    domain: Option<Domain>,
    readers: Vec<Reader>,
    ports: Vec<FramePort>,
}

impl Adapter {
    pub(crate) fn new(config: &ClientConfig, runtimes: Vec<Handle>) -> Self {
        Self {
            rdma: config.rdma.clone(),
            busy_poll: Duration::from_micros(config.busy_poll_us),
            runtimes,
            parts: Mutex::default(),
            landings: ArcSwap::default(),
            is_absent: AtomicBool::new(config.rdma == Rdma::Off),
            has_warned: AtomicBool::new(false),
            counts: Counts::default(),
        }
    }

    pub(crate) fn is_absent(&self) -> bool {
        self.is_absent.load(Ordering::Relaxed)
    }

    fn open(&self) -> Result<(Domain, MutexGuard<'_, Parts>), RdmaError> {
        let mut parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(domain) = &parts.domain {
            return Ok((domain.clone(), parts));
        }
        let device = self.rdma.open_for_client();
        let is_absent = matches!(device, Err(RdmaError::Off | RdmaError::NoDevice(_)));
        self.is_absent.store(is_absent, Ordering::Relaxed);
        Ok((parts.domain.insert(device?.domain()?).clone(), parts))
    }

    /// Creates one queue pair for READs on each runtime.
    pub(crate) fn read_pairs(&self) -> Result<Vec<Unconnected<ReadPair>>, RdmaError> {
        let (domain, mut parts) = self.open()?;
        for runtime in &self.runtimes[parts.readers.len()..] {
            parts
                .readers
                .push(Reader::new(&domain, runtime, self.busy_poll)?);
        }
        parts.readers.iter().map(Reader::pair).collect()
    }

    /// Creates one queue pair for frames on each runtime.
    pub(crate) fn frame_pairs(&self) -> Result<Vec<Unconnected<FramePair>>, RdmaError> {
        let (domain, mut parts) = self.open()?;
        for runtime in &self.runtimes[parts.ports.len()..] {
            parts
                .ports
                .push(FramePort::new(&domain, runtime, self.busy_poll)?);
        }
        parts.ports.iter().map(FramePort::pair).collect()
    }

    /// Registers `memory`, so that READs write into it directly for as long as the result lives.
    pub(crate) fn register(&self, memory: Memory) -> Result<Arc<Landing>, RdmaError> {
        let domain = self.open()?.0;
        let landing = Arc::new(Landing::new(&domain, memory)?);
        self.landings.rcu(|all| {
            let live = all.iter().filter(|landing| landing.strong_count() > 0);
            Vec::from_iter(live.cloned().chain([Arc::downgrade(&landing)]))
        });
        Ok(landing)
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
    pub(crate) fn cannot(&self, node: &str, why: impl Display) {
        self.fell_back();
        match self.has_warned.swap(true, Ordering::Relaxed) {
            false => tracing::warn!(node, "calls take another path: {why}"),
            true => tracing::debug!(node, "calls take another path: {why}"),
        }
    }

    pub(crate) fn stats(&self) -> RdmaStats {
        let (counts, read) = (&self.counts, |count: &AtomicU64| {
            count.load(Ordering::Relaxed)
        });
        RdmaStats {
            rows_read: read(&counts.rows_read),
            rows_rejected: read(&counts.rows_rejected),
            frames: read(&counts.frames),
            fallbacks: read(&counts.fallbacks),
        }
    }
}
