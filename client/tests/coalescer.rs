//! Shared frames under loom: in every interleaving, each caller gets its own answer, no request is
//! sent twice, and no wake-up is lost. The models have no timer that could hide a lost one.

#[expect(dead_code, reason = "the models do not use its statistics")]
#[path = "../src/paths/frames/coalescer.rs"]
mod coalescer;

use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Poll, Wake, Waker};
use std::time::Instant;

use coalescer::{Admission, Awaited, Coalescer, Entry, Frame, Owner, Share, Size};

mod sync {
    pub(crate) use loom::sync::Mutex;
    pub(crate) use loom::sync::atomic::{AtomicBool, AtomicU64};

    pub(crate) const SPARE_FRAMES_MAX: usize = 1;

    pub(crate) fn lock<T>(mutex: &Mutex<T>) -> loom::sync::MutexGuard<'_, T> {
        mutex.lock().expect("no thread panics")
    }
}

static NOW: LazyLock<Instant> = LazyLock::new(Instant::now);

/// A request is a number, and its answer is the same number. 0 stands for a refusal.
#[derive(Default)]
struct Numbers {
    requests: Vec<u32>,
    sends: u32,
}

impl Frame for Numbers {
    type Answers = Option<Vec<u32>>;

    fn remove(&mut self, first: usize, _: Size) {
        assert_eq!(self.sends, 0, "a request was withdrawn after it was sent");
        self.requests.remove(first);
    }

    fn send_if_prepared(&mut self) {
        self.sends += 1;
    }

    fn clear(&mut self) {
        *self = Self::default();
    }

    fn lost() -> Self::Answers {
        None
    }

    fn are_all_served(answers: &Self::Answers) -> bool {
        answers.as_ref().is_some_and(|own| !own.contains(&0))
    }
}

#[derive(Default)]
struct Thread {
    wakes: AtomicU32,
    is_woken: sync::Mutex<bool>,
    changed: loom::sync::Condvar,
}

impl Wake for Thread {
    fn wake(self: Arc<Self>) {
        self.wakes.fetch_add(1, Ordering::Relaxed);
        *sync::lock(&self.is_woken) = true;
        self.changed.notify_one();
    }
}

struct Caller {
    thread: Arc<Thread>,
    waker: Waker,
    awaited: Option<Arc<Awaited>>,
}

impl Caller {
    fn new(awaited: Option<Arc<Awaited>>) -> Self {
        let thread = Arc::<Thread>::default();
        Self {
            waker: Arc::clone(&thread).into(),
            thread,
            awaited,
        }
    }

    fn enter(&self, node: &Node, number: u32, alone_max: u32) -> Admission<Numbers> {
        let entry = Entry {
            size: [1; 4],
            now: *NOW,
            alone_max,
            waker: &self.waker,
            awaited: self.awaited.as_ref(),
        };
        node.enter(&entry, |frame| frame.requests.push(number))
    }

    fn open(&self, node: &Node, number: u32) -> (Share<Numbers>, Owner<Numbers>) {
        match self.enter(node, number, 0) {
            Admission::Shared(share, Some(owner)) => (share, owner),
            _ => panic!("the first caller opens a frame"),
        }
    }

    fn park(&self) {
        let mut is_woken = sync::lock(&self.thread.is_woken);
        while !std::mem::take(&mut *is_woken) {
            is_woken = self
                .thread
                .changed
                .wait(is_woken)
                .expect("no thread panics");
        }
    }

    fn answer(&self, share: &mut Share<Numbers>) -> Poll<Option<u32>> {
        (share.poll(&self.waker)).map(|(answers, at, _)| answers.as_ref().map(|own| own[at]))
    }

    /// Sends a frame once another caller has closed it, unless all its callers leave.
    fn own(&self, owner: Owner<Numbers>) {
        let mut frame = Numbers::default();
        while owner.is_wanted(&self.waker) {
            if owner.take(false, &mut frame) {
                assert!(frame.sends <= 1);
                return owner.deliver(Some(frame.requests.clone()), *NOW, &mut frame);
            }
            self.park();
        }
    }

