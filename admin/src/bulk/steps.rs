//! Prevents update counts in optimizer state from being read as step numbers.
//!
//! Adam has one word of state for both: `step=row` counts a row's updates in it, and
//! `step=catch_up` stores the row's last step. A row whose last step is 0 does not catch up on
//! missed steps.

use mneme_proto::schema::{Optimizer, TableSpec};

use super::Batch;

/// The position of the last-step word in each record, for a source whose state has no step numbers.
pub(crate) struct ForeignSteps {
    offset_bytes: usize,
    pub(crate) warning: String,
}

impl ForeignSteps {
    /// Returns `None` if `table` can take the optimizer state as it is. `source_catches_up` says
    /// whether that state is known to be of `step=catch_up`.
    pub(crate) fn of(table: &TableSpec, source_catches_up: bool) -> Option<Self> {
        let is_adam = matches!(table.optimizer, Optimizer::Adam(_) | Optimizer::AdamW(_));
        if source_catches_up || !is_adam || !table.optimizer.catches_up() {
            return None;
        }
        let parts = table.state_parts();
        let before = parts.iter().take_while(|part| !part.count);
        let words: u32 = before.map(|part| part.elements).sum();
        Some(Self {
            offset_bytes: table.row_bytes() as usize + words as usize * size_of::<f32>(),
            warning: format!(
                "table '{}' has step=catch_up, but this optimizer state is not marked as \
                 step=catch_up: the rows keep their moments, and do not catch up on the steps \
                 before their next gradient",
                table.full_name()
            ),
        })
    }

    /// The records of `batch`, each with a last step of 0.
    pub(crate) fn cleared<'a>(&self, batch: &Batch<'a>) -> Batch<'a> {
        let mut records = batch.rows.to_vec();
        let stride = records.len() / batch.keys.len().max(1);
        for record in records.chunks_exact_mut(stride.max(1)) {
            record[self.offset_bytes..][..size_of::<u32>()].fill(0);
        }
        Batch::new(batch.keys.clone(), records)
    }
}
