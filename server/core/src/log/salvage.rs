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
use super::found::{Found, Reader};
use super::group::Kind;
use super::runs::Runs;
use super::scan::scan;
use super::{JournalId, JournalRecord, Log, LogError, Primary};
use crate::parallel::parallel_map;
use crate::shard::entry::Body;
use crate::shard::work::Work;

/// A salvaged shard's log index jumps ahead by this much. If old files of the shard are put back
/// later, they end before the position that the catalogue knows and are detected as stale, even if
/// they have entries that were never reported.
const ENTRIES_SKIPPED: u64 = 1 << 32;

/// A journal with its last acknowledged entry, and the new shard that takes its rows, if any.
pub(crate) type Source<'a> = (JournalId, (LogIndex, Option<&'a Mutex<Primary>>));

/// A journal whose intact parts are being read.
struct Salvage<'a> {
    shard: Option<&'a Mutex<Primary>>,
    /// The last entry that all rows of the checkpoint reflect.
    index: LogIndex,
    /// The number of later entries that were read.
    intact: u64,
    losses: Losses,
}

/// The entries and rows that a shard's damaged journal has lost.
#[derive(Debug, Default)]
pub struct Losses {
    /// Acknowledged entries that are known to be missing, if they can be counted.
    pub entries: Option<u64>,
    /// Whether rows of the checkpoint are missing.
    pub checkpoint: bool,
    /// The last entry that the files or the catalogue know of.
    last: LogIndex,
    /// The first damage.
    damage: Option<LogError>,
}

/// What [`Log::check`] found.
#[derive(Debug, Default)]
pub struct LogCheck {
    /// Why the manifest is unusable, or `None` if it is usable.
    pub manifest: Option<LogError>,
    /// The journals that cannot be recovered, each with its first damage.
    pub damaged: Vec<(JournalId, LogError)>,
}

impl Log {
    /// Whether an unrecovered journal has any log record or a checkpoint file to salvage.
    pub fn has_remains(&self, id: JournalId) -> bool {
        let logged = self.found.get().map(|found| found.runs_of(id).all.len());
        logged > Some(0) || matches!(self.disk.open(&checkpoint::name(id)), Ok(Some(_)))
    }

    /// Puts all readable rows of some journals into their shards. No file is changed, so the shards
    /// need new journals afterwards.
    ///
    /// # Errors
    /// [`LogError::Memory`] if the rows do not fit; [`LogError::File`] if a file cannot be opened.
    pub fn salvage(&self, sources: Vec<Source<'_>>) -> Result<Vec<Losses>> {
        let Some(found) = self.found.get() else {
            return Err(self.failure().unwrap_or(LogError::Interrupted));
        };
        self.read_intact(found, sources)
    }

    /// Checks the log in `folder` against the journals that the data directory records, and their
    /// last acknowledged entries. It changes no file and takes no memory for rows.
    ///
    /// # Errors
    /// [`LogError`] if a file cannot be read, or is of a newer format.
    pub fn check(
        folder: PathBuf,
        journals: &[JournalRecord],
        acknowledged: Vec<(JournalId, LogIndex)>,
    ) -> Result<LogCheck> {
        let (log, opened) = Self::read(Arc::new(Folder::read_only(folder)?), journals)?;
        log.set_acknowledged(acknowledged.into_iter().collect());
        let mut scanned = scan(&log, &opened.manifest, u64::MAX)?;
        let found = Found::new(&opened.manifest, &mut scanned);
        let source = |j: &JournalRecord| (j.id, (j.base.max(log.acknowledged(j.id)), None));
        let losses = log.read_intact(&found, journals.iter().map(source).collect())?;
        let damage_of =
            |(record, losses): (&JournalRecord, Losses)| Some((record.id, losses.damage?));
        let damaged = journals.iter().zip(losses).filter_map(damage_of);
        Ok(LogCheck {
            manifest: opened.manifest_fault,
            damaged: damaged.collect(),
        })
    }

