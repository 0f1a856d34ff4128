//! Mutable copies that were removed from their replica sets. Each is written to a file, which frees
//! its memory and its journal (its part of the write-ahead log). The file stays until the set has
//! all its replicas again, so that `table recover` can fall back on it.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::moves::RemovedRows;
use mneme_proto::refusal::Refusal;

use super::LocalCopies;
use crate::log::Log;
use crate::node::error::internal;

impl LocalCopies {
    /// Writes the table's removed copies to their files. The table is not locked meanwhile. A copy
    /// that cannot be written is discarded, because its journal would fill the disk further.
    pub(crate) async fn put_removed_away(&self, table: TableId) {
        let Some(cell) = self.known_cell(table) else {
            return;
        };
        while cell.lock().await.copies.removed().next().is_some() {
            let _alone = self.writing_removed.lock().await;
            let held = cell.lock().await;
            let Some((index, shard)) = held.copies.removed().next() else {
                return;
            };
            let shard = Arc::clone(shard);
            let writing = self.writing_replaced.lock().await;
            drop(held);
            let written = self.write_closed(table, index, &shard).await;
            drop(writing);
            let file = written.unwrap_or_else(|refusal| {
                tracing::warn!(%table, shard = %index, %refusal, "a removed copy is not kept");
                None
            });
            let mut held = cell.lock().await;
            let is_held = held.copies.removed().any(|(_, s)| Arc::ptr_eq(s, &shard));
            let finished = block_in_place(|| match file {
                _ if is_held => self.storage.finish_removed(table, &mut held, index, file),
                // The replica set is complete again, so the file is not needed.
                Some(file) if held.replaced.get(&index) != Some(&file) => {
                    let removed = self
                        .storage
                        .directory
                        .remove_replaced(table, &file.name(index));
                    removed.map_err(internal)
                }
                _ => Ok(()),
            });
            if let Err(refusal) = finished {
                tracing::debug!(%table, %refusal, "the files of a removed copy are not in order");
            }
        }
    }

    /// Answers `NodeRequest::RemovedRows`.
    pub(crate) async fn removed_rows(&self, id: TableId) -> Result<NodeResponse, Refusal> {
        self.recovering.emptied().await;
        let table = self.refresh(id).await?;
        self.put_removed_away(id).await;
        let files = self.lock_table(id).await.replaced.clone();
        let folder = self.storage.directory.replaced_path(id);
        let places = (0..).map(ShardIndex).zip(&table.places);
        let readable = places.filter_map(|(shard, local)| {
            let file = files.get(&shard).filter(|f| Some(f.began) == local.kept)?;
            let index = Log::check_standalone(&folder, &file.name(shard));
            let index = index.inspect_err(|error| tracing::warn!("{error}")).ok()?;
            let rows = file.rows;
            Some(RemovedRows { shard, rows, index })
        });
        Ok(NodeResponse::RemovedRows(block_in_place(|| {
            readable.collect()
        })))
    }
}
