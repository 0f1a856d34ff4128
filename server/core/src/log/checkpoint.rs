//! A checkpoint: a copy of a shard (`shard::copy`) in a file. A journal is one shard's checkpoint
//! together with its records in the write-ahead log.
//!
//! A checkpoint is written a piece at a time while pushes continue, so it is fuzzy: its rows come
//! from different moments. They become exact when the log is replayed from the index in its head,
//! because entries hold the rows' new values. The hash index is not stored; it is rebuilt as the
//! rows are read.

use std::sync::{Mutex, MutexGuard};

use crc32c::crc32c;
use mneme_host::sync::lock;
use mneme_host::{clock, limit};
use mneme_memory::MutableWriter;
use mneme_proto::ids::LogIndex;
use mneme_proto::limits::FRAME_KEYS_MAX;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::disk::{Disk, DiskFile, Result};
use super::journal::Journal;
use super::primary::Primary;
use super::{JournalId, LOG_VERSION, LogError};
use crate::limits::{CHECKPOINT_PIECE_BYTES, CHECKPOINT_SYNC_BYTES, CHECKPOINT_SYNCS_MERGED};
use crate::shard::Shard;
use crate::shard::copy::index_of_head;
use crate::shard::entry::Body;
use crate::shard::record::FormatError;
use crate::shard::work::Work;

const SUFFIX: &str = ".checkpoint";
/// The end of the name of a checkpoint that is being written.
pub(super) const TEMPORARY: &str = "checkpoint.tmp";
const MAGIC: [u8; 8] = *b"mnemeckp";

/// The file's header, which is written last. The copy's head and pieces follow it, each preceded by
/// its length as u32.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    version: U32,
    journal: U64,
    /// The number of rows in all pieces.
    rows: U64,
    /// The length of the file.
    bytes: U64,
    /// The checksum of the preceding fields.
    crc: U32,
}

impl Header {
    fn own_crc(&self) -> u32 {
        crc32c(&self.as_bytes()[..size_of::<Self>() - size_of::<U32>()])
    }
}

pub(super) fn name(journal: JournalId) -> String {
    format!("{:016x}{SUFFIX}", journal.0)
}

/// Parses the journal id from a checkpoint's file name.
pub(super) fn journal_in(file: &str) -> Option<JournalId> {
    let id = JournalId(u64::from_str_radix(file.strip_suffix(SUFFIX)?, 16).ok()?);
    (name(id) == file).then_some(id)
}

/// Called between pieces with the bytes of the last one. An error ends the work.
pub(super) type Between<'a> = dyn FnMut(u64) -> Result<()> + 'a;

/// Replaces a journal's checkpoint: write, fsync, rename, fsync of the folder.
pub(super) fn write(
    disk: &dyn Disk,
    temporary: &str,
    journal: &Journal,
    shard: &Mutex<Primary>,
    between: &mut Between<'_>,
) -> Result<()> {
    let expected_bytes = journal.state().shard_bytes;
    disk.check_room(expected_bytes)?;

    let written = copy(&*disk.create(temporary)?, journal, shard, between);
    // A leftover temporary file is removed at the next start.
    let (index, bytes) = written.inspect_err(|_| drop(disk.remove(temporary)))?;
    disk.rename(temporary, &name(journal.id))?;
    disk.sync()?;
    journal.state().end_checkpoint(index, bytes);
    Ok(())
}

/// Writes the shard to `file`. Returns the log index in the copy's head, and the file's length.
fn copy(
    file: &dyn DiskFile,
    journal: &Journal,
    shard: &Mutex<Primary>,
    between: &mut Between<'_>,
) -> Result<(LogIndex, u64)> {
    // Stop if the shard has left this journal: rows changed since then must not reach its
    // checkpoint. Stop too if it has moved to another region, where rows have other slots, or has
    // begun a catch-up.
    let region = |shard: &Primary| shard.rows().header().generation;
    let first_region = region(&lock(shard));
    let caught_up = journal.state().caught_up;
    let locked = || {
        let shard = lock(shard);
        let is_exact =
            journal.state().caught_up == caught_up && caught_up <= journal.queue.durable();
        let is_same = shard.journal_id() == Some(journal.id) && region(&shard) == first_region;
        (is_exact && is_same && !shard.is_mixed())
            .then_some(shard)
            .ok_or(LogError::Interrupted)
    };
    let mut shard = locked()?;
    let mut head = Vec::new();
    let durable = journal.queue.durable();
    shard.commit(&mut Work::default());
    journal.state().begin_checkpoint(durable);
    shard.copy_head(&mut head);
    let index = shard.last();
    drop(shard);
    let bytes = write_copy(file, journal.id, head, Vec::new(), locked, between)?;
    Ok((index, bytes))
}

