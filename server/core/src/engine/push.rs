//! Answers pushes: each part to its shard, in the order of the frame; one outcome per part.

use mneme_proto::codec;
use mneme_proto::frame::{
    Assigned, PUSH_BY_KEY, PartOutcome, PushMode, PushPart, PushView, PushedHeader,
};
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::refusal::Refusal;
use mneme_proto::sums::Terms;
use zerocopy::IntoBytes;

use crate::shard::session::Outcome;
use crate::shard::work::{Extras, PartData};
use crate::tables::row_limit::{Admission, keys_by_shard};
use crate::tables::{Commit, Table};
use crate::{Moment, Scratch};

/// The answer to a push.
#[derive(Debug, Default)]
pub struct Pushed {
    /// One per part.
    pub outcomes: Vec<PartOutcome>,
    /// Why parts were refused.
    pub refusals: Vec<Refusal>,
    /// Rows changed.
    pub rows: u64,
}

/// The shards of the push that have never accepted a push. The data directory must record that they
/// accept pushes before [`order_parts`] is called.
#[must_use]
pub fn untouched(table: &Table, view: &PushView<'_>) -> Vec<ShardIndex> {
    let shards = view.parts.iter().map(|part| part.shard.get());
    let untouched = |shard: &u32| {
        let local = table.places.get(*shard as usize);
        local
            .and_then(|p| p.mutable.as_ref())
            .is_some_and(|m| !m.is_touched())
    };
    shards.filter(untouched).map(ShardIndex).collect()
}

/// Checks the mode and sizes of the whole push, and obtains a permit to insert its rows. The caller
/// holds the permit until the parts are settled.
///
/// # Errors
/// The refusal that applies to every part of the push.
pub async fn admit<'t>(table: &'t Table, view: &PushView<'_>) -> Result<Admission<'t>, Refusal> {
    table.rules.check_frame(view)?;
    match view.mode {
        // A delete needs no quota, but must not remove rows while another thread counts them.
        PushMode::Delete => {
            table
                .allowance
                .admit(table, view.mode, std::iter::empty())
                .await
        }
        // A table that admits keys only after several pushes creates no initial rows.
        _ if view.assigned == Assigned::Initial && table.rules.retention.filters_keys() => {
            Ok(Admission::Free)
        }
        _ => {
            let parts = view.parts.iter().map(|p| (p.shard.get(), p.keys.get()));
            let keys = keys_by_shard(parts, view.keys);
            (table
                .allowance
                .admit_with_ids(table, view.mode, keys, view.ids))
            .await
        }
    }
}

/// Orders every part on its shard, in the order of the frame. A part that is refused without using
/// its sequence will be sent again, so the later parts of its shard in this frame are refused too.
/// The outcomes count when `commit` has succeeded.
pub fn order_parts<'t>(
    table: &'t Table,
    view: &PushView<'_>,
    check: &Result<(), Refusal>,
    moment: Moment,
    commit: &mut Commit<'t>,
    scratch: &mut Scratch,
) -> Vec<Result<Outcome, Refusal>> {
    let value_bytes = view.header.value_bytes.get() as usize;
    let mut all = Vec::with_capacity(view.parts.len());
    let mut left_open: Option<(u32, Refusal)> = None;
    let mut ids = view.ids;
    let mut sums = Terms::of_push(view);
    let mut at = 0;
    let may_restore = view.mode == PushMode::Assign && view.assigned != Assigned::Initial;
    for part in view.parts {
        let to = at + part.keys.get() as usize;
        let payload = match &mut sums {
            None => &view.payload[at * value_bytes..to * value_bytes],
            Some((terms, rows)) => add_up(terms, to - at, rows, value_bytes, &mut scratch.sums),
        };
        let data = PartData {
            mode: view.mode,
            keys: &view.keys[at..to],
            payload,
            step: view.header.step.get(),
            extras: Extras {
                assigned: view.assigned,
                ids: ids.split_off_first(to - at),
                lr: view.lr,
                by_key: view.header.flags == PUSH_BY_KEY,
            },
        };
        at = to;
        let shard = part.shard.get();
        let epoch = Epoch(part.epoch.get());
        let mut order = || {
            moment.check_lease()?;
            table.check_mutable()?;
            if !may_restore {
                table.check_restored()?;
            }
            commit.order(table.mutable(shard, epoch)?, |core| {
                if view.assigned == Assigned::RowsAndState {
                    core.check_state_of(&table.rules)?;
                }
                core.push(part, check.clone(), data, moment.now_ms, &mut scratch.work)
            })
        };
        let settled = match &left_open {
            Some((of, refusal)) if *of == shard => Err(refusal.clone()),
            _ => order(),
        };
        if let Err(refusal) = &settled {
            left_open = Some((shard, refusal.clone()));
        }
        all.push(settled);
    }
    all
}

