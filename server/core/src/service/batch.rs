//! Answers a batch frame. Each of its pulls and pushes is checked and answered as if it had come
//! alone, and they run concurrently. Most batches of pulls are answered before, by `pulls`.

use std::cell::Cell;

use futures::future::join_all;
use mneme_proto::batch::{self, Item};
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::{BATCH_PULLED_BYTES_MAX, SUMMED_BYTES_MAX};
use mneme_proto::refusal::Refusal;

use super::{Answer, Answered, RequestContext, Service, malformed};

impl Service {
    pub(super) async fn batch(&self, context: &RequestContext<'_>, body: &[u8]) -> Answered {
        let requests = batch::parse(body).map_err(malformed)?;
        let used = Used::default();
        let answer = async |request: Item<&[u8]>| {
            let answered = match request {
                Some((FrameKind::Pull, body)) => {
                    self.pull(context, body, Some(&used)).await.map(Some)
                }
                Some((FrameKind::Push, body)) => self.push(context, body, Some(&used)).await,
                _ => Err(Refusal::malformed("a batch holds only pulls and pushes")),
            };
            let answer = answered.unwrap_or_else(|refusal| Some(self.refuse(&refusal)));
            answer.map(|answer| (answer.kind, answer.body))
        };
        let answers = join_all(requests.into_iter().map(answer)).await;
        Ok(Answer::new(FrameKind::Batch, batch::encode(answers)))
    }
}

/// What the requests of a batch have taken of the limits that they share (I-12).
#[derive(Default)]
pub(super) struct Used {
    pulled: Cell<usize>,
    added: Cell<usize>,
}

impl Used {
    /// Counts the size of a pull's answer.
    pub(super) fn pull(&self, bytes: usize) -> Result<(), Refusal> {
        let what = "bytes of the answer to a batch";
        take(&self.pulled, bytes, BATCH_PULLED_BYTES_MAX, what)
    }

    /// Counts the size of the rows that a request adds up.
    pub(super) fn add_up(&self, bytes: usize) -> Result<(), Refusal> {
        let what = "bytes that a batch adds up";
        take(&self.added, bytes, SUMMED_BYTES_MAX, what)
    }
}

fn take(used: &Cell<usize>, bytes: usize, limit: usize, what: &str) -> Result<(), Refusal> {
    if bytes > limit - used.get() {
        return Err(Refusal::Limit {
            what: what.into(),
            asked: bytes as u64,
            used: used.get() as u64,
            limit: limit as u64,
        });
    }
    used.set(used.get() + bytes);
    Ok(())
}
