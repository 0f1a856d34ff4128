//! What a restore does for bundles: it fills a new version, or brings their records back.

use mneme_client::blocking::Client;
use mneme_client::{ClientError, TableState, TableSummary};
use mneme_proto::bundle::{BundleEdit, BundleName, BundleRecord, VersionRecord, WEIGHTS};
use mneme_proto::grant::Grant;
use mneme_proto::schema::TableSpec;
use mneme_snapshot::{Manifest, StoredTable};

use super::Restore;
use super::all::read_backup;
use crate::snapshots::{SnapshotError, Snapshots};
use crate::version::VersionOptions;

/// The version that a restore fills.
#[derive(Debug, Clone)]
pub(super) struct IntoBundle {
    prefix: String,
    /// The short names of the tables that the version reuses.
    skipped: Vec<String>,
    /// In a dry run, the tables of the open version that this one will replace.
    pub(super) replaced: Option<Vec<TableSummary>>,
}

/// The bundle and the number that have reserved a table's name, and the table's short name.
fn reserving<'a>(
    bundles: &'a [BundleRecord],
    spec: &'a TableSpec,
) -> Option<(&'a BundleRecord, u64, &'a str)> {
    let (name, number, short) = BundleName::of_table(&spec.tenant, &spec.name)?;
    let record = bundles.iter().find(|record| record.name == name)?;
    record.has_begun(number).then_some((record, number, short))
}

impl Restore {
    /// Checks that the snapshot exists and has the tables, and resolves "the newest" to its name.
    pub(crate) fn pinned(mut self, client: &Client) -> Result<Self, SnapshotError> {
        if self.dry_run {
            let why = "the publish of a bundle has no dry run: leave that option out";
            return Err(SnapshotError::Options(why.into()));
        }
        let snapshots = Snapshots::open(client, &self.from.place)?.deadline(self.version.deadline);
        self.from.name = Some(self.manifest(client, &snapshots)?.name);
        Ok(self)
    }

    /// Restores the tables under the prefix of an open version. New names are short names.
    pub(crate) fn into_bundle(mut self, prefix: String, skipped: Vec<String>) -> Self {
        self.bundle = Some(IntoBundle {
            prefix,
            skipped,
            replaced: None,
        });
        self
    }

    /// Makes this the dry run of a version that replaces an open one with these tables.
    pub(crate) fn instead_of(mut self, open: Vec<TableSummary>) -> Self {
        if let Some(into) = &mut self.bundle {
            into.replaced = Some(open);
        }
        self.dry_run(true)
    }

    /// A table's name in the version that is filled; `None` if the version reuses it.
    pub(super) fn name_in_bundle(
        into: &IntoBundle,
        bundles: &[BundleRecord],
        spec: &TableSpec,
        renamed: Option<&String>,
    ) -> Option<String> {
        // In another cluster the bundle has no record of its earlier numbers.
        let of_same_name = BundleName::of_table(&spec.tenant, &spec.name).filter(|(name, ..)| {
            let own = into.prefix.rsplit('/').next().unwrap_or_default();
            own.split('.').next() == Some(&name.name)
        });
        let reserved = reserving(bundles, spec).map(|(.., short)| short);
        let short = reserved.or(of_same_name.map(|(.., short)| short));
        let short = renamed.map_or(short.unwrap_or(&spec.name), String::as_str);
        let is_skipped = into.skipped.iter().any(|own| own == short);
        (!is_skipped).then(|| format!("{}.{short}", into.prefix))
    }

    /// The options of a table's sealed version. Dense weights are not converted or counted.
    pub(super) fn version_of(&self, stored: &StoredTable) -> VersionOptions {
        let mut options = self.version.clone();
        if stored.spec.name.ends_with(WEIGHTS) {
            (options.cast, options.quantize, options.min_rows) = (None, None, 0);
        }
        options
    }

