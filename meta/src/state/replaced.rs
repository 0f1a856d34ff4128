//! The mutable table that a sealed version replaced: rolling back to it, and releasing it.
//!
//! Publishing leaves the ids of the mutable copies in the replica sets. Each node keeps the rows of
//! its copy under that id for as long as `TableOptions::replaced` is set.
//!
//! An import that empties a table gives its copies new ids, so `TableOptions::kept` has the old
//! ones. A rollback lists those again, and the nodes read their files in the same way.

use mneme_proto::control::{Change, TableRef};
use mneme_proto::ids::{CopyId, Epoch, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::KeptRows;

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::record::{MUTABLE, ReplicaRecord, ShardRecord, TableRecord, Vacancy};

impl State {
    /// Makes the table mutable again under new epochs. The published version becomes a staged one,
    /// so that it can be published again. Like a publish, this removes the copies that are gone or
    /// on dead nodes from sets that have others.
    pub(super) fn restore_mutable(&mut self, table: &TableRef) -> Result<Outcome, Refusal> {
        let record = self.table(table)?;
        if let Some(kept) = &record.options.kept {
            return self.restore_kept(record.id, KeptRows::clone(kept));
        }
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

    /// Gives an incomplete table its earlier rows back. Only the live copies that had them stay in
    /// their sets. It counts as a reset, so the import cannot go on.
    fn restore_kept(&mut self, id: TableId, kept: KeptRows) -> Result<Outcome, Refusal> {
        let record = &self.tables[id];
        record.check_unprotected("rolled back", true)?;
        let mut shards = Vec::new();
        for (index, (set, copies)) in record.shards.iter().zip(&kept.copies).enumerate() {
            let restored = |now: &ReplicaRecord| {
                let (node, copy) = *copies.iter().find(|(node, _)| *node == now.node)?;
                let replica = ReplicaRecord::with_rows(node, now.incarnation, CopyId(copy.0));
                (!self.is_dead(node)).then_some(replica)
            };
            let replicas = Vec::from_iter(set.members().filter_map(restored));
            let Some(first) = replicas.first() else {
                return Err(record.wrong_state(&format!(
                    "no live node has the earlier rows of shard {index}: start the nodes that \
                     `mneme status` names, or give them up with `mneme table reset`"
                )));
            };
            // No lease needs to end first, because nobody reads an incomplete table (I-3).
            let loses_primary = record.is_replicated() && !set.is_led_by(first.node);
            shards.push(ShardRecord {
                epoch: Epoch(set.epoch.0 + 1),
                vacancy: set.vacancy.or(loses_primary.then(Vacancy::default)),
                replicas,
            });
        }
        let revision = self.advance().0;
        self.reshape(id, |record| {
            record.shards = shards;
            record.made = true;
            record.loads.clear();
            record.changes.removed.clear();
            let options = &mut record.options;
            options.reset_at = revision.max(options.reset_at + 1);
            (options.restoring, options.restore_id) = (false, 0);
            options.row_seed = kept.row_seed;
            options.filled_from = kept.filled_from;
            options.signed_keys = kept.signed_keys;
            options.columns = kept.columns;
        });
        Ok(self.table_outcome(id))
    }

    /// Whether the table has kept rows, and only dead nodes have those of this shard.
    pub(super) fn lacks_kept_rows(&self, table: &TableRecord, shard: usize) -> bool {
        let kept = table.options.kept.as_ref();
        let copies = kept.and_then(|kept| kept.copies.get(shard));
        copies.is_some_and(|copies| copies.iter().all(|(node, _)| self.is_dead(*node)))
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
    /// What a rollback needs of a whole mutable table that is about to be emptied.
    pub(super) fn rows_to_keep(&self) -> KeptRows {
        let copies = |set: &ShardRecord| {
            let whole = set.members().filter(|copy| !copy.gone);
            whole.map(|copy| (copy.node, Epoch(copy.copy.0))).collect()
        };
        KeptRows {
            copies: self.shards.iter().map(copies).collect(),
            row_seed: self.options.row_seed,
            filled_from: self.options.filled_from,
            signed_keys: self.options.signed_keys,
            columns: self.options.columns.clone(),
        }
    }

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
