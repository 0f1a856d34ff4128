//! Frames over RDMA SEND and RECV. The queue pairs of a port share one receive queue and one
//! completion queue. Each pair has its own send ring, so that a dead peer holds no buffers that
//! other pairs need.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::WIRE_VERSION;
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout_at};

use super::channel::{Channel, Frame};
use super::completions::{Completions, Polled, spawn_poller};
use super::device::{Device, Domain};
use super::error::RdmaError;
use super::memory::Registration;
use super::nic::{Buffer, Completion, Work};
use super::pair::{Health, Pair, QueuePair, Unconnected, pair_spec};
use super::receives::{RECEIVE, Receives};
use crate::background::boxed;
use crate::frames::request_parts;
use crate::limits::{RDMA_CREDITS, RDMA_DRAIN, RDMA_PAIR_CALLS, RDMA_PORT_PAIRS, RDMA_SLOT_BYTES};
use crate::link::Answer;
use crate::versions::Wire;

/// The queue pairs for frames of one thread, and the queues that they share.
#[derive(Debug)]
pub struct FramePort {
    port: Arc<Port>,
    _poller: JoinSet<()>,
}

#[derive(Debug)]
struct Port {
    domain: Domain,
    runtime: Handle,
    completions: Arc<Completions>,
    receives: Arc<Receives>,
    /// Bounds the number of pairs to what the completion queue has room for.
    places: Arc<Semaphore>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The state of each pair, by queue pair number.
    ends: FxHashMap<u32, End>,
    polled: Vec<Completion>,
}

/// One end of a pair.
#[derive(Debug)]
struct End {
    queue: QueuePair,
    channel: Channel,
    ring: Arc<Registration>,
    /// The largest segment that is sent inline.
    inline_bytes: usize,
    /// Segments posted and completed so far.
    posted: usize,
    completed: usize,
    /// Notified of the next send completion, for a probe.
    probe: Option<oneshot::Sender<()>>,
    role: Role,
}

enum Role {
    /// Unanswered calls, by request id. A cancelled call keeps its permit until its answer arrives.
    Client(FxHashMap<u64, (oneshot::Sender<Frame>, OwnedSemaphorePermit)>),
    Node {
        serve: Box<dyn Fn(IncomingFrame) + Send>,
        working: usize,
    },
}

impl fmt::Debug for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Client(calls) => write!(f, "Client({})", calls.len()),
            Self::Node { working, .. } => write!(f, "Node({working})"),
        }
    }
}

impl FramePort {
    /// Creates a port. A task on `runtime` handles completions, and polls for up to `busy_poll`.
    ///
    /// # Errors
    /// `RdmaError` if the receive buffers cannot be registered or the queues cannot be created.
    pub fn new(domain: &Domain, runtime: &Handle, busy_poll: Duration) -> Result<Self, RdmaError> {
        let receives = Receives::new(domain)?;
        let entries = receives.slots_max() + RDMA_PORT_PAIRS * RDMA_CREDITS;
        let (queue, file) = Completions::new(domain.device(), entries)?;
        let port = Arc::new(Port {
            domain: domain.clone(),
            runtime: runtime.clone(),
            completions: queue.clone(),
            receives,
            places: Arc::new(Semaphore::new(RDMA_PORT_PAIRS)),
            state: Mutex::default(),
        });
        Ok(Self {
            port: port.clone(),
            _poller: spawn_poller(runtime, queue, file, busy_poll, move || {
                port.poll_completions()
            }),
        })
    }

    /// The device of the port.
    #[must_use]
    pub fn device(&self) -> &Device {
        self.port.domain.device()
    }

    /// Creates a pair for a client, which makes calls.
    ///
    /// # Errors
    /// `RdmaError::Limit` if the port has its maximum number of pairs; otherwise `RdmaError` if the
    /// device cannot create the pair or register its send ring.
    pub fn pair(&self) -> Result<Unconnected<FramePair>, RdmaError> {
        self.make(Role::Client(FxHashMap::default()))
    }