    /// Gives each shard all intact rows of its journal, older ones first.
    fn read_intact(&self, found: &Found, sources: Vec<Source<'_>>) -> Result<Vec<Losses>> {
        let mut readers = found.readers(sources, |id, (acknowledged, shard), runs| {
            let (index, losses) = self.assess(found, id, runs, acknowledged)?;
            Ok(Salvage {
                shard,
                index,
                intact: 0,
                losses,
            })
        });
        // The entries that a damaged checkpoint has replaced may still hold some of its lost rows.
        let older = |salvage: &Salvage<'_>| {
            if salvage.losses.checkpoint {
                (LogIndex(0), salvage.index)
            } else {
                Default::default()
            }
        };
        found.pass(&*self.disk, &mut readers, older, |salvage, stored, work| {
            if stored.decode(work).is_ok() && stored.record.kind != Kind::Begin {
                self.keep(salvage, work)?;
            }
            Ok(())
        });
        parallel_map(&readers, |reader| {
            let salvage = reader.state.as_ref().map_err(Clone::clone)?;
            let read = |_| self.read_pieces(reader.id, &mut |work| self.keep(salvage, work));
            salvage.shard.map(read).transpose()
        })?;
        let newer = |salvage: &Salvage<'_>| (salvage.index, LogIndex(u64::MAX));
        found.pass(&*self.disk, &mut readers, newer, |salvage, stored, work| {
            match (stored.decode(work), stored.record.base_and_head()) {
                (Err(error), _) => _ = salvage.losses.damage.get_or_insert(error),
                (Ok(()), Some((base, _))) => salvage.intact += stored.record.index.0 - base.0,
                (Ok(()), None) => {
                    salvage.intact += u64::from(work.entry.body != Body::Rows);
                    self.keep(salvage, work)?;
                }
            }
            Ok(())
        });
        let finish = |reader: Reader<Salvage<'_>>| {
            let salvage = reader.state?;
            let mut losses = salvage.losses;
            let missing = (losses.last.0 - salvage.index.0).saturating_sub(salvage.intact);
            if missing > 0 && losses.damage.is_none() {
                let why = format!("the log lacks {missing} acknowledged entries of the shard");
                losses.damage = Some(LogError::invalid(self.disk.path(), why));
            }
            losses.entries = (missing < ENTRIES_SKIPPED).then_some(missing);
            if let Some(shard) = salvage.shard {
                let last = LogIndex(losses.last.0 + ENTRIES_SKIPPED);
                lock(shard).unlogged().skip_to(last);
            }
            Ok(losses)
        };
        readers.into_iter().map(finish).collect()
    }

    /// Returns the index of a journal's checkpoint, and the losses that show without its records.
    fn assess(
        &self,
        found: &Found,
        id: JournalId,
        runs: &Runs,
        acknowledged: LogIndex,
    ) -> Result<(LogIndex, Losses)> {
        let read = self.read_pieces(id, &mut |_| Ok(()))?;
        let index = read.index;
        let least = self.journal(id).map(|own| own.checkpoint_index_min());
        let least = least.unwrap_or_default();
        let is_old = || self.unfit(id, format!("the checkpoint of entry {least} is missing"));
        let damage = read.damage.or_else(|| (index < least).then(is_old));
        let known = [index, read.seen, least, acknowledged];
        let losses = Losses {
            entries: None,
            checkpoint: damage.is_some(),
            last: known.into_iter().fold(runs.last(), LogIndex::max),
            damage: damage.or(found.check(runs, index).err()),
        };
        Ok((index, losses))
    }

    fn read_pieces(
        &self,
        id: JournalId,
        take: &mut dyn FnMut(&mut Work) -> Result<()>,
    ) -> Result<Readable> {
        match self.disk.open(&checkpoint::name(id))? {
            Some(file) => checkpoint::read_intact(&*file, id, take),
            None => Ok(Readable::default()),
        }
    }

    /// Stores the rows of `work.entry`.
    fn keep(&self, salvage: &Salvage<'_>, work: &mut Work) -> Result<()> {
        if let Some(shard) = salvage.shard {
            let taken = lock(shard).unlogged().take_effects(work);
            let invalid = |why| LogError::invalid(self.disk.path(), why);
            taken.map_err(|unfit| LogError::of_unfit(unfit, invalid))?;
        }
        self.check_open()
    }
}