/// Writes a checkpoint file: `head`, all rows, and then the encoded entries of `tail`. It calls
/// `locked` to lock the shard anew for each batch of rows. Returns the file's length.
pub(super) fn write_copy<'a>(
    file: &dyn DiskFile,
    journal: JournalId,
    head: Vec<u8>,
    tail: Vec<Vec<u8>>,
    locked: impl Fn() -> Result<MutexGuard<'a, Primary>>,
    between: &mut Between<'_>,
) -> Result<u64> {
    let mut work = Work::default();
    let mut record = head;
    let mut tail = tail.into_iter();
    let (rows, bytes) = locked().map(|shard| (shard.rows().len(), shard.copy_bytes()))?;
    let row_bytes = bytes / rows.max(1);
    let at_once =
        (limit!(CHECKPOINT_PIECE_BYTES) / row_bytes.max(1)).clamp(1, FRAME_KEYS_MAX.into());
    // The page cache stores aligned pieces much faster, so a record's end waits for the next one.
    let mut unwritten = vec![0; size_of::<Header>()];
    let mut offset = 0;
    let mut synced = 0;
    let mut sync_due = clock::now();
    let mut cursor = (rows > 0).then_some(0);
    let mut rows = 0;
    loop {
        let length = (record.len() as u32).to_le_bytes();
        unwritten.extend_from_slice(&length);
        let bytes = unwritten.len() + record.len();
        let kept = bytes % limit!(CHECKPOINT_PIECE_BYTES) as usize;
        let (now, later) = record.split_at(record.len().saturating_sub(kept));
        if kept <= record.len() {
            file.write(offset, &[&unwritten, now])?;
            offset += (bytes - kept) as u64;
            unwritten.clear();
        }
        unwritten.extend_from_slice(later);
        // Where syncs are slow, fewer are made, so that they do not take all the time.
        let syncs_owed = (offset - synced) / CHECKPOINT_SYNC_BYTES;
        let now = clock::now();
        if syncs_owed > 0 && now >= sync_due || syncs_owed >= CHECKPOINT_SYNCS_MERGED {
            file.sync()?;
            sync_due = clock::now() + clock::since(now);
            file.evict();
            synced = offset;
        }
        between(record.len() as u64)?;
        let Some(from) = cursor else {
            let Some(entry) = tail.next() else { break };
            record = entry;
            continue;
        };
        cursor = locked()?.copy_rows(from, at_once as usize, &mut work);
        rows += work.entry.effects.len() as u64;
        record.clear();
        work.entry.encode(&mut record);
    }
    file.write(offset, &[&unwritten])?;
    offset += unwritten.len() as u64;
    let mut header = Header {
        magic: MAGIC,
        version: LOG_VERSION.into(),
        journal: journal.0.into(),
        rows: rows.into(),
        bytes: offset.into(),
        crc: 0.into(),
    };
    header.crc = header.own_crc().into();
    file.write(0, &[header.as_bytes()])?;
    file.sync()?;
    Ok(offset)
}

/// Reads a checkpoint into a new shard. Returns the last entry that any of its rows reflects; the
/// log must be replayed at least that far. `rows_after` gives the number of rows that the entries
/// after an index need memory for.
pub(super) fn read(
    file: &dyn DiskFile,
    journal: JournalId,
    shard: &mut Shard<MutableWriter>,
    rows_after: impl Fn(LogIndex) -> u64,
    between: &mut Between<'_>,
) -> Result<LogIndex> {
    let mut reader = Reader::new(file)?;
    let header = reader.header(journal)?;
    let mut work = Work::default();
    reader.decode_next(|head| shard.take_head(head))?;
    let rows = header.rows.get().max(rows_after(shard.last()));
    shard.reserve(rows).map_err(LogError::Memory)?;
    let mut seen = shard.last();
    while reader.offset < header.bytes.get() {
        reader.decode_next(|piece| work.entry.decode(piece))?;
        let taken = match work.entry.body {
            Body::Rows => {
                seen = seen.max(work.entry.index);
                shard.take_rows(&mut work)
            }
            _ => shard.replay(&mut work, seen),
        };
        taken.map_err(|unfit| LogError::of_unfit(unfit, |why| reader.damaged(why)))?;
        between(reader.record.len() as u64)?;
    }
    file.evict();
    Ok(seen)
}

/// The index in the head of a journal's checkpoint.
pub(super) fn index(disk: &dyn Disk, journal: JournalId) -> Result<LogIndex> {
    let file = disk.expect(&name(journal))?;
    let mut reader = Reader::new(&*file)?;
    reader.header(journal)?;
    reader.decode_next(index_of_head)
}