    /// Creates a pair for a node, whose requests are passed to `serve`. `serve` runs while the port
    /// is locked, so it must only queue the request.
    ///
    /// # Errors
    /// As [`FramePort::pair`].
    pub fn serving_pair(
        &self,
        serve: impl Fn(IncomingFrame) + Send + 'static,
    ) -> Result<Unconnected<FramePair>, RdmaError> {
        self.make(Role::Node {
            serve: Box::new(serve),
            working: 0,
        })
    }

    fn make(&self, role: Role) -> Result<Unconnected<FramePair>, RdmaError> {
        let port = self.port.clone();
        let limit = RDMA_PORT_PAIRS as u64;
        let full = RdmaError::Limit {
            what: "queue pairs for frames on one thread",
            asked: limit + 1,
            limit,
        };
        let place = port.places.clone().try_acquire_owned().or(Err(full))?;
        let ring = Registration::allocate(&port.domain, RDMA_CREDITS * RDMA_SLOT_BYTES)?;
        let pairs = RDMA_PORT_PAIRS - port.places.available_permits();
        if let Err(error) = port.receives.grow_for(pairs) {
            tracing::debug!(%error, "the receive queue cannot grow, so senders may have to retry");
        }
        let mut spec = pair_spec(&port.domain, &port.completions, RDMA_CREDITS as u32)?;
        spec.receives = Some(port.receives.queue.handle);
        let needs = (
            port.completions.clone(),
            port.receives.clone(),
            ring.clone(),
            place,
        );
        // SAFETY: the pair holds both queues, which are of the domain's device.
        let queue = unsafe { QueuePair::new(&port.domain, &spec, needs) }?;
        Ok(queue.then(move |queue| {
            let id = queue.id;
            let health = queue.health.clone();
            let end = End {
                queue,
                channel: Channel::default(),
                ring,
                inline_bytes: port.domain.device().nic().inline_bytes() as usize,
                posted: 0,
                completed: 0,
                probe: None,
                role,
            };
            lock(&port.state).ends.insert(id as u32, end);
            FramePair {
                port,
                id,
                health,
                calls: Arc::new(Semaphore::new(RDMA_PAIR_CALLS)),
            }
        }))
    }
}

impl State {
    fn end(&mut self, id: u64) -> Option<&mut End> {
        self.ends
            .get_mut(&(id as u32))
            .filter(|end| end.queue.id == id)
    }
}

impl Port {
    /// Polls the completion queue once, and processes the completions.
    fn poll_completions(self: &Arc<Self>) -> Polled {
        let mut state = lock(&self.state);
        self.completions.poll(&mut state.polled);
        if state.polled.is_empty() {
            return if state.ends.values().any(End::is_waiting) {
                Polled::Waiting
            } else {
                Polled::Idle
            };
        }
        for at in 0..state.polled.len() {
            let Completion { id, pair, result } = state.polled[at];
            if id & RECEIVE == 0 {
                self.change(&mut state, id, |end| end.sent(result));
                continue;
            }
            let slot = (id & !RECEIVE) as usize;
            if let Some(id) = state.ends.get(&pair).map(|end| end.queue.id) {
                self.change(&mut state, id, |end| {
                    let segment = self.receives.segment(slot, result? as usize);
                    // SAFETY: the device is done with the slot until it is posted again.
                    end.received(self, unsafe { &*segment })
                });
            }
            if let Err(error) = self.receives.post(slot) {
                tracing::warn!(%error, "the receive queue has lost a slot");
            }
        }
        state.polled.clear();
        Polled::Completions
    }

    /// Applies `change` to the queue pair `id`, if it still exists, and then posts as many of its
    /// queued segments as flow control allows. An error closes the pair.
    fn change(
        self: &Arc<Self>,
        state: &mut State,
        id: u64,
        change: impl FnOnce(&mut End) -> Result<(), String>,
    ) {
        let changed = state
            .end(id)
            .map(|end| change(end).and_then(|()| end.send()));
        if let Some(Err(why)) = changed
            && let Some(end) = state.ends.remove(&(id as u32))
        {
            end.queue.health.set_broken(&why);
            self.runtime.spawn(boxed(self.clone().drain(end.queue)));
        }
    }

