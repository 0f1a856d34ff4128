//! Serves the files of a sealed shard to a joiner (a new copy being filled) or to another replica.
//!
//! Versions are served from memory, and checked chunk by chunk as they are sent. A damaged chunk
//! comes from the file instead. The node neither writes to its disk for this nor follows a map, so
//! a disk that is damaged, full, failed or hung does not keep them from being copied. Only the
//! replaced mutable rows, and a version that is not in memory, must be read from their files.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, Weak};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_host::sort::SharedSort;
use mneme_host::sync::lock;
use mneme_memory::{FileImage, SealedShard};
use mneme_proto::codec;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration, TableId};
use mneme_proto::map::{ReplicaEntry, TableMap};
use mneme_proto::refusal::Refusal;
use mneme_proto::table_options::ReplacedShard;
use rustc_hash::FxHashMap;
use rustix::io::Errno;
use tokio::time::timeout;

use super::error::internal;
use super::local_copies::{LocalCopies, state_of};
use super::sealed_files::{FileList, FileRequest, MISSING_BYTES, ShardFile};
use super::storage::HeldTable;
use crate::limits::{OFFER_IDLE, OFFER_LOCK_WAIT};

/// A shard in an epoch, and the name of the node that reads its files.
type OfferKey = (TableId, ShardIndex, Epoch, String);

/// The files that one reader may fetch, each with the source of its bytes.
type Offer = Arc<[(ShardFile, Origin)]>;

/// The versions of a shard, each with its digest, and with its rows if they are in memory.
type Versions = Vec<(TableGeneration, u64, Option<Arc<SealedShard>>)>;

enum Origin {
    /// Rows that the node serves, which are checked before they are sent.
    /// The reference is weak, so that an offer keeps no dropped version in memory.
    Served(Weak<SealedShard>, FileImage, PathBuf),
    Disk(PathBuf),
}

impl Origin {
    fn is_there(&self) -> bool {
        !matches!(self, Self::Served(rows, ..) if rows.strong_count() == 0)
    }

    fn bytes(&self) -> Result<u64, Refusal> {
        let bytes = match self {
            Self::Served(_, image, _) => Some(image.bytes()),
            Self::Disk(path) => unless_damaged(path, path.metadata())?.map(|found| found.len()),
        };
        Ok(bytes.unwrap_or(MISSING_BYTES))
    }

    /// Reads up to `bytes_max` bytes at `offset`. Returns no bytes if the file is damaged, and
    /// `None` if the version has been dropped from memory.
    fn read(&self, offset: u64, bytes_max: usize) -> Result<Option<Vec<u8>>, Refusal> {
        match self {
            Self::Served(rows, image, path) => {
                let Some(rows) = rows.upgrade() else {
                    return Ok(None);
                };
                match image.piece(&rows, offset, bytes_max) {
                    // The joiner must try again, and not go on without this version.
                    Err(bad) if !bad.is_lasting => {
                        Err(Refusal::unavailable(format!("{bad}, and is being mended")))
                    }
                    Ok(piece) if !image.is_intact(&rows, offset, piece.len()) => {
                        Self::Disk(path.clone()).read(offset, piece.len())
                    }
                    piece => Ok(Some(piece.map(Vec::from).unwrap_or_default())),
                }
            }
            Self::Disk(path) => {
                let mut bytes = vec![0; bytes_max];
                let read = File::open(path).and_then(|file| file.read_at(&mut bytes, offset));
                bytes.truncate(unless_damaged(path, read)?.unwrap_or(0));
                Ok(Some(bytes))
            }
        }
    }
}

/// Maps the error of a missing or unreadable file to `Ok(None)`. Any other error may be transient
/// and becomes `Unavailable`, so that the requesting node does not skip the file.
fn unless_damaged<T>(path: &Path, result: io::Result<T>) -> Result<Option<T>, Refusal> {
    let error = match result {
        Ok(found) => return Ok(Some(found)),
        Err(error) => error,
    };
    tracing::warn!("{}: {error}", path.display());
    let why = format!("a file of the shard cannot be read: {error}");
    match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::IO | Errno::UCLEAN | Errno::BADMSG) => Ok(None),
        _ => Err(Refusal::Unavailable { why }),
    }
}

