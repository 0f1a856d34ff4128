//! Lets the small requests of several callers to one node share a frame. It does no I/O and reads
//! no clock.
//!
//! Requests that find the node idle are sent at once. Others collect in the open frame until it is
//! full, the node is idle, or it is due. Frames thus grow with the load, and none waits for the end
//! of a slow one. Their buffers are used again.
//!
//! The caller that opens a frame is its [`Owner`], and reads its answer. If it has prepared a
//! connection, whoever closes the frame also sends it, so the owner is woken only by the answer.
//! A call with shares in the frames of several nodes is not woken by each: see [`Awaited`].
//!
//! `client/tests/coalescer.rs` compiles this file with loom's locks in place of `super::sync`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::task::{Poll, Waker};
use std::time::Instant;

use super::sync::{AtomicBool, AtomicU64, Mutex, SPARE_FRAMES_MAX, lock};

/// The number of requests, their number of rows, the bytes of those rows, and the encoded bytes.
pub(crate) type Size = [u64; 4];

/// The requests of a shared frame.
pub(crate) trait Frame: Default {
    type Answers;

    /// Removes one caller's requests, which begin at the index `first`.
    fn remove(&mut self, first: usize, size: Size);

    /// Sends the frame if its owner has prepared that. It must not wait.
    fn send_if_prepared(&mut self);

    fn clear(&mut self);

    /// The answers of a frame whose owner has gone.
    fn lost() -> Self::Answers;

    /// Whether no caller has to repeat any part of its requests.
    fn are_all_served(answers: &Self::Answers) -> bool;
}

/// The requests to one node that may share frames.
pub(crate) struct Coalescer<F: Frame> {
    /// The largest frame.
    most: Size,
    frames: Mutex<Frames<F>>,
    arrivals: AtomicU64,
}

struct Frames<F: Frame> {
    /// The frames that have not ended, the open one included.
    count: u32,
    /// The open frame, with its size so far.
    open: Option<(Arc<SharedFrame<F>>, Size)>,
    spare: Vec<Arc<SharedFrame<F>>>,
}

struct SharedFrame<F: Frame> {
    home: Weak<Coalescer<F>>,
    state: Mutex<State<F>>,
    /// The answers, and the time at which they arrived.
    answers: OnceLock<(F::Answers, Instant)>,
}

#[derive(Default)]
struct State<F> {
    /// Empty while the owner has it.
    frame: F,
    /// `None` for a caller that has left.
    callers: Vec<Option<Caller>>,
    is_closed: bool,
    owner: Option<Waker>,
}

struct Caller {
    /// The index of its first request in the frame.
    first: usize,
    size: Size,
    waker: Option<Waker>,
    awaited: Option<Arc<Awaited>>,
}

/// The shares that one call waits for together. Only the last answer wakes the call, or a fault.
/// A call that finds an answer must look for all others again before it sleeps.
#[derive(Default)]
pub(crate) struct Awaited {
    unanswered: AtomicU64,
    wakes_at_each: AtomicBool,
}

impl Awaited {
    /// Sets whether each later answer wakes the call, which may no longer need all of them. The
    /// call must then poll for the answers that came without waking it.
    pub(crate) fn wake_at_each(&self, is_on: bool) {
        self.wakes_at_each.store(is_on, Ordering::SeqCst);
    }

    /// Counts an answer, and returns whether it wakes the call.
    fn answered(&self) -> bool {
        self.unanswered.fetch_sub(1, Ordering::SeqCst) == 1
            || self.wakes_at_each.load(Ordering::SeqCst)
    }
}

/// One caller's requests, as they are passed to [`Coalescer::enter`].
pub(crate) struct Entry<'a> {
    pub(crate) size: Size,
    pub(crate) now: Instant,
    /// They go alone while fewer frames than this are in flight.
    pub(crate) alone_max: u32,
    pub(crate) waker: &'a Waker,
    pub(crate) awaited: Option<&'a Arc<Awaited>>,
}

/// How a caller's requests travel.
pub(crate) enum Admission<F: Frame> {
    Alone(InFlight<F>),
    /// The caller that opens a frame also owns it.
    Shared(Share<F>, Option<Owner<F>>),
}

/// Counts a frame until it is dropped.
pub(crate) struct InFlight<F: Frame>(Arc<Coalescer<F>>);

/// A reference to a shared frame. The last one keeps the frame's buffers for another.
struct FrameRef<F: Frame>(Arc<SharedFrame<F>>);