/// Returns the gradients of the next `keys` keys of a push of sums.
#[inline(never)]
fn add_up<'b>(
    terms: &mut Terms<'_>,
    keys: usize,
    rows: &[u8],
    value_bytes: usize,
    buffer: &'b mut Vec<f32>,
) -> &'b [u8] {
    let dim = value_bytes / size_of::<f32>();
    buffer.resize(buffer.len().max(keys * dim), 0.0);
    terms.split_off(keys).add_up_f32(rows, dim, buffer);
    buffer[..keys * dim].as_bytes()
}

impl Pushed {
    /// Builds the answer from each part's outcome, or from the refusal that left its sequence
    /// unsettled.
    #[must_use]
    pub fn of(view: &PushView<'_>, settled: Vec<Result<Outcome, Refusal>>) -> Self {
        let mut pushed = Self {
            outcomes: Vec::with_capacity(settled.len()),
            ..Self::default()
        };
        for (part, settled) in view.parts.iter().zip(settled) {
            pushed.add(part, settled);
        }
        pushed
    }

    fn add(&mut self, part: &PushPart, settled: Result<Outcome, Refusal>) {
        let mut outcome = PartOutcome {
            shard: part.shard,
            refusal: 0.into(),
            rows: 0.into(),
            ignored: 0.into(),
            index: 0.into(),
        };
        let refusal = match settled {
            Ok(Outcome::Applied {
                index,
                rows,
                ignored,
            }) => {
                outcome.rows = rows.into();
                outcome.ignored = ignored.into();
                outcome.index = index.into();
                self.rows += u64::from(rows);
                None
            }
            Ok(Outcome::Refused(refusal)) => Some(*refusal),
            Ok(Outcome::Voided) => Some(Refusal::Sequence {
                shard: ShardIndex(part.shard.get()),
                sequence: part.sequence.get(),
                why: "the client gave this push up before it arrived".into(),
            }),
            Err(refusal) => Some(refusal),
        };
        if let Some(refusal) = refusal {
            self.refusals.push(refusal);
            outcome.refusal = (self.refusals.len() as u32).into();
        }
        self.outcomes.push(outcome);
    }

    /// The answer's body.
    #[must_use]
    pub fn body(&self) -> Vec<u8> {
        let refusals = refusals_archive(&self.refusals);
        let header = PushedHeader {
            parts: (self.outcomes.len() as u32).into(),
            refusals_bytes: (refusals.len() as u32).into(),
        };
        [header.as_bytes(), self.outcomes.as_bytes(), &refusals].concat()
    }
}

/// Encodes the list of refusals that ends an answer. An empty list takes no bytes.
#[must_use]
pub fn refusals_archive(refusals: &Vec<Refusal>) -> bytes::Bytes {
    if refusals.is_empty() {
        bytes::Bytes::new()
    } else {
        codec::encode_bytes(refusals)
    }
}

/// About the bytes that a push adds to the log.
pub(super) fn logged_bytes(table: &Table, view: &PushView<'_>) -> usize {
    let row_bytes = if view.payload.is_empty() {
        0
    } else {
        table.rules.row_bytes + table.rules.state_bytes
    };
    view.keys.len() * (size_of::<u64>() + row_bytes)
}
