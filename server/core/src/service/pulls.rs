//! The first attempt at a frame of pulls, from any transport. [`Service::read_frame`] answers it
//! without waiting, or declines it. A declined frame has not been counted or charged to a rate.

use std::time::Duration;

use bytes::Bytes;
use mneme_proto::batch;
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;

use super::admission::ThreadTenant;
use super::traffic::expired;
use super::{Answer, Caller, RequestContext, Service};
use crate::engine::pull_frame::{Demand, PullFrame};
use crate::engine::replies::Reply;
use crate::limits::{GATHER_COST_PART, GATHER_PIECE_BYTES};

/// Why the first attempt has not answered a frame.
#[derive(Debug, Clone, Copy)]
pub(super) enum Declined {
    /// An answer would come too late for the caller.
    Expired,
    /// The frame must wait for its tenant's rates, its turn or a buffer, and can then be read.
    Waits(Demand),
    /// The frame needs the general code.
    General,
}

const fn gather_cost_bytes(demand: Demand) -> usize {
    demand.answer_bytes / GATHER_COST_PART
}

/// The kind of the answer to a frame of pulls.
pub(super) fn answer_kind(request: FrameKind) -> FrameKind {
    match request {
        FrameKind::Pull => FrameKind::Pulled,
        batch => batch,
    }
}

impl Service {
    /// Answers a `Pull` or `Batch` frame that has just arrived, unless it would have to wait.
    /// `buffer` gets the size of the answer, and returns as many bytes.
    pub(super) fn read_at_once<B: AsMut<[u8]>>(
        &self,
        context: &RequestContext<'_>,
        own: &ThreadTenant,
        (kind, body): (FrameKind, &[u8]),
        buffer: impl FnOnce(usize) -> Option<B>,
    ) -> Result<B, Declined> {
        let has_only_pulls = || kind == FrameKind::Pull || batch::pulls(body).is_some();
        if context.caller.arrival.useful_for == Some(Duration::ZERO) && has_only_pulls() {
            return Err(Declined::Expired);
        }
        let admit = |demand: Demand| {
            let buffer = buffer(demand.answer_bytes)?;
            let is_admitted = self.try_admit(context, own, gather_cost_bytes(demand));
            is_admitted.then_some(buffer)
        };
        let (answer, demand) = self.read_frame(context.caller, kind, body, admit)?;
        (own.tenant).charge([demand.rows as u64, demand.row_bytes as u64]);
        Ok(answer)
    }

    /// Returns a buffer for an answer, unless the tenant's memory for answers is in use (I-12).
    pub(super) fn try_reply(&self, own: &ThreadTenant, bytes: usize) -> Option<Reply> {
        let permit = own.tenant.replies.try_reserve(bytes).ok()?;
        Some(self.scratch.borrow().reply(permit))
    }

    /// Checks a frame's pulls, reads their rows into the buffer from `admit`, and counts them.
    fn read_frame<B: AsMut<[u8]>>(
        &self,
        caller: Caller<'_>,
        kind: FrameKind,
        body: &[u8],
        admit: impl FnOnce(Demand) -> Option<B>,
    ) -> Result<(B, Demand), Declined> {
        let frame = PullFrame {
            client: caller.certificate,
            kind,
            body,
            // A client that sends its deadline also resends a pull that a batch leaves unanswered.
            may_skip: caller.arrival.useful_for.is_some(),
        };
        let reader = &mut *self.frame_reader.borrow_mut();
        let tables = self.engine.tables.snapshot();
        let plan = reader.plan(&self.engine, &tables, frame);
        let mut plan = plan.ok_or(Declined::General)?;
        let demand = plan.demand;
        let answer = match admit(demand) {
            Some(mut answer) => match plan.read(&self.engine, reader, answer.as_mut()) {
                Some(()) => {
                    self.count_pulls(caller, plan.answered());
                    Ok((answer, demand))
                }
                None => Err(Declined::General),
            },
            // If it lacked a row after its wait, the general code would charge it a second time.
            None if demand.may_insert => Err(Declined::General),
            None => Err(Declined::Waits(demand)),
        };
        reader.recycle(plan);
        answer
    }

    /// Answers a `Pull` or `Batch` frame in one pass, if need be after waiting for its admission.
    /// Returns `None` if it needs the general code.
    pub(super) async fn read_pulls(
        &self,
        context: &RequestContext<'_>,
        kind: FrameKind,
        body: &[u8],
    ) -> Result<Option<Answer>, Refusal> {
        let caller = context.caller;
        let own = self.tenant_of(caller.certificate);
        let reply = |permit| self.scratch.borrow().reply(permit);
        let buffer = |bytes| self.try_reply(&own, bytes);
        let first = match caller.declined {
            Some(declined) => Err(declined),
            None => self.read_at_once(context, &own, (kind, body), buffer),
        };
        let answer = match first {
            Ok(answer) => Some(answer),
            Err(Declined::Expired) => return Err(expired()),
            Err(Declined::General) => None,
            // The general code takes a turn for each pull.
            Err(Declined::Waits(demand))
                if demand.answer_bytes > GATHER_PIECE_BYTES && self.is_contended(&own) =>
            {
                None
            }
            Err(Declined::Waits(demand)) => {
                let asked = [demand.rows, demand.row_bytes];
                let bytes = demand.answer_bytes;
                (self.admit(context, &own, asked, gather_cost_bytes(demand))).await?;
                let permit = match own.tenant.replies.try_reserve(bytes) {
                    Ok(permit) => permit,
                    Err(_) => own.tenant.replies.reserve(bytes).await?,
                };
                self.check_deadline(caller)?;
                // The tables may have changed meanwhile, so the frame is checked again.
                let admitted = |now: Demand| (now.answer_bytes == bytes).then(|| reply(permit));
                let second = self.read_frame(caller, kind, body, admitted);
                second.ok().map(|(answer, _)| answer)
            }
        };
        Ok(answer.map(|answer| Answer::new(answer_kind(kind), vec![Bytes::from_owner(answer)])))
    }
}
