//! Verifying the data directory of a stopped node: every record, sealed file, checkpoint and log
//! entry. It changes no file, and needs no catalogue.

use std::fmt::Display;
use std::path::Path;

use mneme_proto::ids::{ClusterId, ShardId, ShardIndex};
use mneme_proto::map::TableState;
use mneme_proto::records::TableRecord;
use mneme_proto::schema::Durability;
use rustc_hash::FxHashMap;

use super::catalogue::Ownership;
use super::directory::{DataDir, DataError, IncarnationRecord, StoredTable};
use super::error::NodeError;
use super::storage::check_version;
use crate::log::Log;
use crate::parallel::parallel_map;

/// What [`check_directory`] found.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct DirectoryCheck {
    /// The node that the directory belongs to, if a record names it.
    pub node: Option<String>,
    /// How many tables it has.
    pub tables: usize,
    /// How many sealed files and mutable shards on disk were verified.
    pub shards: usize,
    /// Everything that is missing or damaged.
    pub damage: Vec<Damage>,
}

/// A missing or damaged file, or a shard that such a file affects.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Damage {
    /// The table's name, or `#ID` if its record cannot be read. None for the node's own files.
    pub table: Option<String>,
    /// The table's tenant, if its record can be read.
    pub tenant: Option<String>,
    /// The shard that cannot be served because of the damage.
    pub shard: Option<ShardIndex>,
    /// The file, and what is wrong with it.
    pub what: String,
}

/// Verifies the data directory of a node that is not running. It takes the memory of one sealed
/// shard for each core.
///
/// An intact but outdated copy of a directory passes the check, because only the catalogue can tell
/// that it is outdated.
///
/// # Errors
/// [`NodeError::Data`] if `root` is not a node's directory, its node runs, a file cannot be read,
/// or a record is of a newer release.
pub fn check_directory(root: &Path) -> Result<DirectoryCheck, NodeError> {
    let directory = DataDir::open_existing(root)?;
    let tables = directory.stored_tables()?;
    let mut check = DirectoryCheck {
        tables: tables.len(),
        ..DirectoryCheck::default()
    };
    let own = check.own_records(&directory, &tables);
    for table in &tables {
        for error in &table.damage {
            check.note(Some(table), None, error);
        }
        match (&table.record, own) {
            (Some(record), Some(own)) => check.missing_shards(&directory, table, record, own),
            (None, _) => {
                check.note_if_missing(Some(table), &directory.table_dir(table.table).join("table"))
            }
            _ => {}
        }
        if let Some(own) = own {
            check.sealed_files(table, own.cluster);
        }
        check.replaced_files(&directory, table);
    }
    check.log(&directory, &tables);
    Ok(check)
}

impl DirectoryCheck {
    fn note(&mut self, table: Option<&StoredTable>, shard: Option<ShardIndex>, what: impl Display) {
        let name = |table: &StoredTable| match &table.record {
            Some(record) => record.spec.name.clone(),
            None => format!("#{}", table.table),
        };
        let tenant = table.and_then(|table| Some(table.record.as_ref()?.spec.tenant.clone()));
        let table = table.map(name);
        let what = what.to_string();
        self.damage.push(Damage {
            table,
            tenant,
            shard,
            what,
        });
    }

    fn note_if_missing(&mut self, table: Option<&StoredTable>, file: &Path) {
        if !file.exists() {
            let what = format!("{}: the file is missing", file.display());
            self.note(table, None, what);
        }
    }

    /// Checks the node's own records, and returns the ids of its last process.
    fn own_records(
        &mut self,
        directory: &DataDir,
        tables: &[StoredTable],
    ) -> Option<IncarnationRecord> {
        let mut errors: Vec<DataError> = Vec::new();
        let ownership = Ownership::read(directory, tables, &mut errors);
        let ownership = ownership.map_err(|error| errors.push(error)).ok();
        errors.extend(directory.revocations().err());
        errors.extend(directory.roster().err());
        errors.extend(directory.positions().err());
        if directory.root().join("id").exists() {
            errors.extend(directory.id().err());
        }
        errors.iter().for_each(|error| self.note(None, None, error));
        let ownership = ownership?;
        if ownership.last.is_some() {
            self.note_if_missing(None, &directory.root().join("life"));
        }
        self.node = ownership.name;
        ownership.last
    }