    /// Stops a pair, and destroys it after a delay. Destroying it at once would lose the slots of
    /// the shared receive queue that it holds; stopping it completes them first.
    async fn drain(self: Arc<Self>, queue: QueuePair) {
        let stopped = self.runtime.spawn_blocking(|| {
            queue.stop();
            queue
        });
        let stopped = stopped.await;
        sleep(RDMA_DRAIN).await;
        self.poll_completions();
        self.runtime.spawn_blocking(|| drop(stopped));
    }

    /// Like [`Port::change`], and then makes the task poll, because a completion is expected.
    fn submit(self: &Arc<Self>, id: u64, change: impl FnOnce(&mut End)) {
        self.change(&mut lock(&self.state), id, |end| {
            change(end);
            Ok(())
        });
        self.completions.expect();
    }
}

impl End {
    /// Whether a frame is expected: an answer on a client, and always a request on a node.
    fn is_waiting(&self) -> bool {
        !matches!(&self.role, Role::Client(calls) if calls.is_empty())
    }

    /// Posts segments while the ring has room.
    fn send(&mut self) -> Result<(), String> {
        while self.posted - self.completed < RDMA_CREDITS {
            let offset = self.posted % RDMA_CREDITS * RDMA_SLOT_BYTES;
            // SAFETY: only this end uses the ring, and the slot's last segment has completed.
            let slot = unsafe { &mut *self.ring.part(offset, RDMA_SLOT_BYTES) };
            let Some(bytes) = self.channel.poll_segment(slot) else {
                break;
            };
            self.posted += 1;
            let local = [self.ring.buffer(offset, bytes), Buffer::default()];
            // SAFETY: the pair holds the ring, and the slot is not written until its completion.
            unsafe {
                self.queue.post([Work {
                    local,
                    remote: None,
                    signalled: true,
                    is_inline: bytes <= self.inline_bytes,
                }])
            }?;
        }
        Ok(())
    }

    fn sent(&mut self, result: Result<u32, &str>) -> Result<(), String> {
        result?;
        self.completed += 1;
        if let Some(probe) = self.probe.take() {
            let _ = probe.send(()); // the caller may have cancelled
        }
        self.queue.completed()
    }

    fn received(&mut self, port: &Arc<Port>, segment: &[u8]) -> Result<(), String> {
        self.queue.health.set_stalled(false);
        let Some(frame) = self
            .channel
            .handle_segment(segment)
            .map_err(|e| e.to_string())?
        else {
            return Ok(());
        };
        let request = frame.header.request.get();
        match &mut self.role {
            Role::Client(calls) => {
                let (call, _place) = calls
                    .remove(&request)
                    .ok_or("an answer matches no request")?;
                let _ = call.send(frame); // the caller may have cancelled
            }
            Role::Node { working, .. } if *working + self.channel.queued() >= RDMA_PAIR_CALLS => {
                return Err("more requests at once than a pair may have".into());
            }
            Role::Node { serve, working } => {
                *working += 1;
                serve(IncomingFrame {
                    kind: frame.kind,
                    time_left: frame.header.time_left(),
                    body: frame.body.into(),
                    request,
                    version: frame.header.version.get(),
                    port: port.clone(),
                    id: self.queue.id,
                });
            }
        }
        Ok(())
    }
}

/// One end of a pair for frames.
#[derive(Debug)]
pub struct FramePair {
    port: Arc<Port>,
    id: u64,
    health: Arc<Health>,
    calls: Arc<Semaphore>,
}

