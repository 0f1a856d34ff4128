//! The steps of an erasure. Only they bypass a table's protection, and may change the rows of a
//! bundle's version.

use std::collections::BTreeMap;

use mneme_proto::control::TableRef;
use mneme_proto::publish::{EraseStep, erased_name};
use mneme_proto::refusal::Refusal;
use mneme_proto::version::CLUSTER_VERSION_SIXTH;
use serde::{Deserialize, Serialize};

use crate::limits::DROPPED_ERASURES_KEPT;
use crate::state::State;
use crate::state::command::{Move, Outcome};
use crate::state::record::{MUTABLE, TableRecord};

/// The last erasures of dropped tables, by their [`erased_name`], so that a restore can refuse. A
/// new table of such a name inherits the erasure's time, as do the later versions of a bundle.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct DroppedErasures(BTreeMap<String, u64>);

impl DroppedErasures {
    pub(super) fn keep(&mut self, dropped: &TableRecord) {
        if let erased_ms @ 1.. = dropped.options.erased_ms {
            let name = erased_name(&dropped.spec.tenant, &dropped.spec.name);
            let kept_ms = self.0.entry(name).or_default();
            *kept_ms = erased_ms.max(*kept_ms);
        }
        if self.0.len() > DROPPED_ERASURES_KEPT {
            let oldest_ms = self.0.values().copied().min();
            self.0.retain(|_, erased_ms| Some(*erased_ms) != oldest_ms);
        }
    }

    pub(super) fn pass_to(&mut self, new: &mut TableRecord) {
        let name = erased_name(&new.spec.tenant, &new.spec.name);
        new.options.erased_ms = self.0.get(&name).copied().unwrap_or(0);
        self.0.remove(&new.spec.full_name());
    }
}

impl State {
    /// The last erasure of the dropped tables of this name, or 0.
    pub(crate) fn dropped_erasure(&self, tenant: &str, table: &str) -> u64 {
        let kept = self.dropped_erasures.0.get(&erased_name(tenant, table));
        kept.copied().unwrap_or(0)
    }

    /// A step has a time only from cluster version 5 on, which records erasures.
    pub(super) fn erase(
        &mut self,
        table: &TableRef,
        step: EraseStep,
        stand_ins: &[Move],
        now_ms: Option<u64>,
    ) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let id = record.id;
        match step {
            EraseStep::Announce(_) | EraseStep::End(()) => {
                record.check_not_cache("an erasure")?;
                if let Some(now_ms) = now_ms {
                    let erased_ms = now_ms.max(record.options.erased_ms + 1);
                    self.advance();
                    self.reshape(id, |record| record.options.erased_ms = erased_ms);
                }
            }
            _ if record.generation == MUTABLE => {
                return Err(record.wrong_state("it has no version any more: erase again"));
            }
            EraseStep::BeginLoad => {
                let begun = self.open_load(id, stand_ins);
                if self.upkeep.version >= CLUSTER_VERSION_SIXTH {
                    self.reshape(id, |record| {
                        record.options.erasure_loads.insert(record.allocated);
                    });
                }
                return Ok(begun);
            }
            EraseStep::ReplacePrevious(switch) => self.replace_previous(id, switch)?,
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
