//! Lets the calls of one caller share frames.
//!
//! [`together`] polls some calls for the first time. The pulls and pushes that they send during
//! that poll enter a private [`Coalescer`] for their node, whose frames leave when the poll ends.
//! Later requests, such as retries, go alone. A frame's task also hands the answers to its pushes,
//! which need tasks of their own only if it is late.

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::{join_all, maybe_done};
use mneme_host::clock;
use mneme_proto::limits::BATCH_ITEMS_MAX;
use tokio::time::timeout_at;

use super::coalescer::{Admission, Coalescer, Entry, Share};
use super::flight::{SharedFlight, Target};
use super::links::NodeLink;
use super::requests::Requests;
use crate::limits::{BATCH_BYTES, JOINED_WAIT};
use crate::options::PathChoice;

tokio::task_local! {
    /// The frames that have been opened during the first poll.
    static OPEN: RefCell<Vec<Open>>;
}

/// A frame of one caller.
struct Open {
    frame: SharedFlight,
    coalescer: Arc<Coalescer<Requests>>,
    /// The callbacks to run when the frame is answered, or at `late_at`.
    waiting: Vec<Box<dyn FnOnce() + Send>>,
    late_at: Instant,
}

impl Open {
    fn goes(&self, to: &Arc<NodeLink>, path: PathChoice) -> bool {
        Arc::ptr_eq(&self.frame.target.to, to) && self.frame.target.path == path
    }

    fn spawn(self) {
        if self.waiting.is_empty() {
            return self.frame.spawn();
        }
        let quic = Arc::clone(&self.frame.target.to.quic);
        quic.background().spawn(async move {
            let mut running = pin!(self.frame.run());
            let is_late = timeout_at(self.late_at.into(), &mut running).await.is_err();
            self.waiting.into_iter().for_each(|then| then());
            if is_late {
                running.await;
            }
        });
    }
}

/// Runs pulls and pushes concurrently, and lets them share frames. They are first polled in their
/// order. It is for bindings; programs call `pull_many` and `push_many` of their client.
#[doc(hidden)]
pub async fn together<F: Future>(calls: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut all: Vec<_> = calls.into_iter().map(maybe_done).map(Box::pin).collect();
    // With many calls, `join_all` may yield before it has polled each. A later push could then
    // overtake the rest.
    poll_fn(|cx| {
        joining(&mut || all.iter_mut().for_each(|call| _ = call.as_mut().poll(cx)));
        Poll::Ready(())
    })
    .await;
    join_all(&mut all).await;
    all.iter_mut()
        .map(|call| call.as_mut().take_output().expect("the call has ended"))
        .collect()
}

/// Lets requests share frames in every poll of `calls`. That is for calls of several steps, whose
/// answers come in one frame.
pub(crate) async fn in_steps<F: Future>(calls: F) -> F::Output {
    let mut calls = pin!(calls);
    poll_fn(|cx| {
        let mut polled = Poll::Pending;
        joining(&mut || polled = calls.as_mut().poll(cx));
        polled
    })
    .await
}

fn joining(poll: &mut dyn FnMut()) {
    OPEN.sync_scope(RefCell::default(), || {
        poll();
        OPEN.with(RefCell::take).into_iter().for_each(Open::spawn);
    });
}

/// Whether this is the first poll of [`together`], or any of [`in_steps`].
pub(crate) fn is_joining() -> bool {
    OPEN.try_with(|_| ()).is_ok()
}

/// Whether requests with this many bytes of rows are to [`join`] a frame. A frame over RDMA has too
/// small a fixed cost for that.
pub(crate) fn may_join(to: &NodeLink, path: PathChoice, bytes: u64) -> bool {
    bytes <= BATCH_BYTES / 2 && is_joining() && !to.may_take_rdma(path)
}

/// Puts requests into the caller's frame for their node. [`may_join`] must allow it.
pub(crate) fn join(
    to: &Arc<NodeLink>,
    path: PathChoice,
    requests: &Requests,
    waker: &Waker,
) -> Share<Requests> {
    OPEN.with(|open| {
        let open = &mut *open.borrow_mut();
        let known = open.iter().find(|own| own.goes(to, path));
        // All requests are one caller's, so its frames may be larger.
        let private = || Coalescer::new([BATCH_ITEMS_MAX.into(), u64::MAX, BATCH_BYTES, u64::MAX]);
        let coalescer = known.map_or_else(private, |own| own.coalescer.clone());
        let entry = Entry {
            size: requests.size(),
            now: clock::now(),
            alone_max: 0,
            waker,
            awaited: None,
        };
        let Admission::Shared(share, owner) = coalescer.enter(&entry, |own| own.append(requests))
        else {
            unreachable!("no request may go alone");
        };
        if let Some(owner) = owner {
            let to = Arc::clone(to);
            let frame = SharedFlight::new(Target { to, path }, owner, [Duration::ZERO; 2]);
            open.push(Open {
                frame,
                coalescer,
                waiting: Vec::new(),
                late_at: entry.now + JOINED_WAIT,
            });
        }
        share
    })
}

/// Calls `then` once the frame that was last joined for `target` is answered or late, and at
/// `deadline` at the latest.
pub(crate) fn after_frame(target: &Target, deadline: Instant, then: Box<dyn FnOnce() + Send>) {
    OPEN.with(|open| {
        let open = &mut *open.borrow_mut();
        let own = open
            .iter_mut()
            .rfind(|own| own.goes(&target.to, target.path));
        let own = own.expect("a frame was joined");
        own.late_at = own.late_at.min(deadline);
        own.waiting.push(then);
    });
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn the_first_poll_reaches_every_call_in_order() {
        let begun = &RefCell::new(Vec::new());
        let calls = (0..100_u32).map(|call| async move {
            begun.borrow_mut().push(call);
            // The call is woken during its poll, as by an answer on another thread.
            poll_fn(|cx| {
                cx.waker().wake_by_ref();
                Poll::<()>::Pending
            })
            .await;
        });
        assert!(together(calls).now_or_never().is_none());
        assert_eq!(begun.take(), (0..100).collect::<Vec<u32>>());
    }
}
