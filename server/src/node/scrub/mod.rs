//! Scrubbing: a node checks its sealed files and checkpoints, in the background and on request.
//!
//! A check sets the file's modification time, and a file is due when that time is older than the
//! interval. The schedule thus survives restarts, file by file, and a new file waits a whole
//! interval. A damaged version's file gets the time 0, so that a restart remembers the damage.
//! `files` lists and checks the files, and `rewrite` replaces the damaged ones. `blocks` mends the
//! files that rows are served from. `versions` has the work that cannot wait for the interval.
//! `renewal` replaces the log's files at the same interval.

mod blocks;
mod files;
mod renewal;
mod rewrite;
mod versions;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mneme_host::blocking::{self, block_in_place};
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardId, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::scrub::ScrubReport;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::Node;
use super::error::internal;
use super::local_copies::LocalCopies;
use super::relocation::Relocator;
use crate::limits::{
    SCRUB_BYTES_PER_S, SCRUB_PAUSE, SCRUB_REPAIR_WAIT, SCRUB_REQUESTED_BYTES_PER_S, SCRUB_STALL,
};
use crate::log::LogError;
use crate::metrics::scrub::ScrubMetrics;
use crate::tables::Table;
use files::OwnFile;

/// Checks the files of a node, and remembers those that stay damaged.
pub(super) struct Scrubber {
    local_copies: Arc<LocalCopies>,
    relocator: Arc<Relocator>,
    metrics: ScrubMetrics,
    damaged: Mutex<BTreeMap<TableId, BTreeMap<PathBuf, OwnFile>>>,
    /// Held by the running requested scrub, so that only one runs at a time.
    turn: tokio::sync::Mutex<()>,
    /// A progress counter, incremented for each chunk that is read or written.
    steps: AtomicU64,
    /// When the last complete renewal of the log began.
    renewed: Mutex<Option<SystemTime>>,
    is_renewal_stuck: AtomicBool,
}

/// Which files a scrub checks, and how fast.
#[derive(Clone, Copy)]
struct Pass {
    /// The time since its last check after which a file is due.
    interval: Duration,
    bytes_per_s: u64,
}

impl Pass {
    /// A requested scrub: it checks all files, at the higher rate.
    const REQUESTED: Self = Self {
        interval: Duration::ZERO,
        bytes_per_s: SCRUB_REQUESTED_BYTES_PER_S,
    };
}

impl Node {
    /// Counts the copies of replicated tables that are served from damaged files.
    pub(crate) fn damaged_copies(&self) -> usize {
        let board = &self.catalogue.health;
        let damaged = board.versions(|health| health.damaged.clone());
        let is_served = |(id, version): &(ShardId, _)| {
            let table = self.engine().tables.get(id.table);
            table.is_some_and(|t| t.copies > 1 && t.rules.on_disk && t.generation == *version)
        };
        damaged.into_iter().filter(is_served).count()
    }

    /// Returns a status message that counts the files that could not be repaired, if there are any.
    /// It names no table, so every principal may read it (I-13).
    pub(super) fn damage(&self) -> Option<String> {
        let files = match self.scrubber.remaining() {
            0 => return None,
            1 => "1 file is".into(),
            files => format!("{files} files are"),
        };
        Some(format!(
            "{files} damaged or missing: the node's log names the tables for `mneme table scrub`"
        ))
    }

    /// The metrics of the scrubs as text.
    pub(crate) fn scrub_metrics(&self) -> String {
        let scrubber = &self.scrubber;
        (scrubber.metrics).text(scrubber.remaining(), scrubber.log_age())
    }
}

