//! Reading what is intact of a journal (a shard's checkpoint and log entries): to salvage a shard
//! that recovery has refused, and to check the files of a stopped node.
//!
//! An entry holds the new contents of its rows, so the entries after a damaged one are still
//! correct for the rows that they set. A salvaged row is always a row that the shard once had.

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::ids::LogIndex;

use super::checkpoint::{self, Readable};
use super::disk::{Folder, Result};
use super::recovery::Found;
use super::scan::{Located, scan};
use super::{JournalId, JournalRecord, Log, LogError, Primary};
use crate::shard::Unfit;
use crate::shard::work::Work;

/// A salvaged shard's log index jumps ahead by this much. If old files of the shard are put back
/// later, they end before the position that the catalogue knows and are detected as stale, even if
/// they have entries that were never reported.
const ENTRIES_SKIPPED: u64 = 1 << 32;

type Take<'a> = dyn FnMut(&mut Work) -> Result<()> + 'a;

/// The entries and rows that a shard's damaged journal has lost.
#[derive(Debug, Default)]
pub(crate) struct Losses {
    /// Acknowledged entries that are known to be missing, if they can be counted.
    pub(crate) entries: Option<u64>,
    /// Whether rows of the checkpoint are missing.
    pub(crate) checkpoint: bool,
    /// The last entry that the files or the catalogue know of.
    last: LogIndex,
    /// The first damage.
    damage: Option<LogError>,
}

/// What [`Log::check`] found.
#[derive(Debug, Default)]
pub(crate) struct LogCheck {
    /// Why the manifest is unusable, or `None` if it is usable.
    pub(crate) manifest: Option<LogError>,
    /// The journals that cannot be recovered, each with its first damage.
    pub(crate) damaged: Vec<(JournalId, LogError)>,
}

impl Log {
    /// Whether an unrecovered journal has any log record or a checkpoint file to salvage.
    pub(crate) fn has_remains(&self, id: JournalId) -> bool {
        let logged = self.found.get().map(|found| found.records_of(id).len());
        logged > Some(0) || matches!(self.disk.open(&checkpoint::name(id)), Ok(Some(_)))
    }

    /// Puts all readable rows of a journal into a shard that has not had any entry yet. If `id` is
    /// `None`, the shard stays empty. `acknowledged` is the last entry that the catalogue knows of.
    /// No file is changed, so the shard needs a new journal afterwards.
    ///
    /// # Errors
    /// [`LogError::Memory`] if the rows do not fit; [`LogError::File`] if a file cannot be opened.
    pub(crate) fn salvage(
        &self,
        id: Option<JournalId>,
        acknowledged: LogIndex,
        shard: &Mutex<Primary>,
    ) -> Result<Losses> {
        let Some(found) = self.found.get() else {
            return Err(self.failure().unwrap_or(LogError::Interrupted));
        };
        let mut primary = lock(shard);
        let core = primary.unlogged();
        let mut take = |work: &mut Work| match core.take_effects(work) {
            _ if self.is_closed() => Err(LogError::Interrupted),
            Ok(()) => Ok(()),
            Err(Unfit::Room(refusal)) => Err(LogError::Memory(refusal)),
            Err(other) => Err(LogError::invalid(self.disk.path(), other)),
        };
        let losses = match id {
            Some(id) => self.read_intact(found, id, acknowledged, Some(&mut take))?,
            None => Losses {
                checkpoint: true,
                last: acknowledged,
                ..Losses::default()
            },
        };
        core.skip_to(LogIndex(losses.last.0 + ENTRIES_SKIPPED));
        Ok(losses)
    }

