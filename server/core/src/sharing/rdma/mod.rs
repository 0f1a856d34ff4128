//! What the node shares over RDMA: sessions with their queue pairs, and *windows*, the ranges of
//! shard memory that are registered for READs.
//!
//! An RDMA device does not check region headers, so two other fences keep a READ from returning
//! rows that are no longer served. A running node deregisters a shard before it drops it, and no
//! later window reuses the address (I-6). A paused or partitioned node cannot do that, so a READ is
//! valid only under the client's lease, which for mutable rows ends before the node's own (I-3,
//! I-7).

mod domains;
mod opening;
mod ports;
mod sessions;
mod windows;

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mneme_host::blocking::{block_in_place, spawn_blocking};
use mneme_host::sync::lock;
use mneme_memory::exposed::ExposedSlab;
use mneme_net::rdma::{Device, Devices, FramePort, Rdma, RdmaError, ReadTargets};
use mneme_net::{Certificate, FairSemaphore, Principal};
use mneme_proto::ids::{Epoch, RegionId, ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::RDMA_ATTACH_SHARDS_MAX;
use mneme_proto::rdma::{RdmaResponse, ShardWindows};
use mneme_proto::refusal::Refusal;
use tokio::runtime::Handle;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::clock::{Lease, now_ms};
use crate::limits::{
    CLIENT_LEASE, RDMA_CALLS_AT_ONCE, RDMA_PAIRS_MAX, RDMA_TENDED_EVERY, RDMA_WARNINGS_APART,
};
use crate::tables::{Source, Table, Tables};
use domains::{Domains, ReadDomain};
pub use opening::Wanted;
pub use ports::FrameThread;
use ports::Ports;
use sessions::{RdmaSession, Sessions};

/// A node's side of RDMA.
#[derive(Debug)]
pub struct RdmaSharing {
    /// The ports, or the reason why the node has none.
    devices: Result<Devices, RdmaError>,
    /// The name of the best port at the node's start, for maps.
    first_port: Option<String>,
    /// Whether a port was up when they were last looked at.
    is_up: AtomicBool,
    sessions: Mutex<Sessions>,
    /// Permits for queue pairs, shared fairly among principals.
    pair_permits: FairSemaphore,
    ports: Ports,
    domains: Domains,
    /// Bounds the concurrent blocking calls of each [`DeviceWork`].
    permits: [Semaphore; 2],
    failures: AtomicU64,
    /// Until this time, further failures are counted but not logged.
    quiet_ms: AtomicU64,
}

/// The kinds of blocking device operations. Each has its own limit, so neither waits for the other.
#[derive(Debug, Clone, Copy)]
pub enum DeviceWork {
    /// Making and destroying queue pairs: milliseconds.
    Pairs,
    /// Registering rows: tens of seconds for a terabyte.
    Pinning,
}

/// Figures for `/metrics`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RdmaFigures {
    /// Whether the node has a port that is up.
    pub is_offered: bool,
    /// Queue pairs of clients.
    pub pairs: u64,
    /// Protection domains for READs.
    pub domains: u64,
    /// Memory regions that hold rows.
    pub windows: u64,
    /// All memory that is pinned.
    pub registered_bytes: u64,
    /// Sessions and registrations that failed.
    pub failures: u64,
}

fn check_count(what: &str, asked: usize, limit: usize) -> Result<(), Refusal> {
    if (1..=limit).contains(&asked) {
        return Ok(());
    }
    let why = format!("{asked} {what} in one request, but 1 to {limit} are allowed");
    Err(Refusal::malformed(why))
}

impl RdmaSharing {
    /// Opens the ports, and checks that one thread's buffers can be pinned. Must be called within
    /// a runtime.
    #[must_use]
    pub fn open(rdma: &Rdma) -> Self {
        let devices = Devices::open(rdma).and_then(|devices| {
            let domain = devices.all()[0].domain()?;
            if domain.device().limits().takes_frames() {
                drop(FramePort::new(&domain, &Handle::current(), Duration::ZERO)?);
            } else {
                drop(ReadTargets::new(domain)?);
            }
            Ok(devices)
        });
        let first = devices.as_ref().ok().map(|devices| devices.all().remove(0));
        let is_up = first.as_ref().is_some_and(|own| own.check_port().is_ok());
        Self {
            devices,
            is_up: is_up.into(),
            first_port: first.map(|device| device.name().into()),
            sessions: Mutex::default(),
            pair_permits: FairSemaphore::new(RDMA_PAIRS_MAX, 0),
            ports: Ports::default(),
            domains: Domains::default(),
            permits: [RDMA_CALLS_AT_ONCE; 2].map(Semaphore::new),
            failures: AtomicU64::new(0),
            quiet_ms: AtomicU64::new(0),
        }
    }

