//! Adds optimizer state to the copies of a table that is given an optimizer.
//!
//! Such a table has refused all gradients, so every row has the same first state, and an entry or a
//! checkpoint without state stands for that. Nothing is therefore logged or written again, and each
//! copy switches when it is ready. Only the table's record must be on disk before an entry with
//! state is, because a recovery takes the size of the state from it.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::mutable::AddedState;
use mneme_memory::{Charge, PoolError};
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{RegionId, TableId};
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::node::storage::{HeldTable, Rows};
use crate::shard::refusal_of;
use crate::shard::rules::TableRules;
use crate::tables::Table;

pub(super) type AddedStates = Vec<(Rows, AddedState)>;

impl LocalCopies {
    /// Checks that the table's copies have their state, or could get state of this size now.
    pub(crate) async fn check_state_room(
        &self,
        table: TableId,
        state_bytes: u32,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.refresh(table).await?;
        if table.rules.state_bytes > 0 {
            return Ok(NodeResponse::Done);
        }
        // No optimizer has more than three words for an element (I-12).
        if !(1..=12 * table.rules.dim).contains(&(state_bytes as usize)) {
            return Err(Refusal::malformed(format!(
                "no optimizer has {state_bytes} B of state"
            )));
        }
        let rows: u64 = table.shards().map(|(_, shard)| shard.reader.rows()).sum();
        let bytes = rows * u64::from(state_bytes);
        self.storage.wait_for_memory(&table, bytes).await;

        // State that is being added must not count twice.
        let _idle = self.lock_preparing(table.id).await;
        let held = self.held.lock(table.id).await;
        let mut charges = Vec::new();
        for (_, shard) in held.copies.loaded() {
            let core = shard.core();
            let rows = core.rows();
            if rows.state_bytes() == 0 {
                let added = rows.new_state(RegionId(0), vec![0; state_bytes as usize]);
                let needed = added.bytes_needed();
                let charge = needed.and_then(|bytes| Charge::new(rows.pool(), bytes));
                charges.push(charge.map_err(|error| refusal_of(&error))?);
            }
        }
        self.check_resources(charges.len() as u64)
            .map_err(Refusal::unavailable)?;
        Ok(NodeResponse::Done)
    }

    /// Makes the state that `shards` lack. They serve as before meanwhile.
    pub(super) async fn prepare_state(
        &self,
        rules: &TableRules,
        shards: Vec<Rows>,
    ) -> Result<AddedStates, Refusal> {
        let have_none = shards
            .iter()
            .all(|shard| shard.core().rows().state_bytes() == 0);
        let Some(initial) = rules.added_state().filter(|_| have_none) else {
            return Err(Refusal::unavailable(format!(
                "the catalogue has lost the optimizer of table '{}': set it again",
                rules.name
            )));
        };

        let mut numbers = self.catalogue.numbers(shards.len() as u64).await?;
        let mut prepared = Vec::from_iter(shards.into_iter().map(|shard| {
            let (region, _) = numbers.draw();
            let added = shard.core().rows().new_state(region, initial.clone());
            (shard, added)
        }));
        block_in_place(|| fill(&mut prepared)).map_err(|error| refusal_of(&error))?;
        mneme_host::reached("optimizer state was added");
        Ok(prepared)
    }
}

/// Reserves all memory before the long work, in which other tables could take it.
fn fill(prepared: &mut AddedStates) -> Result<(), PoolError> {
    prepared
        .iter_mut()
        .try_for_each(|(_, added)| added.reserve())?;
    for (_, added) in prepared {
        while added.fill_next()? {
            mneme_host::progress::note();
        }
    }
    Ok(())
}

/// The listed copies whose optimizer state is not that of `table`.
pub(super) fn lacking_state(table: &Table, held: &HeldTable) -> Vec<Rows> {
    let own = table.own_shards().filter(|_| table.is_mutable());
    let lacking = own.filter_map(|(index, local)| {
        let rows = held.copies.state(index).open()?;
        let core = rows.core();
        let stays = rows.began == local.began && !core.is_replaced();
        (stays && core.check_state_of(&table.rules).is_err()).then(|| Arc::clone(rows))
    });
    lacking.collect()
}

/// Switches the copies to the table's optimizer.
pub(super) fn add_state(
    table: &Table,
    held: &HeldTable,
    added: AddedStates,
) -> Result<(), Refusal> {
    let lacking = lacking_state(table, held);
    for (shard, added) in added {
        if lacking.iter().any(|rows| Arc::ptr_eq(rows, &shard)) {
            let relocation = shard.core().unlogged().add_state(&table.rules, added)?;
            drop(relocation);
        }
    }
    Ok(())
}

/// Whether no copy can have logged an entry with state.
pub(super) fn has_no_state(held: &HeldTable) -> bool {
    let mut loaded = held.copies.loaded();
    held.copies.journal_only().next().is_none()
        && loaded.all(|(_, rows)| rows.core().rows().state_bytes() == 0)
}
