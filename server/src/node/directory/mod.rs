//! The data directory: what a node keeps between its processes.
//!
//! ```text
//! DIR/lock                                  held by the running process
//! DIR/id                                    what the node's devices know it by
//! DIR/life                                  the last incarnation of the node, and its cluster
//! DIR/roster                                all nodes of the cluster
//! DIR/revoked                               the certificates that the catalogue revoked
//! DIR/tables/ID/table                       the table as the catalogue's map last told it
//! DIR/tables/ID/mutable                     mutable shards held: pushed to or not, and journals
//! DIR/tables/ID/pools                       each shard's pool, where the node has several
//! DIR/tables/ID/sealed/GENERATION/SHARD.DIGEST   a sealed shard's rows
//! DIR/tables/ID/replaced/SHARD.COPY.ROWS    a mutable shard that a sealed version replaced
//! DIR/wal/                                  the write-ahead log and checkpoints: see `log`
//! DIR/aside/ID                              a table that a rebuilt catalogue does not know
//! ```
//!
//! `records` has the format of the records, `files` what makes a change of a file durable.

mod error;
mod files;
mod records;
mod replaced;

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use mneme_net::private;
use mneme_proto::heartbeat::Roster;
use mneme_proto::ids::{ClusterId, ShardIndex, TableGeneration, TableId};
use mneme_proto::records::TableRecord;
use mneme_proto::revocation::Revocations;

use crate::pools::PoolRecord;
use files::{entries, make_dir, remove_dir, sync_dir};
use records::{mutable_records, read_record, read_record_as, table_record, write_record};

pub use error::DataError;
pub use records::{IncarnationRecord, IncarnationRecord as Life, MutableRecord};
pub use replaced::ReplacedFile;

/// What a data directory holds.
const OWN_NAMES: [&str; 12] = [
    "lock",
    "id",
    "id.tmp",
    "life",
    "life.tmp",
    "roster",
    "roster.tmp",
    "revoked",
    "revoked.tmp",
    "tables",
    "aside",
    "wal",
];

/// All mutable shards of a table on this node.
pub type MutableRecords = BTreeMap<ShardIndex, MutableRecord>;

/// A table as found in the directory.
#[derive(Debug)]
pub struct FoundTable {
    /// The table.
    pub table: TableId,
    /// What the catalogue said of it.
    pub record: TableRecord,
    /// Its mutable shards.
    pub mutable: MutableRecords,
    /// The pools that its shards were in.
    pub(crate) pools: PoolRecord,
    /// Files of the mutable shards that a sealed version replaced.
    pub(crate) replaced: BTreeMap<ShardIndex, ReplacedFile>,
    /// Files of its sealed shards.
    pub sealed: BTreeMap<TableGeneration, BTreeMap<ShardIndex, SealedFile>>,
}

/// A sealed shard's file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedFile {
    /// Digest of its contents, from its name; its bytes are checked when they are loaded.
    pub digest: u64,
    /// Where it is.
    pub path: PathBuf,
}

/// An open, locked data directory.
#[derive(Debug)]
pub struct DataDir {
    root: PathBuf,
    _lock: File,
}

impl DataDir {
    /// Opens and locks a directory, making it where it is not there.
    ///
    /// # Errors
    /// [`DataError::Locked`], [`DataError::File`].
    pub fn open(root: &Path) -> Result<Self, DataError> {
        let own = |name: &str| OWN_NAMES.contains(&name);
        private::directory(root, own)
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
        match lock.try_lock() {
            Ok(()) => Ok(Self {
                root: root.to_owned(),
                _lock: lock,
            }),
            Err(TryLockError::WouldBlock) => Err(DataError::Locked {
                path: root.to_owned(),
            }),
            Err(TryLockError::Error(e)) => Err(DataError::file(&path, e)),
        }
    }

