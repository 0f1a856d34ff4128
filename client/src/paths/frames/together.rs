//! Lets the calls of one caller share frames.
//!
//! [`together`] polls some calls for the first time. The pulls and pushes that they send during
//! that poll enter a private [`Coalescer`] for their node, whose frames leave when the poll ends.
//! Later requests, such as retries, go alone.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use futures::future::{join_all, maybe_done};
use mneme_host::clock;
use mneme_proto::limits::BATCH_ITEMS_MAX;

use super::coalescer::{Admission, Coalescer, Entry, Share};
use super::flight::{SharedFlight, Target};
use super::links::NodeLink;
use super::requests::Requests;
use crate::limits::BATCH_BYTES;
use crate::options::PathChoice;

tokio::task_local! {
    /// The frames that have been opened during the first poll, with their coalescers.
    static OPEN: RefCell<Vec<(SharedFlight, Arc<Coalescer<Requests>>)>>;
}

/// Runs pulls and pushes concurrently, and lets them share frames. They are first polled in their
/// order. It is for bindings; programs call `pull_many` and `push_many` of their client.
#[doc(hidden)]
pub async fn together<F: Future>(calls: impl IntoIterator<Item = F>) -> Vec<F::Output> {
    let mut all: Vec<_> = calls.into_iter().map(maybe_done).map(Box::pin).collect();
    // With many calls, `join_all` may yield before it has polled each. A later push could then
    // overtake the rest.
    poll_fn(|cx| {
        OPEN.sync_scope(RefCell::default(), || {
            for call in &mut all {
                let _ = call.as_mut().poll(cx);
            }
            for (frame, _) in OPEN.with(RefCell::take) {
                frame.spawn();
            }
        });
        Poll::Ready(())
    })
    .await;
    join_all(&mut all).await;
    all.iter_mut()
        .map(|call| call.as_mut().take_output().expect("the call has ended"))
        .collect()
}

/// Whether this is the first poll of [`together`].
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
        let goes = |target: &Target| Arc::ptr_eq(&target.to, to) && target.path == path;
        let known = open.iter().find(|(frame, _)| goes(&frame.target));
        // All requests are one caller's, so its frames may be larger.
        let private = || Coalescer::new([BATCH_ITEMS_MAX.into(), u64::MAX, BATCH_BYTES, u64::MAX]);
        let coalescer = known.map_or_else(private, |own| own.1.clone());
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
            open.push((frame, coalescer));
        }
        share
    })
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
