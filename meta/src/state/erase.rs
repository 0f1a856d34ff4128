//! The steps of an erasure. They alone pass a table's protection, and change the rows of a version
//! of a bundle.

use mneme_proto::control::TableRef;
use mneme_proto::publish::EraseStep;
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::{Move, Outcome};
use crate::state::record::{MUTABLE, TableRecord};

impl State {
    pub(super) fn erase(
        &mut self,
        table: &TableRef,
        step: EraseStep,
        stand_ins: &[Move],
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let id = record.id;
        match step {
            EraseStep::Announce(_) => record.check_not_cache("an erasure")?,
            _ if record.generation == MUTABLE => {
                return Err(record.wrong_state("it has no version any more: erase again"));
            }
            EraseStep::BeginLoad => return Ok(self.open_load(id, stand_ins)),
            EraseStep::Replace(switch) => self.replace_published(id, switch)?,
            EraseStep::ReleasePrevious(previous) if previous == record.previous => {
                self.advance();
                self.reshape(id, TableRecord::forget_previous);
            }
            EraseStep::ReleasePrevious(_) => {}
            EraseStep::ReleaseMutable => self.forget_mutable(id),
        }
        Ok(self.done())
    }
}