impl FramePair {
    /// Sends a request and waits for its answer. `request` must be an id that this pair has not
    /// used. Dropping the future affects no other call, but its request may still arrive.
    ///
    /// # Errors
    /// [`RdmaError::Limit`] before anything is sent; [`RdmaError::Broken`],
    /// [`RdmaError::Deadline`].
    pub async fn call(
        &self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, RdmaError> {
        self.call_in(WIRE_VERSION, kind, request, body, deadline)
            .await
    }

    /// Like [`FramePair::call`], to a node that speaks this version of the wire. A request that
    /// this version cannot express is answered with a refusal, and is not sent.
    ///
    /// # Errors
    /// As [`FramePair::call`].
    pub async fn call_in(
        &self,
        version: u16,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, RdmaError> {
        if let Err(refusal) = Wire::of(version, crate::cert::Role::Node).check(kind, &body) {
            return Ok(Answer::refused(request, &refusal));
        }
        let parts = framed(version, kind, request, body, Some(deadline))?;
        let calling = async {
            let place = self.calls.clone().acquire_owned().await.ok()?;
            let (call, answered) = oneshot::channel();
            self.port.submit(self.id, |end| {
                if let Role::Client(calls) = &mut end.role {
                    calls.insert(request, (call, place));
                    end.channel.queue(parts);
                }
            });
            answered.await.ok()
        };
        match timeout_at(deadline.into(), calling).await {
            Ok(Some(Frame { header, kind, body })) => Ok(Answer {
                header,
                kind,
                body: Bytes::from(body).into(),
            }),
            Ok(None) => Err(self.health.error()),
            Err(_) => {
                self.timed_out();
                Err(RdmaError::Deadline)
            }
        }
    }

    /// Marks the pair as stalled if an answer is outstanding, whose arrival clears the mark.
    pub fn timed_out(&self) {
        self.port
            .submit(self.id, |end| self.health.set_stalled(end.is_waiting()));
    }
}

impl Pair for FramePair {
    fn health(&self) -> &Health {
        &self.health
    }

    async fn probe(&self) -> Result<(), RdmaError> {
        let (probe, acknowledged) = oneshot::channel();
        self.port.submit(self.id, |end| {
            end.probe = Some(probe);
            end.channel.probe();
        });
        acknowledged.await.map_err(|_| self.health.error())
    }

    fn close(&self) {
        self.port.change(&mut lock(&self.port.state), self.id, |_| {
            Err("it was closed".into())
        });
    }
}

impl Drop for FramePair {
    fn drop(&mut self) {
        self.close();
    }
}

/// A request that has been received completely.
#[derive(Debug)]
pub struct IncomingFrame {
    /// The request's kind.
    pub kind: FrameKind,
    /// The request's body.
    pub body: Bytes,
    /// The time that the request's caller has allowed it, if it has said so.
    pub time_left: Option<Duration>,
    request: u64,
    /// The version of the request, and so of its answer.
    version: u16,
    port: Arc<Port>,
    id: u64,
}

impl IncomingFrame {
    /// Ends the request without an answer. A pair cannot end a single call, so it is closed.
    pub fn abandon(self) {
        self.port.change(&mut lock(&self.port.state), self.id, |_| {
            Err("a request was ended without an answer".into())
        });
    }

    /// Sends the answer. Does nothing if the pair has been closed.
    pub fn answer(self, kind: FrameKind, body: Vec<Bytes>) {
        let framed = |kind, body| framed(self.version, kind, self.request, body, None);
        let parts = framed(kind, body).or_else(|error| {
            let refusal = Refusal::internal(error.to_string()).to_bytes();
            framed(FrameKind::Refused, vec![refusal])
        });
        let parts = parts.expect("a refusal of one line fits a frame");
        self.port.submit(self.id, |end| {
            if let Role::Node { working, .. } = &mut end.role {
                *working -= 1;
                end.channel.queue(parts);
            }
        });
    }
}

fn framed(
    version: u16,
    kind: FrameKind,
    request: u64,
    body: Vec<Bytes>,
    deadline: Option<Instant>,
) -> Result<Vec<Bytes>, RdmaError> {
    let asked = body.iter().map(|part| part.len() as u64).sum();
    let limit = kind.body_bytes_max().into();
    request_parts(version, kind, request, body, deadline).or(Err(RdmaError::Limit {
        what: "bytes in one frame",
        asked,
        limit,
    }))
}
