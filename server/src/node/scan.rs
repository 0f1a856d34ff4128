//! Scans: the rows of one shard, a page at a time, and the number of rows above an age.

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use super::Node;
use crate::bulk::scan::Page;
use crate::bulk::steps;
use crate::tables::MutableShard;

impl Node {
    /// Counts the rows that have been idle for `ms`. Shard locks are released between batches.
    pub(super) async fn count_idle_rows(
        &self,
        table: TableId,
        ms: u64,
    ) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.refresh(table).await?;
        table.check_in_service()?;
        let count = |shard: &MutableShard| {
            let mut rows = 0;
            let mut cursor = Some(0);
            while let Some(from) = cursor {
                let (more, next) = steps::count_idle(shard, from, ms);
                rows += more;
                mneme_host::progress::note();
                cursor = next;
            }
            rows
        };
        let rows = block_in_place(|| table.primaries().map(|(_, shard)| count(shard)).sum());
        Ok(NodeResponse::IdleRows(rows))
    }

    /// Reads one page. It fetches the table's map first if the page's version is unknown here.
    pub(super) async fn scan(&self, table: TableId, page: Page) -> Result<NodeResponse, Refusal> {
        let known = self.engine().tables.get(table);
        let table = match known.filter(|table| table.knows_generation(page.generation)) {
            Some(table) => table,
            None => self.local_copies.refresh(table).await?,
        };
        let moment = self.engine().moment();
        block_in_place(|| page.read(&table, moment))
    }
}
