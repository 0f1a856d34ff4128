//! Pulls and pushes that work in pieces. Before each piece they wait for a turn at the gate, the
//! thread's scheduler among tenants. The caller has already waited for the first turn.

use std::cell::RefCell;

use mneme_proto::frame::PushView;
use mneme_proto::refusal::Refusal;
use mneme_proto::sums::Terms;

use super::pull::{self, PullContext, Pulled};
use super::{Engine, Scratch, push};
use crate::gate::RequestScheduler;
use crate::limits::{GATHER_COST_PART, GATHER_PIECE_BYTES, PIECE_BYTES};
use crate::shard::session::Outcome;
use crate::tables::{Commit, Table};

impl Engine {
    /// Reads a pull's rows, one piece per turn. Returns `None` if the node's lease has expired at
    /// any piece. The caller then redoes the read in one pass, which refuses mutable rows (I-3).
    pub(super) async fn read_in_pieces(
        &self,
        mut ask: PullContext<'_>,
        reply: &mut [u8],
        scratch: &RefCell<Scratch>,
        scheduler: &RequestScheduler,
    ) -> Option<Pulled> {
        let keys = ask.view.keys.len();
        let row_bytes = ask.layout.row_bytes.max(1);
        let mut pulled = Pulled::default();
        let step = GATHER_PIECE_BYTES.div_ceil(row_bytes);
        for from in (0..keys.max(1)).step_by(step) {
            let piece = from..keys.min(from + step);
            if from > 0 {
                scheduler
                    .resume(piece.len() * row_bytes / GATHER_COST_PART)
                    .await;
                ask.moment = self.moment();
            }
            let scratch = &mut scratch.borrow_mut();
            pull::answer_piece(ask, &[], piece, reply, scratch, &mut pulled);
            if !(ask.moment.lease_live && self.moment().lease_live) {
                return None;
            }
        }
        Some(pulled)
    }

    /// Orders the parts of a push, as [`push::order_parts`] does.
    pub(super) async fn order_in_pieces<'t>(
        &self,
        table: &'t Table,
        view: &PushView<'_>,
        check: &Result<(), Refusal>,
        commit: &mut Commit<'t>,
        scratch: &RefCell<Scratch>,
        scheduler: &RequestScheduler,
    ) -> Vec<Result<Outcome, Refusal>> {
        let mut rest = *view;
        let mut settled = Vec::with_capacity(view.parts.len());
        while !rest.parts.is_empty() {
            let piece = split_off_piece(&mut rest);
            let bytes = piece.values_bytes() + size_of_val(piece.keys);
            if settled.is_empty() {
                scheduler.charge(bytes.saturating_sub(PIECE_BYTES));
            } else {
                scheduler.resume(bytes).await;
            }
            let moment = self.moment();
            let scratch = &mut scratch.borrow_mut();
            settled.extend(push::order_parts(
                table, &piece, check, moment, commit, scratch,
            ));
        }
        settled
    }
}

/// Takes the first parts off a push: at least one, and about [`PIECE_BYTES`]. Parts of one shard
/// that follow each other stay together, because the refusal of one applies to the next.
fn split_off_piece<'a>(rest: &mut PushView<'a>) -> PushView<'a> {
    let value_bytes = rest.header.value_bytes.get() as usize;
    let mut parts = 0;
    let mut keys = 0;
    for run in rest.parts.chunk_by(|a, b| a.shard == b.shard) {
        let more: usize = run.iter().map(|part| part.keys.get() as usize).sum();
        if parts > 0 && (keys + more) * (value_bytes + size_of::<u64>()) > PIECE_BYTES {
            break;
        }
        parts += run.len();
        keys += more;
    }
    split_off_parts(rest, parts)
}

/// Splits the first `parts` parts off a push.
pub(super) fn split_off_parts<'a>(rest: &mut PushView<'a>, parts: usize) -> PushView<'a> {
    let mut piece = *rest;
    let value_bytes = rest.header.value_bytes.get() as usize;
    (piece.parts, rest.parts) = rest.parts.split_at(parts);
    let keys = piece
        .parts
        .iter()
        .map(|part| part.keys.get() as usize)
        .sum();
    (piece.keys, rest.keys) = rest.keys.split_at(keys);
    if let Some((mut terms, _)) = Terms::of_push(rest) {
        // Both keep the rows, which follow the terms.
        rest.payload = &rest.payload[size_of_val(terms.split_off(keys).0)..];
    } else {
        (piece.payload, rest.payload) = rest.payload.split_at(keys * value_bytes);
    }
    piece.ids = rest.ids.split_off_first(keys);
    piece
}

#[cfg(test)]
mod tests {
    use mneme_proto::frame::{PUSH_OF_SUMS, PushHeader, PushMode, PushPart};
    use mneme_proto::sums::FIRST;
    use zerocopy::{FromZeros, IntoBytes};

    use super::*;

    #[test]
    fn each_piece_of_a_push_of_sums_has_its_terms_and_all_rows() {
        let (mut header, mut part) = (PushHeader::new_zeroed(), PushPart::new_zeroed());
        (header.parts, header.keys, header.value_bytes) = (2.into(), 2.into(), 4.into());
        (header.mode, header.flags, part.keys) = (PushMode::Gradient as u8, PUSH_OF_SUMS, 1.into());
        let payload = [FIRST, 1, FIRST | 1, 1.0_f32.to_bits(), 2.0_f32.to_bits(), 2];
        let head = [header.as_bytes(), [part; 2].as_bytes(), &[0; 16]].concat();
        let body = [&head, payload.as_bytes()].concat();
        let mut rest = PushView::parse(&body).unwrap();
        for wanted in [3.0, 2.0] {
            let (mut terms, rows) = Terms::of_push(&split_off_parts(&mut rest, 1)).unwrap();
            let mut sum = [0.0];
            terms.split_off(1).add_up_f32(rows, 1, &mut sum);
            assert_eq!(sum, [wanted]);
        }
    }
}
