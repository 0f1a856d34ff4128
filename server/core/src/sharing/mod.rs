//! Shares the node's memory with processes on its host and on hosts that share its pools. It tracks
//! their sessions and attached regions, and keeps dropped regions until no client can be reading
//! them (I-6). It is a thin shell around [`Tickets`] and [`ClientLeases`]. [`rdma`] manages the
//! queue pairs.

mod attach;
pub mod client_leases;
mod pool_sessions;
pub mod rdma;
pub mod tickets;
mod views;

use std::sync::{Arc, Mutex};

use mneme_host::blocking::block_in_place;
use mneme_host::sync::lock;
use mneme_memory::{RegionHeader, RegionState, SealedShard};
use mneme_net::{Certificate, Principal};
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{RegionId, ShardIndex, TableId};
use mneme_proto::map::Medium;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, watch};

use crate::clock::now_ms;
use crate::limits::{REGIONS_PER_SESSION_MAX, check_limit};
use crate::pools::Pools;
use crate::sharing::client_leases::{ClientLeases, LeaseFigures, SessionNumber};
use crate::sharing::pool_sessions::PoolSessions;
use crate::sharing::rdma::RdmaSharing;
use crate::sharing::tickets::{LocalPeer, Tickets, Token};
use crate::tables::MutableShard;

pub use attach::Reader;
pub(crate) use views::{ViewId, Viewer, view_denied};

/// The state of everything that a node shares with clients. A dropped region that no client has
/// attached is released at once.
#[derive(Debug)]
pub struct SharedRegions {
    /// The abstract name of the node's socket.
    socket: Option<String>,
    pools: Arc<Pools>,
    rdma: RdmaSharing,
    tickets: Mutex<Tickets>,
    pool_sessions: Mutex<PoolSessions>,
    regions: Mutex<Regions>,
    views: views::Views,
    /// Notified when a region starts draining or may have become releasable.
    changed: Notify,
    /// The number of draining regions.
    draining: watch::Sender<usize>,
}

#[derive(Debug, Default)]
struct Regions {
    leases: ClientLeases,
    /// Dropped by the node, and perhaps still read by clients.
    dropped: FxHashMap<RegionId, Dropped>,
}

/// A shard that the node has stopped serving. Dropping this value releases its memory.
#[derive(Debug)]
pub enum Dropped {
    /// A mutable shard, on which [`MutableShard::replace`] has been called.
    Mutable(Arc<MutableShard>),
    /// A shard of a sealed generation.
    Sealed(Arc<SealedShard>),
}

impl Dropped {
    /// Marks the region's header so that readers stop, and returns the header. A mutable shard was
    /// already marked by `replace`.
    fn close(&self) -> RegionHeader {
        match self {
            Self::Mutable(shard) => shard.reader.header(),
            Self::Sealed(shard) => {
                shard.set_state(RegionState::Draining);
                shard.header()
            }
        }
    }
}

impl SharedRegions {
    /// Shares the regions of `pools`. `socket` names the local socket; `None` disables local
    /// access.
    #[must_use]
    pub fn new(socket: Option<String>, pools: Arc<Pools>, rdma: RdmaSharing) -> Self {
        Self {
            socket,
            pools,
            rdma,
            tickets: Mutex::default(),
            pool_sessions: Mutex::default(),
            regions: Mutex::default(),
            views: views::Views::default(),
            changed: Notify::new(),
            draining: watch::Sender::new(0),
        }
    }

    /// The node's RDMA state.
    #[must_use]
    pub const fn rdma(&self) -> &RdmaSharing {
        &self.rdma
    }

    /// Issues a ticket for the local socket, and returns it with the socket's name.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if the node has no local socket.
    pub fn access(&self, certificate: &Certificate) -> Result<NodeResponse, Refusal> {
        let socket = self.socket.clone().ok_or_else(|| {
            Refusal::mode("local access", "this node was started with --no-local")
        })?;
        let ticket = mneme_host::random();
        lock(&self.tickets).issue(certificate, ticket, now_ms());
        Ok(NodeResponse::LocalAccess { socket, ticket })
    }

    /// Authenticates a local connection by its ticket or session token. The connection is counted
    /// until [`SharedRegions::leave`].
    ///
    /// # Errors
    /// [`Refusal::PermissionDenied`] if the token is unknown, used or expired, or there are too
    /// many sessions.
    pub fn enter(&self, shown: &Token) -> Result<LocalPeer, Refusal> {
        let peer = lock(&self.tickets).enter(shown, mneme_host::random(), now_ms());
        peer.ok_or_else(|| Refusal::PermissionDenied {
            principal: "the holder of an unknown or used ticket".into(),
            action: "use the node's local socket: ask the node for a new one".into(),
        })
    }

    /// Records that a connection of `peer` has ended.
    pub fn leave(&self, peer: &LocalPeer) {
        lock(&self.tickets).leave(peer, now_ms());
    }

    /// Opens a session for a client on another host.
    ///
    /// # Errors
    /// [`Refusal::Mode`] where no pool is shared with other hosts; [`Refusal::Limit`].
    pub fn pool_access(&self, peer: &Principal) -> Result<NodeResponse, Refusal> {
        let is_shared = |medium: &Medium| medium.coherence.reaches_hosts(true);
        if !self.pools.media().iter().any(is_shared) {
            let why = "no pool of this node has coherence=sealed-only or multi-host";
            return Err(Refusal::mode("reading a shared pool", why));
        }
        let SessionNumber(session) =
            lock(&self.pool_sessions).open(peer, mneme_host::random(), now_ms())?;
        Ok(NodeResponse::PoolSession { session })
    }

