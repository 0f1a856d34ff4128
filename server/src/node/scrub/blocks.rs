//! Mending the bad blocks of shards on disk. A read that meets one is refused, and its client tries
//! again, here or at another copy. Meanwhile the block is fetched and written in place.

use std::path::PathBuf;
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_memory::sealed::disk::DiskRows;
use mneme_proto::ids::{ShardId, TableGeneration};
use tokio::time::sleep;

use super::files::{Kind, OwnFile};
use super::rewrite::{FROM_A_COPY, FROM_ITS_ROWS, line};
use super::{Pass, Scrubber};
use crate::limits::{MEND_PAUSE, SCRUB_BLOCKS_AT_ONCE};
use crate::node::sealed_files::ShardFile;

/// A shard of one version whose rows are on disk.
pub(super) struct OnDisk {
    id: ShardId,
    file: ShardFile,
    shard: Arc<SealedShard>,
    rows: Arc<DiskRows>,
}

impl OnDisk {
    pub(super) fn of(generation: TableGeneration, shard: &Arc<SealedShard>) -> Option<Self> {
        let digest = shard.digests().combined;
        Some(Self {
            rows: Arc::clone(shard.disk()?),
            id: shard.header().shard,
            file: ShardFile::Version { generation, digest },
            shard: Arc::clone(shard),
        })
    }
}

impl Scrubber {
    /// Closes the files of dropped shards and loads, which frees their room on the disk.
    pub(in crate::node) async fn close_files(self: Arc<Self>) {
        let disk = &self.local_copies.engine.disk_reads;
        let mut due = disk.work_due.clone();
        while due.changed().await.is_ok() {
            block_in_place(|| disk.shared.close_files());
        }
    }

    /// Mends the blocks that reads find bad.
    pub(in crate::node) async fn mend_blocks(self: Arc<Self>) {
        let mut due = self.local_copies.engine.disk_reads.work_due.clone();
        while due.changed().await.is_ok() {
            let mut has_failed = false;
            for (name, shard) in self.served_from_disk() {
                let table = shard.id.table;
                let index = shard.id.shard;
                let file = OwnFile {
                    shard: index,
                    kind: Kind::Sealed(shard.file),
                    path: self.path_of(&shard),
                };
                for block in shard.rows.take_bad_blocks() {
                    let what = format!("shard {index} of '{name}': {}", file.path.display());
                    match self.mend_block(&shard, block).await {
                        Ok(None) => shard.rows.forget_failures(),
                        Ok(Some(origin)) => {
                            // A mark of damage stays until the whole file has been checked.
                            tracing::warn!("{what}: block {block} was mended from {origin}");
                        }
                        Err(why) => {
                            has_failed = true;
                            if !self.note(table, &file, true) {
                                self.metrics.found.inc();
                                tracing::error!("{what}: block {block} is bad, and {why}");
                            }
                        }
                    }
                }
            }
            if has_failed {
                sleep(MEND_PAUSE).await;
            }
        }
    }

    fn path_of(&self, shard: &OnDisk) -> PathBuf {
        let directory = &self.local_copies.storage.directory;
        shard.file.path(directory, shard.id.table, shard.id.shard)
    }

    /// The shards on disk that pulls may read, each with the name of its table.
    fn served_from_disk(&self) -> Vec<(String, OnDisk)> {
        let mut found = Vec::new();
        for table in self.local_copies.engine.tables.all() {
            for (generation, set) in &table.sealed {
                let shards = set.values().filter_map(|s| OnDisk::of(*generation, s));
                found.extend(shards.map(|shard| (table.spec.full_name(), shard)));
            }
        }
        found
    }

    /// Reads all blocks of a shard and mends the bad ones. Returns the source of the last repair.
    pub(super) async fn mend_all(
        &self,
        shard: &OnDisk,
        pass: Pass,
    ) -> Result<&'static str, String> {
        let mut origin = FROM_ITS_ROWS;
        let mut failure = None;
        let mut buffer = Vec::new();
        let mut next = 0;
        shard.rows.forget_failures();
        while next < shard.rows.blocks() {
            let blocks = next..next + SCRUB_BLOCKS_AT_ONCE;
            next = blocks.end;
            if let Err(bad) = block_in_place(|| shard.rows.read_blocks(blocks, &mut buffer)) {
                match self.mend_block(shard, bad.block).await {
                    Ok(mended) => {
                        // `None` means that `mend_blocks` may have repaired the block first.
                        origin = mended.unwrap_or(FROM_A_COPY);
                        next = bad.block + 1;
                    }
                    Err(why) => failure = Some(why),
                }
            }
            block_in_place(|| self.pace(buffer.len() as u64, pass)).map_err(line)?;
        }
        failure.map_or(Ok(origin), Err)
    }

    /// Mends one block. Returns where its bytes came from, or `None` if it is intact by now.
    async fn mend_block(&self, of: &OnDisk, block: u64) -> Result<Option<&'static str>, String> {
        let local_copies = &self.local_copies;
        let rows = &of.rows;
        // An operator may have put the file back.
        block_in_place(|| of.shard.reopen(&self.path_of(of)));
        if block_in_place(|| rows.is_intact(block)) {
            return Ok(None);
        }
        let write = |bytes: &[u8]| block_in_place(|| rows.mend_with(block, bytes));
        let fetcher = &local_copies.fetcher;
        let fetching = fetcher.fetch_piece(of.id, of.file, rows.offset_of(block), &write);
        let origin = match fetching.await {
            Ok(()) => FROM_A_COPY,
            Err(why) => match block_in_place(|| rows.mend_checksums(block)) {
                Ok(true) => FROM_ITS_ROWS,
                Ok(false) => return Err(why),
                Err(error) => return Err(format!("{why}: {error}")),
            },
        };
        local_copies.engine.disk_reads.metrics.mended_blocks.inc();
        Ok(Some(origin))
    }
}
