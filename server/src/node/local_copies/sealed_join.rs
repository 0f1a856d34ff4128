//! Copying a sealed shard to a *joiner*, a new copy. It fetches the shard's files from a replica:
//! the published version, the previous one, and the mutable rows that the first version replaced.
//! It checks each before it tells the catalogue (I-8), and asks the next copy for what is damaged
//! or missing.

use std::path::PathBuf;
use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_memory::SealedShard;
use mneme_memory::sealed::disk::checksum_path;
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::moves::MoveEnd;
use mneme_proto::refusal::Refusal;
use tokio::sync::OwnedMutexGuard;
use tokio::time::sleep;

use super::LocalCopies;
use crate::limits::RETRY_PAUSE;
use crate::log::{Log, LogError};
use crate::node::directory::{DataDir, MutableRecord, ReplacedFile, SealedFile};
use crate::node::error::internal;
use crate::node::fetcher::RemoteCopy;
use crate::node::sealed_files::{Part, ShardFile, Temporary};
use crate::node::storage::{HeldTable, load_error};
use crate::tables::{MoveRole, Table};

/// A file that has arrived and was checked, with its rows if it is a version.
type Arrived = (ShardFile, Temporary, Option<Arc<SealedShard>>);

/// How far a joiner has come.
#[derive(Default)]
struct Fetch {
    wanted: Vec<Part>,
    arrived: Vec<Arrived>,
    /// Whether a source has asked the joiner to retry later.
    is_writing: bool,
    /// Why a source that answered gave no file, or a damaged one.
    failure: Option<Refusal>,
    /// Why a file that may be intact was not copied. The joiner must not go on without it.
    obstacle: Option<Refusal>,
}

/// A move that gives this node a copy of a sealed shard.
pub(super) struct SealedJoin<'a> {
    pub(super) local_copies: &'a LocalCopies,
    pub(super) table: &'a Table,
    pub(super) shard: ShardIndex,
    pub(super) epoch: Epoch,
}