/// A caller's part in a shared frame. Dropping it withdraws requests that have not been sent.
pub(crate) struct Share<F: Frame> {
    frame: FrameRef<F>,
    caller: usize,
    /// The waker that is registered with the frame.
    waker: Waker,
}

/// The handle of the caller that must have a shared frame sent, and read its answer. Dropping it
/// wakes the frame's callers.
pub(crate) struct Owner<F: Frame> {
    frame: FrameRef<F>,
    /// The number of frames that were in flight when this one was opened.
    pub(crate) behind: u32,
    pub(crate) opened: Instant,
    in_flight: Option<InFlight<F>>,
}

impl<F: Frame> Coalescer<F> {
    pub(crate) fn new(most: Size) -> Arc<Self> {
        let frames = Mutex::new(Frames {
            count: 0,
            open: None,
            spare: Vec::new(),
        });
        Arc::new(Self {
            most,
            frames,
            arrivals: AtomicU64::new(0),
        })
    }

    /// The number of callers that have entered so far.
    pub(crate) fn arrivals(&self) -> u64 {
        self.arrivals.load(Ordering::Relaxed)
    }

    /// Admits a caller's requests. Unless they go alone, `append` adds them to a frame.
    #[inline]
    pub(crate) fn enter(
        self: &Arc<Self>,
        entry: &Entry<'_>,
        append: impl FnOnce(&mut F),
    ) -> Admission<F> {
        let size = entry.size;
        let mut frames = lock(&self.frames);
        self.arrivals.fetch_add(1, Ordering::Relaxed);
        let Frames { count, open, spare } = &mut *frames;
        if open.is_none() && *count < entry.alone_max {
            *count += 1;
            return Admission::Alone(InFlight(Arc::clone(self)));
        }
        let full = open.take_if(|(_, used)| (0..4).any(|at| used[at] + size[at] > self.most[at]));
        let mut owner = None;
        let (frame, used) = open.get_or_insert_with(|| {
            let frame = spare.pop().unwrap_or_else(|| self.new_frame());
            owner = Some(Owner {
                frame: FrameRef(Arc::clone(&frame)),
                behind: *count,
                opened: entry.now,
                in_flight: Some(InFlight(Arc::clone(self))),
            });
            *count += 1;
            (frame, [0; 4])
        });
        *used = std::array::from_fn(|at| used[at] + size[at]);
        let frame = Arc::clone(frame);
        let mut state = lock(&frame.state);
        append(&mut state.frame);
        if let Some(awaited) = entry.awaited {
            awaited.unanswered.fetch_add(1, Ordering::SeqCst);
        }
        let last = state.callers.iter().flatten().next_back();
        let first = last.map_or(0, |last| last.first + last.size[0] as usize);
        let caller = state.callers.len();
        state.callers.push(Some(Caller {
            first,
            size,
            waker: Some(entry.waker.clone()),
            awaited: entry.awaited.cloned(),
        }));
        drop((state, frames));
        full.inspect(|(full, _)| full.close());
        let share = Share {
            frame: FrameRef(frame),
            caller,
            waker: entry.waker.clone(),
        };
        Admission::Shared(share, owner)
    }

    fn new_frame(self: &Arc<Self>) -> Arc<SharedFrame<F>> {
        Arc::new(SharedFrame {
            home: Arc::downgrade(self),
            state: Mutex::new(State::default()),
            answers: OnceLock::new(),
        })
    }
}

impl<F: Frame> SharedFrame<F> {
    /// Closes the frame to further callers, and sends it if that is prepared. A woken thread may
    /// take the core, so no lock may be held.
    fn close(&self) {
        let mut state = lock(&self.state);
        if !std::mem::replace(&mut state.is_closed, true) && state.is_wanted() {
            state.frame.send_if_prepared();
        }
        let owner = state.owner.take();
        drop(state);
        owner.into_iter().for_each(Waker::wake);
    }
}

impl<F> State<F> {
    fn is_wanted(&self) -> bool {
        self.callers.iter().any(Option::is_some)
    }
}

