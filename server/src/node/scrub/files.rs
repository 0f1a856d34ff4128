//! The files that a node should have of a table, and the check of each.

use std::path::PathBuf;

use mneme_proto::ids::{ShardId, ShardIndex, TableGeneration, TableId};

use super::{Pass, Scrubber};
use crate::log::{JournalId, Log, LogError};
use crate::node::sealed_files::{Part, ShardFile};
use crate::node::storage::{HeldTable, check_version};

/// A file that the node should have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnFile {
    pub(super) shard: ShardIndex,
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// A version, or the mutable rows that the first version replaced.
    Sealed(ShardFile),
    /// A sealed file that was missing when the node started, so that its name is not known.
    Missing(Part),
    /// The rows of a copy that was removed from its replica set, or that a rollback is restoring.
    Removed,
    Checkpoint(JournalId),
}

impl OwnFile {
    /// The version that the file holds, unless it is missing or holds mutable rows.
    pub(super) const fn version(&self) -> Option<TableGeneration> {
        match self.kind {
            Kind::Sealed(ShardFile::Version { generation, .. }) => Some(generation),
            _ => None,
        }
    }
}

impl Scrubber {
    pub(super) async fn files_of(&self, table: TableId) -> Vec<OwnFile> {
        let cell = self.local_copies.held.cell(table);
        self.list(table, &*cell.lock().await)
    }

    /// Returns the table's sealed files that failed to load because they are damaged.
    pub(super) async fn unloadable(&self, table: TableId) -> Vec<PathBuf> {
        let held = self.local_copies.held.lock(table).await;
        let unloaded = held.versions.unloaded.iter();
        let damaged = unloaded.filter(|(_, error)| error.is_damage());
        let files = damaged.filter_map(|((of, shard), _)| held.versions.files.get(of)?.get(shard));
        files.map(|file| file.path.clone()).collect()
    }

    /// Lists a table's files, apart from those of copies that the catalogue has dropped.
    pub(super) fn list(&self, id: TableId, held: &HeldTable) -> Vec<OwnFile> {
        let local_copies = &self.local_copies;
        let storage = &self.local_copies.storage;
        let (Some(table), Some(record)) = (local_copies.engine.tables.get(id), &held.record) else {
            return Vec::new();
        };
        let mut files = Vec::new();
        let places = (0..).map(ShardIndex).zip(&table.places);
        for (shard, local) in places.filter(|(_, p)| p.mine || p.kept.is_some()) {
            let mut add = |kind, path| files.push(OwnFile { shard, kind, path });
            let path_of = |file: ShardFile| file.path(&storage.directory, id, shard);
            if local.lost && local.kept.is_none() {
                // A copy that lacks the published version may be the only one of a staged version.
                for file in versions_of(held, shard) {
                    let mut staged = held.versions.staged.iter();
                    if staged.any(|load| file.part() == Part::Version(*load)) {
                        add(Kind::Sealed(file), path_of(file));
                    }
                }
                continue;
            }
            let mut add_missing = |part, folder: PathBuf| {
                add(Kind::Missing(part), folder.join(format!("{shard}.*")));
            };
            let versions = versions_of(held, shard);
            let staged = held.versions.staged_elsewhere.iter();
            let staged =
                staged.filter(|load| local.mine && held.versions.open_loads.contains(load));
            for &version in staged.chain([&record.previous]) {
                let part = Part::Version(version);
                if version.0 != 0 && !versions.iter().any(|file| file.part() == part) {
                    add_missing(part, storage.directory.sealed_dir(id, version));
                }
            }
            let mutable = held.copies.record(shard);
            let replaced = held.copies.file(shard);
            let needs_file = mutable.is_some_and(|r| r.touched && r.journal.is_none())
                && held.keeps_replaced()
                && held.copies.state(shard).loaded().is_none();
            if needs_file && replaced.is_none() {
                add_missing(Part::Replaced, storage.directory.replaced_path(id));
            }
            for file in versions {
                add(Kind::Sealed(file), path_of(file));
            }
            if let Some(file) = replaced {
                let began = file.began;
                let rows = file.rows;
                let file = ShardFile::Replaced { began, rows };
                let kind = if held.keeps_replaced() && began == local.began {
                    Kind::Sealed(file)
                } else {
                    Kind::Removed
                };
                add(kind, path_of(file));
            }
            if let Some(journal) = mutable.and_then(|record| record.journal)
                && held.copies.state(shard).outage().is_none()
                && let Some(path) = storage.log.checkpoint_path(journal.id)
            {
                add(Kind::Checkpoint(journal.id), path);
            }
        }
        files
    }

    /// Reads and verifies a whole file, at the rate that `pass` allows.
    pub(super) fn check(&self, table: TableId, file: &OwnFile, pass: Pass) -> Result<(), LogError> {
        let path = &file.path;
        let shard = file.shard;
        let mut between = |bytes| {
            self.metrics.bytes.inc_by(bytes);
            self.pace(bytes, pass)
        };
        match file.kind {
            Kind::Sealed(ShardFile::Version { digest, .. }) => {
                let cluster = self.local_copies.storage.cluster;
                check_version(path, cluster, ShardId { table, shard }, digest, &between)
            }
            Kind::Sealed(ShardFile::Replaced { .. }) | Kind::Removed => {
                Log::scrub_standalone(path, &mut between)
            }
            Kind::Missing(_) => Err(LogError::invalid(path, "the file is missing")),
            Kind::Checkpoint(journal) => {
                let log = &self.local_copies.storage.log;
                log.scrub_checkpoint(journal, &mut between)
            }
        }
    }
}

/// The files of a shard's published, previous and staged versions, in memory or not.
fn versions_of(held: &HeldTable, shard: ShardIndex) -> Vec<ShardFile> {
    let loaded = held.versions.sealed.iter();
    let loaded = loaded.filter_map(|(of, set)| Some((*of, set.get(&shard)?.digests().combined)));
    let unloaded = held.versions.files.iter();
    let unloaded = unloaded.filter_map(|(of, files)| Some((*of, files.get(&shard)?.digest)));
    let file = |(generation, digest)| ShardFile::Version { generation, digest };
    loaded.chain(unloaded).map(file).collect()
}
