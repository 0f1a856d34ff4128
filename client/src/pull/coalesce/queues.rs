//! The shell around the coalescer: a queue carries the small pulls of one kind to one node.
//!
//! A pull that is sent alone is driven by its caller. A joint frame is driven by a separate task,
//! so that a caller that cancels does not cancel the other pulls in the frame.

use std::sync::{Arc, Mutex, MutexGuard, RwLock};
use std::task::Waker;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use mneme_host::clock;
use mneme_host::sync::{lock, read_lock, write_lock};
use tokio::time::timeout;

use super::joint::{JoinedPull, JointFrame, JointKeys, JointRows};
use super::{Arrival, Coalescer};
use crate::error::NodeFault;
use crate::limits::{COALESCED_FRAME_KEYS, JOINT_SLOW_AFTER};
use crate::pull::plan::FrameOptions;
use crate::router::Router;

/// The queues of one table. They belong to the newest table map that a pull has used, because all
/// pulls in a frame must be planned with the same map.
#[derive(Debug)]
pub(crate) struct PullQueues(ArcSwap<MapQueues>);

#[derive(Debug)]
struct MapQueues {
    map: Arc<Router>,
    /// Indexed like the map's nodes.
    nodes: Arc<[NodeQueues]>,
}

/// The queues to one node, one for each set of pull options.
#[derive(Debug, Default)]
struct NodeQueues(RwLock<Vec<(FrameOptions, Arc<PullQueue>)>>);

/// The queue of pulls that may share frames: same table, node and options.
#[derive(Debug)]
pub(crate) struct PullQueue(Mutex<QueueState>);

#[derive(Debug)]
struct QueueState {
    core: Coalescer,
    open: Option<Arc<JointFrame>>,
}

/// How a small pull travels.
pub(crate) enum Admission {
    /// The pull is sent alone. The caller holds the `FlightGuard` until the answer arrives.
    Alone(FlightGuard),
    /// The pull has joined a shared frame.
    Joined(JoinedPull),
}

impl PullQueues {
    pub(crate) fn new(map: Arc<Router>) -> Self {
        Self(ArcSwap::from_pointee(MapQueues::new(map)))
    }

    /// The queue to a node of `map`, for pulls with the options `options`.
    pub(crate) fn queue(
        &self,
        map: &Arc<Router>,
        node: u32,
        options: FrameOptions,
    ) -> Arc<PullQueue> {
        let queues = self.0.load();
        if Arc::ptr_eq(&queues.map, map) {
            return queues.nodes[node as usize].queue(options);
        }
        let made = Arc::new(queues.followed_by(map));
        if map.revision >= queues.map.revision {
            // If two pulls race here, one of them may be sent without being coalesced.
            self.0.store(made.clone());
        }
        made.nodes[node as usize].queue(options)
    }
}

impl MapQueues {
    fn new(map: Arc<Router>) -> Self {
        Self {
            nodes: map.nodes.iter().map(|_| NodeQueues::default()).collect(),
            map,
        }
    }

    /// The queues for `map`. The existing ones are reused if its revision and nodes are the same.
    fn followed_by(&self, map: &Arc<Router>) -> Self {
        if (map.revision, &map.nodes) != (self.map.revision, &self.map.nodes) {
            return Self::new(map.clone());
        }
        Self {
            map: map.clone(),
            nodes: self.nodes.clone(),
        }
    }
}

impl NodeQueues {
    fn queue(&self, options: FrameOptions) -> Arc<PullQueue> {
        let of = |queues: &[(FrameOptions, Arc<PullQueue>)]| {
            let mut queues = queues.iter();
            queues
                .find(|(of, _)| *of == options)
                .map(|(_, queue)| queue.clone())
        };
        let known = of(&read_lock(&self.0));
        known.unwrap_or_else(|| {
            let mut queues = write_lock(&self.0);
            of(&queues).unwrap_or_else(|| {
                let made = Arc::new(PullQueue::new());
                queues.push((options, made.clone()));
                made
            })
        })
    }
}

impl PullQueue {
    fn new() -> Self {
        Self(Mutex::new(QueueState {
            core: Coalescer::new(COALESCED_FRAME_KEYS),
            open: None,
        }))
    }

