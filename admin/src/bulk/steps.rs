//! Keeps counts of updates from being taken for step numbers.
//!
//! Adam has one word of state for both: `step=row` counts a row's updates in it, and
//! `step=catch_up` stores the row's last step. A row whose last step is 0 makes up for no step.

use mneme_proto::schema::{Optimizer, TableSpec};

use super::Batch;

/// The place of the last step in the records of a table whose source has no step numbers.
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
        let before = table
            .state_parts()
            .into_iter()
            .take_while(|part| !part.count);
        let words: u32 = before.map(|part| part.elements).sum();
        Some(Self {
            offset_bytes: table.row_bytes() as usize + words as usize * size_of::<f32>(),
            warning: format!(
                "table '{}' has step=catch_up, and this optimizer state is not recorded as of that \
                 rule: its rows keep their moments, and make up for no step before their next \
                 gradient",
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