    /// Checks the log in `folder` against the journals that the data directory records, and their
    /// last acknowledged entries. It changes no file and takes no memory for rows.
    ///
    /// # Errors
    /// [`LogError`] if a file cannot be read, or is of a newer format.
    pub(crate) fn check(
        folder: PathBuf,
        journals: &[JournalRecord],
        acknowledged: Vec<(JournalId, LogIndex)>,
    ) -> Result<LogCheck> {
        let (log, opened) = Self::read(Arc::new(Folder::read_only(folder)?), journals)?;
        log.set_acknowledged(acknowledged.into_iter().collect());
        let mut scanned = scan(&*log.disk, &opened.manifest, || true)?;
        let found = Found::new(&opened.manifest, &mut scanned);
        let mut check = LogCheck {
            manifest: opened.manifest_fault,
            damaged: Vec::new(),
        };
        for journal in journals {
            let last = journal.base.max(log.acknowledged(journal.id));
            let losses = log.read_intact(&found, journal.id, last, None)?;
            check
                .damaged
                .extend(losses.damage.map(|damage| (journal.id, damage)));
        }
        Ok(check)
    }

    /// Hands all intact rows of a journal to `take`, older ones first.
    fn read_intact(
        &self,
        found: &Found,
        id: JournalId,
        acknowledged: LogIndex,
        mut take: Option<&mut Take<'_>>,
    ) -> Result<Losses> {
        let name = checkpoint::name(id);
        let file = self.disk.open(&name)?;
        let read = |take: &mut Take<'_>| match &file {
            Some(file) => checkpoint::read_intact(&**file, id, take),
            None => Ok(Readable::default()),
        };
        let Readable {
            index,
            seen,
            damage,
        } = read(&mut |_| Ok(()))?;
        let least = self.journal(id).map(|j| j.state().checkpointed.max(j.base));
        let least = least.unwrap_or_default();
        let absent = |why| LogError::damaged(&self.disk.path().join(&name), 0, why);
        let is_old = || absent(format!("the checkpoint of entry {least} is missing"));
        let damage = damage.or_else(|| (index < least).then(is_old));
        let all = found.records_of(id);
        let (older, newer) = all.split_at(all.partition_point(|record| record.index <= index));
        let checkpoint = damage.is_some();
        if let Some(take) = &mut take {
            // If the checkpoint is damaged, the older entries that it replaced may still hold some
            // of its lost rows.
            self.intact_entries(found, if checkpoint { older } else { &[] }, take)?;
            read(take)?;
        }
        let (intact, first) = match take {
            Some(take) => self.intact_entries(found, newer, take)?,
            None => self.intact_entries(found, newer, &mut |_| Ok(()))?,
        };
        let logged = newer.last().map_or(index, |record| record.index);
        let last = logged.max(seen).max(least).max(acknowledged);
        let missing = last.0 - index.0 - intact;
        let lacks = || {
            let why = format!("the log lacks {missing} acknowledged entries of the shard");
            LogError::invalid(self.disk.path(), why)
        };
        let damage = damage.or(found.check(&all, index.0).err()).or(first);
        Ok(Losses {
            entries: (missing < ENTRIES_SKIPPED).then_some(missing),
            damage: damage.or_else(|| (missing > 0).then(lacks)),
            checkpoint,
            last,
        })
    }

    /// Passes the readable entries of `records` to `take`. Returns their number, and the error of
    /// the first unreadable entry.
    fn intact_entries(
        &self,
        found: &Found,
        records: &[Located],
        take: &mut Take<'_>,
    ) -> Result<(u64, Option<LogError>)> {
        let mut work = Work::default();
        let mut bytes = Vec::new();
        let mut intact = 0;
        let mut damage = None;
        for records in records.chunk_by(|a, b| a.location.segment == b.location.segment) {
            let segment = found.segments[records[0].location.segment];
            let file = self.disk.expect(&segment.name())?;
            for record in records.iter().filter(|record| record.bytes > 0) {
                match record.read(&*file, &mut bytes, &mut work) {
                    Ok(()) => intact += take(&mut work).map(|()| 1)?,
                    Err(error) => damage = damage.or(Some(error)),
                }
            }
        }
        Ok((intact, damage))
    }
}
