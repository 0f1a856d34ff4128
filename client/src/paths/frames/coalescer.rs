//! Lets the small pulls of several callers to one node share a frame. It does no I/O and reads no
//! clock.
//!
//! Pulls that find the node idle are sent at once. Others collect in the open frame until it is
//! full, the node is idle, or the frame has waited `coalesce_us` for each frame in flight. Frames
//! thus grow with the load, and none waits for the end of a slow one.
//!
//! The calls of [`together`](super::together) have coalescers of their own, which also take pushes.
//!
//! A call with shares in the frames of several nodes is not woken by each: see [`Awaited`].

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, Weak};
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use mneme_host::sync::lock;
use mneme_proto::limits::BATCH_ITEMS_MAX;

use super::message::{Answers, Exchanged, Reply, Requests};
use crate::error::NodeFault;
use crate::limits::{BATCH_BYTES, COALESCE_WAITS_MAX, COALESCED_FRAME_BYTES, COALESCED_FRAME_KEYS};

/// The requests to one node that may share frames.
#[derive(Debug, Default)]
pub(crate) struct Coalescer {
    /// Whether all requests are one caller's. Its frames may then be larger.
    is_private: bool,
    frames: Mutex<Frames>,
    arrivals: AtomicU64,
}

#[derive(Debug, Default)]
struct Frames {
    /// The frames that have not ended, the open one included.
    count: u32,
    /// The open frame, with its pulls, rows and bytes so far.
    open: Option<(Arc<SharedFrame>, [u64; 3])>,
}

