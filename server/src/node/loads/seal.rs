//! Sealing a mutable table: its rows are copied into a sealed generation.
//!
//! Every copy of a shard seals itself once it has applied the primary's seal entry. The copies then
//! have the same rows, but in different slots. They copy them in the order of the keys, which gives
//! all of them the same file and digest without any transfer.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_host::yielding;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::time::timeout;

use super::{FINISHED, Loads, conflict, seal_refused};
use crate::bulk::seal::{copy_rows, copy_rows_by_key};
use crate::clock::now_ms;
use crate::limits::SEAL_ENTRY_WAIT;
use crate::log::Primary;
use crate::shard::rows::Capacity;
use crate::shard::work::Work;
use crate::tables::{Commit, LocalShard, MutableShard, Outage, SealedSet, Table};

/// Counts the rows and string-id bytes in the table's mutable shards on this node.
fn capacity_of_rows(table: &Table) -> Capacity {
    let shards = || table.shards().map(|(_, shard)| shard);
    Capacity {
        rows: shards().map(|shard| shard.reader.rows()).sum(),
        id_bytes: shards().map(|s| s.core().rows().ids.used_bytes()).sum(),
    }
}

impl Loads {
    /// Copies the mutable shards of this node into a sealed generation. Pushes are refused until it
    /// is published or aborted.
    pub(crate) async fn seal_shards(
        &self,
        table: TableId,
        generation: TableGeneration,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.table(table).await?;
        if let Some(again) = self.finished_replicas(&table, generation).await {
            return if self.open.renew_seal((table.id, generation), now_ms()) {
                Ok(NodeResponse::Sealed(again))
            } else {
                Err(conflict(generation, FINISHED))
            };
        }
        self.catalogue.check_allocates()?;
        self.check_load(&table, generation).await?;
        table.check_mutable()?;
        // A failed replica is skipped, and the publish removes it from its replica set.
        let is_recovering = |local: &LocalShard| matches!(local.outage, Some(Outage::Recovering));
        if !table.is_replicated || table.is_lost || table.places.iter().any(is_recovering) {
            table.check_in_service()?;
            if table.places.iter().any(|local| local.lost) {
                return Err(table.lost());
            }
        }
        let _promised = self.check_resources(table.shards().count())?;
        (table.allowance)
            .claim_version(&table, generation, capacity_of_rows(&table))
            .await?;
        self.storage.wait_for_memory(&table, table.bytes()).await;
        let mut numbers = self.catalogue.numbers(table.places.len() as u64).await?;
        let copying = self.open.copying((table.id, generation));
        let shards = Vec::from_iter(table.shards().map(|(_, shard)| &**shard));
        set_sealed(shards.clone(), generation, true).await?;
        until_sealed(&shards, generation).await?;
        let maker = self.storage.shard_maker(&table);
        // Allocate serially, so that each shard's choice of a pool sees the previous allocations.
        let begin = |(index, shard)| {
            let shard: &Arc<MutableShard> = shard;
            let rows = shard.core().rows().len();
            let spec = maker.sealed_spec(index, rows, &mut numbers);
            let builder = maker.builder(&spec)?;
            Ok((index, shard, spec.keyed, builder))
        };
        let copy = |(index, shard, keyed, mut builder): (_, &Arc<MutableShard>, _, _)| {
            if keyed && table.is_replicated {
                copy_rows_by_key(shard, table.rules.row_bytes, &mut builder)?;
            } else {
                copy_rows(shard, keyed, &mut builder)?;
            }
            let sealed = builder.finish().map_err(|error| seal_refused(&error))?;
            Ok((index, Arc::new(sealed)))
        };
        let begun: Result<Vec<_>, Refusal> =
            block_in_place(|| yielding::scope(|| table.shards().map(begin).collect()));
        let sealed = begun.and_then(|begun| self.engine.in_bulk(begun, copy));
        let staged = match sealed.map(SealedSet::from_iter) {
            Ok(sealed) => self.stage(&table, generation, sealed).await,
            Err(refusal) => Err(refusal),
        };
        drop(copying);
        if staged.is_err() {
            self.abandon_load(table.id, generation).await?;
        }
        staged
    }
}

/// Orders a log entry that begins or aborts a seal on each primary among `shards`. Returns when
/// these entries, and so all earlier pushes, are committed.
pub(super) async fn set_sealed(
    shards: Vec<&MutableShard>,
    load: TableGeneration,
    seals: bool,
) -> Result<(), Refusal> {
    let mut commit = Commit::default();
    for shard in shards {
        commit.order(shard, |core| {
            core.seal(load, seals, now_ms());
            Ok(())
        })?;
    }
    Ok(commit.finish().await?)
}

/// Waits until all of `shards` have applied the seal. A backup gets it from its primary.
async fn until_sealed(shards: &[&MutableShard], load: TableGeneration) -> Result<(), Refusal> {
    let sealed = async {
        for shard in shards {
            let is_sealed = |core: &mut Primary| {
                core.commit(&mut Work::default());
                core.seals().contains(&load).then_some(())
            };
            shard.until(is_sealed).await?;
        }
        Ok(())
    };
    timeout(SEAL_ENTRY_WAIT, sealed).await.unwrap_or_else(|_| {
        let why = "the primary of a shard has not begun the seal".into();
        Err(Refusal::Unavailable { why })
    })
}
