//! The data directory: what a node keeps between its processes.
//!
//! ```text
//! DIR/lock                                  held by the running process, which probes the disk
//! DIR/id                                    what the node's devices know it by
//! DIR/life                                  the last incarnation of the node, and its cluster
//! DIR/lineage                               the catalogue's history, as far as it was followed
//! DIR/owner                                 the cluster and the node that it belongs to
//! DIR/positions                             the last entry of each journal at the last clean stop
//! DIR/roster                                all nodes of the cluster
//! DIR/revoked                               the certificates that the catalogue revoked
//! DIR/tables/ID/table                       the table as the catalogue's map last told it
//! DIR/tables/ID/mutable                     mutable shards held: pushed to or not, and journals
//! DIR/tables/ID/pools                       each shard's pool, where the node has several
//! DIR/tables/ID/sealed/GENERATION/SHARD.DIGEST   a sealed shard's rows
//! DIR/tables/ID/sealed/GENERATION/SHARD.DIGEST.sums   its blocks' checksums, if served from disk
//! DIR/tables/ID/replaced/SHARD.COPY.ROWS    a mutable shard that a version replaced, or a removed
//!                                           copy
//! DIR/tables/ID/joining/                    files that are being copied or loaded
//! DIR/wal/                                  the write-ahead log and checkpoints: see `log`
//! DIR/aside/ID                              a table whose files the catalogue cannot explain
//! DIR/aside/wal/                            a copy of the log, with the mutable rows of these
//! DIR/aside/data/                           the whole directory before `node rejoin`
//! ```
//!
//! `records` defines the format of the records. `files` makes changes to files durable.

mod aside;
mod error;
mod files;
mod records;
mod replaced;
mod tables;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mneme_host::disk;
use mneme_net::private;
use mneme_proto::heartbeat::Roster;
use mneme_proto::ids::{ClusterId, LogIndex, ShardIndex, TableGeneration, TableId};
use mneme_proto::lineage::Lineage;
use mneme_proto::records::TableRecord;
use mneme_proto::revocation::Revocations;

use crate::log::JournalId;
use crate::pools::PoolRecord;
use files::{make_dir, remove_dir, sync_dir};
use records::{read_record, unless_damaged, write_record};

pub use error::DataError;
pub(crate) use records::OwnerRecord;
pub use records::{IncarnationRecord, MutableRecord};
pub use replaced::ReplacedFile;
pub(crate) use tables::StoredTable;

/// The records at the top of a data directory. Each may have a leftover `NAME.tmp` beside it.
const RECORD_NAMES: [&str; 7] = [
    "id",
    "life",
    "lineage",
    "owner",
    "positions",
    "roster",
    "revoked",
];

/// Whether a file or folder of this name belongs in a data directory.
fn is_own_name(name: &str) -> bool {
    ["lock", "tables", "aside", "wal"].contains(&name)
        || RECORD_NAMES.contains(&name.strip_suffix(".tmp").unwrap_or(name))
}

/// All mutable shards of a table on this node.
pub type MutableRecords = BTreeMap<ShardIndex, MutableRecord>;

/// A table as found in the directory.
#[derive(Debug)]
pub struct FoundTable {
    /// The table.
    pub table: TableId,
    /// The table's record, as the catalogue last described the table.
    pub record: TableRecord,
    /// The table's mutable shards.
    pub mutable: MutableRecords,
    /// Files of its sealed shards.
    pub sealed: BTreeMap<TableGeneration, BTreeMap<ShardIndex, SealedFile>>,
}

/// A sealed shard's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedFile {
    /// The digest of the contents, taken from the file's name. The bytes are checked when they are
    /// loaded.
    pub digest: u64,
    /// The file's path.
    pub path: PathBuf,
}

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    lock: Option<File>,
}

impl DataDir {
    /// Opens and locks a directory, making it where it is not there.
    ///
    /// # Errors
    /// [`DataError::Locked`], [`DataError::File`].
    pub fn open(root: &Path) -> Result<Self, DataError> {
        if root.join("catalogue.redb").exists() && !root.join("tables").exists() {
            let why =
                "it is the data directory of a catalogue member: give the node its own --data";
            return Err(DataError::record(root, why));
        }
        private::directory(root, is_own_name)
            .and_then(|()| private::directory(&root.join("tables"), |_| true))
            .map_err(|e| DataError::file(root, e))?;
        let path = root.join("lock");
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(0o600)
            .open(&path);
        let lock = lock.map_err(|e| DataError::file(&path, e))?;
        Self::locked(root, Some(lock))
    }

    /// Opens and locks a directory that exists, and changes nothing in it.
    pub(crate) fn open_existing(root: &Path) -> Result<Self, DataError> {
        fs::metadata(root).map_err(|e| DataError::file(root, e))?;
        let has = |name| root.join(name).exists();
        if !["tables", "life", "owner", "wal"].into_iter().any(has) {
            let why = "it is not the data directory of a node";
            return Err(DataError::record(root, why));
        }
        Self::locked(root, File::open(root.join("lock")).ok())
    }

