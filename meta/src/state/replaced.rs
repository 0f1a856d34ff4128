//! The mutable table that a sealed version replaced: rolling back to it, and releasing it.
//!
//! Publishing leaves the ids of the mutable copies in the replica sets. Each node keeps the rows of
//! its copy under that id for as long as `TableOptions::replaced` is set.

use mneme_proto::control::{Change, TableRef};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{MUTABLE, ReplicaRecord, TableRecord, Vacancy};

impl State {
    /// Makes the table mutable again under new epochs. The published version becomes a staged one,
    /// so that it can be published again. Like a publish, this removes the copies that are gone or
    /// on dead nodes from sets that have others.
    pub(super) fn restore_mutable(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        let Some(replaced) = record.options.replaced else {
            return Err(record.wrong_state("it has no mutable rows to go back to"));
        };
        record.check_replaceable()?;
        record.check_in_memory()?;
        let id = record.id;
        let mut spec = record.spec.clone();
        spec.kind = replaced.kind;
        spec.validate()?;
        let mut dead = record.nodes();
        dead.retain(|node| self.is_dead(*node));
        self.advance();
        self.reshape(id, |record| {
            record.spec = spec;
            record.unseal();
            record.options.restoring |= replaced.was_marked;
            for shard in record.shards.iter_mut().filter(|s| s.has_several_copies()) {
                let is_live = |copy: &ReplicaRecord| !copy.gone && !dead.contains(&copy.node);
                if shard.primary().is_some_and(|primary| !is_live(primary)) {
                    shard.vacancy = Some(Vacancy::default());
                }
                // Drop the copies that are not live: the restored primary would wait long for them.
                if shard.members().any(is_live) {
                    shard.replicas.retain(is_live);
                }
            }
        });
        Ok(self.table_outcome(id))
    }

    pub(super) fn release_mutable(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        if record.options.replaced.is_some() {
            record.check_unprotected("left without its mutable rows", false)?;
            self.forget_mutable(record.id);
        }
        Ok(self.done())
    }

    pub(super) fn forget_mutable(&mut self, id: TableId) {
        self.advance();
        self.tables[id].options.replaced = None;
        self.note(Change::Table(id));
    }
}

impl TableRecord {
    fn unseal(&mut self) {
        self.options.replaced = None;
        self.forget_previous();
        let is_whole = self.tally.lost == 0;
        let published = std::mem::replace(&mut self.generation, MUTABLE);
        self.loads.insert(published);
        if !is_whole {
            self.forget_load(published);
        }
        self.made = true;
        for shard in &mut self.shards {
            shard.epoch.0 += 1;
            // An empty copy must not be mistaken for a complete one (I-1).
            let all_lack = shard.members().all(|copy| copy.lacks_mutable);
            let has_rows = |copy: &ReplicaRecord| !copy.lacks_mutable || all_lack;
            let has_whole = shard.members().any(|copy| has_rows(copy) && !copy.gone);
            for replica in shard.replicas.iter_mut().filter(|r| !r.stand_in) {
                // The copy has rows from here on: a node that restarts without them has lost them.
                replica.note_unreported(MUTABLE, 0);
                replica.gone = !has_rows(replica) || replica.gone && has_whole;
            }
        }
    }
}