    fn state(&self) -> MutexGuard<'_, QueueState> {
        lock(&self.0)
    }

    /// Admits a small pull that arrives at `now` and has this `deadline`. The task of `waker`
    /// must await the future immediately. A pull that opens a joint frame also gets a
    /// `FrameSender`, which it must run. `bound` limits how long that frame waits for other pulls.
    pub(crate) fn enter(
        self: &Arc<Self>,
        keys: impl ExactSizeIterator<Item = u64>,
        now: Instant,
        deadline: Instant,
        bound: Duration,
        waker: &Waker,
    ) -> (Admission, Option<FrameSender>) {
        let mut state = self.state();
        let (opens, fills) = match state.core.handle_arrival(keys.len()) {
            Arrival::Straight => {
                drop(state);
                return (Admission::Alone(FlightGuard(self.clone())), None);
            }
            Arrival::Joins { opens, fills } => (opens, fills),
        };
        let frame = state.open.get_or_insert_default();
        let joined = frame.join(keys, deadline, now, waker);
        let opened = opens.then(|| frame.clone());
        if fills {
            state.send();
        }
        drop(state);
        let carrier = opened.map(|frame| FrameSender {
            due: now + bound,
            queue: self.clone(),
            frame,
        });
        (Admission::Joined(joined), carrier)
    }
}

impl QueueState {
    fn send(&mut self) {
        if let Some(frame) = self.open.take() {
            frame.go.notify_one();
        }
    }
}

/// A guard for a frame in flight. Dropping it reports the frame's end to the coalescer.
pub(crate) struct FlightGuard(Arc<PullQueue>);

impl Drop for FlightGuard {
    fn drop(&mut self) {
        let mut state = self.0.state();
        if state.core.handle_end() {
            state.send();
        }
    }
}

/// The task that sends a joint frame and delivers the answer to its callers.
pub(crate) struct FrameSender {
    /// The time at which the frame stops waiting for further pulls.
    due: Instant,
    queue: Arc<PullQueue>,
    frame: Arc<JointFrame>,
}

impl FrameSender {
    /// Waits until the frame is to be sent, calls `fetch` with its keys, and delivers the answer.
    pub(crate) async fn run<F>(self, fetch: impl FnOnce(JointKeys) -> F)
    where
        F: Future<Output = Option<JointRows>>,
    {
        let mut carried = std::pin::pin!(self.carry(fetch));
        if timeout(JOINT_SLOW_AFTER, &mut carried).await.is_err() {
            self.frame.mark_slow();
            carried.await;
        }
    }

    async fn carry<F>(&self, fetch: impl FnOnce(JointKeys) -> F)
    where
        F: Future<Output = Option<JointRows>>,
    {
        self.sent().await;
        let flight = FlightGuard(self.queue.clone());
        let Some(keys) = self.frame.close() else {
            return;
        };
        let Some(rows) = fetch(keys).await else {
            return;
        };
        // Report the frame's end before delivering the rows, so that waiting pulls are sent first.
        drop(flight);
        self.frame.deliver(Ok(rows));
    }

    /// Waits until the frame is to be sent.
    async fn sent(&self) {
        tokio::select! {
            biased;
            () = self.frame.go.notified() => return,
            () = sleep_precisely(self.due) => {}
        }
        if !self.is_due() {
            self.frame.go.notified().await;
        }
    }

    /// Reports the end of the frame's maximum wait to the coalescer. Returns whether to send it.
    fn is_due(&self) -> bool {
        let mut state = self.queue.state();
        let is_open = matches!(&state.open, Some(open) if Arc::ptr_eq(open, &self.frame));
        let sends = is_open && state.core.handle_due();
        if sends {
            state.open = None;
        }
        sends
    }
}

impl Drop for FrameSender {
    fn drop(&mut self) {
        // This has no effect after an answer. Without an answer, the runtime has shut down.
        let why = "the client is shutting down".into();
        self.frame.deliver(Err(NodeFault::Lost(why)));
    }
}

/// Sleeps until `at`. The runtime's timer has millisecond steps, so the last part is spent
/// yielding, which lets other tasks read answers meanwhile.
async fn sleep_precisely(at: Instant) {
    // A simulated clock stands still while any task yields.
    const TIMER_STEP: Duration = Duration::from_millis(if cfg!(mneme_simulation) { 0 } else { 2 });
    let left = at.saturating_duration_since(clock::now());
    if left > TIMER_STEP {
        tokio::time::sleep(left - TIMER_STEP).await;
    }
    while clock::now() < at {
        tokio::task::yield_now().await;
    }
}