    fn locked(root: &Path, lock: Option<File>) -> Result<Self, DataError> {
        match lock.as_ref().map_or(Ok(()), File::try_lock) {
            Ok(()) => Ok(Self {
                root: root.to_owned(),
                lock,
            }),
            Err(TryLockError::WouldBlock) => Err(DataError::Locked {
                path: root.to_owned(),
            }),
            Err(TryLockError::Error(e)) => Err(DataError::file(&root.join("lock"), e)),
        }
    }

    /// Returns the folder of the write-ahead log, and creates it if it is missing.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn log_folder(&self) -> Result<PathBuf, DataError> {
        let folder = self.root.join("wal");
        make_dir(&folder)?;
        // Sync the ancestors: a newly created directory's name must be as durable as the data
        // acknowledged in it. Errors are ignored, because this user did not create folders that it
        // may not read.
        let root = self.root.canonicalize();
        let root = root.map_err(|e| DataError::file(&self.root, e))?;
        let _ = root.ancestors().try_for_each(sync_dir);
        Ok(folder)
    }

    /// The directory's path.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The error for a directory that belongs to cluster `found` while the catalogue is that of
    /// `wanted`.
    #[must_use]
    pub fn other_cluster(&self, found: ClusterId, wanted: ClusterId) -> DataError {
        DataError::OtherCluster {
            path: self.root.clone(),
            found,
            wanted,
        }
    }

    /// The directory's random unique id, which is created on first use.
    ///
    /// # Errors
    /// `DataError`: the record is damaged, of a newer format, or cannot be read or written.
    pub fn id(&self) -> Result<u64, DataError> {
        let path = self.root.join("id");
        if let Some(id) = read_record(&path)? {
            return Ok(id);
        }
        let id = mneme_host::random();
        write_record(&path, &id).map(|()| id)
    }

    /// The ids of the last process that used this directory. It has ended, because this process
    /// holds the lock.
    ///
    /// # Errors
    /// `DataError`: the record is damaged, of a newer format, or cannot be read.
    pub fn last_life(&self) -> Result<Option<IncarnationRecord>, DataError> {
        read_record(&self.root.join("life"))
    }

    /// Records the ids of the process that now uses the directory.
    ///
    /// # Errors
    /// [`DataError::File`]: the record cannot be written.
    pub fn begin_life(&self, life: &IncarnationRecord) -> Result<(), DataError> {
        write_record(&self.root.join("life"), life)
    }

    /// Reads the records `life` and `owner`. Either record identifies the directory's owner, so a
    /// damaged record is added to `damage` and is not an error.
    pub(crate) fn identity(
        &self,
        damage: &mut Vec<DataError>,
    ) -> Result<(Option<IncarnationRecord>, Option<OwnerRecord>), DataError> {
        let last = unless_damaged(self.last_life(), damage)?;
        let owner = unless_damaged(read_record(&self.root.join("owner")), damage)?;
        Ok((last, owner))
    }

    /// Records the process that has the directory, and the node's name.
    pub(crate) fn put_identity(
        &self,
        own: &IncarnationRecord,
        name: &str,
    ) -> Result<(), DataError> {
        self.begin_life(own)?;
        let owner = OwnerRecord {
            cluster: own.cluster,
            node: own.node,
            name: name.to_owned(),
        };
        write_record(&self.root.join("owner"), &owner)
    }

    /// Writes a byte durably, to see whether the disk works. Nothing reads the file's contents.
    pub(crate) fn probe(&self) -> io::Result<()> {
        let write =
            |file: &File| disk::write_at(file, 0, &[b"\n"]).and_then(|()| disk::sync_data(file));
        self.lock.as_ref().map_or(Ok(()), write)
    }

    /// The cluster and the history that the node has followed. A damaged record is added to
    /// `damage`.
    pub(crate) fn lineage(
        &self,
        damage: &mut Vec<DataError>,
    ) -> Result<Option<(ClusterId, Lineage)>, DataError> {
        unless_damaged(read_record(&self.root.join("lineage")), damage)
    }

    /// Records the catalogue history that the node has followed.
    pub(crate) fn put_lineage(&self, followed: &(ClusterId, Lineage)) -> Result<(), DataError> {
        write_record(&self.root.join("lineage"), followed)
    }

    /// The last log entry of each shard's journal at the last clean stop.
    pub(crate) fn positions(&self) -> Result<Vec<(JournalId, LogIndex)>, DataError> {
        read_record(&self.root.join("positions")).map(Option::unwrap_or_default)
    }

    /// Records the last entry of each journal.
    pub(crate) fn put_positions(
        &self,
        positions: &Vec<(JournalId, LogIndex)>,
    ) -> Result<(), DataError> {
        write_record(&self.root.join("positions"), positions)
    }

    /// The revocation list as last received from the catalogue.
    ///
    /// # Errors
    /// `DataError`: the record is damaged, of a newer format, or cannot be read.
    pub fn revocations(&self) -> Result<Revocations, DataError> {
        let read = read_record(&self.root.join("revoked"));
        let remedy = "put it back, or remove it: the node fetches the list from the catalogue";
        read.map(Option::unwrap_or_default)
            .map_err(|error| error.with_remedy(remedy))
    }

    /// Stores the revocation list.
    ///
    /// # Errors
    /// [`DataError::File`]: the record cannot be written.
    pub fn put_revocations(&self, revocations: &Revocations) -> Result<(), DataError> {
        write_record(&self.root.join("revoked"), revocations)
    }

    /// The cluster's nodes as last received from the catalogue.
    ///
    /// # Errors
    /// `DataError`: the record is damaged, of a newer format, or cannot be read.
    pub fn roster(&self) -> Result<Roster, DataError> {
        read_record(&self.root.join("roster")).map(Option::unwrap_or_default)
    }

    /// Stores the list of the cluster's nodes.
    ///
    /// # Errors
    /// [`DataError::File`]: the record cannot be written.
    pub fn put_roster(&self, roster: &Roster) -> Result<(), DataError> {
        write_record(&self.root.join("roster"), roster)
    }

    /// Records what the catalogue says of a table.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn put_table(&self, record: &TableRecord) -> Result<(), DataError> {
        let dir = self.table_dir(record.table);
        make_dir(&dir)?;
        write_record(&dir.join("table"), record)
    }

    /// Records a table's mutable shards.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn put_mutable(&self, table: TableId, records: &MutableRecords) -> Result<(), DataError> {
        let records = Vec::from_iter(records.clone());
        write_record(&self.table_dir(table).join("mutable"), &records)
    }

    /// Records the pools of a table's shards.
    pub(crate) fn put_pools(&self, table: TableId, record: &PoolRecord) -> Result<(), DataError> {
        write_record(&self.table_dir(table).join("pools"), record)
    }

    /// Returns the path for a sealed shard's file, and creates the file's directory.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn sealed_path(
        &self,
        table: TableId,
        generation: TableGeneration,
        shard: ShardIndex,
        digest: u64,
    ) -> Result<PathBuf, DataError> {
        make_dir(&self.sealed_dir(table, generation))?;
        Ok(self.sealed_file(table, generation, shard, digest))
    }

    /// The path of a sealed shard's file.
    pub(crate) fn sealed_file(
        &self,
        table: TableId,
        generation: TableGeneration,
        shard: ShardIndex,
        digest: u64,
    ) -> PathBuf {
        let dir = self.sealed_dir(table, generation);
        dir.join(format!("{shard}.{digest:016x}"))
    }

    /// Returns the folder for a table's files that are being copied or loaded, and creates it.
    pub(crate) fn joining_folder(&self, table: TableId) -> Result<PathBuf, DataError> {
        let folder = self.table_dir(table).join("joining");
        make_dir(&folder).map(|()| folder)
    }

    /// Removes what an earlier process has left in [`DataDir::joining_folder`].
    pub(crate) fn clear_joining(&self, table: TableId) -> Result<(), DataError> {
        remove_dir(&self.table_dir(table).join("joining"))
    }

    /// Renames a complete file to its final path, and syncs the directory.
    pub(crate) fn install_file(from: &Path, to: &Path) -> Result<(), DataError> {
        fs::rename(from, to).map_err(|e| DataError::file(to, e))?;
        sync_dir(to.parent().unwrap_or(to))
    }

    /// Removes the files of a sealed version.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn drop_sealed(
        &self,
        table: TableId,
        generation: TableGeneration,
    ) -> Result<(), DataError> {
        remove_dir(&self.sealed_dir(table, generation))
    }

    /// Removes a table's files. The record is removed first, so that a crash in between leaves
    /// nothing that could be mistaken for a table.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn drop_table(&self, table: TableId) -> Result<(), DataError> {
        let dir = self.table_dir(table);
        let record = dir.join("table");
        match fs::remove_file(&record) {
            Ok(()) => sync_dir(&dir)?,
            Err(e) if e.kind() == io::ErrorKind::NotFound => {}
            Err(e) => return Err(DataError::file(&record, e)),
        }
        remove_dir(&dir)
    }

    /// Whether the directory has a folder of this table.
    pub(crate) fn has_table(&self, table: TableId) -> bool {
        self.table_dir(table).is_dir()
    }

    /// The folder of a table.
    pub(crate) fn table_dir(&self, table: TableId) -> PathBuf {
        self.root.join("tables").join(table.to_string())
    }

    /// The folder of a sealed version.
    pub(crate) fn sealed_dir(&self, table: TableId, generation: TableGeneration) -> PathBuf {
        self.table_dir(table)
            .join("sealed")
            .join(generation.to_string())
    }
}

#[cfg(test)]
mod tests;
