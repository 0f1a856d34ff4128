//! Joins the frames of several tables that go to one node into batch frames.
//!
//! [`together`] polls some calls for the first time. A pull or push frame that they make during
//! that poll enters a batch instead of being sent. Later frames, such as retries, go alone.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;

use bytes::Bytes;
use futures::future::{join_all, maybe_done};
use mneme_net::background::boxed_from;
use mneme_proto::batch;
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_ITEMS_MAX;
use tokio::sync::oneshot;
use tokio::time::timeout_at;
use tracing::Instrument;

use super::exchange::Exchange;
use super::message::{Answers, Exchanged, Outgoing, Reply};
use crate::error::NodeFault;
use crate::limits::{BATCH_BYTES, TIMER_STEP};

tokio::task_local! {
    /// The batches that are being filled, one for each node and path.
    static OPEN: RefCell<Vec<FrameBatch>>;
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
            OPEN.with(RefCell::take)
                .into_iter()
                .for_each(FrameBatch::send);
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

/// A frame on its way to a node, alone or in a batch.
pub(crate) struct Sending {
    exchange: Exchange,
    /// The outcome in the batch. It is `None` if the frame has to go alone after all.
    batched: Option<oneshot::Receiver<Option<Exchanged>>>,
}

impl Sending {
    /// Puts the frame into a batch if this is called within [`together`].
    pub(crate) fn new(exchange: Exchange) -> Self {
        let Exchange { to, path, send, .. } = &exchange;
        let enter = |open: &RefCell<Vec<FrameBatch>>| {
            let open = &mut *open.borrow_mut();
            let is_own = |own: &Exchange| Arc::ptr_eq(&own.to, to) && own.path == *path;
            let found = open.iter().position(|batch| is_own(&batch.frames[0].0));
            let mut batch = found.map(|at| open.swap_remove(at)).unwrap_or_default();
            if batch.bytes + send.bytes > BATCH_BYTES
                || batch.frames.len() == BATCH_ITEMS_MAX as usize
            {
                std::mem::take(&mut batch).send();
            }
            let (sender, receiver) = oneshot::channel();
            batch.bytes += send.bytes;
            batch.frames.push((exchange.clone(), sender));
            open.push(batch);
            receiver
        };
        // A frame over RDMA has too small a fixed cost to be worth a batch.
        let fits = send.kind != FrameKind::Batch && send.bytes <= BATCH_BYTES / 2;
        let batched = (fits && is_joining() && !to.may_take_rdma(*path)).then(|| OPEN.with(enter));
        Self { exchange, batched }
    }

    /// Waits for the frame's answer, as [`Exchange::run`] does.
    pub(crate) async fn outcome(self) -> Exchanged {
        // The batch's own timeout tells more, so it comes first if it is due at about this time.
        let until = self.exchange.deadline + TIMER_STEP;
        let batched = match self.batched {
            Some(batched) => timeout_at(until.into(), batched).await,
            None => Ok(Ok(None)),
        };
        match batched {
            Ok(Ok(Some(exchanged))) => exchanged,
            Ok(Ok(None)) => self.exchange.run().await,
            Ok(Err(_)) => Exchanged::InDoubt(NodeFault::Lost("the client has ended".into())),
            Err(_) => Exchanged::InDoubt(NodeFault::Deadline("the answer")),
        }
    }
}

/// Frames for one node and path.
#[derive(Default)]
struct FrameBatch {
    bytes: u64,
    frames: Vec<(Exchange, oneshot::Sender<Option<Exchanged>>)>,
}

impl FrameBatch {
    /// Sends the batch from a task of its own, so that no frame depends on another's caller.
    fn send(mut self) {
        if self.frames.len() == 1 {
            return drop(self.frames.remove(0).1.send(None));
        }
        let item = |(own, _): &(Exchange, _)| Some((own.send.kind, own.send.body.clone()));
        let body = batch::encode(self.frames.iter().map(item).collect());
        let mut joined = self.frames[0].0.clone();
        joined.send = Outgoing::new(FrameKind::Batch, body, 0, self.bytes);
        for (own, _) in &self.frames {
            joined.send.rows += own.send.rows;
            joined.send.reads_disk |= own.send.reads_disk;
            joined.deadline = joined.deadline.max(own.deadline);
        }
        let quic = Arc::clone(&joined.to.quic);
        let task = async move {
            let answers = Answers::new(boxed_from(|| joined.run()).await, self.frames.len());
            for (at, (own, caller)) in self.frames.into_iter().enumerate() {
                // The caller may have gone.
                drop(caller.send(match answers.get(at, own.send.kind) {
                    Reply::Item(rows) => {
                        Some(Exchanged::Answered(Bytes::copy_from_slice(rows).into()))
                    }
                    Reply::Frame(exchanged) => Some(exchanged),
                    Reply::Unanswered => None,
                }));
            }
        };
        quic.background().spawn(task.in_current_span());
    }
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
