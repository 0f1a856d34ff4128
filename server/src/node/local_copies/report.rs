//! Reports this node's shards of a table to the catalogue.

use mneme_proto::control::{ShardReport, ShardStatus};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::map::Descriptor;
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::node::storage::{Failures, HeldTable};
use crate::tables::Table;

impl LocalCopies {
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
            let Some(local) = table.places.get(shard.0 as usize) else {
                continue;
            };
            reports.push(ShardReport {
                shard: table.rules.shard_id(shard.0),
                epoch: local.epoch,
                generation: *generation,
                status: ShardStatus::Failed(why.clone()),
            });
        }
        if !is_news(&reports, &held.reported) || reports.is_empty() {
            return Ok(());
        }
        self.send_reports(reports.clone()).await?;
        held.reported = reports;
        Ok(())
    }

    /// Reports the regions of a table although they have not changed.
    pub(crate) async fn report_again(&self, id: TableId) -> Result<(), Refusal> {
        let cell = self.table_cell(id);
        let mut held = cell.lock().await;
        held.reported.clear();
        match self.engine.tables.get(id) {
            Some(table) => self.report(&table, &mut held, &Failures::new()).await,
            None => Ok(()),
        }
    }

    /// Sends a report even if it equals the previous one.
    pub(crate) async fn send_reports(&self, shards: Vec<ShardReport>) -> Result<(), Refusal> {
        self.catalogue.report(shards).await
    }

    /// Tells the catalogue that this node cannot make its shards of a new table.
    pub(super) async fn report_unmade(&self, table: &Table, why: String) -> Refusal {
        let here = (0..).zip(&table.places).filter(|(_, local)| local.mine);
        let reports = here.take(1).map(|(shard, local)| ShardReport {
            shard: table.rules.shard_id(shard),
            epoch: local.epoch,
            generation: TableGeneration(0),
            status: ShardStatus::Failed(why.clone()),
        });
        let reports = reports.collect();
        let sent = self.send_reports(reports).await;
        sent.err().unwrap_or(Refusal::unavailable(why))
    }

    fn reports(&self, table: &Table, held: &HeldTable) -> Vec<ShardReport> {
        let pools = &self.storage.pools;
        let report = |shard: ShardIndex, generation, region| ShardReport {
            shard: table.rules.shard_id(shard.0),
            epoch: table.places[shard.0 as usize].epoch,
            generation,
            status: ShardStatus::Serving(region),
        };
        let mutable = table.shards().map(|(shard, mutable)| {
            report(
                shard,
                TableGeneration(0),
                pools.describe_mutable(mutable.core().rows()),
            )
        });
        // Staged generations are reported too, because a rebuilt catalogue does not know their
        // regions.
        let known = |g: &TableGeneration| {
            [table.generation, table.previous].contains(g) || held.staged.contains(g)
        };
        let sets = held.sealed.iter().filter(|(g, _)| known(g));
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
