//! Answers a batch frame. Each of its pulls and pushes is checked and answered as if it had come
//! alone, and they run concurrently. A batch of plain reads from memory is answered in one pass and
//! one buffer, so that a further table costs little more than its rows.

use std::cell::Cell;

use futures::future::join_all;
use mneme_proto::batch::{self, Item};
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::BATCH_PULLED_BYTES_MAX;
use mneme_proto::refusal::Refusal;

use super::{Answer, Answered, RequestContext, Service, malformed};
use crate::engine::Sent;
use crate::engine::plain_reads::{PlainRead, plain_reads};
use crate::limits::{GATHER_COST_PART, GATHER_PIECE_BYTES};

impl Service {
    pub(super) async fn batch(&self, context: &RequestContext<'_>, body: &[u8]) -> Answered {
        let requests = batch::parse(body).map_err(malformed)?;
        // A client that names its deadline also sends a pull again that was left unanswered.
        if context.caller.arrival.useful_for.is_some() {
            let tables = self.engine.tables.snapshot();
            if let Some(reads) = plain_reads(
                &tables,
                &self.engine.lease,
                context.caller.certificate,
                &requests,
            ) {
                return self.read_all(context, &reads).await;
            }
        }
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

    async fn read_all(
        &self,
        context: &RequestContext<'_>,
        reads: &[Option<PlainRead<'_>>],
    ) -> Answered {
        self.check_deadline(context.caller)?;
        let sum = |of: fn(&PlainRead<'_>) -> usize| reads.iter().flatten().map(of).sum::<usize>();
        let bytes = sum(|read| read.layout.bytes);
        let asked = [
            sum(|read| read.view.keys.len()),
            sum(|read| read.view.keys.len() * read.layout.row_bytes),
        ];
        let own = self.tenant_of(context.caller.certificate);
        self.admit(
            context,
            &own,
            asked,
            bytes.min(GATHER_PIECE_BYTES) / GATHER_COST_PART,
        )
        .await?;
        let permit = match own.tenant.replies.try_reserve(bytes) {
            Ok(permit) => permit,
            Err(_) => own.tenant.replies.reserve(bytes).await?,
        };
        self.check_deadline(context.caller)?;
        let (items, rows) = self
            .engine
            .read_all(reads, permit, &self.scratch, context.scheduler.get())
            .await;
        let answered = reads.iter().zip(&items).filter(|(_, item)| item.is_some());
        let answered = answered.filter_map(|(read, _)| read.as_ref());
        self.count_pulls(
            context.caller,
            answered.map(|read| (read.table, &read.view)),
        );
        Ok(Answer::new(
            FrameKind::Batch,
            vec![batch::head(items.into_iter()), rows],
        ))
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
