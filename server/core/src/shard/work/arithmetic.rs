//! The pushes that compute with rows: gradients and adds.
//!
//! A part is worked on in blocks. Each of a few loops passes over a whole block: its rows are
//! loaded into the entry, widened to f32 if they are narrow, changed, rounded, and checked.

use std::ops::Range;

use fearless_simd::{Level, dispatch};
use mneme_proto::refusal::Refusal;
use zerocopy::little_endian::F32;
use zerocopy::{FromBytes, IntoBytes};

use super::{PartData, ShardView, Work};
use crate::optimizer::{Block, all_finite, all_finite_le};
use crate::shard::narrow::{Narrow, Salt};
use crate::shard::rows::Rows;
use crate::shard::rules::TableRules;

const RESULT: &str = "the resulting row or state";

impl Work {
    pub(super) fn step<R: Rows>(
        &mut self,
        view: &ShardView<'_, R>,
        part: PartData<'_>,
        salt: Salt,
    ) -> Result<(), Refusal> {
        let stepped = self.step_blocks(view, part, salt);
        // Under every rule, a gradient that is not finite gives a result that is not finite.
        let is_checked = stepped.is_ok() && self.sources.len() == part.keys.len();
        if !is_checked
            && !all_finite_le(floats(part))
            && let Some(source) = (0..part.keys.len()).find(|at| !is_finite(view.rules, part, *at))
        {
            return Err(not_finite("the gradient", part, source));
        }
        stepped
    }

    fn step_blocks<R: Rows>(
        &mut self,
        view: &ShardView<'_, R>,
        part: PartData<'_>,
        salt: Salt,
    ) -> Result<(), Refusal> {
        let rules = view.rules;
        self.entry.effects.make_words();
        let rule = rules.rule_with(part.extras.lr)?;
        let mut steps = rule.steps(part.step);
        for block in self.entry.effects.blocks() {
            self.load(view, block.clone());
            let step = &mut |rows: Block<'_>| steps.step_block(rows);
            if let Some(at) = self.change(rules, part, salt, block, step) {
                return Err(not_finite(RESULT, part, self.sources[at] as usize));
            }
        }
        Ok(())
    }

    pub(super) fn add<R: Rows>(
        &mut self,
        view: &ShardView<'_, R>,
        part: PartData<'_>,
        salt: Salt,
    ) -> Result<(), Refusal> {
        let rules = view.rules;
        self.entry.effects.make_words();
        for mut block in self.entry.effects.blocks() {
            self.load(view, block.clone());
            let bad = self.change(rules, part, salt, block.clone(), &mut |rows| rows.add());
            if let Some(at) = block.find(|at| bad == Some(*at) || !self.agree(rules, *at)) {
                let source = self.sources[at] as usize;
                let what = if is_finite(rules, part, source) {
                    RESULT
                } else {
                    "the value to add"
                };
                return Err(not_finite(what, part, source));
            }
        }
        Ok(())
    }

    /// Calls `act` on the effects in `block`, as f32. Returns the first one with a result that is
    /// not finite.
    fn change(
        &mut self,
        rules: &TableRules,
        part: PartData<'_>,
        salt: Salt,
        mut block: Range<usize>,
        act: &mut dyn FnMut(Block<'_>),
    ) -> Option<usize> {
        if let Some(narrow) = &rules.narrow {
            self.widen(rules, narrow, block.clone());
        }
        let effects = &mut self.entry.effects;
        let words = effects.words_of(block.clone());
        act(Block {
            stride: effects.stride(),
            state_at: effects.row_words,
            records: &mut effects.words[words.clone()],
            values: rules.narrow.is_some().then_some(&mut self.values),
            dim: rules.dim,
            gradients: floats(part),
            sources: &self.sources[block.clone()],
        });
        if let Some(narrow) = &rules.narrow {
            return self.round(rules, narrow, part, salt, block);
        }
        if dispatch!(Level::new(), _ => all_finite(&effects.words[words])) {
            return None;
        }
        block.find(|at| !all_finite(&effects.words[effects.words_of(*at..at + 1)]))
    }

    /// Fills `values` with the narrow rows of the effects in `block`.
    fn widen(&mut self, rules: &TableRules, narrow: &Narrow, block: Range<usize>) {
        self.values.resize(block.len() * rules.dim, 0.0);
        let rows = block.zip(self.values.chunks_exact_mut(rules.dim));
        let effects = &mut self.entry.effects;
        let master_at = rules.optimizer_words();
        dispatch!(Level::new(), _ => for (at, values) in rows {
            let (row, state) = effects.words_mut(at);
            narrow.load(row.as_bytes(), &state[master_at..], values);
        });
    }

    /// The inverse of `widen`. Returns the first effect whose row or state is not finite.
    fn round(
        &mut self,
        rules: &TableRules,
        narrow: &Narrow,
        part: PartData<'_>,
        salt: Salt,
        block: Range<usize>,
    ) -> Option<usize> {
        let rows = block.zip(self.values.chunks_exact(rules.dim));
        let effects = &mut self.entry.effects;
        let sources = &self.sources;
        let master_at = rules.optimizer_words();
        dispatch!(Level::new(), _ => {
            for (at, values) in rows {
                let key = part.keys[sources[at] as usize].get();
                let (row, state) = effects.words_mut(at);
                let (state, master) = state.split_at_mut(master_at);
                let fits = narrow.store(key, salt, values, row.as_mut_bytes(), master);
                if !(fits && all_finite(state)) {
                    return Some(at);
                }
            }
            None
        })
    }

    /// Updates the optimizer state that is derived from the row of effect `at`, after an assign or
    /// an add. Returns false if the new state is not finite.
    #[inline]
    pub(super) fn agree(&mut self, rules: &TableRules, at: usize) -> bool {
        if !rules.may_derive_state {
            return true;
        }
        if let Some(narrow) = &rules.narrow {
            self.widen(rules, narrow, at..at + 1);
        }
        let (row, state) = self.entry.effects.words_mut(at);
        let row = rules.narrow.as_ref().map_or(&*row, |_| &self.values);
        rules.rule.agree(row, &mut state[..rules.optimizer_words()])
    }
}

fn floats(part: PartData<'_>) -> &[F32] {
    // Whole floats: `check_push` has compared the payload's size with the table's.
    <[F32]>::ref_from_bytes(part.payload).unwrap_or_default()
}

/// Whether the values of the part's key number `source` are finite.
fn is_finite(rules: &TableRules, part: PartData<'_>, source: usize) -> bool {
    all_finite_le(&floats(part)[source * rules.dim..][..rules.dim])
}

fn not_finite(what: &str, part: PartData<'_>, source: usize) -> Refusal {
    Refusal::NonFinite {
        what: what.into(),
        key: part.keys[source].get(),
    }
}
