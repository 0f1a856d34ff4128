//! Simulated threads. Each is a future that runs blocking code on a stack of its own, and leaves
//! that stack whenever the code waits.

use std::cell::{Cell, RefCell};
use std::pin::Pin;
use std::ptr::NonNull;
use std::task::{Context, Poll, Waker};

use corosensei::stack::DefaultStack;
use corosensei::{Coroutine, CoroutineResult, Yielder};

const STACK_BYTES: usize = 2 << 20;

thread_local! {
    /// The yielder that suspends the running simulated thread, if there is one.
    static RUNNING: Cell<Option<NonNull<Yielder<(), ()>>>> = const { Cell::new(None) };
    /// The waker of that thread's task.
    static WAKER: RefCell<Waker> = RefCell::new(Waker::noop().clone());
    static SPARE_STACKS: RefCell<Vec<DefaultStack>> = const { RefCell::new(Vec::new()) };
}

/// A simulated thread. Dropping it unwinds its stack.
pub struct Thread(Option<Coroutine<(), (), (), DefaultStack>>);

impl Thread {
    pub fn new(work: Box<dyn FnOnce()>) -> Self {
        let stack = SPARE_STACKS.with_borrow_mut(Vec::pop);
        let stack = stack.unwrap_or_else(|| DefaultStack::new(STACK_BYTES).expect("a stack"));
        Self(Some(Coroutine::with_stack(stack, |yielder, ()| {
            let _ends = Ends;
            RUNNING.set(Some(NonNull::from(yielder)));
            work();
        })))
    }
}

/// Clears [`RUNNING`] when a thread ends, also by a panic.
struct Ends;

impl Drop for Ends {
    fn drop(&mut self) {
        RUNNING.set(None);
    }
}

impl Future for Thread {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<()> {
        WAKER.set(task.waker().clone());
        let mut thread = self.0.take().expect("it has not ended");
        if let CoroutineResult::Yield(()) = thread.resume(()) {
            self.0 = Some(thread);
            return Poll::Pending;
        }
        SPARE_STACKS.with_borrow_mut(|spare| spare.push(thread.into_stack()));
        Poll::Ready(())
    }
}

/// Whether the caller runs in a simulated thread.
pub fn is_in_thread() -> bool {
    RUNNING.get().is_some()
}

/// Suspends the calling thread until `poll` is ready.
pub fn block(poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>) {
    while poll(&mut Context::from_waker(&WAKER.with_borrow(Waker::clone))).is_pending() {
        let yielder = RUNNING.take().expect("only a thread may block");
        // SAFETY: `RUNNING` is set only while its thread runs, so this is the caller's own yielder,
        // which lives at the bottom of this stack.
        unsafe { yielder.as_ref() }.suspend(());
        RUNNING.set(Some(yielder));
    }
}
