//! Keeps the node's copies of sealed versions good between two scrubs. It fetches the staged
//! versions that the node lacks, checks its rows on disk before another copy is removed, and mends
//! known damage when another copy returns.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_net::retry::exponential;
use mneme_proto::ids::{Revision, ShardId, TableGeneration, TableId};
use mneme_proto::scrub::ScrubReport;
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::files::Kind;
use super::{Pass, Scrubber};
use crate::limits::{STAGED_POLL, VERSIONS_INTERVAL, VERSIONS_RETRY};
use crate::node::sealed_files::Part;
use crate::node::storage::HeldTable;

/// What a node has to do for one table. Any change of it ends the back-off.
#[derive(Clone, Default, PartialEq)]
struct Work {
    /// The revision of the table's record, and whether another copy is away.
    sets: (Revision, bool),
    /// Whether the node lacks a shard of a load that it takes no part in.
    lacks_load: bool,
    /// The rows on disk that are damaged, or whose sets have too many copies.
    unchecked: BTreeSet<(ShardId, TableGeneration)>,
}

/// The attempts at one table's work.
#[derive(Default)]
struct Attempts {
    work: Work,
    count: u32,
    due: Option<Instant>,
    running: JoinSet<bool>,
}

impl Scrubber {
    /// Looks for work in all tables, until the node stops.
    pub(in crate::node) async fn keep_versions(self: Arc<Self>) {
        let mut all = BTreeMap::<TableId, Attempts>::new();
        loop {
            sleep(VERSIONS_INTERVAL).await;
            let ids = BTreeSet::from_iter(self.local_copies.held.ids());
            all.retain(|id, _| ids.contains(id));
            self.local_copies.catalogue.health.versions(|health| {
                health.damaged.retain(|(id, _)| ids.contains(&id.table));
                health.checked.retain(|(id, _)| ids.contains(&id.table));
                health.staged_at_s.retain(|(id, _), _| ids.contains(id));
            });
            for id in ids {
                let cell = self.local_copies.held.cell(id);
                let Ok(held) = cell.try_lock() else {
                    continue;
                };
                if held.revision == Revision::default() {
                    continue;
                }
                let attempts = all.entry(id).or_insert_with(|| {
                    self.recall_damage(id, &held);
                    Attempts::default()
                });
                let Some(work) = self.survey(id, &held) else {
                    attempts.work = Work::default();
                    continue;
                };
                if let Some(has_read) = attempts.running.try_join_next() {
                    let pauses = if has_read.unwrap_or(true) {
                        VERSIONS_RETRY
                    } else {
                        STAGED_POLL
                    };
                    attempts.due = Some(clock::now() + exponential(pauses, attempts.count));
                }
                let is_same = attempts.work == work;
                if attempts.running.is_empty() && (!is_same || attempts.due <= Some(clock::now())) {
                    attempts.count = if is_same { attempts.count + 1 } else { 0 };
                    attempts.work = work.clone();
                    attempts
                        .running
                        .spawn(boxed(Arc::clone(&self).attempt(id, work)));
                }
            }
        }
    }

    /// Marks the files that an earlier process has found damaged.
    fn recall_damage(&self, id: TableId, held: &HeldTable) {
        for file in self.list(id, held) {
            let modified = || file.path.metadata()?.modified();
            if file.version().is_some() && block_in_place(modified).ok() == Some(UNIX_EPOCH) {
                self.note(id, &file, true);
            }
        }
    }

    /// Updates what heartbeats say of a table's versions, and returns its work, if there is any.
    fn survey(&self, id: TableId, held: &HeldTable) -> Option<Work> {
        let local_copies = &self.local_copies;
        let table = local_copies.engine.tables.get(id)?;
        let record = held.record.as_ref()?;
        if self.has_damage(id) {
            self.still_damaged(id, &self.list(id, held));
        }
        let stored_at = |load: &TableGeneration| {
            let folder = local_copies.storage.directory.sealed_dir(id, *load);
            let at = block_in_place(|| folder.metadata()?.modified()).ok()?;
            Some(((id, *load), at.duration_since(UNIX_EPOCH).ok()?.as_secs()))
        };
        let staged_at_s = Vec::from_iter(held.versions.staged.iter().filter_map(stored_at));
        let mut on_disk = BTreeSet::new();
        for (version, set) in held.versions.sealed.iter().filter(|_| table.is_replicated) {
            let shards = set.iter().filter(|(_, rows)| rows.disk().is_some());
            on_disk.extend(shards.map(|(shard, _)| (table.rules.shard_id(shard.0), *version)));
        }
        let copies = |id: ShardId| record.shards[id.shard.0 as usize].replicas.len() as u32;
        // No copy is removed while a version is staged, and a check would grow old meanwhile.
        let has_surplus = |id| copies(id) > table.copies && held.versions.staged.is_empty();
        local_copies.catalogue.health.versions(|health| {
            health.staged_at_s.retain(|(of, _), _| *of != id);
            health.staged_at_s.extend(staged_at_s);
            health
                .checked
                .retain(|key| key.0.table != id || on_disk.contains(key) && has_surplus(key.0));
            on_disk.retain(|key| {
                health.damaged.contains(key) && copies(key.0) > 1
                    || has_surplus(key.0) && !health.checked.contains(key)
            });
        });
        let lacks = |load| {
            held.versions.sealed.get(load).map_or(0, BTreeMap::len) < table.own_shards().count()
        };
        let lacks_load = table.is_replicated
            && held.versions.open_loads.iter().any(lacks)
            && !local_copies.open_loads.tables().contains(&id);
        (lacks_load || !on_disk.is_empty()).then_some(Work {
            sets: (record.revision, table.lacks_copies),
            lacks_load,
            unchecked: on_disk,
        })
    }

    /// Returns whether there were files to read.
    async fn attempt(self: Arc<Self>, table: TableId, work: Work) -> bool {
        let catalogue = &self.local_copies.catalogue;
        let mut staged = Vec::new();
        if work.lacks_load {
            staged = catalogue.staged_of(table).await.unwrap_or_default();
            let mut held = self.local_copies.held.lock(table).await;
            held.versions.staged_elsewhere.clone_from(&staged);
        }
        for file in &self.files_of(table).await {
            let shard = file.shard;
            if let Kind::Missing(Part::Version(load)) = file.kind
                && staged.contains(&load)
            {
                match self.rewrite(table, file, Pass::REQUESTED).await {
                    Ok(_) => mneme_host::reached("a staged version was fetched"),
                    Err(why) => {
                        tracing::warn!(%table, %shard, %why, "a staged version was not fetched")
                    }
                }
            } else if let Some(version) = file.version()
                && let key = (ShardId { table, shard }, version)
                && work.unchecked.contains(&key)
            {
                let _turn = self.turn.lock().await;
                let report = &mut ScrubReport::default();
                let scrubbed = self.scrub_file(table, file, Pass::REQUESTED, report).await;
                if scrubbed.is_ok() {
                    catalogue
                        .health
                        .versions(|health| health.checked.insert(key));
                }
            }
        }
        !staged.is_empty() || !work.unchecked.is_empty()
    }
}
