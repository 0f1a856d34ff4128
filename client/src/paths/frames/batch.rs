//! Joins the frames of several tables that go to one node into batch frames.
//!
//! [`together`] polls some calls for the first time. A pull or push frame that they make during
//! that poll enters a batch instead of being sent. Later frames, such as retries, go alone.

use std::cell::RefCell;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Instant;

use futures::future::{join_all, maybe_done};
use mneme_net::Body;
use mneme_proto::batch;
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_ITEMS_MAX;
use tokio::sync::oneshot;
use tracing::Instrument;

use super::links::NodeLink;
use super::{Exchanged, Outgoing, classify_body, exchange};
use crate::error::NodeFault;
use crate::limits::BATCH_BYTES;
use crate::options::PathChoice;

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

/// A frame on its way to a node, alone or in a batch.
pub(crate) struct Sending {
    to: Arc<NodeLink>,
    path: PathChoice,
    frame: Outgoing,
    deadline: Instant,
    /// The outcome in the batch. It is `None` if the frame has to go alone after all.
    batched: Option<oneshot::Receiver<Option<Exchanged>>>,
}

impl Sending {
    /// Puts the frame into a batch if this is called within [`together`].
    pub(crate) fn new(
        to: Arc<NodeLink>,
        path: PathChoice,
        frame: Outgoing,
        deadline: Instant,
    ) -> Self {
        let mut sending = Self {
            to,
            path,
            frame,
            deadline,
            batched: None,
        };
        let entered = OPEN.try_with(|open| sending.enter(&mut open.borrow_mut()));
        sending.batched = entered.ok().flatten();
        sending
    }

    fn enter(&self, open: &mut Vec<FrameBatch>) -> Option<oneshot::Receiver<Option<Exchanged>>> {
        // A frame over RDMA has too small a fixed cost to be worth a batch.
        if self.frame.bytes > BATCH_BYTES / 2 || self.to.may_take_rdma(self.path) {
            return None;
        }
        let is_own =
            |batch: &FrameBatch| Arc::ptr_eq(&batch.to, &self.to) && batch.path == self.path;
        let mut found = open.iter().position(is_own).map(|at| open.swap_remove(at));
        if let Some(full) = found.take_if(|batch| !batch.accepts(&self.frame)) {
            full.send();
        }
        let mut batch = found.unwrap_or_else(|| FrameBatch {
            to: Arc::clone(&self.to),
            path: self.path,
            deadline: self.deadline,
            bytes: 0,
            frames: Vec::new(),
        });
        let (sender, receiver) = oneshot::channel();
        batch.deadline = batch.deadline.min(self.deadline);
        batch.bytes += self.frame.bytes;
        batch.frames.push((self.frame.clone(), sender));
        open.push(batch);
        Some(receiver)
    }

    /// Waits for the frame's answer, as [`exchange`] does.
    pub(crate) async fn outcome(self) -> Exchanged {
        if let Some(batched) = self.batched {
            match batched.await {
                Ok(Some(exchanged)) => return exchanged,
                Ok(None) => {}
                Err(_) => {
                    return Exchanged::InDoubt(NodeFault::Lost("the client has ended".into()));
                }
            }
        }
        exchange(&self.to, self.path, self.frame, self.deadline).await
    }
}

struct FrameBatch {
    to: Arc<NodeLink>,
    path: PathChoice,
    /// The earliest deadline of its frames.
    deadline: Instant,
    bytes: u64,
    frames: Vec<(Outgoing, oneshot::Sender<Option<Exchanged>>)>,
}

impl FrameBatch {
    fn accepts(&self, frame: &Outgoing) -> bool {
        self.bytes + frame.bytes <= BATCH_BYTES && self.frames.len() < BATCH_ITEMS_MAX as usize
    }

    /// Sends the batch from a task of its own, so that no frame depends on another's caller.
    fn send(self) {
        let (frames, callers): (Vec<_>, Vec<_>) = self.frames.into_iter().unzip();
        if frames.len() == 1 {
            return callers
                .into_iter()
                .for_each(|caller| drop(caller.send(None)));
        }
        let wanted: Vec<FrameKind> = frames.iter().map(|frame| frame.want).collect();
        let joined = Outgoing {
            kind: FrameKind::Batch,
            want: FrameKind::Batch,
            reads_disk: frames.iter().any(|frame| frame.reads_disk),
            rows: frames.iter().map(|frame| frame.rows).sum(),
            bytes: self.bytes,
            body: batch::encode(frames.into_iter().map(|f| Some((f.kind, f.body))).collect()),
        };
        let to = Arc::clone(&self.to);
        let path = self.path;
        let deadline = self.deadline;
        let task = async move {
            let outcomes = split(exchange(&to, path, joined, deadline).await, &wanted);
            for (caller, outcome) in callers.into_iter().zip(outcomes) {
                // The caller may have gone.
                drop(caller.send(outcome));
            }
        };
        self.to.background().spawn(task.in_current_span());
    }
}

/// Splits a batch's answer into one outcome per frame. `None` means that the frame must be resent
/// alone, as when a node of an earlier release refuses the whole batch.
fn split(exchanged: Exchanged, wanted: &[FrameKind]) -> Vec<Option<Exchanged>> {
    let all = |outcome: &dyn Fn() -> Option<Exchanged>| wanted.iter().map(|_| outcome()).collect();
    let fault = match exchanged {
        Exchanged::Answered(body) => match answers(body, wanted) {
            Ok(answers) => return answers,
            Err(why) => NodeFault::Malformed(why),
        },
        Exchanged::Refused(_) => return all(&|| None),
        Exchanged::NotSent(fault) => return all(&|| Some(Exchanged::NotSent(fault.clone()))),
        Exchanged::InDoubt(fault) => fault,
    };
    all(&|| Some(Exchanged::InDoubt(fault.clone())))
}

fn answers(body: Body, wanted: &[FrameKind]) -> Result<Vec<Option<Exchanged>>, String> {
    let body = body.into_contiguous();
    let items = batch::parse(&body).map_err(|error| error.to_string())?;
    if items.len() != wanted.len() {
        return Err("it answered another number of requests than the batch has".into());
    }
    let answer = |(item, want): (batch::Item<&[u8]>, &FrameKind)| match item {
        Some((kind, own)) => classify_body(kind, body.slice_ref(own).into(), *want),
        None => Exchanged::InDoubt(NodeFault::Lost("the node does not know the outcome".into())),
    };
    Ok(items
        .into_iter()
        .zip(wanted)
        .map(answer)
        .map(Some)
        .collect())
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