    /// Checks that the folder has every shard that the table's record puts on this node.
    fn missing_shards(
        &mut self,
        directory: &DataDir,
        table: &StoredTable,
        record: &TableRecord,
        own: IncarnationRecord,
    ) {
        let node_at = |at: u32| record.nodes.get(at as usize).map(|entry| entry.node);
        let is_own = |at| node_at(at) == Some(own.node);
        let is_mutable = record.state != TableState::Loading && record.generation.0 == 0;
        for (shard, entry) in (0..).map(ShardIndex).zip(&record.shards) {
            // A lost replica other than the first only takes loads in place of a dead node.
            let mut replicas = entry.replicas.iter().enumerate();
            if !replicas.any(|(at, replica)| is_own(replica.node) && (at == 0 || !replica.lost)) {
                continue;
            }
            let versions = [record.generation, record.previous];
            for generation in versions.into_iter().filter(|generation| generation.0 != 0) {
                let files = table.sealed.get(&generation);
                if !files.is_some_and(|files| files.contains_key(&shard)) {
                    let folder = directory.sealed_dir(table.table, generation);
                    let what =
                        format!("{}: the file of shard {shard} is missing", folder.display());
                    self.note(Some(table), Some(shard), what);
                }
            }
            let is_recorded = table.mutable.get(&shard).map(|r| r.began) == Some(entry.began);
            if is_mutable && record.spec.durability == Durability::Disk && !is_recorded {
                let file = directory.table_dir(table.table).join("mutable");
                let what = format!("{}: the record of shard {shard} is missing", file.display());
                self.note(Some(table), Some(shard), what);
            }
        }
    }

    /// Checks every byte of each sealed file.
    fn sealed_files(&mut self, table: &StoredTable, cluster: ClusterId) {
        let files: Vec<_> = table.sealed.values().flatten().collect();
        self.shards += files.len();
        let Ok(results) = parallel_map(files, |(&shard, file)| {
            let id = ShardId {
                table: table.table,
                shard,
            };
            let checked = check_version(&file.path, cluster, id, file.digest, &|_| Ok(()));
            Ok::<_, !>((shard, checked))
        });
        for (shard, result) in results {
            if let Err(error) = result {
                self.note(Some(table), Some(shard), error);
            }
        }
    }

    /// Checks the files of the mutable shards that a sealed version replaced.
    fn replaced_files(&mut self, directory: &DataDir, table: &StoredTable) {
        let folder = directory.replaced_path(table.table);
        self.shards += table.replaced.len();
        for (shard, file) in &table.replaced {
            if let Err(error) = Log::check_standalone(&folder, &file.name(*shard)) {
                self.note(Some(table), Some(*shard), error);
            }
        }
        let are_kept = table.record.iter().any(|r| r.options.replaced.is_some());
        for (shard, record) in table.mutable.iter().filter(|_| are_kept) {
            let needs_file = record.touched && record.journal.is_none();
            if needs_file && !table.replaced.contains_key(shard) {
                let what = format!("{}: the file of shard {shard} is missing", folder.display());
                self.note(Some(table), Some(*shard), what);
            }
        }
    }

    fn log(&mut self, directory: &DataDir, tables: &[StoredTable]) {
        let journals: Vec<_> = tables.iter().flat_map(StoredTable::journals).collect();
        let folder = directory.root().join("wal");
        self.shards += journals.len();
        if journals.is_empty() && !folder.exists() {
            return;
        }
        let acknowledged = directory.positions().unwrap_or_default();
        let found = match Log::check(folder, &journals, acknowledged) {
            Ok(found) => found,
            Err(error) => return self.note(None, None, error),
        };
        found.manifest.iter().for_each(|e| self.note(None, None, e));
        let damaged: FxHashMap<_, _> = found.damaged.into_iter().collect();
        for table in tables {
            for (shard, record) in &table.mutable {
                if let Some(error) = record.journal.and_then(|journal| damaged.get(&journal.id)) {
                    self.note(Some(table), Some(*shard), error);
                }
            }
        }
    }
}
