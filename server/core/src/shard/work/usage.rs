//! The part of a push that only tables with admission, a time to live or eviction have: dropping
//! the keys that are not admitted, and computing the usage (age and push count) of the others.

use mneme_proto::frame::{Assigned, PushMode};
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::Usage;

use super::{PartData, ShardView, Work};
use crate::shard::rows::Rows;
use crate::shard::sketch::{Sketch, is_admitted};
use crate::shard::waiting::PendingEffect;

impl Work {
    /// Drops the keys without a row that were not pushed often enough. The sketch stays as it is,
    /// because the entry may yet be discarded: see [`Work::count_in`].
    ///
    /// # Errors
    /// [`Refusal::Limit`] if there is no memory for the sketch.
    pub(super) fn filter<R: Rows>(&mut self, view: &mut ShardView<'_, R>) -> Result<(), Refusal> {
        let asked = self.entry.effects.len();
        if (0..asked).all(|at| self.has_row(at)) {
            return Ok(());
        }
        if view.sketch.is_none() {
            *view.sketch = Some(Sketch::new(view.rules, &*view.rows)?);
        }
        self.retain(|work, at| {
            let key = work.entry.effects.local_keys[at];
            let is_kept = work.has_row(at) || is_admitted(view.rules, view.sketch.as_ref(), key);
            if !is_kept {
                work.refused.push(key);
            }
            is_kept
        });
        let admitted = (0..self.entry.effects.len())
            .filter(|at| !self.has_row(*at))
            .count();
        self.entry.effects.admitted = admitted as u32;
        self.entry.effects.refused = self.refused.len() as u32;
        Ok(())
    }

    /// Updates the admission sketch with the entry's keys, once the entry is sure to be logged.
    pub(in crate::shard) fn count_in(&self, sketch: &mut Sketch) {
        self.refused.iter().for_each(|key| sketch.add(*key));
        for (at, key) in self.entry.effects.local_keys.iter().enumerate() {
            if !self.has_row(at) {
                sketch.remove(*key);
            }
        }
    }

    /// Computes the new usage of each row that is written. `part` is `None` when a pull creates
    /// rows for missing keys.
    pub(super) fn stamp<R: Rows>(&mut self, view: &ShardView<'_, R>, part: Option<PartData<'_>>) {
        let rules = view.rules;
        let now = view.stamp;
        // Rows that have usages keep them current, because an option may be switched on again.
        let has_usages = rules.retention.keeps_usage() || view.rows.usage_bytes() > 0;
        if !has_usages || self.entry.effects.removes {
            return;
        }
        let record = rules.row_bytes + rules.state_bytes + Usage::BYTES;
        let restored = part.filter(|part| {
            (part.mode, part.extras.assigned) == (PushMode::Assign, Assigned::RowsAndState)
                && part.payload.len() == part.keys.len() * record
        });
        // An admitted row begins with the pushes that the sketch has counted.
        let first = if part.is_some_and(|part| rules.filters(part.mode)) {
            rules.retention.admit_after
        } else {
            1
        };
        for at in 0..self.entry.effects.len() {
            let usage = match restored {
                Some(part) => {
                    let end = (self.sources[at] as usize + 1) * record;
                    let given = Usage::at_end_of(&part.payload[..end]);
                    Usage::new(now.saturating_sub(given.stamp()).max(1), given.count())
                }
                None => Usage::new(
                    now,
                    self.usage(view, at).map_or(first, |old| old.count() + 1),
                ),
            };
            self.entry.effects.usages.push(usage);
        }
    }

    /// The usage of the row of effect `at` after all earlier entries; `None` if there is no row.
    #[inline]
    fn usage<R: Rows>(&self, view: &ShardView<'_, R>, at: usize) -> Option<Usage> {
        match self.earlier.get(at) {
            Some(PendingEffect::Set { index, effect }) => {
                let usages = &view.waiting.entry(*index)?.effects.usages;
                Some(usages.get(*effect as usize).copied().unwrap_or_default())
            }
            _ => self.entry.effects.slots[at].map(|slot| view.rows.usage(slot)),
        }
    }
}
