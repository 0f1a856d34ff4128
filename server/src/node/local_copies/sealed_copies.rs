//! Copying a sealed shard to a *joiner*, a new copy. It fetches the shard's files from a replica:
//! the published version, the previous one, and the mutable rows that the first version replaced.
//! It checks each before it tells the catalogue (I-8), and asks the next copy for what is damaged
//! or missing. A scrub fetches single files in the same way. `offers` has the other side.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::fmt;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_host::disk;
use mneme_memory::SealedShard;
use mneme_memory::sealed::disk::checksum_path;
use mneme_net::private;
use mneme_proto::codec;
use mneme_proto::ids::{Epoch, ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::moves::MoveEnd;
use mneme_proto::refusal::Refusal;
use rkyv::{Archive, Deserialize, Serialize};
use tokio::time::{sleep, sleep_until};

use super::LocalCopies;
use crate::limits::{COPY_PIECE_BYTES, DISK_RESERVE_BYTES, RETRY_PAUSE};
use crate::log::{Log, LogError};
use crate::node::catalogue::peer;
use crate::node::directory::{DataDir, MutableRecord, ReplacedFile, SealedFile};
use crate::node::error::internal;
use crate::node::storage::load_error;
use crate::tables::{MoveRole, Peer, Table};

/// One file of a sealed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) enum ShardFile {
    Version {
        generation: TableGeneration,
        digest: u64,
    },
    Replaced {
        began: Epoch,
        rows: u64,
    },
}

/// The content of a shard's file: a sealed version, or the mutable rows that one has replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Part {
    Version(TableGeneration),
    Replaced,
}

impl fmt::Display for Part {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Version(generation) => write!(f, "version {generation}"),
            Self::Replaced => f.write_str("the mutable rows that a rollback needs"),
        }
    }
}

impl ShardFile {
    pub(crate) const fn part(self) -> Part {
        match self {
            Self::Version { generation, .. } => Part::Version(generation),
            Self::Replaced { .. } => Part::Replaced,
        }
    }
}

/// Another node's copy of a shard, from which files are fetched.
#[derive(Clone, Copy)]
struct RemoteCopy<'a> {
    peer: &'a Peer,
    id: ShardId,
    epoch: Epoch,
}

const NO_OTHER_COPY: &str = "no other copy has it";

/// The sentinel length that marks a file in a [`FileList`] as missing.
pub(super) const MISSING_BYTES: u64 = 1;

/// A joiner's request: for the [`FileList`], or for bytes of a file from an offset on. An answer
/// with bytes starts with a u64: the microseconds for which the source's bandwidth limit delays the
/// next request.
#[derive(Debug, Archive, Serialize, Deserialize)]
pub(super) struct FileRequest {
    pub(super) shard: ShardIndex,
    pub(super) epoch: Epoch,
    pub(super) read: Option<(ShardFile, u64)>,
}

#[derive(Debug, Default, Archive, Serialize, Deserialize)]
pub(super) struct FileList {
    /// Each file with its length.
    pub(super) files: Vec<(ShardFile, u64)>,
    /// Whether a rollback could restore the mutable rows. A shard never pushed to needs no file.
    pub(super) has_mutable: bool,
    /// Whether the mutable rows are still being written, so that the joiner must ask again.
    pub(super) is_writing: bool,
}

/// A file that is being copied. Dropping this deletes it, unless it was renamed to its final path.
pub(crate) struct Temporary(pub(crate) PathBuf);

impl Temporary {
    pub(crate) fn in_folder(folder: &Path) -> Self {
        Self(folder.join(format!("{:016x}", mneme_host::random::<u64>())))
    }
}

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
        let _ = std::fs::remove_file(checksum_path(&self.0));
    }
}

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

impl LocalCopies {
    pub(crate) fn path_of(&self, table: TableId, shard: ShardIndex, file: ShardFile) -> PathBuf {
        let directory = &self.storage.directory;
        match file {
            ShardFile::Version { generation, digest } => {
                directory.sealed_file(table, generation, shard, digest)
            }
            ShardFile::Replaced { began, rows } => {
                let name = ReplacedFile { began, rows }.name(shard);
                directory.replaced_path(table).join(name)
            }
        }
    }

