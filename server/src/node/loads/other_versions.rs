//! Reads the previous and the staged versions after a start, when the published ones are served.

use std::collections::BTreeMap;

use mneme_proto::ids::TableGeneration;

use super::Loads;
use crate::node::local_copies::without_rows;
use crate::node::retry::until_done;
use crate::tables::Table;

impl Loads {
    /// Reads the versions that the first maps have left on disk. No table is locked meanwhile.
    pub(crate) async fn load_other_versions(&self) {
        let tables = &self.local_copies.held;
        for id in tables.ids() {
            let held = tables.lock(id).await;
            let versions = &held.versions;
            let is_unread =
                |(_, files): &(_, &BTreeMap<_, _>)| versions.defers_versions && !files.is_empty();
            let unread = Vec::from_iter(versions.files.iter().filter(is_unread).map(|(of, _)| *of));
            let mut wanted = versions.staged.clone();
            drop(held);
            if let Some(table) = self.engine.tables.get(id).map(|table| without_rows(&table)) {
                wanted.insert(table.previous);
                for &version in &unread {
                    if wanted.contains(&version) && !table.keeps_on_disk(version) {
                        self.load_version(&table, version).await;
                    }
                }
            }
            tables.lock(id).await.versions.defers_versions = false;
            if !unread.is_empty() {
                // This serves and reports them, retries failed files and records their errors.
                self.local_copies.follow_table(id).await;
            }
        }
    }

    async fn load_version(&self, table: &Table, version: TableGeneration) {
        let held = self.local_copies.held.lock(table.id).await;
        let files = held.versions.unread(version);
        let maker = self.storage.shard_maker(table).by_record(&held.pools);
        drop(held);
        let numbers = || self.catalogue.numbers(files.len() as u64);
        let mut numbers = until_done("reading a version", numbers).await;
        let shards = files.iter().map(|file| (file, numbers.split(1)));
        let Ok(read) = self.engine.in_bulk(shards, |((shard, file), mut numbers)| {
            let rows = maker.load(version, *shard, file, false, &mut numbers);
            Ok::<_, !>(rows.map(|rows| (*shard, rows)))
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
