//! Reading the tables of a data directory. It removes nothing: only the catalogue knows whether a
//! folder without a record is a left-over or a table.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::records::TableRecord;

use super::files::{entries, sync_dir};
use super::records::{mutable_records, read_record, read_record_as, unless_damaged};
use super::{DataDir, DataError, FoundTable, MutableRecords, ReplacedFile, SealedFile, replaced};
use crate::log::JournalRecord;
use crate::pools::PoolRecord;

/// What can be read of a table's folder.
#[derive(Debug)]
pub(crate) struct StoredTable {
    pub(crate) table: TableId,
    /// The table's record, or `None` if its file is missing or damaged.
    pub(crate) record: Option<TableRecord>,
    /// The records of the mutable shards. The map is empty if their file is missing or damaged.
    pub(crate) mutable: MutableRecords,
    pub(crate) pools: PoolRecord,
    pub(crate) sealed: BTreeMap<TableGeneration, BTreeMap<ShardIndex, SealedFile>>,
    /// Files of the mutable shards that a sealed version replaced.
    pub(crate) replaced: BTreeMap<ShardIndex, ReplacedFile>,
    /// Records that are damaged.
    pub(crate) damage: Vec<DataError>,
}

impl StoredTable {
    fn read(table: TableId, folder: &Path) -> Result<Self, DataError> {
        let mut damage = Vec::new();
        let record = read_record_as(&folder.join("table"), TableRecord::from_format);
        let record = unless_damaged(record, &mut damage)?;
        let mutable = read_record_as(&folder.join("mutable"), mutable_records);
        let mutable = unless_damaged(mutable, &mut damage)?;
        let pools = unless_damaged(read_record(&folder.join("pools")), &mut damage);
        let mut sealed = BTreeMap::new();
        for (generation, folder) in numbered(&folder.join("sealed"))? {
            sealed.insert(TableGeneration(generation), sealed_files(&folder)?);
        }
        Ok(Self {
            table,
            record,
            mutable: mutable.unwrap_or_default().into_iter().collect(),
            // The pool record is only a hint. Without it, shards choose their pools again.
            pools: pools.ok().flatten().unwrap_or_default(),
            sealed,
            replaced: replaced::list(folder)?,
            damage,
        })
    }

    /// The journals of its mutable shards.
    pub(crate) fn journals(&self) -> impl Iterator<Item = JournalRecord> {
        self.mutable.values().filter_map(|record| record.journal)
    }
}

impl DataDir {
    /// All tables that have a record.
    ///
    /// # Errors
    /// [`DataError`] of the first record that cannot be used.
    pub fn tables(&self) -> Result<Vec<FoundTable>, DataError> {
        let mut tables = Vec::new();
        for stored in self.stored_tables()? {
            if let Some(error) = stored.damage.into_iter().next() {
                return Err(error);
            }
            tables.extend(stored.record.map(|record| FoundTable {
                table: stored.table,
                record,
                mutable: stored.mutable,
                sealed: stored.sealed,
            }));
        }
        Ok(tables)
    }

    /// Reads the folder of one table. It writes nothing.
    pub(crate) fn stored_table(&self, table: TableId) -> Result<StoredTable, DataError> {
        StoredTable::read(table, &self.table_dir(table))
    }

    /// Reads the folders of all tables, including folders with missing or damaged records.
    ///
    /// # Errors
    /// A file cannot be read, or a record is of a newer format.
    pub(crate) fn stored_tables(&self) -> Result<Vec<StoredTable>, DataError> {
        let read = |(id, folder): (u64, PathBuf)| {
            // After kill -9 the names of its records may be in the page cache only.
            sync_dir(&folder)?;
            StoredTable::read(TableId(id), &folder)
        };
        let folders = numbered(&self.root.join("tables"))?;
        folders.into_iter().map(read).collect()
    }
}

/// The entries of a directory whose names are numbers, in order. A missing directory has none.
fn numbered(dir: &Path) -> Result<BTreeMap<u64, PathBuf>, DataError> {
    let entries = entries(dir)?.into_iter();
    let numbered = entries.filter_map(|(name, path)| Some((name.parse().ok()?, path)));
    Ok(numbered.collect())
}

/// Lists the shard files in a version's folder. Files not named `SHARD.DIGEST`, such as leftovers
/// of interrupted writes, are skipped and stay until the version is dropped.
fn sealed_files(dir: &Path) -> Result<BTreeMap<ShardIndex, SealedFile>, DataError> {
    let file = |(name, path): (String, PathBuf)| {
        let (shard, digest) = name.split_once('.')?;
        let digest = u64::from_str_radix(digest, 16).ok()?;
        Some((ShardIndex(shard.parse().ok()?), SealedFile { digest, path }))
    };
    Ok(entries(dir)?.into_iter().filter_map(file).collect())
}