    /// Copies a sealed shard, each file from the first source that has it intact. The copy is made
    /// without the previous version or the replaced rows if no source has them intact.
    pub(super) async fn join_sealed(
        &self,
        table: &Table,
        shard: ShardIndex,
        epoch: Epoch,
    ) -> Result<MoveEnd, Refusal> {
        let Some(MoveRole::Joiner { sources }) = table.places[shard.0 as usize].moving.as_deref()
        else {
            return Err(Refusal::NotServed { shard });
        };
        let versions = [table.generation, table.previous].into_iter();
        let mut fetch = Fetch {
            wanted: versions.filter(|g| g.0 != 0).map(Part::Version).collect(),
            ..Fetch::default()
        };
        let keeps_replaced = self.lock_table(table.id).await.keeps_replaced();
        fetch
            .wanted
            .extend(keeps_replaced.then_some(Part::Replaced));
        let id = table.rules.shard_id(shard.0);
        loop {
            for peer in sources {
                if !fetch.wanted.is_empty() {
                    let source = RemoteCopy { peer, id, epoch };
                    self.fetch_from(table, source, &mut fetch).await;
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
        self.install_files(table.id, shard, epoch, fetch.arrived, has_mutable)
            .await
    }

    /// Fetches those files in `fetch.wanted` that `source` has, and records the outcome in `fetch`.
    async fn fetch_from(&self, table: &Table, source: RemoteCopy<'_>, fetch: &mut Fetch) {
        let mut list = match self.list_of(source).await {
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
        if !lists(Part::Version(table.generation)) {
            let why = format!("node '{}' has not loaded the shard", source.peer.name);
            fetch.failure.get_or_insert(Refusal::unavailable(why));
        }
        if list.has_mutable && !lists(Part::Replaced) {
            fetch.wanted.retain(|part| *part != Part::Replaced);
        }
        list.files
            .retain(|(file, _)| fetch.wanted.contains(&file.part()));
        let fetched = self.fetch_files(table, source, list.files, fetch).await;
        fetch.obstacle = fetched.err().or(fetch.obstacle.take());
    }

    /// Fetches and checks files, and skips the damaged ones.
    async fn fetch_files(
        &self,
        table: &Table,
        source: RemoteCopy<'_>,
        files: Vec<(ShardFile, u64)>,
        fetch: &mut Fetch,
    ) -> Result<(), Refusal> {
        let all = files.iter().fold(0, |sum, file| file.1.saturating_add(sum));
        let shard = source.id.shard;
        let folder = self.joining_folder(source, all).await?;
        let progress = self.catalogue.activity.copying(source.id);
        let mut done = 0;
        for (file, bytes) in files {
            let temporary = Temporary::in_folder(&folder);
            let show = |offset| progress.set(done + offset, all);
            self.download(source, file, bytes, &temporary, &show)
                .await?;
            done = done.saturating_add(bytes);
            match self.check_file(table, shard, file, &temporary).await? {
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

    /// Fetches one part of a shard from the first other copy whose file passes `check`.
    ///
    /// # Errors
    /// Why no copy has given it.
    pub(crate) async fn fetch_part(
        &self,
        id: ShardId,
        part: Part,
        temporary: &Temporary,
        progress: &(dyn Fn(u64) + Sync),
        check: &(dyn Fn(ShardFile) -> Result<(), LogError> + Sync),
    ) -> Result<ShardFile, String> {
        let (sources, epoch) = self.other_copies(id).await?;
        let mut failure = NO_OTHER_COPY.to_owned();
        for peer in &sources {
            let source = RemoteCopy { peer, id, epoch };
            let fetched = async {
                let list = self.list_of(source).await?;
                let mut files = list.files.into_iter();
                let Some((file, bytes)) = files.find(|(file, _)| file.part() == part) else {
                    return Ok(None);
                };
                self.check_room(bytes)?;
                self.download(source, file, bytes, temporary, progress)
                    .await?;
                let is_intact = block_in_place(|| check(file)).is_ok();
                Ok::<_, Refusal>(is_intact.then_some(file))
            };
            match fetched.await {
                Ok(Some(file)) => return Ok(file),
                Ok(None) => {}
                Err(refusal) => failure = refusal.to_string(),
            }
        }
        Err(failure)
    }

    /// Fetches a file's bytes from `offset` on from each other replica in order, until `accept`
    /// accepts them.
    ///
    /// # Errors
    /// Why no copy has given them.
    pub(crate) async fn fetch_piece(
        &self,
        id: ShardId,
        file: ShardFile,
        offset: u64,
        accept: &(dyn Fn(&[u8]) -> io::Result<bool> + Sync),
    ) -> Result<(), String> {
        let (sources, epoch) = self.other_copies(id).await?;
        let mut failure = NO_OTHER_COPY.to_owned();
        for peer in &sources {
            let source = RemoteCopy { peer, id, epoch };
            let answer = self.ask_source(source, Some((file, offset))).await;
            // Pulls wait for these bytes, so ignore the pause that the answer's prefix asks for.
            match answer.map(|answer| accept(answer.get(size_of::<u64>()..).unwrap_or_default())) {
                Ok(Ok(true)) => return Ok(()),
                Ok(Ok(false)) => {}
                Ok(Err(error)) => return Err(format!("the file cannot be written: {error}")),
                Err(refusal) => failure = refusal.to_string(),
            }
        }
        Err(failure)
    }

    /// The other live copies of a shard, and the shard's epoch.
    async fn other_copies(&self, id: ShardId) -> Result<(Vec<Peer>, Epoch), String> {
        let map = self.catalogue.map_of(id.table).await;
        let map = map.map_err(|e| e.to_string())?;
        let entry = &map.shards[id.shard.0 as usize];
        let nodes = map
            .live_copies(entry)
            .map(|copy| &map.nodes[copy.node as usize]);
        let others = nodes.filter(|node| node.node != self.catalogue.registration.node);
        Ok((others.map(|node| peer(node, false)).collect(), entry.epoch))
    }

    /// Asks for a file's bytes from an offset on or, without `read`, for the list of files.
    async fn ask_source(
        &self,
        source: RemoteCopy<'_>,
        read: Option<(ShardFile, u64)>,
    ) -> Result<Bytes, Refusal> {
        let RemoteCopy { peer, id, epoch } = source;
        let ShardId { table, shard } = id;
        let request = codec::encode_bytes(&FileRequest { shard, epoch, read });
        let answer = self.replication.ask_for_file(table, peer, request);
        answer
            .await
            .map_err(|why| Refusal::unavailable(format!("node '{}': {why}", peer.name)))
    }

    async fn list_of(&self, source: RemoteCopy<'_>) -> Result<FileList, Refusal> {
        codec::decode(&self.ask_source(source, None).await?).map_err(internal)
    }

    /// Copies a file as far as its source can read it. The caller checks the result. `progress` is
    /// told how many bytes have arrived.
    async fn download(
        &self,
        source: RemoteCopy<'_>,
        file: ShardFile,
        bytes: u64,
        Temporary(path): &Temporary,
        progress: &(dyn Fn(u64) + Sync),
    ) -> Result<(), Refusal> {
        let failed = |error| internal(format!("{}: {error}", path.display()));
        let mut written = block_in_place(|| private::create(path)).map_err(failed)?;
        let mut offset = 0;
        while offset < bytes && bytes != MISSING_BYTES {
            // The bandwidth limit delays only later pieces.
            let turn = match offset {
                0 => self.engine.pacer.turn().await,
                _ => None,
            };
            let asked = clock::now();
            let answer = self.ask_source(source, Some((file, offset))).await?;
            let piece = answer.split_first_chunk();
            let Some((pause_us, piece)) = piece.filter(|(_, piece)| !piece.is_empty()) else {
                break;
            };
            block_in_place(|| written.write_all(piece)).map_err(failed)?;
            drop(turn);
            offset += piece.len() as u64;
            progress(offset);
            let own = self.engine.pacer.receive(piece.len(), asked);
            let pause = own.max(Duration::from_micros(u64::from_le_bytes(*pause_us)));
            sleep_until((asked + pause.min(RETRY_PAUSE[1])).into()).await;
        }
        block_in_place(|| disk::sync_all(&written)).map_err(failed)
    }

    /// Checks that the disk has room for a file of `bytes`.
    pub(crate) fn check_room(&self, bytes: u64) -> Result<(), Refusal> {
        let free = self.storage.log.figures().free_bytes;
        if bytes.saturating_add(DISK_RESERVE_BYTES + COPY_PIECE_BYTES) > free {
            return Err(Refusal::too_large(
                "bytes of the node's disk",
                bytes,
                free.saturating_sub(DISK_RESERVE_BYTES),
            ));
        }
        Ok(())
    }

    /// Returns the folder for a joiner's files, if the disk has room for `bytes` more.
    async fn joining_folder(&self, source: RemoteCopy<'_>, bytes: u64) -> Result<PathBuf, Refusal> {
        let ShardId { table, shard } = source.id;
        let checked = self.check_resources(2);
        checked.map_err(Refusal::unavailable)?;
        self.check_room(bytes)?;
        // The table's lock keeps the folder from being made again after a drop.
        let _held = self.lock_for_move(table, shard, source.epoch).await?;
        block_in_place(|| self.storage.directory.joining_folder(table)).map_err(internal)
    }

    /// Verifies every byte of a downloaded file. A sealed version is verified by loading it into
    /// memory or, if it is served from disk, while its block checksums are computed.
    async fn check_file(
        &self,
        table: &Table,
        shard: ShardIndex,
        file: ShardFile,
        Temporary(path): &Temporary,
    ) -> Result<Result<Option<Arc<SealedShard>>, LogError>, Refusal> {
        let _turn = self.engine.pacer.turn().await;
        let ShardFile::Version { generation, digest } = file else {
            let checked = block_in_place(|| Log::scrub_standalone(path, &mut |_| Ok(())));
            return Ok(checked.map(|()| None));
        };
        let mut numbers = self.catalogue.numbers(1).await?;
        let maker = self.storage.shard_maker(&table.spec, &table.rules);
        let stored = SealedFile {
            digest,
            path: path.clone(),
        };
        let on_disk = table.keeps_on_disk(generation);
        let loaded =
            block_in_place(|| maker.load(generation, shard, &stored, on_disk, &mut numbers));
        Ok(match loaded {
            Ok(loaded) if loaded.digests().combined == digest => Ok(Some(loaded)),
            Ok(_) => Err(LogError::invalid(
                path,
                "it has another digest than its name",
            )),
            Err(error) => Err(load_error(path, error)),
        })
    }

    /// Renames the files to their final paths, so that a later process finds them if the map lists
    /// this copy.
    async fn install_files(
        &self,
        table: TableId,
        shard: ShardIndex,
        epoch: Epoch,
        arrived: Vec<Arrived>,
        has_mutable: bool,
    ) -> Result<MoveEnd, Refusal> {
        let directory = &self.storage.directory;
        let mut held = self.lock_for_move(table, shard, epoch).await?;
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
                    block_in_place(|| self.storage.set_file(table, &mut held, shard, Some(own)))?;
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
            block_in_place(|| self.storage.store_records(table, &mut held, &changes))?;
        }
        Ok(MoveEnd::Copied {
            versions,
            has_mutable,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::check_golden;

    #[test]
    fn requests_for_files_are_written_as_the_release_wrote_them() {
        let version = ShardFile::Version {
            generation: TableGeneration(1),
            digest: 2,
        };
        let replaced = ShardFile::Replaced {
            began: Epoch(3),
            rows: 4,
        };
        let request = FileRequest {
            shard: ShardIndex(5),
            epoch: Epoch(6),
            read: Some((version, 7)),
        };
        let list = FileList {
            files: vec![(version, 8), (replaced, 9)],
            has_mutable: true,
            is_writing: false,
        };
        check_golden("file_request_v3.bin", &codec::encode(&request));
        check_golden("file_list_v3.bin", &codec::encode(&list));
    }
}