    /// The folder of the write-ahead log; it is made.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn log_folder(&self) -> Result<PathBuf, DataError> {
        let folder = self.root.join("wal");
        make_dir(&folder)?;
        // Names of a directory that was just made must last as long as what is acknowledged in it.
        // Folders above that this user may not read were not made by it.
        let root = self.root.canonicalize();
        let root = root.map_err(|e| DataError::file(&self.root, e))?;
        let _ = root.ancestors().try_for_each(sync_dir);
        Ok(folder)
    }

    /// Where it is.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Why a node of this directory cannot be one of another cluster.
    #[must_use]
    pub fn other_cluster(&self, found: ClusterId, wanted: ClusterId) -> DataError {
        DataError::OtherCluster {
            path: self.root.clone(),
            found,
            wanted,
        }
    }

    /// A random number that tells it from all other directories, drawn when it is first asked for.
    ///
    /// # Errors
    /// Those of records.
    pub fn id(&self) -> Result<u64, DataError> {
        let path = self.root.join("id");
        if let Some(id) = read_record(&path)? {
            return Ok(id);
        }
        let id = rand::random();
        write_record(&path, &id).map(|()| id)
    }

    /// The last life of the node that had this directory. It has ended: the directory is locked.
    ///
    /// # Errors
    /// Those of records.
    pub fn last_life(&self) -> Result<Option<IncarnationRecord>, DataError> {
        read_record(&self.root.join("life"))
    }

    /// Remembers whose the directory is now.
    ///
    /// # Errors
    /// Those of records.
    pub fn begin_life(&self, life: &IncarnationRecord) -> Result<(), DataError> {
        write_record(&self.root.join("life"), life)
    }

    /// The certificates that were revoked when the catalogue was last heard.
    ///
    /// # Errors
    /// Those of records.
    pub fn revocations(&self) -> Result<Revocations, DataError> {
        read_record(&self.root.join("revoked")).map(Option::unwrap_or_default)
    }

    /// Remembers them.
    ///
    /// # Errors
    /// Those of records.
    pub fn put_revocations(&self, revocations: &Revocations) -> Result<(), DataError> {
        write_record(&self.root.join("revoked"), revocations)
    }

    /// The nodes of the cluster when the catalogue was last heard.
    ///
    /// # Errors
    /// Those of records.
    pub fn roster(&self) -> Result<Roster, DataError> {
        read_record(&self.root.join("roster")).map(Option::unwrap_or_default)
    }

    /// Remembers them.
    ///
    /// # Errors
    /// Those of records.
    pub fn put_roster(&self, roster: &Roster) -> Result<(), DataError> {
        write_record(&self.root.join("roster"), roster)
    }

    /// All tables in the directory. Left-overs of interrupted writes are removed.
    ///
    /// # Errors
    /// [`DataError`] of the first record that cannot be used.
    pub fn tables(&self) -> Result<Vec<FoundTable>, DataError> {
        let mut tables = Vec::new();
        for (id, path) in numbered(&self.root.join("tables"))? {
            let Some(record) = read_record_as(&path.join("table"), table_record)? else {
                // Interrupted before its first record, or while it was dropped.
                remove_dir(&path)?;
                continue;
            };
            // After kill -9 the names of its records may be in the page cache only.
            sync_dir(&path)?;
            let mut sealed = BTreeMap::new();
            for (generation, dir) in numbered(&path.join("sealed"))? {
                sealed.insert(TableGeneration(generation), sealed_files(&dir)?);
            }
            let mutable = read_record_as(&path.join("mutable"), mutable_records)?;
            tables.push(FoundTable {
                table: TableId(id),
                record,
                mutable: mutable.unwrap_or_default().into_iter().collect(),
                // A hint: no damage to it keeps rows from being served.
                pools: read_record(&path.join("pools"))
                    .ok()
                    .flatten()
                    .unwrap_or_default(),
                replaced: replaced::list(&path)?,
                sealed,
            });
        }
        Ok(tables)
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
        let records: Vec<_> = records
            .iter()
            .map(|(shard, record)| (*shard, *record))
            .collect();
        write_record(&self.table_dir(table).join("mutable"), &records)
    }

    /// Records the pools of a table's shards.
    pub(crate) fn put_pools(&self, table: TableId, record: &PoolRecord) -> Result<(), DataError> {
        write_record(&self.table_dir(table).join("pools"), record)
    }

    /// Where a sealed shard's rows belong; its directory is made.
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
        let dir = self.sealed_dir(table, generation);
        make_dir(&dir)?;
        Ok(dir.join(format!("{shard}.{digest:016x}")))
    }

    /// Forgets a sealed generation.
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

    /// Forgets a table: its record first, so that a crash in between leaves nothing that would
    /// be taken for a table.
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

    /// Keeps a table's files out of the way, for an operator to look at. Answers where.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn set_aside(&self, table: TableId) -> Result<PathBuf, DataError> {
        let (from, aside) = (self.table_dir(table), self.root.join("aside"));
        make_dir(&aside)?;
        let to = aside.join(table.to_string());
        fs::rename(&from, &to).map_err(|e| DataError::file(&from, e))?;
        sync_dir(&aside)?;
        Ok(to)
    }

    fn table_dir(&self, table: TableId) -> PathBuf {
        self.root.join("tables").join(table.to_string())
    }

    fn sealed_dir(&self, table: TableId, generation: TableGeneration) -> PathBuf {
        self.table_dir(table)
            .join("sealed")
            .join(generation.to_string())
    }
}

/// Entries of a directory whose names are numbers, in order; one that is not there has none.
fn numbered(dir: &Path) -> Result<BTreeMap<u64, PathBuf>, DataError> {
    let entries = entries(dir)?.into_iter();
    Ok(entries
        .filter_map(|(name, path)| Some((name.parse().ok()?, path)))
        .collect())
}

/// Sealed shards of one generation. Interrupted writes have other names and are removed.
fn sealed_files(dir: &Path) -> Result<BTreeMap<ShardIndex, SealedFile>, DataError> {
    let mut files = BTreeMap::new();
    for (name, path) in entries(dir)? {
        let parsed = name.split_once('.').and_then(|(shard, digest)| {
            Some((shard.parse().ok()?, u64::from_str_radix(digest, 16).ok()?))
        });
        match parsed {
            Some((shard, digest)) => {
                files.insert(ShardIndex(shard), SealedFile { digest, path });
            }
            None => fs::remove_file(&path).map_err(|e| DataError::file(&path, e))?,
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests;