    /// The bundles in a snapshot of all tables. Only an admin may read them.
    pub(super) fn saved_bundles(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
    ) -> Result<Vec<BundleRecord>, SnapshotError> {
        if !self.all || client.name_unless_admin().is_some() {
            return Ok(Vec::new());
        }
        let backup = read_backup(snapshots, manifest)?;
        Ok(backup.map(|own| own.bundles).unwrap_or_default())
    }

    /// Whether a restore of all tables leaves one alone, because it is sealed in a version that the
    /// snapshot has too. The commit time distinguishes it from another version of the same number.
    pub(super) fn keeps(
        &self,
        [present, saved]: [&[BundleRecord]; 2],
        table: &TableSummary,
    ) -> bool {
        let Some((record, _, short)) = reserving(present, &table.spec) else {
            return false;
        };
        let saved = saved.iter().filter(|own| own.name == record.name);
        let is_same = |(number, old): (&u64, &VersionRecord)| {
            let now = record.versions.get(number);
            let now = now.filter(|now| now.committed_ms == old.committed_ms);
            now.and_then(|now| now.tables.get(short))
                .is_some_and(|own| own.id == table.table)
        };
        let mut versions = saved.flat_map(|own| &own.versions);
        self.replace && table.state == TableState::Sealed && versions.any(is_same)
    }

    /// Restores the records of bundles, and returns warnings. One that fails does not stop the
    /// others.
    pub(super) fn restore_bundles(
        &self,
        client: &Client,
        saved: Vec<BundleRecord>,
        has_catalogue: bool,
    ) -> Result<Vec<String>, SnapshotError> {
        let mut warnings = Vec::new();
        let mut failed = None;
        for saved in saved {
            let name = saved.name.clone();
            match restore_record(client, saved, has_catalogue || self.grants) {
                Ok(lines) => {
                    warnings.extend(lines.iter().map(|own| format!("bundle '{name}' {own}")))
                }
                Err(error) => {
                    let outcome = format!(
                        "the tables are restored, but bundle '{name}' is incomplete, so repeat \
                         this with --replace"
                    );
                    failed.get_or_insert(SnapshotError::from(error).during(outcome));
                }
            }
        }
        failed.map_or(Ok(warnings), Err)
    }
}

/// Keeps only the grants that all tables of a bundle have already, as after an earlier attempt.
fn keep_present_grants(client: &Client, saved: &mut BundleRecord) -> Result<(), ClientError> {
    let mut tables = client.catalogue_backup()?.tables;
    tables.retain(|table| {
        let of = BundleName::of_table(&table.tenant, &table.name);
        of.is_some_and(|(name, number, _)| name == saved.name && saved.has_begun(number))
    });
    saved.grants.retain(|principal, level| {
        let is_it = |own: &Grant| own.principal == *principal && own.level >= *level;
        !tables.is_empty() && tables.iter().all(|table| table.grants.iter().any(is_it))
    });
    Ok(())
}

/// Returns how the bundle then differs from the saved one.
fn restore_record(
    client: &Client,
    mut saved: BundleRecord,
    with_grants: bool,
) -> Result<Vec<String>, ClientError> {
    let name = saved.name.to_string();
    if !with_grants {
        keep_present_grants(client, &mut saved)?;
    }
    client.edit_bundle(&name, BundleEdit::Restore(saved.clone().into()))?;
    let (now, _) = client.bundle_record(&name)?;
    for (principal, level) in saved.grants {
        if now.grants.get(&principal) < Some(&level) {
            let level = Some(level);
            client.edit_bundle(&name, BundleEdit::Grant { principal, level })?;
        }
    }
    let versions = saved.versions.keys();
    let lacking = versions.filter(|own| !now.versions.contains_key(own));
    let lacking =
        lacking.map(|number| format!("lacks version {number}, whose tables are incomplete"));
    let labels = saved.labels.iter();
    let moved = labels.filter(|(label, number)| now.labels.get(*label) != Some(number));
    let moved = moved.map(|(label, number)| {
        format!(
            "has the label {label} at {number} in the snapshot, but not in the cluster: see `mneme \
             bundle describe {name}`"
        )
    });
    Ok(lacking.chain(moved).collect())
}
