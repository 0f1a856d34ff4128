//! Snapshots of all tables, which may include a backup of the catalogue. Their set of tables
//! changes over time, so `prune` groups them into *series* by creator and cluster instead.

use std::collections::BTreeMap;

use mneme_proto::snapshot::{SnapshotId, StoredFile};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::manifest::Manifest;
use crate::read::{Files, read_checked};
use crate::store::{Store, name_of};

/// The extra manifest fields of a snapshot of all tables. Release 0.3.0 ignores them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Coverage {
    /// The cluster's id. A new cluster begins a new series, so that its backups never displace
    /// those from which it is yet to be restored.
    pub cluster: String,
    /// The client that took it, as `TENANT/NAME`; `None` for the role `admin`.
    pub client: Option<String>,
    /// The tenant in which that caller's unqualified table names are resolved.
    pub tenant: String,
    /// The tables that existed and could not be taken, as `TENANT/TABLE`.
    pub left_out: Vec<String>,
    /// The CRC32C of the backup of the catalogue, if there is one.
    pub catalogue: Option<u32>,
}

impl Coverage {
    /// Whether both snapshots belong to one series: they have the same cluster and client.
    #[must_use]
    pub fn continues(&self, other: &Self) -> bool {
        (&self.cluster, &self.client) == (&other.cluster, &other.client)
    }
}

impl Manifest {
    /// Whether `prune` counts both snapshots together.
    pub(crate) fn is_in_series_of(&self, other: &Self) -> bool {
        match (&self.all, &other.all) {
            (Some(own), Some(other)) => own.continues(other),
            (None, None) => self.has_tables_like(other),
            _ => false,
        }
    }

    /// The names of the tables that the snapshot holds, and of those that it left out. The
    /// catalogue counts as a table here, under a name that no table has.
    fn parts(&self) -> (Vec<String>, Vec<String>) {
        let mut has = Vec::from_iter(self.tables.iter().map(|t| t.spec.full_name()));
        let Some(all) = &self.all else {
            return (has, Vec::new());
        };
        let mut lacks = all.left_out.clone();
        match all.catalogue {
            Some(_) => has.push(String::new()),
            None => lacks.push(String::new()),
        }
        (has, lacks)
    }

    /// Reads and checks the snapshot's backup of the catalogue, if it has one.
    ///
    /// # Errors
    /// [`Error::Damaged`], or the error of `files`.
    pub fn read_catalogue<F: Files>(&self, files: &F) -> Result<Option<Vec<u8>>, F::Error> {
        let Some(checksum) = self.all.as_ref().and_then(|all| all.catalogue) else {
            return Ok(None);
        };
        read_checked(files, &StoredFile::Catalogue(self.id), checksum).map(Some)
    }
}

impl Store {
    /// Writes the backup of the catalogue for a snapshot that has been begun.
    pub(crate) fn write_catalogue(&self, id: SnapshotId, backup: &[u8]) -> Result<(), Error> {
        self.announced(id)?;
        self.put(&name_of(&StoredFile::Catalogue(id))?, backup, true)
    }
}

/// The snapshots of one series that may be deleted, newest first. `series` is oldest first.
///
/// The newest `keep` intact snapshots stay. If one of them left a table out, the newest `keep`
/// snapshots that hold this table stay too, so a long-lost table can still be restored. The same
/// holds for the catalogue. `is_intact` is called only for snapshots that stay, and not at all if
/// the series has at most `keep`.
///
/// # Errors
/// The error of `is_intact`.
pub fn surplus<E>(
    mut series: Vec<&Manifest>,
    keep: usize,
    mut is_intact: impl FnMut(&Manifest) -> Result<bool, E>,
) -> Result<Vec<&Manifest>, E> {
    let mut wanted = keep;
    let mut lacking = Vec::new();
    let mut copies = BTreeMap::new();
    let mut surplus = Vec::new();
    while series.len() > wanted
        && let Some(newest) = series.pop()
    {
        let (has, lacks) = newest.parts();
        let is_short = |name: &&String| copies.get(*name).is_none_or(|count| *count < keep);
        if wanted == 0 && !lacking.iter().filter(is_short).any(|n| has.contains(n)) {
            surplus.push(newest);
            continue;
        }
        if wanted > 0 {
            lacking.extend(lacks);
            lacking.sort_unstable();
            lacking.dedup();
        }
        if is_intact(newest)? {
            wanted = wanted.saturating_sub(1);
            for name in has {
                *copies.entry(name).or_insert(0_usize) += 1;
            }
        }
    }
    Ok(surplus)
}