/// The files that this node offers to others.
pub(crate) struct Offers {
    local_copies: Arc<LocalCopies>,
    /// The offers that are being read, each with the time of its last use.
    open: Mutex<FxHashMap<OfferKey, (Instant, Offer)>>,
}

impl Offers {
    pub(super) fn new(local_copies: &Arc<LocalCopies>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            open: Mutex::default(),
        }
    }

    fn get(&self, key: &OfferKey) -> Option<Offer> {
        let mut offers = lock(&self.open);
        let (used, offer) = offers.get_mut(key)?;
        *used = clock::now();
        let is_whole = offer.iter().all(|(_, origin)| origin.is_there());
        is_whole.then(|| Arc::clone(offer))
    }

    pub(crate) fn forget_idle(&self) {
        lock(&self.open).retain(|_, (used, _)| clock::since(*used) < OFFER_IDLE);
    }

    /// Answers a [`FileRequest`] of the node `reader`.
    pub(crate) async fn read_file(
        &self,
        reader: &str,
        id: TableId,
        request: &[u8],
    ) -> Result<Vec<Bytes>, Refusal> {
        let FileRequest { shard, epoch, read } = codec::decode(request).map_err(internal)?;
        let key = (id, shard, epoch, reader.to_owned());
        let Some((file, offset)) = read else {
            return Ok(vec![codec::encode_bytes(&self.make_offer(&key).await?)]);
        };
        let has_file = |offer: Offer| offer.iter().any(|(offered, _)| *offered == file);
        if !self.get(&key).is_some_and(has_file) {
            self.make_offer(&key).await?;
        }
        let offer = self.get(&key);
        let pacer = &self.local_copies.engine.pacer;
        let mut files = offer.iter().flat_map(|offer| offer.iter());
        let bytes = files
            .find(|(offered, _)| *offered == file)
            .map_or(Ok(None), |(_, origin)| {
                block_in_place(|| origin.read(offset, pacer.piece_bytes()))
            })?
            .ok_or(Refusal::NotServed { shard })?;
        let pause_us = pacer.send(bytes.len(), clock::now()).as_micros() as u64;
        let prefix = Bytes::copy_from_slice(&pause_us.to_le_bytes());
        Ok(vec![prefix, bytes.into()])
    }

    /// Lists a shard's files and makes them available to the requesting node. Refuses unless the
    /// catalogue lists that node as the shard's joiner or as one of its replicas (I-13).
    async fn make_offer(&self, key: &OfferKey) -> Result<FileList, Refusal> {
        let &(id, shard, epoch, ref reader) = key;
        let catalogue = &self.local_copies.catalogue;
        let map = catalogue.map_of(id).await?;
        let places = catalogue.registration.local_shards_of(&map)?;
        let local = places.get(shard.0 as usize).filter(|local| local.mine);
        let local = local.ok_or(Refusal::NotServed { shard })?;
        let joiner = local.joining_peer().filter(|_| local.epoch == epoch);
        let is_joiner = map.generation.0 != 0 && joiner.is_some_and(|peer| peer.name == *reader);
        let is_reader = |copy: &ReplicaEntry| map.nodes[copy.node as usize].name == *reader;
        if !is_joiner && !map.shards[shard.0 as usize].replicas.iter().any(is_reader) {
            return Err(Refusal::NotServed { shard });
        }
        let (mut versions, replaced) = self.contents_of(&map, shard, local.began).await;
        let mut list = FileList {
            files: Vec::new(),
            has_mutable: matches!(replaced, Some((ReplacedShard::Kept(_), _))),
            is_writing: matches!(replaced, Some((ReplacedShard::Writing, _))),
        };
        if list.is_writing {
            return self.local_copies.saver.write_failure(id).map_or(Ok(list), |why| {
                let why = format!(
                    "the mutable rows that a rollback needs cannot be written: {why}; `mneme table \
                     release {} --mutable` gives them up",
                    map.spec.full_name()
                );
                Err(Refusal::Unavailable { why })
            });
        }
        versions.retain(|(of, ..)| !is_joiner || [map.generation, map.previous].contains(of));
        versions.shared_sort_by_key(|(generation, ..)| *generation != map.generation);
        let directory = &self.local_copies.storage.directory;
        let on_disk = |file: ShardFile| Origin::Disk(file.path(directory, id, shard));
        let version = |(generation, digest, rows): (_, _, Option<Arc<SealedShard>>)| {
            let file = ShardFile::Version { generation, digest };
            // Serve the raw file to a replica that repairs a block. It verifies the bytes itself,
            // and may need a block next to one that is bad here.
            let rows = rows.filter(|rows| is_joiner || rows.disk().is_none());
            let served = |rows: Arc<SealedShard>| {
                let path = file.path(directory, id, shard);
                Origin::Served(Arc::downgrade(&rows), rows.image(), path)
            };
            (file, rows.map_or_else(|| on_disk(file), served))
        };
        let replaced = replaced.and_then(|(_, file)| file);
        let replaced = replaced.map(|file| (file, on_disk(file)));
        block_in_place(|| {
            let offer: Offer = versions.into_iter().map(version).chain(replaced).collect();
            let lengths = offer
                .iter()
                .map(|(file, origin)| Ok((*file, origin.bytes()?)));
            list.files = lengths.collect::<Result<_, Refusal>>()?;
            lock(&self.open).insert(key.clone(), (clock::now(), offer));
            Ok(list)
        })
    }

    /// Returns a shard's sealed versions. If the table keeps its former mutable rows for a
    /// rollback, also returns the status of those rows and their file.
    async fn contents_of(
        &self,
        map: &TableMap,
        shard: ShardIndex,
        began: Epoch,
    ) -> (Versions, Option<(ReplacedShard, Option<ShardFile>)>) {
        let are_kept = map.generation.0 != 0 && map.options.replaced.is_some();
        let replaced = |held: &HeldTable| {
            let file = held.copies.file_of(shard, began);
            let file = file.map(|file| ShardFile::Replaced {
                began,
                rows: file.rows,
            });
            (state_of(held, shard, began), file)
        };
        let loaded =
            |of, rows: &Arc<SealedShard>| (of, rows.digests().combined, Some(Arc::clone(rows)));
        let unloaded = |held: &HeldTable| -> Versions {
            let sets = held.versions.files.iter();
            sets.filter_map(|(of, set)| Some((*of, set.get(&shard)?.digest, None)))
                .collect()
        };
        let cell = self.local_copies.held.cell(map.table);
        if let Ok(held) = timeout(OFFER_LOCK_WAIT, cell.lock()).await {
            let sets = held.versions.sealed.iter();
            let versions = sets.filter_map(|(of, set)| Some(loaded(*of, set.get(&shard)?)));
            let versions = versions.chain(unloaded(&held)).collect();
            return (versions, are_kept.then(|| replaced(&held)));
        }
        let table = self.local_copies.engine.tables.get(map.table);
        // If the served table lags behind the map, it may lack a version that the task holding the
        // table's lock is still adding.
        let table = table.filter(|table| table.generation == map.generation);
        let Some(table) = table else {
            return (Vec::new(), Some((ReplacedShard::Writing, None)));
        };
        let sets = table.sealed.iter();
        let mut versions: Versions = sets
            .filter_map(|(of, set)| Some(loaded(*of, set.get(&shard)?)))
            .collect();
        let is_loaded =
            |wanted: TableGeneration| wanted.0 == 0 || versions.iter().any(|v| v.0 == wanted);
        if !are_kept && is_loaded(map.previous) {
            return (versions, None);
        }
        let storage = &self.local_copies.storage;
        let Ok(stored) = block_in_place(|| storage.directory.stored_table(map.table)) else {
            return (versions, Some((ReplacedShard::Writing, None)));
        };
        let held = block_in_place(|| HeldTable::found(stored, &storage.log));
        let mut on_disk = unloaded(&held);
        on_disk.retain(|(of, ..)| !is_loaded(*of));
        versions.append(&mut on_disk);
        let replaced = are_kept.then(|| match replaced(&held) {
            // The file is missing only because the rows are still in memory.
            (ReplacedShard::Missing(_), _) if held.copies.record(shard).is_some() => {
                (ReplacedShard::Writing, None)
            }
            found => found,
        });
        (versions, replaced)
    }
}
