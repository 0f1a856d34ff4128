//! Answers a batch frame. Each of its pulls and pushes is checked and answered as if it had come
//! alone, and they run concurrently. Most batches of pulls are answered before, by `pulls`.

use std::cell::Cell;

use futures::future::join_all;
use mneme_proto::batch::{self, Item};
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_PULLED_BYTES_MAX;
use mneme_proto::refusal::Refusal;

use super::{Answer, Answered, RequestContext, Service, malformed};
use crate::engine::Sent;

impl Service {
    pub(super) async fn batch(&self, context: &RequestContext<'_>, body: &[u8]) -> Answered {
        let requests = batch::parse(body).map_err(malformed)?;
        let bytes_left = Cell::new(BATCH_PULLED_BYTES_MAX);
        let answer = async |request: Item<&[u8]>| {
            let answered = match request {
                Some((FrameKind::Pull, body)) => {
                    self.pull(context, body, Some(&bytes_left)).await.map(Some)
                }
                Some((FrameKind::Push, body)) => self.push(context, body, Sent::InBatch).await,
                _ => Err(Refusal::malformed("a batch holds only pulls and pushes")),
            };
            let answer = answered.unwrap_or_else(|refusal| Some(self.refuse(&refusal)));
            answer.map(|answer| (answer.kind, answer.body))
        };
        let answers = join_all(requests.into_iter().map(answer)).await;
        Ok(Answer::new(FrameKind::Batch, batch::encode(answers)))
    }
}

/// Deducts one pull's answer size from its batch's remaining byte budget (I-12).
pub(super) fn reserve(bytes_left: &Cell<usize>, bytes: usize) -> Result<(), Refusal> {
    let left = bytes_left
        .get()
        .checked_sub(bytes)
        .ok_or_else(|| Refusal::Limit {
            what: "bytes of the answer to a batch".into(),
            asked: bytes as u64,
            used: (BATCH_PULLED_BYTES_MAX - bytes_left.get()) as u64,
            limit: BATCH_PULLED_BYTES_MAX as u64,
        })?;
    bytes_left.set(left);
    Ok(())
}
