//! Copying a sealed shard to a joiner. The joiner fetches the shard's files from a listed copy: the
//! published version, the previous one, and the mutable rows that the first version replaced. It
//! checks each before it tells the catalogue (I-8).

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_memory::SealedShard;
use mneme_net::private;
use mneme_proto::codec;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration, TableId};
use mneme_proto::moves::MoveEnd;
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::ReplacedShard;
use rkyv::{Archive, Deserialize, Serialize};
use tokio::task::block_in_place;
use tokio::time::{sleep, sleep_until};

use super::Holdings;
use super::replaced::state_of;
use crate::limits::{COPY_PIECE_BYTES, DISK_RESERVE_BYTES, RETRY_PAUSE};
use crate::log::Log;
use crate::node::directory::{DataDir, MutableRecord, ReplacedFile, SealedFile};
use crate::node::error::internal;
use crate::node::storage::load_error;
use crate::tables::{MoveRole, Peer, Table};

/// One file of a sealed shard.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
enum ShardFile {
    Version {
        generation: TableGeneration,
        digest: u64,
    },
    Replaced {
        began: Epoch,
        rows: u64,
    },
}

/// A joiner's request: for the [`FileList`], or for bytes of a file from an offset on. Bytes are
/// answered behind the microseconds, as u64, for which the source's bandwidth limit delays the next
/// request.
#[derive(Debug, Archive, Serialize, Deserialize)]
struct FileRequest {
    shard: ShardIndex,
    epoch: Epoch,
    read: Option<(ShardFile, u64)>,
}

#[derive(Debug, Default, Archive, Serialize, Deserialize)]
struct FileList {
    /// Each file with its length.
    files: Vec<(ShardFile, u64)>,
    /// Whether a rollback could restore the mutable rows. Those that took no push have no file.
    has_mutable: bool,
    /// Whether they are still being written, so that the joiner must ask again.
    is_writing: bool,
}

/// A file that is being copied. It is removed unless it has been given its place.
struct Temporary(PathBuf);