impl<F: Frame> Drop for InFlight<F> {
    #[inline]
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

impl<F: Frame> Drop for FrameRef<F> {
    fn drop(&mut self) {
        let Some(frame) = Arc::get_mut(&mut self.0) else {
            return;
        };
        frame.answers.take();
        let mut state = lock(&frame.state);
        state.frame.clear();
        state.callers.clear();
        (state.is_closed, state.owner) = (false, None);
        drop(state);
        if let Some(home) = frame.home.upgrade() {
            let spare = &mut lock(&home.frames).spare;
            if spare.len() < SPARE_FRAMES_MAX {
                spare.push(Arc::clone(&self.0));
            }
        }
    }
}

impl<F: Frame> Share<F> {
    /// Returns the frame's answers, the index of this caller's first one, and when they came.
    pub(crate) fn poll(&mut self, waker: &Waker) -> Poll<(&F::Answers, usize, Instant)> {
        let frame = &*self.frame.0;
        if frame.answers.get().is_none() && self.waker.will_wake(waker) {
            return Poll::Pending;
        }
        let mut state = lock(&frame.state);
        let caller = state.callers[self.caller].as_mut().expect("it waits");
        let Some((answers, at)) = frame.answers.get() else {
            self.waker.clone_from(waker);
            caller.waker = Some(waker.clone());
            return Poll::Pending;
        };
        Poll::Ready((answers, caller.first, *at))
    }
}

impl<F: Frame> Drop for Share<F> {
    fn drop(&mut self) {
        let mut state = lock(&self.frame.0.state);
        let Some(left) = state.callers[self.caller].take() else {
            return;
        };
        if let Some(awaited) = &left.awaited {
            awaited.answered();
        }
        if !state.is_closed {
            state.frame.remove(left.first, left.size);
            let later = state.callers[self.caller..].iter_mut().flatten();
            later.for_each(|caller| caller.first -= left.size[0] as usize);
        }
        let is_abandoned = self.frame.0.answers.get().is_none() && !state.is_wanted();
        let owner = state.owner.take_if(|_| is_abandoned);
        drop(state);
        owner.into_iter().for_each(Waker::wake);
    }
}

impl<F: Frame> Owner<F> {
    /// Lets the owner prepare the frame for [`Frame::send_if_prepared`].
    pub(crate) fn prepare(&self, prepare: impl FnOnce(&mut F)) {
        prepare(&mut lock(&self.frame.0.state).frame);
    }

    /// Whether any caller still waits. `waker` is woken if that changes, or the frame is closed.
    pub(crate) fn is_wanted(&self, waker: &Waker) -> bool {
        let mut state = lock(&self.frame.0.state);
        state.owner = Some(waker.clone());
        state.is_wanted() || {
            drop(state);
            // A caller may join until the frame has stopped admitting.
            self.stop_admitting();
            let mut state = lock(&self.frame.0.state);
            state.is_closed = true;
            state.is_wanted()
        }
    }

    /// Once the frame is closed or due, exchanges it for the empty `frame` and returns true.
    pub(crate) fn take(&self, is_due: bool, frame: &mut F) -> bool {
        if is_due {
            self.stop_admitting();
        }
        let mut state = lock(&self.frame.0.state);
        state.is_closed |= is_due;
        if state.is_closed {
            std::mem::swap(&mut state.frame, frame);
        }
        state.is_closed
    }

    /// The number of the frame's callers, if no other frame is under way.
    pub(crate) fn sole_callers(&self) -> Option<u32> {
        let is_sole = lock(&self.in_flight.as_ref()?.0.frames).count == 1;
        is_sole.then(|| lock(&self.frame.0.state).callers.len() as u32)
    }

    /// Stores the answers, and takes the frame back for its buffers.
    pub(crate) fn deliver(&self, answers: F::Answers, now: Instant, frame: &mut F) {
        std::mem::swap(&mut lock(&self.frame.0.state).frame, frame);
        self.frame.0.answers.get_or_init(|| (answers, now));
    }

    fn stop_admitting(&self) {
        if let Some(InFlight(coalescer)) = &self.in_flight {
            (lock(&coalescer.frames).open).take_if(|(open, _)| Arc::ptr_eq(open, &self.frame.0));
        }
    }
}

impl<F: Frame> Drop for Owner<F> {
    fn drop(&mut self) {
        let frame = &*self.frame.0;
        let (answers, _) = frame.answers.get_or_init(|| {
            self.take(true, &mut F::default());
            (F::lost(), self.opened)
        });
        // The next frame is sent before these callers run.
        self.in_flight = None;
        let mut is_served = None;
        for at in 0.. {
            let mut state = lock(&frame.state);
            let Some(caller) = state.callers.get_mut(at) else {
                return;
            };
            let Some(caller) = caller else { continue };
            let is_due = caller.awaited.take().is_none_or(|own| own.answered());
            let waker = caller.waker.take();
            drop(state);
            if is_due || !*is_served.get_or_insert_with(|| F::are_all_served(answers)) {
                waker.into_iter().for_each(Waker::wake);
            }
        }
    }
}