impl Scrubber {
    pub(super) fn new(local_copies: &Arc<LocalCopies>, relocator: &Arc<Relocator>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            relocator: Arc::clone(relocator),
            metrics: ScrubMetrics::new(),
            damaged: Mutex::default(),
            turn: tokio::sync::Mutex::default(),
            steps: AtomicU64::new(0),
            renewed: Mutex::default(),
            is_renewal_stuck: AtomicBool::new(false),
        }
    }

    /// Checks each file once in `interval`.
    pub(super) async fn run(self: Arc<Self>, interval: Duration) {
        self.local_copies.until_recovered().await;
        let pass = Pass {
            interval,
            bytes_per_s: SCRUB_BYTES_PER_S,
        };
        loop {
            for table in self.local_copies.held.ids() {
                // A scrub fails only when the node stops.
                let _ = self.scrub(table, pass).await;
            }
            sleep((interval / 2).clamp(SCRUB_PAUSE[0], SCRUB_PAUSE[1])).await;
        }
    }

    /// Scrubs a table on request. It times out only if the scrub stops making progress.
    pub(super) async fn answer(self: &Arc<Self>, table: TableId) -> Result<NodeResponse, Refusal> {
        let log = &self.local_copies.storage.log;
        let progress = || self.steps.load(Ordering::Relaxed) + log.checkpoint_progress();
        // The work has a task of its own, because a hung disk blocks that task.
        let mut work = JoinSet::new();
        work.spawn(boxed(Arc::clone(self).scrub_now(table)));
        loop {
            let before = progress();
            if let Ok(Some(ended)) = timeout(SCRUB_STALL, work.join_next()).await {
                return ended.map_err(internal)?.map(NodeResponse::Scrubbed);
            }
            if progress() == before {
                let why = format!(
                    "the scrub has made no progress for {} s: check the node's disk, and try again",
                    SCRUB_STALL.as_secs()
                );
                return Err(Refusal::Unavailable { why });
            }
        }
    }

    async fn scrub_now(self: Arc<Self>, id: TableId) -> Result<ScrubReport, Refusal> {
        let _turn = self.turn.lock().await;
        let tables = &self.local_copies.engine.tables;
        let table = || tables.get(id);
        // This waits for the table's recovery. A node whose disk has failed may follow no map.
        if let Err(refusal) = self.local_copies.refresh(id).await {
            table().ok_or(refusal)?;
        }
        let repaired = tables.until(id, |table| table.awaited_copies() == 0);
        let _ = timeout(SCRUB_REPAIR_WAIT, repaired).await;
        let mut report = self.scrub(id, Pass::REQUESTED).await?;
        report
            .damaged
            .extend(table().iter().flat_map(|t| unserved(t)));
        Ok(report)
    }

    /// Checks the files of a table that are due or known to be damaged.
    async fn scrub(&self, table: TableId, pass: Pass) -> Result<ScrubReport, LogError> {
        let files = self.files_of(table).await;
        let mut report = ScrubReport::default();
        let mut known = self.still_damaged(table, &files);
        known.extend(self.unloadable(table).await);
        for file in &files {
            let found = block_in_place(|| file.path.metadata()).ok();
            let found = found.filter(std::fs::Metadata::is_file);
            let age = found
                .as_ref()
                .and_then(|f| clock::wall().duration_since(f.modified().ok()?).ok());
            if age.is_some_and(|age| age < pass.interval) && !known.contains(&file.path) {
                continue;
            }
            report.files += 1;
            report.bytes += found.map_or(0, |found| found.len());
            self.scrub_file(table, file, pass, &mut report).await?;
        }
        Ok(report)
    }

    fn has_damage(&self, table: TableId) -> bool {
        lock(&self.damaged)
            .get(&table)
            .is_some_and(|files| !files.is_empty())
    }

    /// Forgets the damage of files that are not among a table's `files` any more, and returns the
    /// rest.
    fn still_damaged(&self, table: TableId, files: &[OwnFile]) -> BTreeSet<PathBuf> {
        let mut known = lock(&self.damaged).get(&table).cloned().unwrap_or_default();
        known.retain(|path, damaged| {
            let is_listed = files.iter().any(|file| file.path == *path);
            if !is_listed {
                self.note(table, damaged, false);
            }
            is_listed
        });
        known.into_keys().collect()
    }

    /// Checks one file, and writes it again if it is damaged.
    async fn scrub_file(
        &self,
        table: TableId,
        file: &OwnFile,
        pass: Pass,
        report: &mut ScrubReport,
    ) -> Result<(), LogError> {
        let checked = block_in_place(|| self.check(table, file, pass));
        self.local_copies.storage.log.check_open()?;
        self.metrics.files.inc();
        match checked {
            Ok(()) => {
                self.note(table, file, false);
                // If this fails, the file is only checked again too early.
                let _ = block_in_place(|| File::open(&file.path)?.set_modified(clock::wall()));
            }
            // The node itself may have removed the file meanwhile.
            Err(_) if !self.files_of(table).await.contains(file) => {}
            Err(error) => self.handle_damage(table, file, &error, pass, report).await,
        }
        Ok(())
    }

    async fn handle_damage(
        &self,
        table: TableId,
        file: &OwnFile,
        error: &LogError,
        pass: Pass,
        report: &mut ScrubReport,
    ) {
        let known = self.local_copies.engine.tables.get(table);
        let name = known.map_or_else(|| format!("#{table}"), |known| known.spec.full_name());
        let what = format!("shard {} of '{name}': {error}", file.shard);
        // The copy is not good during the repair, which may take long.
        let is_new = !self.note(table, file, true);
        let rewritten = self.rewrite(table, file, pass).await;
        self.note(table, file, rewritten.is_err());
        self.metrics.found.inc_by(is_new.into());
        match rewritten {
            Ok(origin) => {
                let line = format!("{what}; it was written again from {origin}");
                tracing::warn!("{line}");
                self.metrics.repaired.inc();
                report.repaired.push(line);
            }
            Err(why) => {
                let line = format!("{what}; it cannot be written again: {why}");
                if is_new {
                    tracing::error!("{line}");
                }
                report.damaged.push(line);
            }
        }
    }

    /// Marks a file as damaged or intact. Returns whether it was marked as damaged before.
    fn note(&self, table: TableId, file: &OwnFile, is_damaged: bool) -> bool {
        if !is_damaged {
            self.relocator.note_intact(&file.path);
        } else if file.version().is_some() {
            // If this fails, the next process learns of the damage only from a read.
            let _ = block_in_place(|| File::open(&file.path)?.set_modified(UNIX_EPOCH));
        }
        let mut damaged = lock(&self.damaged);
        if let Some(version) = file.version() {
            let shard = file.shard;
            let key = (ShardId { table, shard }, version);
            self.local_copies.catalogue.health.versions(|health| {
                if is_damaged {
                    health.damaged.insert(key)
                } else {
                    health.damaged.remove(&key)
                }
            });
        }
        let files = damaged.entry(table).or_default();
        if is_damaged {
            files.insert(file.path.clone(), file.clone()).is_some()
        } else {
            files.remove(&file.path).is_some()
        }
    }

    /// Records progress, and sleeps for as long as `bytes` take at the scrub's rate.
    fn pace(&self, bytes: u64, pass: Pass) -> Result<(), LogError> {
        self.steps.fetch_add(1, Ordering::Relaxed);
        let seconds = bytes as f64 / pass.bytes_per_s as f64;
        blocking::sleep(Duration::from_secs_f64(seconds));
        self.local_copies.storage.log.check_open()
    }

    /// The number of files that are still damaged.
    fn remaining(&self) -> usize {
        let mut damaged = lock(&self.damaged);
        damaged.retain(|table, _| self.local_copies.engine.tables.get(*table).is_some());
        damaged.values().map(BTreeMap::len).sum()
    }
}

/// A report line for each shard that is out of service, and so has no rows to rewrite a file from.
fn unserved(table: &Table) -> Vec<String> {
    let own = (0..).zip(&table.places).filter(|(_, local)| local.mine);
    let lines = own.filter_map(|(shard, local)| match &local.outage {
        Some(outage) => Some(table.outage_line(shard, outage)),
        None => local.lost.then(|| {
            let name = table.spec.full_name();
            format!("shard {shard} of '{name}' is lost on this node: see `mneme status`")
        }),
    });
    lines.collect()
}
