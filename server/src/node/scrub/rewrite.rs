//! Writing a damaged file again, from memory or from another copy.
//!
//! The new file is written under a temporary name while the table follows other changes. It takes
//! the old one's place under the table's lock, if the table still needs it.

use std::io::{self, Write};
use std::path::Path;

use mneme_host::blocking::block_in_place;
use mneme_host::disk;
use mneme_memory::{FileImage, SealedShard};
use mneme_net::private;
use mneme_proto::ids::{ShardId, TableId};

use super::blocks::OnDisk;
use super::files::{Kind, OwnFile};
use super::{Pass, Scrubber};
use crate::node::directory::{DataDir, ReplacedFile, SealedFile};
use crate::node::sealed_files::{Part, ShardFile, Temporary};
use crate::node::storage::{HeldTable, UnverifiedShard};
use crate::node::verify_sealed::replace_damaged;

const FROM_MEMORY: &str = "memory";
pub(super) const FROM_A_COPY: &str = "another copy";
pub(super) const FROM_ITS_ROWS: &str = "its intact rows";

pub(super) fn line(error: impl std::fmt::Display) -> String {
    error.to_string()
}

impl Scrubber {
    /// Replaces a damaged file. Returns where its rows came from, or why it stays damaged.
    pub(super) async fn rewrite(
        &self,
        table: TableId,
        file: &OwnFile,
        pass: Pass,
    ) -> Result<&'static str, String> {
        let local_copies = &self.local_copies;
        let shard = file.shard;
        let (generation, digest) = match file.kind {
            Kind::Sealed(ShardFile::Version { generation, digest }) => (generation, digest),
            Kind::Sealed(ShardFile::Replaced { .. }) => {
                return self.fetch(table, file, Part::Replaced, pass).await;
            }
            Kind::Missing(part) => return self.fetch(table, file, part, pass).await,
            Kind::Removed => return Err("no other node has this removed copy".into()),
            Kind::Checkpoint(journal) => {
                let log = &local_copies.storage.log;
                return log.rewrite_checkpoint(journal).await.map(|()| FROM_MEMORY);
            }
        };
        let cell = local_copies.held.cell(table);
        let in_memory =
            |held: &HeldTable| held.versions.sealed.get(&generation)?.get(&shard).cloned();
        let version = ShardFile::Version { generation, digest };
        let Some(rows) = in_memory(&*cell.lock().await) else {
            return self.fetch(table, file, version.part(), pass).await;
        };
        if let Some(image) = block_in_place(|| rows.checked_image()) {
            let save = || self.save(table, file, version, &image, &rows, pass);
            let Some(on_disk) = OnDisk::of(generation, &rows) else {
                return save().await.map(|()| FROM_MEMORY);
            };
            let origin = match self.mend_all(&on_disk, pass).await {
                Ok(origin) if block_in_place(|| self.check(table, file, pass)).is_ok() => origin,
                // The file is deleted, or damaged outside its blocks.
                Ok(origin) => save().await.map(|()| origin)?,
                // A block and its checksum may both be bad.
                Err(_) => self.fetch(table, file, version.part(), pass).await?,
            };
            block_in_place(|| rows.reopen(&file.path));
            return Ok(origin);
        }
        let fetched = self.fetch(table, file, version.part(), pass).await;
        // Damaged rows must not be served, whether or not there is a file to load now.
        let path = file.path.clone();
        let stored = SealedFile { digest, path };
        let damaged = UnverifiedShard::new(table, generation, shard, stored, &rows);
        replace_damaged(local_copies, damaged, rows).await;
        fetched.map_err(|why| format!("its rows in memory are damaged too, and {why}"))
    }

    /// Writes a version's file again from the rows that are served.
    async fn save(
        &self,
        table: TableId,
        old: &OwnFile,
        version: ShardFile,
        image: &FileImage,
        rows: &SealedShard,
        pass: Pass,
    ) -> Result<(), String> {
        let storage = &self.local_copies.storage;
        storage.check_room(image.bytes()).map_err(line)?;
        let temporary = self.temporary(table, old).await?;
        let saved = block_in_place(|| {
            let mut file = private::create(&temporary.0)?;
            image.each_piece(rows, |piece, is_due| {
                file.write_all(piece)?;
                // One long fsync would look like a stalled scrub.
                if is_due {
                    disk::sync_data(&file)?;
                }
                self.pace(piece.len() as u64, pass)
                    .map_err(io::Error::other)
            })?;
            disk::sync_all(&file)
        });
        saved.map_err(|error| format!("{}: {error}", temporary.0.display()))?;
        self.install(table, old, version, &temporary).await
    }

    /// Replaces a file with one downloaded from another replica. If the file holds a sealed version
    /// that is not in memory, also loads it.
    async fn fetch(
        &self,
        table: TableId,
        file: &OwnFile,
        part: Part,
        pass: Pass,
    ) -> Result<&'static str, String> {
        let shard = file.shard;
        let id = ShardId { table, shard };
        let temporary = self.temporary(table, file).await?;
        let check = |offered| {
            let kind = match file.kind {
                // Verify against this node's digest, not the one that the source offers.
                Kind::Sealed(ShardFile::Version { .. }) => file.kind,
                _ => Kind::Sealed(offered),
            };
            let path = temporary.0.clone();
            self.check(table, &OwnFile { shard, kind, path }, pass)
        };
        // The limit on copying paces the transfer.
        let progress = |_| drop(self.pace(0, pass));
        let fetcher = &self.local_copies.fetcher;
        let fetching = fetcher.fetch_part(id, part, &temporary, &progress, &check);
        let fetched = fetching.await?;
        self.install(table, file, fetched, &temporary).await?;
        if let Err(refusal) = self.local_copies.refresh(table).await {
            tracing::debug!(%table, %refusal, "a fetched file is loaded with the next map");
        }
        Ok(FROM_A_COPY)
    }

    /// Returns a temporary path for the new file. It locks the table, so that a dropped table's
    /// folder is not recreated.
    async fn temporary(&self, table: TableId, file: &OwnFile) -> Result<Temporary, String> {
        let held = self.local_copies.held.lock(table).await;
        if !self.list(table, &held).contains(file) {
            return Err("the table has changed meanwhile: scrub it again".into());
        }
        let folder = block_in_place(|| self.local_copies.storage.directory.joining_folder(table));
        Ok(Temporary::in_folder(&folder.map_err(line)?))
    }

    /// Replaces `old` with the verified temporary file, unless the table no longer needs `old`.
    async fn install(
        &self,
        table: TableId,
        old: &OwnFile,
        new: ShardFile,
        temporary: &Temporary,
    ) -> Result<(), String> {
        let mut held = self.local_copies.held.lock(table).await;
        if !self.list(table, &held).contains(old) {
            return Ok(());
        }
        let directory = &self.local_copies.storage.directory;
        let shard = old.shard;
        let install = |path: &Path| DataDir::install_file(&temporary.0, path).map_err(line);
        block_in_place(|| match new {
            ShardFile::Version { generation, digest } => {
                let path = directory.sealed_path(table, generation, shard, digest);
                let path = path.map_err(line)?;
                install(&path)?;
                let loaded = held.versions.sealed.get(&generation);
                if !loaded.is_some_and(|set| set.contains_key(&shard)) {
                    held.versions.unloaded.remove(&(generation, shard));
                    let files = held.versions.files.entry(generation).or_default();
                    files.insert(shard, SealedFile { digest, path });
                }
                Ok(())
            }
            ShardFile::Replaced { began, rows } => {
                // The name has the id of this node's copy.
                let own = held.copies.file(shard).map(|file| file.began);
                let recorded = held.copies.record(shard).map(|record| record.began);
                let began = own.or(recorded).unwrap_or(began);
                let file = ReplacedFile { began, rows };
                let folder = directory.replaced_folder(table).map_err(line)?;
                install(&folder.join(file.name(shard)))?;
                let storage = &self.local_copies.storage;
                (storage.set_file(table, &mut held, shard, Some(file))).map_err(line)
            }
        })
    }
}
