//! What the node shares with processes of its host, and of hosts on its shared pools: sessions,
//! regions that clients read in place, and the memory of dropped ones until nobody can be reading
//! it (I-6). A thin shell around [`Tickets`] and [`ClientLeases`]. [`rdma`] has the queue pairs.

mod attach;
pub mod client_leases;
mod pool_sessions;
pub mod rdma;
pub mod tickets;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mneme_memory::{RegionHeader, RegionState, SealedShard};
use mneme_net::{Certificate, Principal};
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{RegionId, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, watch};

use crate::clock::now_ms;
use crate::limits::REGIONS_PER_SESSION_MAX;
use crate::pools::Pools;
use crate::sharing::client_leases::{ClientLeases, LeaseFigures, SessionNumber};
use crate::sharing::pool_sessions::PoolSessions;
use crate::sharing::rdma::RdmaSharing;
use crate::sharing::tickets::{LocalPeer, Tickets, Token};
use crate::tables::MutableShard;

pub use attach::Reader;

/// What a node shares. What nobody has attached goes at once when it is dropped.
#[derive(Debug)]
pub struct Sharing {
    /// The abstract name of the node's socket.
    socket: Option<String>,
    pools: Arc<Pools>,
    rdma: RdmaSharing,
    tickets: Mutex<Tickets>,
    pool_sessions: Mutex<PoolSessions>,
    regions: Mutex<Regions>,
    /// A region may be released, or began to drain.
    changed: Notify,
    /// Regions that drain.
    draining: watch::Sender<usize>,
}

#[derive(Debug, Default)]
struct Regions {
    leases: ClientLeases,
    /// Dropped by the node, and perhaps still read by clients.
    dropped: FxHashMap<RegionId, Dropped>,
}

/// A shard that the node serves no more. Its memory goes with it.
#[derive(Debug)]
pub enum Dropped {
    /// A mutable one; [`MutableShard::replace`] was called.
    Mutable(Arc<MutableShard>),
    /// One of a sealed generation.
    Sealed(Arc<SealedShard>),
}

impl Dropped {
    /// Says in the region's header that it is no longer to be read, and returns that.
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

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn token() -> Token {
    rand::random()
}

impl Sharing {
    /// Shares regions in `pools` over the socket of this name, or not at all.
    #[must_use]
    pub fn new(socket: Option<String>, pools: Arc<Pools>, rdma: RdmaSharing) -> Self {
        Self {
            socket,
            pools,
            rdma,
            tickets: Mutex::default(),
            pool_sessions: Mutex::default(),
            regions: Mutex::default(),
            changed: Notify::new(),
            draining: watch::Sender::new(0),
        }
    }

    /// What it shares over RDMA.
    #[must_use]
    pub const fn rdma(&self) -> &RdmaSharing {
        &self.rdma
    }

    /// The socket's name and a ticket to it.
    ///
    /// # Errors
    /// [`Refusal::Mode`] where the node has none.
    pub fn access(&self, certificate: &Certificate) -> Result<NodeResponse, Refusal> {
        let socket = self.socket.clone().ok_or_else(|| Refusal::Mode {
            mode: "local access".into(),
            why: "this node was started with --no-local".into(),
        })?;
        let ticket = token();
        lock(&self.tickets).issue(certificate, ticket, now_ms());
        Ok(NodeResponse::LocalAccess { socket, ticket })
    }

    /// Who shows this ticket or session; a connection of theirs until [`Sharing::leave`].
    ///
    /// # Errors
    /// [`Refusal::PermissionDenied`].
    pub fn enter(&self, shown: &Token) -> Result<LocalPeer, Refusal> {
        let peer = lock(&self.tickets).enter(shown, token(), now_ms());
        peer.ok_or_else(|| Refusal::PermissionDenied {
            principal: "the holder of an unknown or used ticket".into(),
            action: "use the node's local socket: ask the node for a new one".into(),
        })
    }

    /// A connection of a peer ended.
    pub fn leave(&self, peer: &LocalPeer) {
        lock(&self.tickets).leave(peer, now_ms());
    }

    /// Opens a session for a client on another host.
    ///
    /// # Errors
    /// [`Refusal::Mode`] where no pool is shared with other hosts; [`Refusal::Limit`].
    pub fn pool_access(&self, peer: &Principal) -> Result<NodeResponse, Refusal> {
        if !self
            .pools
            .media()
            .iter()
            .any(|medium| medium.coherence.reaches_hosts(true))
        {
            return Err(Refusal::Mode {
                mode: "reading a shared pool".into(),
                why: "no pool of this node has coherence=sealed-only or multi-host".into(),
            });
        }
        let session = lock(&self.pool_sessions)
            .open(peer, rand::random(), now_ms())?
            .0;
        Ok(NodeResponse::PoolSession { session })
    }

    /// Goes on with such a session.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if it is forgotten, or another principal's.
    pub fn pool_session(&self, peer: &Principal, session: u64) -> Result<SessionNumber, Refusal> {
        lock(&self.pool_sessions).resume(peer, session, now_ms())
    }

    /// Renews a session's lease (DESIGN 10). `own_ms` is what is left of the node's own.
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

    /// The newest number that a renewal was answered with.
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
        let used = regions.leases.attached_by(session);
        if used >= REGIONS_PER_SESSION_MAX {
            return Err(Refusal::Limit {
                what: "regions attached by one client".into(),
                asked: 1,
                used: used as u64,
                limit: REGIONS_PER_SESSION_MAX as u64,
            });
        }
        // Looked at under the lock that `retire` takes after it has closed the region: either it
        // is seen here, or the lease is seen there.
        let header = header();
        if !matches!(header.state, RegionState::Sealed | RegionState::Mutable) {
            return Err(Refusal::NotServed { shard });
        }
        regions.leases.attach(session, table, header.region);
        Ok(())
    }

    /// Drops a shard: at once if no client can be reading it, else when their leases are over or
    /// they have said that they are done.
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

    /// Gives back the memory of regions as their time comes. Runs for as long as the node does.
    pub async fn release(&self) {
        loop {
            let changed = self.changed.notified();
            match self.release_due() {
                Some(wait_ms) => {
                    let wait = std::time::Duration::from_millis(wait_ms);
                    // Both mean: look again.
                    let _ = tokio::time::timeout(wait, changed).await;
                }
                None => changed.await,
            }
        }
    }

    /// Back when nothing drains: after the length of a lease at most, unless more is dropped.
    pub async fn settled(&self) {
        // The sender is here: it cannot be gone while this runs.
        let _ = self.draining.subscribe().wait_for(|left| *left == 0).await;
    }

    /// Drops what nobody reads any more; how long until the next region is due.
    fn release_due(&self) -> Option<u64> {
        let now_ms = now_ms();
        let mut regions = lock(&self.regions);
        let due = regions.leases.released(now_ms);
        let due: Vec<_> = due
            .iter()
            .filter_map(|region| regions.dropped.remove(region))
            .collect();
        let next_ms = regions.leases.next_release_ms();
        drop(regions);
        if !due.is_empty() {
            // Gigabytes take a while.
            tokio::task::block_in_place(|| drop(due));
            let regions = lock(&self.regions);
            self.draining.send_replace(regions.dropped.len());
        }
        next_ms.map(|next_ms| next_ms.saturating_sub(now_ms).max(1))
    }

    /// Ends the sessions whose certificates are `over`, and their connections.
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