impl Drop for Temporary {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

/// A file that has arrived and was checked, with its rows if it is a version.
type Arrived = (ShardFile, Temporary, Option<Arc<SealedShard>>);

impl Holdings {
    fn path_of(&self, table: TableId, shard: ShardIndex, file: ShardFile) -> PathBuf {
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

    /// Answers a [`FileRequest`] of the node `joiner`, if the catalogue lists it as that (I-13).
    pub(crate) async fn read_file(
        &self,
        joiner: &str,
        id: TableId,
        request: &[u8],
    ) -> Result<Vec<Bytes>, Refusal> {
        let FileRequest { shard, epoch, read } = codec::decode(request).map_err(internal)?;
        let is_listed = |table: &Arc<Table>| {
            let place = table
                .places
                .get(shard.0 as usize)
                .filter(|p| p.epoch == epoch);
            let peer = place.and_then(|place| place.joining_peer());
            table.is_sealed() && peer.is_some_and(|peer| peer.name == joiner)
        };
        let table = match self.engine.tables.get(id).filter(is_listed) {
            Some(table) => Some(table),
            None => Some(self.refresh(id).await?).filter(is_listed),
        };
        let table = table.ok_or(Refusal::NotServed { shard })?;
        let Some((file, offset)) = read else {
            return Ok(vec![codec::encode_bytes(
                &self.list_files(&table, shard).await?,
            )]);
        };
        let (path, mut bytes) = (self.path_of(id, shard, file), Vec::new());
        bytes.resize(self.engine.pacer.piece_bytes(), 0);
        let read = block_in_place(|| File::open(&path)?.read_at(&mut bytes, offset));
        bytes.truncate(read.map_err(|error| internal(format!("{}: {error}", path.display())))?);
        let pause_us = self
            .engine
            .pacer
            .send(bytes.len(), Instant::now())
            .as_micros() as u64;
        Ok(vec![
            Bytes::copy_from_slice(&pause_us.to_le_bytes()),
            bytes.into(),
        ])
    }

    async fn list_files(&self, table: &Table, shard: ShardIndex) -> Result<FileList, Refusal> {
        let cell = self.table_cell(table.id);
        let (held, mut list) = (cell.lock().await, FileList::default());
        let loaded = |generation| {
            let digest = held
                .sealed
                .get(&generation)?
                .get(&shard)?
                .digests()
                .combined;
            Some(ShardFile::Version { generation, digest })
        };
        let mut files = Vec::from_iter(
            [table.generation, table.previous]
                .into_iter()
                .filter_map(loaded),
        );
        if held.keeps_replaced() {
            let began = table.places[shard.0 as usize].began;
            let state = state_of(&held, shard, began);
            list.has_mutable = matches!(state, ReplacedShard::Kept(_));
            list.is_writing = state == ReplacedShard::Writing;
            if let Some(why) = self.write_failure(table.id).filter(|_| list.is_writing) {
                let why = format!(
                    "the mutable rows that a rollback needs cannot be written: {why}; `mneme table \
                     release {} --mutable` gives them up",
                    table.spec.name
                );
                return Err(Refusal::Unavailable { why });
            }
            let rows = held.replaced_file(shard, began).map(|file| file.rows);
            files.extend(rows.map(|rows| ShardFile::Replaced { began, rows }));
        }
        for file in files {
            // A missing file fails the joiner's first read, with its name.
            let bytes = std::fs::metadata(self.path_of(table.id, shard, file));
            list.files
                .push((file, bytes.map_or(1, |found| found.len())));
        }
        Ok(list)
    }

    /// Copies a sealed shard from the first source that has it intact.
    pub(super) async fn join_sealed(
        &self,
        table: &Table,
        shard: ShardIndex,
        epoch: Epoch,
    ) -> Result<MoveEnd, Refusal> {
        let mut failure = Refusal::NotServed { shard };
        let Some(MoveRole::Joiner { sources }) = table.places[shard.0 as usize].moving.as_deref()
        else {
            return Err(failure);
        };
        for source in sources {
            match self.fetch_files(table, (shard, epoch), source).await {
                Ok((arrived, has_mutable)) => {
                    return self
                        .place_files(table.id, (shard, epoch), arrived, has_mutable)
                        .await;
                }
                Err(refusal) => failure = refusal,
            }
        }
        Err(failure)
    }

    async fn ask_source(
        &self,
        table: TableId,
        source: &Peer,
        request: &FileRequest,
    ) -> Result<Bytes, Refusal> {
        let answer = self
            .replication
            .ask_for_file(table, source, codec::encode_bytes(request));
        answer.await.map_err(|why| Refusal::Unavailable {
            why: format!("node '{}': {why}", source.name),
        })
    }

    async fn fetch_files(
        &self,
        table: &Table,
        (shard, epoch): (ShardIndex, Epoch),
        source: &Peer,
    ) -> Result<(Vec<Arrived>, bool), Refusal> {
        let mut request = FileRequest {
            shard,
            epoch,
            read: None,
        };
        let list = loop {
            let answer = self.ask_source(table.id, source, &request).await?;
            match codec::decode::<FileList>(&answer).map_err(internal)? {
                list if list.is_writing => sleep(RETRY_PAUSE[1] / 4).await,
                list => break list,
            }
        };
        let is_published = |(file, _): &(ShardFile, u64)| match file {
            ShardFile::Version { generation, .. } => *generation == table.generation,
            ShardFile::Replaced { .. } => false,
        };
        if !list.files.iter().any(is_published) {
            let why = format!("node '{}' has not loaded the shard", source.name);
            return Err(Refusal::Unavailable { why });
        }
        let all = list
            .files
            .iter()
            .fold(0, |sum, (_, bytes)| bytes.saturating_add(sum));
        let folder = self.joining_folder(table.id, (shard, epoch), all).await?;
        let progress = self
            .catalogue
            .activity
            .copying(table.rules.shard_id(shard.0));
        let (mut arrived, mut done) = (Vec::new(), 0);
        for (number, (file, bytes)) in list.files.into_iter().enumerate() {
            let temporary = Temporary(folder.join(format!("{shard}.{epoch}.{number}")));
            let failed = |error| internal(format!("{}: {error}", temporary.0.display()));
            let (mut written, mut offset) = (private::create(&temporary.0).map_err(failed)?, 0);
            while offset < bytes {
                request.read = Some((file, offset));
                let (asked, answer) = (
                    Instant::now(),
                    self.ask_source(table.id, source, &request).await?,
                );
                let piece = answer
                    .split_first_chunk()
                    .filter(|(_, piece)| !piece.is_empty());
                let (pause_us, piece) = piece.ok_or_else(|| internal("a file ends too early"))?;
                block_in_place(|| written.write_all(piece)).map_err(failed)?;
                (offset, done) = (offset + piece.len() as u64, done + piece.len() as u64);
                progress.set(done, all);
                let own = self.engine.pacer.receive(piece.len(), asked);
                let pause = own.max(Duration::from_micros(u64::from_le_bytes(*pause_us)));
                sleep_until((asked + pause.min(RETRY_PAUSE[1])).into()).await;
            }
            block_in_place(|| written.sync_all()).map_err(failed)?;
            let rows = self.check_file(table, shard, file, &temporary).await?;
            arrived.push((file, temporary, rows));
        }
        Ok((arrived, list.has_mutable))
    }

    /// Returns the folder for a joiner's files, if the disk has room for `bytes` more.
    async fn joining_folder(
        &self,
        table: TableId,
        (shard, epoch): (ShardIndex, Epoch),
        bytes: u64,
    ) -> Result<PathBuf, Refusal> {
        let checked = self.storage.check_resources(2);
        checked.map_err(|why| Refusal::Unavailable { why })?;
        let free = self.storage.log.figures().free_bytes;
        if bytes.saturating_add(DISK_RESERVE_BYTES + COPY_PIECE_BYTES) > free {
            return Err(Refusal::Limit {
                what: "bytes of the node's disk".into(),
                asked: bytes,
                used: 0,
                limit: free.saturating_sub(DISK_RESERVE_BYTES),
            });
        }
        // The table's lock keeps the folder from being made again after a drop.
        let cell = self.table_cell(table);
        let mut held = cell.lock().await;
        held.join(shard, epoch)?;
        block_in_place(|| self.storage.directory.joining_folder(table)).map_err(internal)
    }

    /// Checks every byte of a file. A version is loaded into memory for that.
    async fn check_file(
        &self,
        table: &Table,
        shard: ShardIndex,
        file: ShardFile,
        Temporary(path): &Temporary,
    ) -> Result<Option<Arc<SealedShard>>, Refusal> {
        let ShardFile::Version { generation, digest } = file else {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            block_in_place(|| Log::check_standalone(path.parent().unwrap_or(path), &name))?;
            return Ok(None);
        };
        let mut numbers = self.catalogue.numbers(1).await?;
        let maker = self.storage.shard_maker(&table.spec, &table.rules);
        let stored = SealedFile {
            digest,
            path: path.clone(),
        };
        let loaded = block_in_place(|| maker.load((generation, shard), &stored, &mut numbers));
        let loaded = loaded.map_err(|error| load_error(path, error))?;
        match loaded.digests().combined == digest {
            true => Ok(Some(loaded)),
            false => Err(internal("the copied file has another digest than its name")),
        }
    }

    /// Gives the files their places, so that a later process finds them if the copy is listed.
    async fn place_files(
        &self,
        table: TableId,
        (shard, epoch): (ShardIndex, Epoch),
        arrived: Vec<Arrived>,
        has_mutable: bool,
    ) -> Result<MoveEnd, Refusal> {
        let (cell, directory) = (self.table_cell(table), &self.storage.directory);
        let (mut held, mut versions) = (cell.lock().await, Vec::new());
        held.join(shard, epoch)?;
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
                    held.replaced.insert(shard, own);
                    directory
                        .replaced_folder(table)
                        .map(|folder| folder.join(own.name(shard)))
                }
            };
            block_in_place(|| DataDir::place_file(&temporary.0, &path?)).map_err(internal)?;
        }
        if has_mutable {
            let record = MutableRecord {
                began: epoch,
                touched: held.replaced.contains_key(&shard),
                journal: None,
            };
            held.records.insert(shard, record);
            block_in_place(|| directory.put_mutable(table, &held.records)).map_err(internal)?;
            held.recorded = held.records.clone();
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