impl SealedJoin<'_> {
    /// Copies a sealed shard, each file from the first source that has it intact. The copy is made
    /// without the previous version or the replaced rows if no source has them intact.
    pub(super) async fn run(&self) -> Result<MoveEnd, Refusal> {
        let Self { table, shard, .. } = *self;
        let Some(MoveRole::Joiner { sources }) = table.places[shard.0 as usize].moving.as_deref()
        else {
            return Err(Refusal::NotServed { shard });
        };
        let versions = [table.generation, table.previous].into_iter();
        let mut fetch = Fetch {
            wanted: versions.filter(|g| g.0 != 0).map(Part::Version).collect(),
            ..Fetch::default()
        };
        let keeps_replaced = self.local_copies.held.lock(table.id).await.keeps_replaced();
        fetch
            .wanted
            .extend(keeps_replaced.then_some(Part::Replaced));
        let id = table.rules.shard_id(shard.0);
        let epoch = self.epoch;
        loop {
            for peer in sources {
                if !fetch.wanted.is_empty() {
                    let source = RemoteCopy { peer, id, epoch };
                    self.fetch_from(source, &mut fetch).await;
                }
            }
            if fetch.wanted.is_empty() || !std::mem::take(&mut fetch.is_writing) {
                break;
            }
            sleep(RETRY_PAUSE[1] / 4).await;
        }
        if let Some(obstacle) = fetch.obstacle.filter(|_| !fetch.wanted.is_empty()) {
            return Err(obstacle);
        }
        if fetch.wanted.contains(&Part::Version(table.generation)) {
            return Err(fetch.failure.unwrap_or(Refusal::NotServed { shard }));
        }
        for part in &fetch.wanted {
            let name = table.spec.full_name();
            tracing::warn!("no source of shard {shard} of '{name}' has an intact file of {part}");
        }
        let has_mutable = keeps_replaced && !fetch.wanted.contains(&Part::Replaced);
        self.install_files(fetch.arrived, has_mutable).await
    }

    /// Locks the table, unless the move has ended.
    async fn lock(&self) -> Result<OwnedMutexGuard<HeldTable>, Refusal> {
        let Self { shard, epoch, .. } = *self;
        let table = self.table.id;
        self.local_copies.lock_for_move(table, shard, epoch).await
    }

    /// Fetches those files in `fetch.wanted` that `source` has, and records the outcome in `fetch`.
    async fn fetch_from(&self, source: RemoteCopy<'_>, fetch: &mut Fetch) {
        let mut list = match self.local_copies.fetcher.list_of(source).await {
            Ok(list) if list.is_writing => {
                fetch.is_writing = true;
                return;
            }
            Ok(list) => list,
            Err(refusal) => {
                fetch.obstacle = Some(refusal);
                return;
            }
        };
        let lists = |part| list.files.iter().any(|(file, _)| file.part() == part);
        if !lists(Part::Version(self.table.generation)) {
            let why = format!("node '{}' has not loaded the shard", source.peer.name);
            fetch.failure.get_or_insert(Refusal::unavailable(why));
        }
        if list.has_mutable && !lists(Part::Replaced) {
            fetch.wanted.retain(|part| *part != Part::Replaced);
        }
        list.files
            .retain(|(file, _)| fetch.wanted.contains(&file.part()));
        let fetched = self.fetch_files(source, list.files, fetch).await;
        fetch.obstacle = fetched.err().or(fetch.obstacle.take());
    }

    /// Fetches and checks files, and skips the damaged ones.
    async fn fetch_files(
        &self,
        source: RemoteCopy<'_>,
        files: Vec<(ShardFile, u64)>,
        fetch: &mut Fetch,
    ) -> Result<(), Refusal> {
        let all = files.iter().fold(0, |sum, file| file.1.saturating_add(sum));
        let folder = self.joining_folder(all).await?;
        let progress = self.local_copies.catalogue.activity.copying(source.id);
        let mut done = 0;
        for (file, bytes) in files {
            let temporary = Temporary::in_folder(&folder);
            let show = |offset| progress.set(done + offset, all);
            self.local_copies
                .fetcher
                .download(source, file, bytes, &temporary, &show)
                .await?;
            done = done.saturating_add(bytes);
            match self.check_file(file, &temporary).await? {
                Ok(rows) => {
                    fetch.wanted.retain(|part| *part != file.part());
                    fetch.arrived.push((file, temporary, rows));
                }
                Err(error) if error.is_damage() => {
                    let node = &source.peer.name;
                    let part = file.part();
                    tracing::warn!(%node, %error, "a fetched file is damaged");
                    let why = format!(
                        "node '{node}' has a damaged file of {part}: put it back, or import the \
                         table again"
                    );
                    fetch.failure = Some(Refusal::unavailable(why));
                }
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }

    /// Returns the folder for a joiner's files, if the disk has room for `bytes` more.
    async fn joining_folder(&self, bytes: u64) -> Result<PathBuf, Refusal> {
        let storage = &self.local_copies.storage;
        let checked = self.local_copies.check_resources(2);
        checked.map_err(Refusal::unavailable)?;
        storage.check_room(bytes)?;
        // The table's lock keeps the folder from being made again after a drop.
        let _held = self.lock().await?;
        block_in_place(|| storage.directory.joining_folder(self.table.id)).map_err(internal)
    }

    /// Verifies every byte of a downloaded file. A sealed version is verified by loading it into
    /// memory or, if it is served from disk, while its block checksums are computed.
    async fn check_file(
        &self,
        file: ShardFile,
        Temporary(path): &Temporary,
    ) -> Result<Result<Option<Arc<SealedShard>>, LogError>, Refusal> {
        let Self { table, shard, .. } = *self;
        let _turn = self.local_copies.engine.pacer.turn().await;
        let ShardFile::Version { generation, digest } = file else {
            let checked = block_in_place(|| Log::scrub_standalone(path, &mut |_| Ok(())));
            return Ok(checked.map(|()| None));
        };
        let mut numbers = self.local_copies.catalogue.numbers(1).await?;
        let maker = self.local_copies.storage.shard_maker(table);
        let stored = SealedFile {
            digest,
            path: path.clone(),
        };
        let on_disk = table.keeps_on_disk(generation);
        let loaded =
            block_in_place(|| maker.load(generation, shard, &stored, on_disk, &mut numbers));
        Ok(match loaded {
            Ok(loaded) if loaded.digests().combined == digest => Ok(Some(loaded)),
            Ok(_) => Err(LogError::invalid(path, "its digest differs from its name")),
            Err(error) => Err(load_error(path, error)),
        })
    }

    /// Renames the files to their final paths, so that a later process finds them if the map lists
    /// this copy.
    async fn install_files(
        &self,
        arrived: Vec<Arrived>,
        has_mutable: bool,
    ) -> Result<MoveEnd, Refusal> {
        let Self { shard, epoch, .. } = *self;
        let table = self.table.id;
        let storage = &self.local_copies.storage;
        let directory = &storage.directory;
        let mut held = self.lock().await?;
        let mut versions = Vec::new();
        for (file, temporary, rows) in arrived {
            let path = match file {
                ShardFile::Version { generation, digest } => {
                    versions.push((generation, digest));
                    held.join(shard, epoch)?
                        .sealed
                        .extend(rows.map(|rows| (generation, rows)));
                    directory.sealed_path(table, generation, shard, digest)
                }
                ShardFile::Replaced { rows, .. } => {
                    let own = ReplacedFile { began: epoch, rows };
                    block_in_place(|| storage.set_file(table, &mut held, shard, Some(own)))?;
                    directory
                        .replaced_folder(table)
                        .map(|folder| folder.join(own.name(shard)))
                }
            };
            let path = path.map_err(internal)?;
            block_in_place(|| {
                // Only a shard on disk has this file, and a start makes it again if it is missing.
                let _ = std::fs::rename(checksum_path(&temporary.0), checksum_path(&path));
                DataDir::install_file(&temporary.0, &path).map_err(internal)
            })?;
        }
        if has_mutable {
            let record = MutableRecord {
                began: epoch,
                touched: held.copies.file(shard).is_some(),
                journal: None,
            };
            let changes = [(shard, Some(record))];
            block_in_place(|| storage.store_records(table, &mut held, &changes))?;
        }
        Ok(MoveEnd::Copied {
            versions,
            has_mutable,
        })
    }
}
