//! The long work that a map may need before all its mutable shards serve. One task of each table
//! does it without the table's lock, and applies the newest map after each piece.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::plan::mutable_stride;
use mneme_net::background::boxed;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use tokio::sync::OwnedMutexGuard;

use super::LocalCopies;
use super::added_state::{AddedStates, has_no_state};
use super::follow::Applied;
use crate::log::{JournalId, LogError};
use crate::node::directory::MutableRecord;
use crate::node::error::internal;
use crate::node::storage::{Event, Failures, HeldTable, Rows, State};
use crate::shard::rules::TableRules;
use crate::tables::Table;

pub(super) enum Work {
    /// Add the optimizer state of these rules to these copies.
    AddState(Arc<TableRules>, Vec<Rows>),
    /// Save the closed copies that the map lists again.
    Save,
    /// Make the copies of these shards, empty or from their files.
    Make(Vec<ShardIndex>),
    /// Wait until a journal has all rows of the file that its copy was made from.
    Checkpoint(JournalId),
}

/// A shard, the id of its new copy, and the result of making that.
type Made = (ShardIndex, Epoch, Result<Rows, (String, LogError)>);

/// The results of the work so far.
#[derive(Default)]
pub(super) struct Prepared {
    made: Vec<Made>,
    /// The copies that could not be made. The next map tries again.
    pub(super) failures: Failures,
    pub(super) state: AddedStates,
    pub(super) is_state_refused: bool,
}

impl Prepared {
    pub(super) fn has_state_for(&self, lacking: &[Rows]) -> bool {
        let has = |rows| self.state.iter().any(|(of, _)| Arc::ptr_eq(of, rows));
        lacking.iter().all(has)
    }
}

impl LocalCopies {
    /// Waits until no work for a map of the table runs, and keeps more from starting.
    pub(super) async fn lock_preparing(&self, table: TableId) -> OwnedMutexGuard<()> {
        let preparing = Arc::clone(&self.held.lock(table).await.preparing);
        preparing.lock_owned().await
    }

    /// Does all work that `map` needs. The work goes on if the caller gives up.
    pub(super) async fn finish(&self, map: Arc<TableMap>) -> Result<Arc<Table>, Refusal> {
        let turn = self.lock_preparing(map.table).await;
        let stops = || Refusal::unavailable("the node is stopping");
        let this = self.this.upgrade().ok_or_else(stops)?;
        let task = tokio::spawn(boxed(async move {
            let _turn = turn;
            let mut prepared = Prepared::default();
            loop {
                match this.apply(&map, &mut prepared).await? {
                    Applied::Wholly(table) => return Ok(table),
                    Applied::Partly(table, work) => {
                        this.prepare(&table, work, &mut prepared).await?;
                    }
                }
            }
        }));
        task.await.map_err(internal)?
    }

    /// The next work that the table's listed copies need, apart from optimizer state.
    pub(super) fn due_work(
        &self,
        table: &Table,
        held: &HeldTable,
        prepared: &Prepared,
    ) -> Option<Work> {
        let mut missing = Vec::new();
        let mut checkpoint = None;
        for (index, local) in table.own_shards().filter(|_| table.is_mutable()) {
            match held.copies.state(index) {
                State::Closed(_) => return Some(Work::Save),
                State::Unmade(..) if prepared.failures.contains_key(&(MUTABLE, index)) => {}
                State::Absent | State::Unmade(..) if !local.lost => missing.push(index),
                _ => checkpoint = checkpoint.or(self.awaited_checkpoint(held, index)),
            }
        }
        if missing.is_empty() {
            checkpoint.map(Work::Checkpoint)
        } else {
            Some(Work::Make(missing))
        }
    }

    /// The journal of a copy that must not serve yet, because only its file has all its rows (I-1).
    pub(super) fn awaited_checkpoint(&self, held: &HeldTable, at: ShardIndex) -> Option<JournalId> {
        let rows = held.copies.state(at).open()?;
        held.copies.file_of(at, rows.began)?;
        let journal = held.copies.record(at)?.journal?.id;
        let log = &self.storage.log;
        (log.holds(journal) && !log.is_based(journal)).then_some(journal)
    }