    /// Logs whether the node offers RDMA, or why not.
    pub fn announce(&self) {
        let names =
            |devices: Vec<Device>| Vec::from_iter(devices.iter().map(Device::name)).join(" ");
        match self.usable().map(names) {
            Ok(device) => tracing::info!(device, "serving over RDMA too, not encrypted"),
            Err(why) if self.devices.is_ok() => {
                tracing::warn!("RDMA is unusable, so clients use QUIC for now: {why}")
            }
            Err(RdmaError::Off) => {}
            Err(why) => tracing::warn!("clients on other hosts use TCP or QUIC: {why}"),
        }
    }

    /// The ports that are up; at least one. Blocks.
    fn usable(&self) -> Result<Vec<Device>, RdmaError> {
        let usable = self.devices.as_ref().map_err(Clone::clone)?.refresh();
        self.is_up.store(usable.is_ok(), Ordering::Relaxed);
        usable
    }

    /// The name of one of the node's ports, if it offers RDMA.
    #[must_use]
    pub fn offer(&self) -> Option<&str> {
        self.first_port.as_deref()
    }

    /// Registers a serving thread for frames over RDMA.
    pub fn add_thread(&self, thread: FrameThread) {
        self.ports.add_thread(thread);
    }

    /// Waits for a permit to run one blocking device operation of this kind.
    pub async fn turn(&self, work: DeviceWork) -> SemaphorePermit<'_> {
        let permit = self.permits[work as usize].acquire().await;
        permit.expect("the semaphore is never closed")
    }

    /// Registers the `wanted` shards for READs by `peer`, and returns their windows. Blocks.
    ///
    /// # Errors
    /// As a pull of these shards; [`Refusal::Mode`] if the table or the session allows no READs.
    pub fn attach(
        &self,
        (peer, session): (&Principal, u64),
        table: &Table,
        generation: TableGeneration,
        wanted: &[(ShardIndex, Epoch)],
    ) -> Result<RdmaResponse, Refusal> {
        check_count("shards", wanted.len(), RDMA_ATTACH_SHARDS_MAX)?;
        table.check_restored()?;
        let mut sessions = lock(&self.sessions);
        let Some(session) = sessions.of(peer, session) else {
            return Ok(RdmaResponse::Closed);
        };
        let Some(reader) = session.reader().filter(|_| table.spec.rdma_reads).cloned() else {
            let why = "the table forbids them, or the session is not for READs";
            return Err(Refusal::mode("RDMA READs", why));
        };
        if !reader.add_table(table) {
            session.has_outgrown_domain = true;
            return Ok(RdmaResponse::Closed);
        }
        session.tables.insert(table.id);
        drop(sessions);
        let domain = &reader.domain;
        let mut shards = Vec::new();
        let mut fault = None;
        for &(shard, epoch) in wanted {
            let slab = match table.source(generation, shard.0, epoch)? {
                Source::Mutable(mutable) => ExposedSlab::Mutable(mutable.reader.clone()),
                Source::Sealed(sealed) => ExposedSlab::Sealed(sealed.clone()),
            };
            if slab.can_be_pinned() {
                let generation = slab.header().generation;
                let (windows, registered) = domain.windows.register(domain.targets.domain(), slab);
                shards.push(ShardWindows {
                    shard,
                    generation,
                    windows,
                });
                fault = fault.or(registered.err());
            }
        }
        let fault = fault.map(|error| self.failed(&error));
        Ok(RdmaResponse::Attached { shards, fault })
    }

    /// Renews a session and its lease. For mutable rows, the node's lease `own` caps the new lease.
    pub fn renew(
        &self,
        (peer, session): (&Principal, u64),
        tables: &Tables,
        own: &Lease,
    ) -> RdmaResponse {
        // Read the node's lease before checking for stale rows: reassigned shards are closed before
        // that lease is renewed.
        let now_ms = now_ms();
        let own_ms = own.left_ms(now_ms);
        let mut sessions = lock(&self.sessions);
        let session = sessions.of(peer, session);
        let Some(session) = session.filter(|own| !own.is_over(now_ms, tables)) else {
            return RdmaResponse::Closed;
        };
        session.renewed_ms = now_ms;
        let lease_ms = CLIENT_LEASE.as_millis() as u64;
        let is_stale = session.reader().is_some_and(|reader| {
            let mut tables = session.tables.iter();
            tables.any(|table| reader.domain.windows.has_stale_rows(*table))
        });
        let mutable_ms = if is_stale { 0 } else { lease_ms.min(own_ms) };
        RdmaResponse::Lease {
            sealed_ms: lease_ms as u32,
            mutable_ms: mutable_ms as u32,
        }
    }

    /// Ends a session. Blocks.
    pub fn close(&self, (peer, session): (&Principal, u64)) -> RdmaResponse {
        let _destroyed_without_the_lock = lock(&self.sessions).close(peer, session);
        RdmaResponse::Closed
    }

    /// Ends the sessions whose certificates satisfy `over`. Must be called within a runtime.
    pub fn end(&self, over: impl Fn(&Certificate) -> bool) {
        let ended = self.close_where(|session| over(&session.certificate));
        if !ended.is_empty() {
            spawn_blocking(|| drop(ended));
        }
    }

    fn close_where(&self, over: impl Fn(&RdmaSession) -> bool) -> Vec<RdmaSession> {
        lock(&self.sessions).close_where(over)
    }

    /// Deregisters a closed region. Blocks until no READ of it can succeed.
    pub fn deregister(&self, table: TableId, region: RegionId) {
        for domain in self.domains.all() {
            self.deregister_in(&domain, table, region);
        }
    }

    fn deregister_in(&self, domain: &ReadDomain, table: TableId, region: RegionId) {
        let fence = || drop(self.close_where(|session| session.tables.contains(&table)));
        domain.windows.deregister(table, region, fence);
    }

    /// Periodically closes sessions that have expired, lost their port or can reach a forbidden
    /// table, and deregisters regions that may not be READ. Runs until the node stops.
    pub async fn maintain(&self, tables: &Tables) {
        while self.devices.is_ok() {
            tokio::time::sleep(RDMA_TENDED_EVERY).await;
            block_in_place(|| self.maintain_once(tables, now_ms()));
        }
    }

    fn maintain_once(&self, tables: &Tables, now_ms: u64) {
        let usable = self.usable().unwrap_or_default();
        drop(self.close_where(|session| {
            session.is_over(now_ms, tables)
                || !usable.contains(&session.device)
                || session.reader().is_some_and(|r| r.reaches_too_much(tables))
        }));
        for domain in self.domains.all() {
            let is_kept = !domain.is_retired();
            let readable = |id| is_kept && tables.get(id).is_some_and(|t| t.spec.rdma_reads);
            for (table, region) in domain.windows.unwanted(readable) {
                self.deregister_in(&domain, table, region);
            }
        }
        drop(self.domains.maintain(tables, now_ms));
        self.ports.leave_ended();
    }

    /// Counts a failure, logs the first of a series, and returns what the client is told.
    fn failed(&self, error: &RdmaError) -> String {
        self.failures.fetch_add(1, Ordering::Relaxed);
        let now_ms = now_ms();
        let quiet_ms = now_ms + RDMA_WARNINGS_APART.as_millis() as u64;
        if self.quiet_ms.swap(quiet_ms, Ordering::Relaxed) < now_ms {
            tracing::warn!("clients fall back to another path: {error}");
        }
        error.to_string()
    }

    /// Figures for `/metrics`.
    #[must_use]
    pub fn figures(&self) -> RdmaFigures {
        let domains = self.domains.all();
        let devices = self.devices.iter().flat_map(Devices::all);
        RdmaFigures {
            domains: domains.len() as u64,
            is_offered: self.is_up.load(Ordering::Relaxed),
            pairs: self.pair_permits.taken() as u64,
            windows: domains.iter().map(|domain| domain.windows.count()).sum(),
            registered_bytes: devices.map(|device| device.registered_bytes()).sum(),
            failures: self.failures.load(Ordering::Relaxed),
        }
    }
}
