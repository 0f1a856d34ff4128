//! Queue pairs: how they are made and connected, and their send queues.

use std::collections::VecDeque;
use std::fmt::{self, Debug};
use std::net::Ipv6Addr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, OnceLock};

use mneme_host::sync::lock;
use mneme_proto::rdma::PairAddress;
use ring::rand::{SystemRandom, generate};

use super::completions::Completions;
use super::device::{Domain, Object};
use super::error::{REACH, RdmaError};
use super::nic::{PairSpec, Work};
use crate::limits::{RDMA_CHAIN_MAX, RDMA_POST_TRIES, RDMA_TARGETS_PER_QUEUE, RDMA_WORK_BYTES};

/// A client's end of a connected pair.
pub trait Pair: Debug + Send + Sync + 'static {
    /// Whether the pair is stalled or broken.
    fn health(&self) -> &Health;

    /// Checks that the peer's device acknowledges a packet. Connecting sends no packet, so it
    /// proves nothing about the network between the two ends.
    fn probe(&self) -> impl Future<Output = Result<(), RdmaError>> + Send;

    /// Closes the pair, as dropping it does. Calls in flight fail at once.
    fn close(&self);
}

/// The state of a queue pair, by which callers decide whether to use it.
#[derive(Debug, Default)]
pub struct Health {
    stalled: AtomicBool,
    broken: OnceLock<String>,
}

impl Health {
    /// Whether a call timed out on the pair, and nothing has arrived since.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Why the pair failed or was closed; `None` while it is usable.
    #[must_use]
    pub fn broken(&self) -> Option<&str> {
        self.broken.get().map(String::as_str)
    }

    pub(super) fn set_stalled(&self, stalled: bool) {
        self.stalled.store(stalled, Ordering::Relaxed);
    }

    pub(super) fn set_broken(&self, why: &str) {
        self.broken.get_or_init(|| why.into());
    }

    pub(super) fn error(&self) -> RdmaError {
        RdmaError::Broken(self.broken().unwrap_or("it was closed").into())
    }
}

/// A pair whose peer is not known yet.
pub struct Unconnected<P> {
    queue: QueuePair,
    finish: Box<dyn FnOnce(QueuePair) -> P + Send>,
}

impl<P> Debug for Unconnected<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.queue.address.fmt(f)
    }
}

impl<P> Unconnected<P> {
    /// The address to send to the peer.
    #[must_use]
    pub const fn address(&self) -> PairAddress {
        self.queue.address
    }

    /// Selects the port's GID that most likely reaches `peer`, if there is one. This changes its
    /// [address](Unconnected::address).
    pub fn aim(&mut self, peer: Ipv6Addr, is_infiniband: bool) {
        let device = &self.queue.object.device;
        let port = device.port().unwrap_or_default();
        if let Some(gid) = device.choice().gid_toward(&port, peer, is_infiniband) {
            self.queue.address.gid = gid.address.octets();
            self.queue.gid = gid.index;
        }
    }

    /// Connects the pair, with the largest MTU and number of concurrent READs that both ends
    /// support. The peer's quality of service comes before this end's own.
    ///
    /// # Errors
    /// `RdmaError::Verb` if the device refuses, on RoCE also if there is no route to the peer.
    pub fn connect(self, peer: &PairAddress) -> Result<P, RdmaError> {
        let object = &self.queue.object;
        let mut own = self.queue.address;
        own.mtu_bytes = own.mtu_bytes.min(peer.mtu_bytes);
        own.reads_max = own.reads_max.min(peer.reads_max);
        own.qos = peer.qos.or(own.qos);
        // SAFETY: the handle lives as long as its object.
        unsafe {
            object
                .nic()
                .connect(object.handle, self.queue.gid, &own, peer)
        }
        .map_err(RdmaError::of(REACH))?;
        Ok((self.finish)(self.queue))
    }
}

/// The parameters of a pair that has no shared receive queue, and through which no peer may READ.
pub(super) fn pair_spec(
    domain: &Domain,
    completions: &Completions,
    depth: u32,
) -> Result<PairSpec, RdmaError> {
    Ok(PairSpec {
        domain: domain.0.handle,
        completions: completions.object.handle,
        receives: None,
        depth,
        is_target: false,
        partition: domain.device().partition()?,
    })
}

/// A reliably connected queue pair.
#[derive(Debug)]
pub(super) struct QueuePair {
    object: Object,
    address: PairAddress,
    /// The index of the GID in `address`.
    gid: u8,
    /// The id of all work requests of this pair. The low half is the pair's number, which a later
    /// pair may reuse. The high half is random, except that the top bit is 0.
    pub(super) id: u64,
    pub(super) health: Arc<Health>,
    /// Work that the device had no room for.
    backlog: VecDeque<Work>,
    /// Signalled requests that were posted and have not completed.
    signalled: usize,
}

impl QueuePair {
    /// Creates a pair that keeps `needs` alive until it is destroyed.
    ///
    /// # Safety
    /// The handles in `spec` must belong to `domain`'s device, and `needs` must own all of them
    /// except the domain's.
    pub(super) unsafe fn new(
        domain: &Domain,
        spec: &PairSpec,
        needs: impl Debug + Send + Sync + 'static,
    ) -> Result<Self, RdmaError> {
        let device = domain.device();
        let port = device.port()?;
        let gid = device.choice().gid_of(&port)?;
        let random = generate(&SystemRandom::new())
            .map_err(|_| RdmaError::Broken("the system gives no random number".into()))?;
        let random = u64::from_le_bytes(random.expose());
        let bytes = u64::from(spec.depth) * RDMA_WORK_BYTES;
        // SAFETY: the caller's contract.
        let made = unsafe { device.nic().create_pair(spec) };
        let (handle, number) =
            made.map_err(|error| device.refused("make a queue pair", bytes, error))?;
        Ok(Self {
            object: device.own(handle, (domain.clone(), needs)),
            address: PairAddress {
                number,
                // A random first sequence number rejects late packets of an earlier pair with the
                // same number.
                first_packet: random as u32 & 0xff_ffff,
                reads_max: device.limits().reads_max,
                gid: gid.address.octets(),
                lid: port.lid,
                mtu_bytes: port.mtu_bytes,
                qos: device.choice().qos(),
            },
            gid: gid.index,
            id: (random >> 33 << 32) | u64::from(number),
            health: Arc::default(),
            backlog: VecDeque::new(),
            signalled: 0,
        })
    }

