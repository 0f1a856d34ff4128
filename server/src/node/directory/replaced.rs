//! The files of mutable shards that a sealed version replaced:
//! `tables/ID/replaced/SHARD.COPY.ROWS`.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mneme_host::sort::SharedSort;
use mneme_proto::ids::{Epoch, ShardIndex, TableId};

use super::files::{entries, make_dir, remove_dir};
use super::{DataDir, DataError};

const FOLDER: &str = "replaced";

/// The checkpoint of a mutable shard that a sealed version replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplacedFile {
    /// The epoch in which the copy was created, which identifies it.
    pub began: Epoch,
    /// How many rows it holds.
    pub rows: u64,
}

impl ReplacedFile {
    /// Returns the file's name.
    pub(crate) fn name(self, shard: ShardIndex) -> String {
        format!("{shard}.{}.{}", self.began.0, self.rows)
    }

    fn parse(name: &str) -> Option<(ShardIndex, Self)> {
        let (shard, rest) = name.split_once('.')?;
        let (began, rows) = rest.split_once('.')?;
        let began = Epoch(began.parse().ok()?);
        let rows = rows.parse().ok()?;
        Some((ShardIndex(shard.parse().ok()?), Self { began, rows }))
    }
}

/// Lists the replaced shards in a table's folder. If a shard has several files, only the newest
/// copy is listed.
pub(super) fn list(table: &Path) -> Result<BTreeMap<ShardIndex, ReplacedFile>, DataError> {
    let entries = entries(&table.join(FOLDER))?.into_iter();
    let mut files = Vec::from_iter(entries.filter_map(|(name, _)| ReplacedFile::parse(&name)));
    files.shared_sort_by_key(|(_, file)| file.began);
    Ok(files.into_iter().collect())
}

impl DataDir {
    /// Returns the folder of a table's replaced shards.
    pub(crate) fn replaced_path(&self, table: TableId) -> PathBuf {
        self.table_dir(table).join(FOLDER)
    }

    /// Creates the folder of a table's replaced shards and returns it.
    pub(crate) fn replaced_folder(&self, table: TableId) -> Result<PathBuf, DataError> {
        let folder = self.replaced_path(table);
        make_dir(&folder).map(|()| folder)
    }

    /// Deletes the file of one replaced shard durably.
    pub(crate) fn remove_replaced(&self, table: TableId, name: &str) -> Result<(), DataError> {
        let folder = self.replaced_path(table);
        match std::fs::remove_file(folder.join(name)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(DataError::file(&folder.join(name), error))
            }
            _ => super::files::sync_dir(&folder),
        }
    }

    /// Deletes the folder of a table's replaced shards, with what interrupted writes left there.
    pub(crate) fn remove_all_replaced(&self, table: TableId) -> Result<(), DataError> {
        remove_dir(&self.table_dir(table).join(FOLDER))?;
        super::files::sync_dir(&self.table_dir(table))
    }
}
