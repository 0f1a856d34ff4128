//! Makes this node's shards of a table known: to requests, and to the catalogue.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::control::{ShardReport, ShardStatus};
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::map::Descriptor;
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::node::storage::{Failures, HeldTable};
use crate::sharing::Dropped;
use crate::tables::Table;

impl LocalCopies {
    /// Serves `table` with the rows in `held`. Nothing else gives rows to requests.
    pub(super) fn publish(&self, mut table: Table, held: &HeldTable) -> Arc<Table> {
        held.put_rows_into(&mut table);
        // The last owner of dropped rows frees them, which must not delay a lease renewal.
        let before = self.engine.tables.get(table.id);
        let table = self.catalogue.serve(Arc::new(table));
        block_in_place(|| drop(before));
        table
    }

    /// Serves the table's last map again, because `held` has other rows.
    pub(crate) fn republish(&self, id: TableId, held: &HeldTable) -> Option<Arc<Table>> {
        let table = Arc::unwrap_or_clone(self.engine.tables.get(id)?);
        self.lookups.forget(id);
        Some(self.publish(table, held))
    }

    /// Serves and reports the shards that have new regions, and drains their `old` ones (I-6).
    pub(crate) async fn publish_regions(
        &self,
        id: TableId,
        held: &mut HeldTable,
        old: Vec<Dropped>,
    ) -> Result<(), Refusal> {
        let table = self.republish(id, held);
        block_in_place(|| {
            for old in old {
                self.storage.sharing.retire(id, old);
            }
            self.storage.record_pools(id, held);
        });
        match table {
            Some(table) => self.report(&table, held, &Failures::new()).await,
            None => Ok(()),
        }
    }

    /// Reports the table's shards if they have changed since the last report.
    pub(super) async fn report(
        &self,
        table: &Table,
        held: &mut HeldTable,
        failures: &Failures,
    ) -> Result<(), Refusal> {
        let mut reports = self.reports(table, held);
        for ((generation, shard), why) in failures {
            let name = table.spec.full_name();
            tracing::warn!(table = %name, %shard, %why, "a shard could not be made");
            if (shard.0 as usize) < table.places.len() {
                reports.push(table.report(*shard, *generation, ShardStatus::Failed(why.clone())));
            }
        }
        if !is_news(&reports, &held.reported) || reports.is_empty() {
            return Ok(());
        }
        self.catalogue.report(reports.clone()).await?;
        held.reported = reports;
        Ok(())
    }

    /// Reports the regions of a table although they have not changed.
    pub(crate) async fn report_again(&self, id: TableId) -> Result<(), Refusal> {
        let mut held = self.held.lock(id).await;
        held.reported.clear();
        match self.engine.tables.get(id) {
            Some(table) => self.report(&table, &mut held, &Failures::new()).await,
            None => Ok(()),
        }
    }

    /// Tells the catalogue that this node cannot make its shards of a new table.
    pub(super) async fn report_unmade(&self, table: &Table, why: String) -> Refusal {
        let failed =
            |shard| table.report(shard, TableGeneration(0), ShardStatus::Failed(why.clone()));
        let first = table.own_shards().next().map(|(shard, _)| shard);
        let reports = Vec::from_iter(first.map(failed));
        let sent = self.catalogue.report(reports).await;
        sent.err().unwrap_or(Refusal::unavailable(why))
    }

    fn reports(&self, table: &Table, held: &HeldTable) -> Vec<ShardReport> {
        let pools = &self.storage.pools;
        let report = |shard, generation, region| {
            table.report(shard, generation, ShardStatus::Serving(region))
        };
        let mutable = table.shards().map(|(shard, mutable)| {
            let region = pools.describe_mutable(mutable.core().rows());
            report(shard, TableGeneration(0), region)
        });
        // Staged generations are reported too, because a rebuilt catalogue does not know their
        // regions.
        let known = |g: &TableGeneration| {
            [table.generation, table.previous].contains(g) || held.versions.staged.contains(g)
        };
        let sets = held.versions.sealed.iter().filter(|(g, _)| known(g));
        let sealed = sets.flat_map(|(generation, set)| {
            set.iter()
                .map(|(shard, s)| report(*shard, *generation, pools.describe_sealed(s)))
        });
        mutable.chain(sealed).collect()
    }
}

/// Whether reports differ in more than rows and bytes, which travel in heartbeats.
fn is_news(now: &[ShardReport], before: &[ShardReport]) -> bool {
    let uncounted = |report: &ShardReport| {
        let mut report = report.clone();
        if let ShardStatus::Serving(Descriptor { rows, bytes, .. }) = &mut report.status {
            *rows = 0;
            *bytes = 0;
        }
        report
    };
    now.iter().map(uncounted).ne(before.iter().map(uncounted))
}