    /// A whole pull. A caller that `leaves` does so before it has an answer.
    fn pull(&self, node: &Node, number: u32, leaves: bool) {
        let Admission::Shared(share, owner) = self.enter(node, number, 1) else {
            return;
        };
        let share = (!leaves).then_some(share);
        owner.into_iter().for_each(|owner| self.own(owner));
        let Some(mut share) = share else { return };
        while self.answer(&mut share).is_pending() {
            self.park();
        }
        assert_eq!(self.answer(&mut share), Poll::Ready(Some(number)));
    }
}

type Node = Arc<Coalescer<Numbers>>;

fn model(test: impl Fn() + Send + Sync + 'static) {
    let mut builder = loom::model::Builder::new();
    builder.preemption_bound.get_or_insert(2);
    builder.check(test);
}

/// Two callers come while a frame ends, and then the first thread calls again.
fn three_callers(frame_max: u64, second_leaves: bool) {
    model(move || {
        let node = Coalescer::new([frame_max; 4]);
        let first = Caller::new(None);
        let in_flight = first.enter(&node, 1, 1);
        let others = [(2, second_leaves), (3, false)].map(|(number, leaves)| {
            let node = Arc::clone(&node);
            loom::thread::spawn(move || Caller::new(None).pull(&node, number, leaves))
        });
        drop(in_flight);
        first.pull(&node, 4, false);
        for other in others {
            other.join().expect("it has its answer");
        }
        assert!(matches!(first.enter(&node, 5, 1), Admission::Alone(_)));
    });
}

#[test]
fn each_caller_gets_its_own_answer() {
    three_callers(8, false);
}

#[test]
fn a_full_frame_is_sent_by_the_caller_that_does_not_fit() {
    three_callers(1, false);
}

#[test]
fn a_caller_that_leaves_disturbs_nobody() {
    three_callers(8, true);
}

fn end(owner: Owner<Numbers>, answer: Option<u32>) {
    let mut frame = Numbers::default();
    assert!(owner.take(true, &mut frame));
    if let Some(answer) = answer {
        owner.deliver(Some(vec![answer]), *NOW, &mut frame);
    }
}

/// A call with a share at each of so many nodes.
fn call(nodes: usize) -> (Caller, Vec<Share<Numbers>>, Vec<Owner<Numbers>>) {
    let caller = Caller::new(Some(Arc::default()));
    let open = |_| caller.open(&Coalescer::new([8; 4]), 7);
    let (shares, owners) = (0..nodes).map(open).unzip();
    (caller, shares, owners)
}

#[test]
fn a_call_at_two_nodes_gets_both_answers() {
    model(|| {
        let (caller, mut shares, owners) = call(2);
        let spawn = |owner| loom::thread::spawn(move || end(owner, Some(7)));
        let threads = Vec::from_iter(owners.into_iter().map(spawn));
        while !shares.is_empty() {
            let before = shares.len();
            shares.retain_mut(|share| caller.answer(share).is_pending());
            if shares.len() == before {
                caller.park();
            }
        }
        for thread in threads {
            thread.join().expect("it has answered");
        }
    });
}

#[test]
fn a_call_is_woken_by_its_last_answer_or_by_a_fault() {
    let wakes = |answers: [Option<u32>; 3], left: usize, wakes_at_each| {
        let (caller, mut shares, owners) = call(3);
        shares.truncate(3 - left);
        (caller.awaited.iter()).for_each(|own| own.wake_at_each(wakes_at_each));
        let each = owners.into_iter().zip(answers).map(|(owner, answer)| {
            end(owner, answer);
            caller.thread.wakes.load(Ordering::Relaxed)
        });
        Vec::from_iter(each)
    };
    model(move || {
        const ROWS: Option<u32> = Some(7);
        assert_eq!(wakes([ROWS; 3], 0, false), [0, 0, 1]);
        assert_eq!(wakes([None, ROWS, ROWS], 0, false), [1, 1, 2]);
        assert_eq!(wakes([Some(0), ROWS, ROWS], 0, false), [1, 1, 2]);
        assert_eq!(wakes([ROWS; 3], 1, false), [0, 1, 1]);
        assert_eq!(wakes([ROWS; 3], 0, true), [1, 2, 3]);
    });
}

#[test]
fn nobody_joins_a_frame_that_its_owner_has_given_up() {
    model(|| {
        let (node, caller) = (Coalescer::new([8; 4]), Caller::new(None));
        let (share, owner) = caller.open(&node, 1);
        drop(share);
        assert!(!owner.is_wanted(&caller.waker));
        caller.open(&node, 2);
    });
}
