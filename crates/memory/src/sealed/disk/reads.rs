//! The reads of one pull from shards on disk.
//!
//! A thread that reads blocks one by one keeps one request at the disk. Here it first announces all
//! missing blocks with `POSIX_FADV_WILLNEED`, which starts their reads and does not wait for them.
//! That fills the disk's queue without io_uring, which containers block by default.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_host::{clock, yielding};
use rustix::fs::Advice;

use super::checksums::checksum_offset;
use super::{BadBlock, DiskRows, advise, read_cached_at};
use crate::limits::{BLOCK_BYTES, BLOCKS_AT_ONCE, READS_IN_FLIGHT, SYSTEM_CALL_BYTES};

/// Rows that are to be read, each with its place in an output buffer.
#[derive(Debug, Default)]
pub struct RowReads {
    /// Each shard with the tag that the caller gave it.
    shards: Vec<(Arc<DiskRows>, usize)>,
    /// The slot and the output offset of each row.
    rows: Vec<(u64, usize)>,
    /// The runs that have not been read yet.
    runs: Vec<Run>,
    buffer: Vec<u8>,
}

/// Adjacent blocks, which one system call reads.
#[derive(Debug, Clone)]
struct Run {
    /// An index into [`RowReads::shards`].
    shard: usize,
    blocks: Range<u64>,
    /// The part of [`RowReads::rows`] that lies in these blocks.
    rows: Range<usize>,
}

impl RowReads {
    /// Queues rows of one shard for reading. Each is a slot from [`DiskRows::locate`] and an offset
    /// in the output buffer. `tag` identifies the shard in the errors that `read` returns.
    pub fn add(
        &mut self,
        disk: &Arc<DiskRows>,
        tag: usize,
        rows: impl IntoIterator<Item = (u64, usize)>,
    ) {
        let shard = self.shards.len();
        self.shards.push((Arc::clone(disk), tag));
        let first = self.rows.len();
        self.rows.extend(rows);
        self.rows[first..].sort_unstable();
        for (at, &(slot, _)) in self.rows.iter().enumerate().skip(first) {
            let blocks = disk.shape.blocks_of(slot..slot + 1);
            let continues = |run: &&mut Run| {
                run.shard == shard
                    && blocks.start <= run.blocks.end
                    && blocks.end <= run.blocks.start + BLOCKS_AT_ONCE
            };
            if let Some(run) = self.runs.last_mut().filter(continues) {
                run.blocks.end = blocks.end;
                run.rows.end += 1;
            } else {
                let rows = at..at + 1;
                self.runs.push(Run {
                    shard,
                    blocks,
                    rows,
                });
            }
        }
    }

    /// The number of blocks that have not been read yet.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        let runs = self.runs.iter();
        runs.map(|run| run.blocks.end - run.blocks.start).sum()
    }

    /// Reads rows from the page cache until the first miss. Returns whether all rows are read.
    pub fn read_cached(&mut self, out: &mut [u8]) -> bool {
        while let Some(run) = self.runs.pop() {
            if !self.try_run(&run, out) {
                self.runs.push(run);
                return false;
            }
        }
        true
    }

    /// Reads the remaining rows into `out`, blocking on the disk. After each read that missed the
    /// page cache, it calls `on_miss` with the number of blocks.
    ///
    /// Returns the bad blocks, each with the tag of its shard. Their rows are not written.
    pub fn read(mut self, out: &mut [u8], on_miss: impl Fn(u64)) -> Vec<(usize, BadBlock)> {
        let mut bad = Vec::new();
        for runs in std::mem::take(&mut self.runs).chunks(READS_IN_FLIGHT) {
            let mut missed = Vec::new();
            let mut last_page = None;
            for run in runs {
                if self.try_run(run, out) {
                    continue;
                }
                let disk = &self.shards[run.shard].0;
                let bytes = disk.shape.in_file(run.blocks.clone());
                advise(&disk.file.load(), bytes, Advice::WillNeed);
                let sums = checksum_offset(run.blocks.start)..checksum_offset(run.blocks.end);
                let (page, cached) = disk.page_of(run.blocks.end - 1);
                let is_cached = cached.is_some_and(|c| c.number.load(Ordering::Relaxed) == page);
                if !is_cached && last_page.replace(page) != Some(page) {
                    advise(&disk.checksums, sums, Advice::WillNeed);
                }
                missed.push(run);
                yielding::count(SYSTEM_CALL_BYTES);
            }
            for run in missed {
                let (disk, tag) = &self.shards[run.shard];
                match disk.read_blocks(run.blocks.clone(), &mut self.buffer) {
                    Ok(()) => self.copy_rows(run, out),
                    Err(block) => bad.push((*tag, block)),
                }
                on_miss(run.blocks.end - run.blocks.start);
                yielding::count(SYSTEM_CALL_BYTES + self.buffer.len());
            }
        }
        bad
    }

    /// Reads the rows of a run if the page cache has its blocks, and they are intact.
    fn try_run(&mut self, run: &Run, out: &mut [u8]) -> bool {
        let disk = &self.shards[run.shard].0;
        let read = disk.read_checked(run.blocks.clone(), &mut self.buffer, read_cached_at);
        yielding::count(SYSTEM_CALL_BYTES + self.buffer.len());
        read.map(|()| self.copy_rows(run, out)).is_ok()
    }

    /// Copies the rows of a run from the buffer that holds its blocks, and offers them to the
    /// cache.
    fn copy_rows(&self, run: &Run, out: &mut [u8]) {
        let disk = &self.shards[run.shard].0;
        let shape = disk.shape;
        let rows = self.rows[run.rows.clone()].iter().map(|&(slot, offset)| {
            let at = (slot * shape.stride - run.blocks.start * BLOCK_BYTES) as usize;
            (
                slot,
                offset,
                &self.buffer[at + shape.key_bytes..][..shape.row_bytes],
            )
        });
        for (_, offset, row) in rows.clone() {
            out[offset..][..shape.row_bytes].copy_from_slice(row);
        }
        disk.hot_rows
            .load()
            .insert(rows.map(|(slot, _, row)| (disk.first_key + slot, row)));
    }
}

impl DiskRows {
    /// Copies the hot ones of some rows, each a slot and a row number in `out`. Returns the others.
    pub fn read_hot(&self, rows: &[(u64, usize)], out: &mut [u8]) -> Vec<(u64, usize)> {
        self.hot_rows
            .load()
            .read(rows, |(slot, at)| (self.first_key + slot, at), out, |_| {})
    }

    /// Measures the read of one random block: from the disk, and then from the page cache.
    ///
    /// # Errors
    /// [`BadBlock`].
    pub fn time_block(&self) -> Result<[Duration; 2], BadBlock> {
        let block = mneme_host::random::<u64>() % self.blocks().max(1);
        let mut buffer = Vec::new();
        let mut time = || {
            let began = clock::now();
            self.read_blocks(block..block + 1, &mut buffer)?;
            Ok(clock::since(began))
        };
        self.evict(block);
        Ok([time()?, time()?])
    }
}