#[derive(Debug, Default)]
struct SharedFrame {
    state: Mutex<State>,
    /// With the time at which they came.
    answers: OnceLock<(Answers, Instant)>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` for a caller that has given up.
    callers: Vec<Option<Caller>>,
    is_closed: bool,
    sender: Option<Waker>,
}

#[derive(Debug)]
struct Caller {
    requests: Requests,
    deadline: Instant,
    waker: Waker,
    /// The index of its first pull in the frame that was sent.
    first: usize,
    /// Its part in its call's [`Awaited`].
    awaited: Option<Arc<AtomicBool>>,
}

/// The shares that one call waits for together. Only the last answer wakes the call, or a fault.
/// Each unanswered share holds a reference to a flag, which says if every answer must wake it.
#[derive(Default)]
pub(crate) struct Awaited {
    flag: Weak<AtomicBool>,
    wakes_at_each: bool,
}

impl Awaited {
    /// Has every later answer wake the call, which may no longer need all of them. The call must
    /// then look for those that it has not been told of.
    pub(crate) fn wake_at_each(&mut self) {
        self.wakes_at_each = true;
        if let Some(flag) = self.flag.upgrade() {
            flag.store(true, Ordering::SeqCst);
        }
    }

    fn add(&mut self) -> Option<Arc<AtomicBool>> {
        let flag = (!self.wakes_at_each).then(|| self.flag.upgrade().unwrap_or_default())?;
        self.flag = Arc::downgrade(&flag);
        Some(flag)
    }
}

impl Caller {
    /// Ends its wait, and returns its waker unless a later answer is to wake the call.
    fn answered(&mut self, is_fault: bool) -> Option<Waker> {
        let is_due =
            |flag: Arc<AtomicBool>| flag.load(Ordering::SeqCst) || Arc::into_inner(flag).is_some();
        let is_due = self.awaited.take().is_none_or(is_due) || is_fault;
        is_due.then(|| std::mem::replace(&mut self.waker, Waker::noop().clone()))
    }
}

/// How a caller's requests travel.
pub(crate) enum Admission {
    Alone(Requests, InFlight),
    /// The caller that opens a frame must also see to it that the frame is sent.
    Shared(Share, Option<Sender>),
}

/// Counts a frame until it is dropped.
pub(crate) struct InFlight(Arc<Coalescer>);

/// A caller's part in a shared frame. Dropping it withdraws requests that have not been sent.
pub(crate) struct Share {
    frame: Arc<SharedFrame>,
    caller: usize,
}

/// The duty to send a shared frame. Dropping it wakes the callers.
pub(crate) struct Sender {
    frame: Arc<SharedFrame>,
    /// When the frame stops waiting for further pulls.
    pub(crate) due: Instant,
    in_flight: Option<InFlight>,
}

impl Coalescer {
    /// A coalescer for the calls of one caller.
    pub(super) fn private() -> Self {
        Self {
            is_private: true,
            ..Self::default()
        }
    }

    /// The number of callers that have entered so far.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed)
    }

    /// Admits a caller's requests. They go alone while fewer than `alone_max` frames are in flight.
    pub(crate) fn enter(
        self: &Arc<Self>,
        requests: Requests,
        [now, deadline]: [Instant; 2],
        (alone_max, wait): (u32, Duration),
        waker: &Waker,
        awaited: Option<&mut Awaited>,
    ) -> Admission {
        let items_max = u64::from(BATCH_ITEMS_MAX);
        let most = if self.is_private {
            [items_max, u64::MAX, BATCH_BYTES]
        } else {
            [
                items_max,
                COALESCED_FRAME_KEYS as u64,
                COALESCED_FRAME_BYTES,
            ]
        };
        let size = [requests.items.len() as u64, requests.rows, requests.bytes];
        let mut frames = lock(&self.frames);
        self.arrivals.fetch_add(1, Ordering::Relaxed);
        if frames.open.is_none() && frames.count < alone_max {
            frames.count += 1;
            return Admission::Alone(requests, InFlight(Arc::clone(self)));
        }
        let Frames { count, open } = &mut *frames;
        let full = open.take_if(|(_, used)| (0..3).any(|at| used[at] + size[at] > most[at]));
        let mut sender = None;
        let (frame, used) = open.get_or_insert_with(|| {
            let frame = Arc::default();
            let due = now + wait * COALESCE_WAITS_MAX.min(*count);
            let in_flight = Some(InFlight(Arc::clone(self)));
            *count += 1;
            sender = Some(Sender {
                frame: Arc::clone(&frame),
                due,
                in_flight,
            });
            (frame, [0; 3])
        });
        *used = [0, 1, 2].map(|at| used[at] + size[at]);
        let frame = Arc::clone(frame);
        let mut state = lock(&frame.state);
        let caller = state.callers.len();
        state.callers.push(Some(Caller {
            requests,
            deadline,
            waker: waker.clone(),
            first: 0,
            awaited: awaited.and_then(Awaited::add),
        }));
        drop((state, frames));
        full.inspect(|(full, _)| full.close());
        Admission::Shared(Share { frame, caller }, sender)
    }
}

impl SharedFrame {
    /// Has the frame sent now. A woken thread may take the core, so no lock may be held.
    fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        let sender = state.sender.take();
        drop(state);
        sender.into_iter().for_each(Waker::wake);
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        let mut frames = lock(&self.0.frames);
        frames.count -= 1;
        if frames.count == 1
            && let Some((open, _)) = frames.open.take()
        {
            drop(frames);
            open.close();
        }
    }
}

impl Share {
    /// Returns the frame's answers, the index of this caller's first one, and when they came.
    pub(crate) fn poll(&self, waker: &Waker) -> Poll<(&Answers, usize, Instant)> {
        let mut state = lock(&self.frame.state);
        let caller = state.callers[self.caller].as_mut().expect("it waits");
        let Some((answers, at)) = self.frame.answers.get() else {
            caller.waker.clone_from(waker);
            return Poll::Pending;
        };
        Poll::Ready((answers, caller.first, *at))
    }
}

impl Drop for Share {
    fn drop(&mut self) {
        let mut state = lock(&self.frame.state);
        state.callers[self.caller] = None;
        if self.frame.answers.get().is_none() && state.callers.iter().all(Option::is_none) {
            drop(state);
            self.frame.close();
        }
    }
}

impl Sender {
    /// Whether any caller still waits. `waker` is woken if that changes, or the frame is due.
    pub(super) fn is_wanted(&self, waker: &Waker) -> bool {
        let mut state = lock(&self.frame.state);
        state.sender = Some(waker.clone());
        state.callers.iter().any(Option::is_some) || {
            drop(state);
            // A caller may join until the frame has stopped admitting.
            self.stop_admitting();
            lock(&self.frame.state).callers.iter().any(Option::is_some)
        }
    }

    /// Once the frame is due, returns the requests that are still wanted and their latest deadline.
    pub(super) fn take(&self, now: Instant) -> Option<(Requests, Instant)> {
        if now < self.due && !lock(&self.frame.state).is_closed {
            return None;
        }
        self.stop_admitting();
        let callers = &mut lock(&self.frame.state).callers;
        let mut requests = Requests::with_capacity(callers.len());
        let mut deadline = now;
        for caller in callers.iter_mut().flatten() {
            caller.first = requests.items.len();
            requests.append(&caller.requests);
            deadline = deadline.max(caller.deadline);
        }
        Some((requests, deadline))
    }

    /// The number of the frame's callers, if no other frame is under way.
    pub(super) fn sole_callers(&self) -> Option<u32> {
        let is_sole = lock(&self.in_flight.as_ref()?.0.frames).count == 1;
        is_sole.then(|| lock(&self.frame.state).callers.len() as u32)
    }

    pub(super) fn deliver(&self, answers: Answers, now: Instant) {
        self.frame.answers.get_or_init(|| (answers, now));
    }

    fn stop_admitting(&self) {
        if let Some(InFlight(coalescer)) = &self.in_flight {
            (lock(&coalescer.frames).open).take_if(|(open, _)| Arc::ptr_eq(open, &self.frame));
        }
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.stop_admitting();
        let lost = || Exchanged::InDoubt(NodeFault::Lost("the client is shutting down".into()));
        let lost = || (Answers::All(Reply::Frame(lost())), self.due);
        let is_fault = !self.frame.answers.get_or_init(lost).0.are_all_pulled();
        // The next frame is sent before these callers run.
        self.in_flight = None;
        let mut state = lock(&self.frame.state);
        let callers = state.callers.iter_mut().flatten();
        let wakers = Vec::from_iter(callers.filter_map(|caller| caller.answered(is_fault)));
        drop(state);
        wakers.into_iter().for_each(Waker::wake);
    }
}

#[cfg(test)]
mod tests {
    use std::task::Wake;

    use bytes::Bytes;
    use mneme_proto::frame::PulledHeader;
    use zerocopy::{FromZeros, IntoBytes};

    use super::*;

    const ROWS: Option<u32> = Some(0);
    const REFUSED_SHARD: Option<u32> = Some(8);
    const LOST: Option<u32> = None;

    #[derive(Default)]
    struct Wakes(AtomicU64);

    impl Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// A call with a share at each of three nodes.
    struct Waiting {
        wakes: Arc<Wakes>,
        awaited: Awaited,
        shares: Vec<Share>,
        senders: Vec<Sender>,
    }

    impl Waiting {
        fn new() -> Self {
            let (wakes, mut awaited) = (Arc::<Wakes>::default(), Awaited::default());
            let (now, waker) = ([Instant::now(); 2], Waker::from(wakes.clone()));
            let enter = |_| {
                let (node, shares) = (Arc::<Coalescer>::default(), (0, Duration::ZERO));
                match node.enter(Requests::default(), now, shares, &waker, Some(&mut awaited)) {
                    Admission::Shared(share, Some(sender)) => (share, sender),
                    _ => panic!("the first opens a frame"),
                }
            };
            let (shares, senders) = (0..3).map(enter).unzip();
            Self {
                wakes,
                awaited,
                shares,
                senders,
            }
        }

        /// Ends the first frame that is left. Returns how often the call has been woken.
        fn end(&mut self, refusals_bytes: Option<u32>) -> u64 {
            let sender = self.senders.remove(0);
            if let Some(bytes) = refusals_bytes {
                let mut head = PulledHeader::new_zeroed();
                head.refusals_bytes = bytes.into();
                let answer = Exchanged::Answered(Bytes::copy_from_slice(head.as_bytes()).into());
                sender.deliver(Answers::All(Reply::Frame(answer)), sender.due);
            }
            drop(sender);
            self.wakes.0.load(Ordering::Relaxed)
        }
    }

    #[test]
    fn a_call_is_woken_by_its_last_answer_or_by_a_fault() {
        let mut call = Waiting::new();
        assert_eq!([ROWS; 3].map(|own| call.end(own)), [0, 0, 1]);
        for fault in [LOST, REFUSED_SHARD] {
            let mut call = Waiting::new();
            assert_eq!([fault, ROWS, ROWS].map(|own| call.end(own)), [1, 1, 2]);
        }
    }

    #[test]
    fn a_call_waits_for_no_frame_that_it_may_not_need() {
        let mut call = Waiting::new();
        call.shares.pop();
        assert_eq!([ROWS; 2].map(|own| call.end(own)), [0, 1]);
        let mut call = Waiting::new();
        call.awaited.wake_at_each();
        assert_eq!([ROWS; 3].map(|own| call.end(own)), [1, 2, 3]);
        assert!(call.awaited.add().is_none());
    }

    #[test]
    fn nobody_joins_a_frame_that_its_sender_has_given_up() {
        let coalescer = Arc::<Coalescer>::default();
        let (now, waker) = ([Instant::now(); 2], Waker::noop());
        let enter = || coalescer.enter(Requests::default(), now, (0, Duration::ZERO), waker, None);
        let Admission::Shared(share, Some(sender)) = enter() else {
            panic!("the first opens a frame")
        };
        drop(share);
        assert!(!sender.is_wanted(waker));
        assert!(matches!(enter(), Admission::Shared(_, Some(_))));
    }
}
