//! Reads the previous and the staged versions after a start, when the published ones are served.

use std::convert::Infallible;

use mneme_proto::ids::TableGeneration;

use super::Loads;
use crate::node::local_copies::without_rows;
use crate::node::retry::until_done;
use crate::tables::Table;

impl Loads {
    /// Reads the versions that the first maps have left on disk. No table is locked meanwhile.
    pub(crate) async fn load_other_versions(&self) {
        for id in self.local_copies.held.ids() {
            let held = self.local_copies.held.lock(id).await;
            let unread = held
                .versions
                .files
                .iter()
                .filter(|(_, files)| held.versions.defers_versions && !files.is_empty());
            let unread = Vec::from_iter(unread.map(|(version, _)| *version));
            let mut wanted = held.versions.staged.clone();
            drop(held);
            if let Some(table) = self
                .local_copies
                .engine
                .tables
                .get(id)
                .map(|table| without_rows(&table))
            {
                wanted.insert(table.previous);
                for version in unread
                    .iter()
                    .filter(|v| wanted.contains(v) && !table.keeps_on_disk(**v))
                {
                    self.load_version(&table, *version).await;
                }
            }
            self.local_copies
                .held
                .lock(id)
                .await
                .versions
                .defers_versions = false;
            if !unread.is_empty() {
                // This serves and reports them. It tries failed files again, and notes their
                // errors.
                self.local_copies.follow_table(id).await;
            }
        }
    }

    async fn load_version(&self, table: &Table, version: TableGeneration) {
        let held = self.local_copies.held.lock(table.id).await;
        let files = held.versions.unread(version);
        let maker = self
            .storage
            .shard_maker(&table.spec, &table.rules)
            .by_record(&held.pools);
        drop(held);
        let numbers = || self.catalogue.numbers(files.len() as u64);
        let mut numbers = until_done("reading a version", numbers).await;
        let shards = files.iter().map(|file| (file, numbers.split(1)));
        let Ok(read) = self
            .local_copies
            .engine
            .in_bulk(shards, |((shard, file), mut numbers)| {
                let rows = maker.load(version, *shard, file, false, &mut numbers);
                Ok::<_, Infallible>(rows.map(|rows| (*shard, rows)))
            });
        let mut held = self.local_copies.held.lock(table.id).await;
        let unread = held.versions.unread(version);
        for (shard, rows) in read.into_iter().flatten() {
            if unread.contains_key(&shard) {
                held.versions.add(version, shard, rows);
            }
        }
    }
}
