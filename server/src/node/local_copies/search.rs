//! Searches the versions of a table that no pull reads for keys, so that an erasure releases only
//! the versions that contain one of its keys.

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::publish::FoundRows;
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::ReplacedShard;
use tokio::time::sleep;

use super::LocalCopies;
use super::replaced::state_of;
use crate::bulk::search::{Wanted, by_shard, search, search_file};
use crate::limits::{REPLACED_WRITTEN_POLL, REPLACED_WRITTEN_WITHIN};
use crate::node::sealed_files::ShardFile;
use crate::node::storage::HeldTable;
use crate::tables::Table;

impl LocalCopies {
    /// Answers `NodeRequest::FindRows`. A shard that cannot be read counts as not searched.
    pub(crate) async fn find_rows(
        &self,
        table: TableId,
        generation: TableGeneration,
        keys: &[u64],
    ) -> Result<NodeResponse, Refusal> {
        let table = self.refresh(table).await?;
        let wanted = by_shard(&table, keys);
        let mut has_files = true;
        let searched = match generation.0 {
            0 => self.search_replaced(&table, &wanted).await?,
            _ => {
                let held = self.held.lock(table.id).await;
                let set = held.versions.sealed.get(&generation).cloned();
                has_files = set.is_some() || held.versions.files.contains_key(&generation);
                drop(held);
                let search = |(index, rows): (&ShardIndex, &_)| {
                    Some((*index, search(&table, rows, &wanted[index.0 as usize])?))
                };
                let shards = set.iter().flat_map(|set| set.iter());
                let shards = shards.map(|(index, rows)| (index, &**rows));
                block_in_place(|| shards.filter_map(search).collect())
            }
        };
        let (shards, keys): (_, Vec<_>) = searched.into_iter().unzip();
        let keys = keys.concat();
        let found = FoundRows {
            shards,
            keys,
            has_files,
        };
        Ok(NodeResponse::Found(found.into()))
    }

    async fn search_replaced(
        &self,
        table: &Table,
        wanted: &[Wanted],
    ) -> Result<Vec<(ShardIndex, Vec<u64>)>, Refusal> {
        let (begun, mut held) = (clock::now(), self.held.lock(table.id).await);
        let is_writing = |held: &HeldTable| {
            let mut own = table.own_shards();
            own.any(|(index, local)| state_of(held, index, local.began) == ReplacedShard::Writing)
        };
        while is_writing(&held) && clock::since(begun) < REPLACED_WRITTEN_WITHIN {
            drop(held);
            sleep(REPLACED_WRITTEN_POLL).await;
            held = self.held.lock(table.id).await;
        }
        let (mut searched, mut files) = (Vec::new(), Vec::new());
        for (index, local) in table.own_shards() {
            let began = local.began;
            match state_of(&held, index, began) {
                _ if wanted[index.0 as usize].is_empty() => searched.push((index, Vec::new())),
                ReplacedShard::Kept(_) if held.copies.file_of(index, began).is_none() => {
                    searched.push((index, Vec::new()));
                }
                ReplacedShard::Kept(rows) => {
                    files.push((index, ShardFile::Replaced { began, rows }))
                }
                ReplacedShard::Writing => {
                    let why = "the node is still writing the table's mutable rows to disk";
                    return Err(Refusal::unavailable(why));
                }
                ReplacedShard::Missing(_) => {}
            }
        }
        drop(held);
        for (index, file) in files {
            let path = file.path(&self.storage.directory, table.id, index);
            let read = || search_file(&self.storage.log, &path, &wanted[index.0 as usize]);
            if let Some(found) = block_in_place(read) {
                searched.push((index, found));
            }
        }
        Ok(searched)
    }
}