/// Checks every byte of a checkpoint on the disk, and returns the index of its head.
pub(super) fn check(
    file: &dyn DiskFile,
    journal: JournalId,
    between: &mut Between<'_>,
) -> Result<LogIndex> {
    file.evict();
    let mut reader = Reader::new(file)?;
    if reader.header(journal)?.bytes != reader.bytes {
        return Err(reader.damaged("the checkpoint's length does not match its header"));
    }
    let mut work = Work::default();
    let mut evicted = 0;
    let index = reader.decode_next(index_of_head)?;
    while reader.offset < reader.bytes {
        reader.decode_next(|piece| work.entry.decode(piece))?;
        between(reader.record.len() as u64)?;
        if reader.offset - evicted >= CHECKPOINT_SYNC_BYTES {
            file.evict();
            evicted = reader.offset;
        }
    }
    file.evict();
    Ok(index)
}

/// The result of reading a checkpoint that may be damaged.
#[derive(Debug, Default)]
pub(super) struct Readable {
    /// The last entry that all rows reflect; 0 if the checkpoint's head is damaged.
    pub(super) index: LogIndex,
    /// The last entry that any row reflects.
    pub(super) seen: LogIndex,
    /// The first damage.
    pub(super) damage: Option<LogError>,
}

/// Passes every intact piece of a checkpoint to `take`, and skips the damaged ones.
///
/// # Errors
/// Those of `take`.
pub(super) fn read_intact(
    file: &dyn DiskFile,
    journal: JournalId,
    take: &mut dyn FnMut(&mut Work) -> Result<()>,
) -> Result<Readable> {
    let mut reader = Reader::new(file)?;
    let mut readable = Readable::default();
    let mut work = Work::default();
    let end = match reader.header(journal) {
        Ok(header) => header.bytes.get(),
        Err(error) => {
            readable.damage = Some(error);
            if reader.is_of_another(journal) {
                return Ok(readable);
            }
            reader.bytes
        }
    };
    let mut is_head = true;
    while reader.offset < end {
        if let Err(error) = reader.next() {
            readable.damage.get_or_insert(error);
            break;
        }
        let decoded = if std::mem::take(&mut is_head) {
            index_of_head(&reader.record).map(|index| readable.index = index)
        } else {
            match work.entry.decode(&reader.record) {
                Ok(()) => Ok(take(&mut work).map(|()| readable.seen = work.entry.index)?),
                Err(error) => Err(error),
            }
        };
        if let Err(error) = decoded {
            readable.damage.get_or_insert_with(|| reader.damaged(error));
        }
    }
    Ok(readable)
}

struct Reader<'a> {
    file: &'a dyn DiskFile,
    bytes: u64,
    /// The offset of the record that is being read.
    start: u64,
    offset: u64,
    /// The record that was read last.
    record: Vec<u8>,
}

impl<'a> Reader<'a> {
    fn new(file: &'a dyn DiskFile) -> Result<Self> {
        Ok(Self {
            file,
            bytes: file.bytes()?,
            start: 0,
            offset: 0,
            record: Vec::new(),
        })
    }

    fn damaged(&self, why: impl std::fmt::Display) -> LogError {
        LogError::damaged(self.file.path(), self.start, why)
    }

    fn check_left(&self, bytes: usize) -> Result<()> {
        if bytes as u64 <= self.bytes - self.offset {
            Ok(())
        } else {
            Err(self.damaged("the checkpoint ends in the middle of this record"))
        }
    }

    fn fill(&mut self, into: &mut [u8]) -> Result<()> {
        self.check_left(into.len())?;
        self.file.read(self.offset, into)?;
        self.offset += into.len() as u64;
        Ok(())
    }

    fn header(&mut self, journal: JournalId) -> Result<Header> {
        let mut header = Header::new_zeroed();
        self.fill(header.as_mut_bytes())?;
        if header.magic != MAGIC || header.crc != header.own_crc() {
            return Err(self.damaged("the checkpoint's header has a wrong checksum"));
        }
        super::check_version(header.version.get()).map_err(|why| self.damaged(why))?;
        if header.journal != journal.0 {
            return Err(self.damaged("it is the checkpoint of another shard"));
        }
        Ok(header)
    }

    /// Whether the file has an intact header that names another journal.
    fn is_of_another(&self, journal: JournalId) -> bool {
        let mut header = Header::new_zeroed();
        let is_read = self.file.read(0, header.as_mut_bytes()).is_ok();
        is_read && header.crc == header.own_crc() && header.journal != journal.0
    }

    fn next(&mut self) -> Result<()> {
        self.start = self.offset;
        mneme_host::progress::note();
        let mut length = U32::ZERO;
        self.fill(length.as_mut_bytes())?;
        self.check_left(length.get() as usize)?;
        self.record.resize(length.get() as usize, 0);
        self.file.read(self.offset, &mut self.record)?;
        self.offset += u64::from(length.get());
        Ok(())
    }

    /// Reads the next record. An error of `decode` counts as damage of that record.
    fn decode_next<T>(
        &mut self,
        decode: impl FnOnce(&[u8]) -> Result<T, FormatError>,
    ) -> Result<T> {
        self.next()?;
        decode(&self.record).map_err(|error| self.damaged(error))
    }
}