    /// Looks up a session that `pool_access` opened, and marks it as used.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if the session has expired or belongs to another principal.
    pub fn pool_session(&self, peer: &Principal, session: u64) -> Result<SessionNumber, Refusal> {
        lock(&self.pool_sessions).resume(peer, session, now_ms())
    }

    /// Has a session's next renewal list the regions that `withdrawn` returns for its tables.
    pub(crate) fn recall(
        &self,
        session: SessionNumber,
        withdrawn: impl Fn(TableId) -> Vec<RegionId>,
    ) {
        lock(&self.regions).leases.recall(session, withdrawn);
    }

    /// Renews a session's lease. `own_ms` is the remaining time of the node's own lease.
    pub fn renew(
        &self,
        session: SessionNumber,
        applied: u64,
        own_ms: u64,
        may_read: impl FnMut(TableId) -> bool,
    ) -> NodeResponse {
        let mut regions = lock(&self.regions);
        let renewal = regions
            .leases
            .renew(session, applied, now_ms(), own_ms, may_read);
        if !regions.dropped.is_empty() {
            self.changed.notify_one();
        }
        NodeResponse::Lease {
            sealed_ms: renewal.sealed_ms,
            mutable_ms: renewal.mutable_ms,
            drained: renewal.drained,
            detach: renewal.detach,
        }
    }

    /// The current drain revision, which answers to renewals carry as `drained`.
    #[must_use]
    pub fn drained(&self) -> u64 {
        lock(&self.regions).leases.drained()
    }

    /// Lets a session read a region of `shard`, whose header `header` looks up.
    ///
    /// # Errors
    /// [`Refusal::NotServed`] if the region is to be dropped; [`Refusal::Limit`].
    pub(crate) fn attach_region(
        &self,
        session: SessionNumber,
        table: TableId,
        shard: ShardIndex,
        header: impl Fn() -> RegionHeader,
    ) -> Result<(), Refusal> {
        let mut regions = lock(&self.regions);
        let used = regions.leases.attached_by(session) as u64;
        let what = "regions attached by one client";
        check_limit(what, 1, used, REGIONS_PER_SESSION_MAX as u64)?;
        // Read the header under the lock that `retire` takes after closing the region. Either this
        // sees the closed state, or `retire` sees this attachment.
        let header = header();
        if !matches!(header.state, RegionState::Sealed | RegionState::Mutable) {
            return Err(Refusal::NotServed { shard });
        }
        regions.leases.attach(session, table, header.region);
        Ok(())
    }

    /// Drops a shard. Its memory is released at once if no client can be reading it, otherwise when
    /// each reader has detached it or its lease has expired.
    pub fn retire(&self, table: TableId, dropped: Dropped) {
        let header = dropped.close();
        self.rdma.deregister(table, header.region);
        let mut regions = lock(&self.regions);
        if !regions.leases.drain(table, header.region, now_ms()) {
            regions.dropped.insert(header.region, dropped);
            self.draining.send_replace(regions.dropped.len());
            self.changed.notify_one();
        }
    }

    /// Releases the memory of drained regions when they are due. Runs as long as the node does.
    pub async fn release(&self) {
        loop {
            let changed = self.changed.notified();
            match self.release_due() {
                Some(wait_ms) => {
                    let wait = std::time::Duration::from_millis(wait_ms);
                    // Both a timeout and a notification lead to another check.
                    let _ = tokio::time::timeout(wait, changed).await;
                }
                None => changed.await,
            }
        }
    }

    /// Waits until no region is draining. That takes at most one lease, unless more are dropped.
    pub async fn until_drained(&self) {
        // This cannot fail, because `self` holds the sender.
        let _ = self.draining.subscribe().wait_for(|left| *left == 0).await;
    }

    /// Releases the regions that no client reads any more. Returns the time until the next is due.
    fn release_due(&self) -> Option<u64> {
        let now_ms = now_ms();
        let mut regions = lock(&self.regions);
        let due = regions.leases.released(now_ms);
        let due = Vec::from_iter(due.iter().filter_map(|id| regions.dropped.remove(id)));
        let next_ms = regions.leases.next_release_ms();
        drop(regions);
        if !due.is_empty() {
            // Freeing gigabytes is slow, so tell the runtime that this blocks.
            block_in_place(|| drop(due));
            let regions = lock(&self.regions);
            self.draining.send_replace(regions.dropped.len());
        }
        next_ms.map(|next_ms| next_ms.saturating_sub(now_ms).max(1))
    }

    /// Ends the sessions, and their connections, whose certificates satisfy `over`.
    pub fn end(&self, over: impl Fn(&Certificate) -> bool) {
        self.rdma.end(&over);
        lock(&self.tickets).end(over);
    }

    /// Forgets the sessions of clients that are gone.
    pub fn forget_idle(&self) {
        let mut ended = lock(&self.tickets).forget_idle(now_ms());
        ended.extend(lock(&self.pool_sessions).forget_idle(now_ms()));
        let mut regions = lock(&self.regions);
        ended.into_iter().for_each(|s| regions.leases.forget(s));
    }

    /// Figures for `/metrics`.
    #[must_use]
    pub fn figures(&self) -> LeaseFigures {
        lock(&self.regions).leases.figures(now_ms())
    }
}
