//! Chooses the snapshot to restore, and restores the catalogue from a snapshot of all tables.

use mneme_client::blocking::Client;
use mneme_client::{CatalogueBackup, Repository};
use mneme_proto::snapshot::StoredFile;
use mneme_snapshot::{Files, Manifest};

use super::Restore;
use crate::snapshots::{SnapshotError, Snapshots};

impl Restore {
    /// Reads the manifest of the snapshot to restore.
    pub(super) fn manifest(
        &self,
        client: &Client,
        snapshots: &Snapshots,
    ) -> Result<Manifest, SnapshotError> {
        let renamed = self.names.iter().filter_map(|(old, _)| old.clone());
        let needed = Vec::from_iter(self.tables.iter().cloned().chain(renamed));
        let why = match (self.all, self.from.name.as_deref()) {
            (false, name) => return snapshots.manifest(name, &needed),
            _ if !self.tables.is_empty() || !self.names.is_empty() => {
                "--all restores every table under its name: leave --table and --as out".into()
            }
            (true, None) => return snapshots.newest_of_all(client.name_unless_admin().as_deref()),
            (true, Some(name)) => match snapshots.manifest(Some(name), &[])? {
                manifest if manifest.all.is_some() => return Ok(manifest),
                _ => format!(
                    "snapshot {} was not taken with --all: leave that out",
                    snapshots.reference(name)
                ),
            },
        };
        Err(SnapshotError::Options(why))
    }

    /// Restores a new cluster's catalogue from the snapshot, if the options ask for it. Returns
    /// whether the catalogue was restored, and warnings about what the restore leaves out.
    pub(super) fn begin_with_catalogue(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
    ) -> Result<(bool, Vec<String>), SnapshotError> {
        let Some(all) = manifest.all.as_ref().filter(|_| self.tables.is_empty()) else {
            return Ok((false, Vec::new()));
        };
        let place = snapshots.place();
        let mut warnings = Vec::from_iter(all.left_out.iter().map(|table| {
            format!(
                "the snapshot lacks table '{table}': `mneme snapshot restore {place} --table \
                 {table}` restores the newest that has it"
            )
        }));
        let why = if client.name_unless_admin().is_some() {
            return Ok((false, warnings));
        } else if !self.all {
            "restoring them needs --all, and a cluster that has never had a table"
        } else if let Some(mut backup) = read_backup(snapshots, manifest)? {
            // This is refused while nodes await a rebuild, which only an operator may begin.
            let kept = keep_quotas(&client.catalogue_backup()?, &mut backup);
            let mut lost = backup.repositories.clone();
            if self.dry_run && client.is_new_cluster()? {
                warnings.extend(kept);
                return Ok((true, warnings));
            } else if !self.dry_run && client.fill_catalogue(backup)? {
                let present = client.repositories()?;
                lost.retain(|old| present.iter().all(|own| own.url != old.url));
                warnings.extend(kept);
                for Repository { name, url, .. } in lost {
                    warnings.push(format!("repository '{name}' at {url} was not restored"));
                }
                return Ok((true, warnings));
            }
            "this cluster has had tables; an earlier attempt may have restored these settings \
             already"
        } else {
            "the snapshot has no backup of the catalogue"
        };
        warnings.push(format!(
            "tenants, quotas and grants were left as they are: {why}"
        ));
        Ok((false, warnings))
    }
}

/// The snapshot's backup of the catalogue, if it has one.
pub(super) fn read_backup(
    snapshots: &Snapshots,
    manifest: &Manifest,
) -> Result<Option<CatalogueBackup>, SnapshotError> {
    let Some(bytes) = manifest.read_catalogue(snapshots)? else {
        return Ok(None);
    };
    let file = snapshots.path(&StoredFile::Catalogue(manifest.id));
    let damaged = |cause| mneme_snapshot::Error::Io { file, cause };
    Ok(Some(crate::backup::from_bytes(&bytes).map_err(damaged)?))
}

/// Overwrites the quotas in `backup` with the current quotas of existing tenants, which an operator
/// may have raised for this restore. Returns a warning for each tenant that differed.
fn keep_quotas(present: &CatalogueBackup, backup: &mut CatalogueBackup) -> Vec<String> {
    let mut warnings = Vec::new();
    for tenant in &mut backup.tenants {
        let own = present.tenants.iter().find(|own| own.name == tenant.name);
        if let Some(own) = own.filter(|own| own.limits != tenant.limits) {
            tenant.limits = own.limits;
            warnings.push(format!(
                "tenant '{}' exists already and keeps its quotas, which differ from the snapshot's",
                own.name
            ));
        }
    }
    warnings
}
