//! The tables that are still being recovered after a start. Requests for them wait here, and their
//! copies are made and put in place here.

use std::collections::BTreeSet;
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::LocalCopies;
use crate::limits::RECOVERY_WAIT;
use crate::log::{JournalId, LogError, Targets};
use crate::node::storage::{Event, HeldTable, Rows, ShardMaker};
use crate::parallel::parallel_map;
use crate::shard::refusal_of;
use crate::shard::rules::TableRules;
use crate::tables::Outage;

/// Tables that have shards on disk and are not served yet.
#[derive(Debug)]
pub(crate) struct RecoveringTables {
    began: Instant,
    left: watch::Sender<BTreeSet<TableId>>,
}

impl RecoveringTables {
    pub(super) fn of(tables: &[(TableId, HeldTable)]) -> Self {
        let on_disk = tables
            .iter()
            .filter(|(_, held)| held.copies.journal_only().next().is_some());
        Self {
            began: Instant::now(),
            left: watch::Sender::new(on_disk.map(|(id, _)| *id).collect()),
        }
    }

    pub(crate) fn ids(&self) -> BTreeSet<TableId> {
        self.left.borrow().clone()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.left.borrow().is_empty()
    }

    /// Removes a table that is served, or known to be out of service.
    pub(crate) fn remove(&self, table: TableId) {
        self.left.send_if_modified(|left| left.remove(&table));
    }

    /// Waits until no table is left.
    pub(crate) async fn emptied(&self) {
        // The sender is in `self`, so the channel cannot close.
        let _ = self.left.subscribe().wait_for(BTreeSet::is_empty).await;
    }

    /// Lets a request wait for its table during the first seconds after the start, so that a quick
    /// restart fails no call. Later requests are refused with the reason.
    pub(super) async fn wait_for(&self, table: TableId) {
        let mut left = self.left.subscribe();
        let served = left.wait_for(|left| !left.contains(&table));
        let _ = timeout_at(self.began + RECOVERY_WAIT, served).await;
    }
}

/// A copy that is read from its journal, or why that has failed.
pub(crate) type Recovered = (ShardIndex, JournalId, Result<Rows, LogError>);

/// The journals to read into those `copies` that have not failed.
pub(crate) fn targets<'a>(copies: impl IntoIterator<Item = &'a Recovered>) -> Targets<'a> {
    let target =
        |(_, journal, rows): &'a Recovered| Some((*journal, rows.as_ref().ok()?.primary()));
    copies.into_iter().filter_map(target).collect()
}

/// Notes the result for each of the [`targets`].
pub(crate) fn note_results<'a>(
    copies: impl IntoIterator<Item = &'a mut Recovered>,
    results: impl IntoIterator<Item = Result<(), LogError>>,
) {
    let targets = copies.into_iter().filter(|(.., rows)| rows.is_ok());
    for ((.., rows), result) in targets.zip(results) {
        if let Err(error) = result {
            *rows = Err(error);
        }
    }
}

impl LocalCopies {
    /// Makes an empty shard for each wanted copy of a table that is only on disk.
    ///
    /// # Errors
    /// The catalogue does not answer.
    pub(crate) async fn empty_copies(
        &self,
        table: TableId,
        is_wanted: impl Fn(ShardIndex) -> bool,
    ) -> Result<Vec<Recovered>, Refusal> {
        let cell = self.held.cell(table);
        if cell.lock().await.record.is_none() {
            // The record is missing or damaged; the map supplies it.
            self.follow_change(table).await?;
        }
        let held = cell.lock().await;
        let Some(record) = &held.record else {
            return Ok(Vec::new());
        };
        let mut spec = record.spec.clone();
        let options = record.options.clone();
        // The journals of a sealed table are those of the mutable table that it replaced.
        spec.kind = options.replaced.map_or(spec.kind, |replaced| replaced.kind);
        let wanted = Vec::from_iter(held.copies.journal_only().filter_map(|index| {
            let record = held.copies.record(index).filter(|_| is_wanted(index))?;
            Some((index, record.began, record.journal?.id))
        }));
        let pools = held.pools.clone();
        drop(held);
        let mut numbers = self.catalogue.numbers(2 * wanted.len() as u64).await?;
        let rules = Arc::new(TableRules::with_options(table, &spec, &options));
        let maker = ShardMaker::new(&self.storage, &spec, &rules).by_record(&pools);
        let shards = wanted.into_iter().map(|shard| (shard, numbers.split(2)));
        block_in_place(|| {
            parallel_map(shards, |((index, began, journal), mut numbers)| {
                let made = maker.mutable(index, began, began, &mut numbers);
                let made = made.map_err(|error| LogError::Memory(refusal_of(&error)));
                Ok((index, journal, made))
            })
        })
    }

    /// Stores the recovered copies that are still wanted. They serve once the next map is applied.
    pub(crate) fn hold_recovered(&self, id: TableId, held: &mut HeldTable, read: Vec<Recovered>) {
        let name = held.record.as_ref().map(|record| record.spec.full_name());
        let name = &name.unwrap_or_default();
        for (index, journal, rows) in read {
            if self.storage.log.holds(journal) {
                self.storage.change(id, held, index, Event::Read(rows));
                if let Some(outage @ Outage::Failed(_)) = held.copies.state(index).outage() {
                    let state = outage.explain(name, false);
                    tracing::error!("shard {index} of '{name}' is {state}");
                }
            }
        }
    }
}