    async fn prepare(&self, table: &Table, work: Work, done: &mut Prepared) -> Result<(), Refusal> {
        #[cfg(mneme_simulation)]
        mneme_host::simulated::host().job_lag().await;
        match work {
            Work::AddState(rules, lacking) => match self.prepare_state(&rules, lacking).await {
                Ok(state) => done.state = state,
                Err(why) if has_no_state(&*self.held.lock(table.id).await) => {
                    let name = &rules.name;
                    tracing::warn!("table '{name}' cannot get its optimizer state: {why}");
                    done.is_state_refused = true;
                }
                Err(why) => return Err(why),
            },
            Work::Save => self.saver.save_closed(table.id).await?,
            Work::Make(shards) => done.made = self.make(table, shards).await?,
            Work::Checkpoint(journal) => self.storage.log.based(journal).await?,
        }
        Ok(())
    }

    async fn make(&self, table: &Table, shards: Vec<ShardIndex>) -> Result<Vec<Made>, Refusal> {
        let storage = &self.storage;
        let rules = &table.rules;
        let mut numbers = self.catalogue.numbers(2 * shards.len() as u64).await?;
        // A hashed shard takes memory only as rows arrive. A dense one may need that of the rows
        // before a reset.
        if let Some(layout) = &rules.dense {
            let rows: u64 = shards.iter().map(|at| layout.rows_of_shard(at.0)).sum();
            let bytes = rows * (rules.row_bytes + rules.state_bytes) as u64;
            let had_rows = (self.engine.tables.get(table.id)).is_some_and(|t| t.is_mutable());
            // Ample room may be in a slower pool than the one that the old rows occupy.
            if had_rows && storage.pools.choice(table.spec.tier).count() > 1 {
                storage.until_released().await
            } else {
                storage.wait_for_memory(table, bytes).await
            }
        }
        let mut held = self.held.lock(table.id).await;
        let copy = |at: ShardIndex| (at, table.places[at.0 as usize].began);
        let file = |at: &ShardIndex| held.copies.file_of(*at, copy(*at).1);
        let saved_rows: u64 = shards.iter().filter_map(file).map(|file| file.rows).sum();
        if saved_rows > 0 && rules.dense.is_none() {
            // Rows from files may need the memory of an import that was rolled back.
            drop(held);
            let stride = mutable_stride(rules.row_bytes as u32) + rules.state_bytes as u64;
            storage.wait_for_memory(table, saved_rows * stride).await;
            held = self.held.lock(table.id).await;
        }
        let maker = storage.shard_maker(table).by_record(&held.pools);
        let with_file = |(at, copy)| (at, copy, held.copies.file_of(at, copy));
        let copies = Vec::from_iter(shards.into_iter().map(copy).map(with_file));
        drop(held);
        let make = |(at, copy, file)| {
            let made = storage.make(table, at, file, &maker, &mut numbers);
            (at, copy, made)
        };
        Ok(block_in_place(|| copies.into_iter().map(make).collect()))
    }

    /// Takes the new copies that `table` still lists.
    pub(super) fn take_made(&self, table: &Table, held: &mut HeldTable, prepared: &mut Prepared) {
        for (index, began, made) in prepared.made.drain(..) {
            let local = &table.places[index.0 as usize];
            let is_missing = matches!(held.copies.state(index), State::Absent | State::Unmade(..));
            if !(is_missing && table.is_mutable() && local.mine && local.began == began) {
                continue;
            }
            let event = match made {
                Ok(rows) => {
                    let record = MutableRecord {
                        began,
                        // A replica gets entries from its primary, with no local push to set this.
                        touched: table.is_replicated || held.copies.file_of(index, began).is_some(),
                        journal: None,
                    };
                    held.copies.note(index, record);
                    Event::Made(rows)
                }
                Err((why, error)) => {
                    prepared.failures.insert((MUTABLE, index), why);
                    Event::Unmade(began, error.into())
                }
            };
            self.storage.change(table.id, held, index, event);
        }
    }
}

const MUTABLE: TableGeneration = TableGeneration(0);