    /// Wraps the pair as `Unconnected`. `finish` receives it once it is connected.
    pub(super) fn then<P>(self, finish: impl FnOnce(Self) -> P + Send + 'static) -> Unconnected<P> {
        Unconnected {
            queue: self,
            finish: Box::new(finish),
        }
    }

    /// Posts a chain whose last request is signalled. After an error the pair is to be destroyed.
    ///
    /// # Safety
    /// The chain's buffers must stay registered and untouched until it has completed or the pair is
    /// destroyed.
    pub(super) unsafe fn post(
        &mut self,
        chain: impl IntoIterator<Item = Work>,
    ) -> Result<(), String> {
        self.backlog.extend(chain);
        self.flush()
    }

    /// Records that the oldest signalled request has completed, and posts the backlog.
    pub(super) fn completed(&mut self) -> Result<(), String> {
        self.signalled -= 1;
        self.flush()
    }

    /// Posts the backlog. Callers never exceed the queue's depth, but a device may still refuse
    /// with ENOMEM. The rest of the chain is then posted after the next completion.
    fn flush(&mut self) -> Result<(), String> {
        let mut refusals = 0;
        while !self.backlog.is_empty() {
            let backlog = self.backlog.make_contiguous();
            let chain = &backlog[..backlog.len().min(RDMA_CHAIN_MAX)];
            // SAFETY: the handle lives as long as its object. The callers of `post` guarantee that
            // the buffers are valid.
            let posted = unsafe { self.object.nic().post(self.object.handle, self.id, chain) };
            let posted = posted.map_err(|error| error.to_string())?;
            let is_cut = posted < chain.len();
            self.signalled += self
                .backlog
                .drain(..posted)
                .filter(|work| work.signalled)
                .count();
            if is_cut && self.signalled > 0 {
                break;
            }
            refusals += u32::from(posted == 0);
            if refusals == RDMA_POST_TRIES {
                return Err("its send queue stays full".into());
            }
        }
        Ok(())
    }

    /// Moves the pair to the error state, which fails all of its work requests.
    pub(super) fn stop(&self) {
        // SAFETY: the handle lives as long as its object. If this fails, its destruction stops it.
        let _ = unsafe { self.object.nic().stop(self.object.handle) };
    }

    /// Destroys the pair, and returns whether the device has released its buffers.
    pub(super) fn destroy(self) -> bool {
        self.stop();
        self.object.destroy()
    }
}

/// A node's end of a queue pair for READs. The device answers them without involving a thread.
#[derive(Debug)]
pub struct ReadTarget {
    _queue: QueuePair,
}

/// Creates `ReadTarget`s in one protection domain.
#[derive(Debug, Clone)]
pub struct ReadTargets {
    domain: Domain,
    /// Targets post no work, but a Broadcom card writes an entry for each that fails. Every pair
    /// holds a reference to its queue.
    queues: Arc<Mutex<Vec<Arc<Completions>>>>,
}

impl ReadTargets {
    /// Prepares targets whose peers can READ all remote memory of `domain`.
    ///
    /// # Errors
    /// `RdmaError::Memlock` or `RdmaError::Verb` if the completion queue cannot be created.
    pub fn new(domain: Domain) -> Result<Self, RdmaError> {
        let queues = Arc::default();
        let targets = Self { domain, queues };
        targets.queue().map(|_| targets)
    }

    /// Returns a completion queue with room for another pair, and removes at least as many
    /// entries as that pair can write. So the queue cannot overflow.
    fn queue(&self) -> Result<Arc<Completions>, RdmaError> {
        /// One for a pair's send queue, and one for its receive queue.
        const ENTRIES: usize = 2;
        let mut queues = lock(&self.queues);
        let has_room = |queue: &&Arc<_>| Arc::strong_count(queue) <= RDMA_TARGETS_PER_QUEUE;
        if let Some(queue) = queues.iter().find(has_room).cloned() {
            // A poll skips all entries that stand for no work request, but on irdma only one.
            (0..ENTRIES).for_each(|_| queue.poll(&mut Vec::new()));
            return Ok(queue);
        }
        let (queue, _) = Completions::new(self.domain.device(), ENTRIES * RDMA_TARGETS_PER_QUEUE)?;
        queues.push(Arc::clone(&queue));
        Ok(queue)
    }

    /// The protection domain of the targets.
    #[must_use]
    pub const fn domain(&self) -> &Domain {
        &self.domain
    }

    /// A new target.
    ///
    /// # Errors
    /// `RdmaError` if the port is down or the queue pair cannot be created.
    pub fn pair(&self) -> Result<Unconnected<ReadTarget>, RdmaError> {
        let completions = self.queue()?;
        let mut spec = pair_spec(&self.domain, &completions, 1)?;
        spec.is_target = true;
        // SAFETY: the pair holds the completion queue, which is of the domain's device.
        let queue = unsafe { QueuePair::new(&self.domain, &spec, completions) }?;
        Ok(queue.then(|_queue| ReadTarget { _queue }))
    }
}
