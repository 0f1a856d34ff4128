//! Takes one snapshot of all tables that the client may read, with a backup of the catalogue. The
//! snapshot's *place* is the directory or repository that holds it.
//!
//! `rounds` writes the tables, and names those that it cannot take. They are committed as one
//! ordinary snapshot, so every command, and release 0.3.0, reads it like any other.

mod rounds;

use std::num::NonZeroU32;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_proto::backup::BackupStage;
use mneme_proto::bundle::{BundleName, BundleRecord, LIVE};
use mneme_proto::control::TableSummary;
use mneme_proto::ids::TableId;
use mneme_proto::map::TableState;
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::PlaceRequest;
use mneme_snapshot::Coverage;

use super::{Job, Snapshot};
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::snapshots::parallel::Tally;
use crate::snapshots::{CreatedAll, Place, SnapshotError, Snapshots};
use rounds::Rounds;

const NO_BUNDLES: &str = "only the snapshot of an admin has the versions and labels of bundles: \
                          after a restore of this one, run `mneme bundle commit --adopt`";

/// A snapshot of all tables, with the options of `mneme snapshot create --all`.
///
/// For the role `admin` it holds the tables of all tenants, and a backup of the catalogue. Up to
/// [`SNAPSHOT_ROUND_TABLES_MAX`](crate::limits::SNAPSHOT_ROUND_TABLES_MAX) tables are taken at one
/// point in time, and more in rounds. Caches are skipped, and so are the open versions of bundles.
#[derive(Debug, Clone)]
#[must_use]
pub struct SnapshotAll {
    options: Snapshot,
    keep: Option<NonZeroU32>,
}

/// A committed snapshot, with the data that the catalogue is to record about it.
struct Committed {
    report: CreatedAll,
    coverage: Coverage,
    tables: Vec<TableId>,
    left_out: Vec<TableId>,
}

impl SnapshotAll {
    /// A snapshot into this place. A directory is created if it is missing.
    pub fn new(to: Place) -> Self {
        Self {
            options: Snapshot::new([""; 0], to),
            keep: None,
        }
    }

    /// The snapshot's name, which must be new in its place. By default it is made from the time.
    pub fn name<'a>(self, name: impl Into<Option<&'a str>>) -> Self {
        let options = self.options.name(name);
        Self { options, ..self }
    }

    /// Writes only the rows that differ from this snapshot in the same place. `latest` stands for
    /// the caller's newest snapshot of all tables of this cluster, whichever tables that has.
    pub fn since<'a>(self, since: impl Into<Option<&'a str>>) -> Self {
        let options = self.options.since(since);
        Self { options, ..self }
    }

    /// Gives this Unix group access to the directory before writing: see [`Snapshots::share`].
    pub fn group<'a>(self, group: impl Into<Option<&'a str>>) -> Self {
        let options = self.options.group(group);
        Self { options, ..self }
    }

    setters! {
        /// How often `latest` gives a full snapshot: see [`Snapshot::full_every`].
        pub fn full_every(impl Into<Option<NonZeroU32>>) in options;
        /// The deadline of each request to a node: see [`Snapshot::deadline`].
        pub fn deadline(Option<Duration>) in options;
        /// Verifies the snapshot, and then deletes all but the newest `keep` of the caller's
        /// snapshots of all tables of this cluster. Other snapshots in the place stay.
        pub fn keep(impl Into<Option<NonZeroU32>>);
    }

    /// Takes the snapshot, and waits until it is complete.
    ///
    /// # Errors
    /// [`SnapshotError::Incomplete`] with the report, if the snapshot exists but lacks a table or
    /// the catalogue, or if it was not pruned. After any other error no snapshot is known to be
    /// intact.
    pub fn run(&self, client: &Client) -> Result<CreatedAll, SnapshotError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`SnapshotAll::run`]. `progress` is called meanwhile, and may stop the snapshot.
    ///
    /// # Errors
    /// As [`SnapshotAll::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<CreatedAll, SnapshotError> {
        let began = Instant::now();
        client.note_snapshot(began, Vec::new(), Some(BackupStage::Begun));
        let mut taken = self.take(client, progress)?;
        if self.keep.is_some() {
            taken = self.verified(client, taken, progress)?;
        }
        let mut report = taken.report;
        if let Some(keep) = self.keep {
            let newest = &report.created.name;
            let prune =
                |place: Snapshots| place.prune_series(newest, &taken.coverage, keep, progress);
            match self.options.open(client).and_then(prune) {
                Ok(removed) => report.pruned = Some(removed),
                Err(error) => report.faults.push(format!("the pruning failed: {error}")),
            }
        }
        let is_complete = report.faults.is_empty();
        let stage = is_complete.then_some(BackupStage::Complete(taken.left_out));
        client.note_snapshot(began, taken.tables, stage);
        if report.left_out.is_empty() && report.faults.is_empty() {
            Ok(report)
        } else {
            Err(SnapshotError::Incomplete(Box::new(report)))
        }
    }

    /// Verifies a new snapshot. If it is incremental and damaged, a full snapshot replaces it: the
    /// damage may be in a file of its base, which all later incremental snapshots would share.
    fn verified(
        &self,
        client: &Client,
        taken: Committed,
        progress: OnProgress<'_>,
    ) -> Result<Committed, SnapshotError> {
        let created = &taken.report.created;
        let snapshots = self.options.open(client)?;
        let Err(error) = snapshots.verify_with(Some(&created.name), progress) else {
            return Ok(taken);
        };
        if created.since.is_none() || !error.is_damage() {
            return Err(error.during(format!("snapshot {} was not verified", created.snapshot)));
        }
        let full = self.clone().since(None).full_every(None);
        snapshots.delete(std::slice::from_ref(&created.name))?;
        let again = full.take(client, progress)?;
        let mut again = full.verified(client, again, progress)?;
        let warning =
            format!("the snapshot was taken again in full, because it failed to verify: {error}");
        again.report.created.warnings.push(warning);
        Ok(again)
    }

    /// Writes and commits the snapshot.
    fn take(&self, client: &Client, progress: OnProgress<'_>) -> Result<Committed, SnapshotError> {
        let options = &self.options;
        let snapshots = options.open(client)?;
        // The backup comes first, so that the list has the tables of all versions that it names.
        let is_admin = client.name_unless_admin().is_none();
        let backup = is_admin.then(|| catalogue_backup(client));
        let mut status = client.status()?;
        let bundles = client.bundle_records()?.bundles;
        let is_skipped = |table: &mut TableSummary| is_uncommitted(&bundles, &table.spec);
        let skipped = Vec::from_iter(status.tables.extract_if(.., is_skipped));
        let mut coverage = Coverage {
            cluster: format!("{:016x}", status.cluster.0),
            client: client.name_unless_admin(),
            tenant: client.config().tenant.clone(),
            left_out: Vec::new(),
            catalogue: None,
        };
        let since = options.prepare_place(&snapshots)?;
        let base = match since.map(|since| since.name) {
            Some(Some(name)) => Some(snapshots.manifest(Some(&name), &[])?),
            Some(None) => {
                (snapshots.newest_in_series(&coverage)?).filter(|own| options.continues(own))
            }
            None => None,
        };
        // The job only commits the manifest. `rounds` writes the rows.
        let mut job = options.job(client, snapshots, base.as_ref());
        let mut rounds = Rounds::new(client, options, base, &status);
        let mut faults = Vec::new();
        if backup.is_none() && !bundles.is_empty() {
            job.warnings.push(NO_BUNDLES.into());
        }
        let is_mutable = |table: &&TableSummary| table.state == TableState::Mutable;
        for table in skipped.iter().filter(is_mutable) {
            let name = table.spec.full_name();
            job.warnings.push(format!(
                "the snapshot lacks the mutable table '{name}', whose version is not committed yet"
            ));
        }
        let write = || {
            job.announce()?;
            if let Some(backup) = backup {
                match backup.and_then(|backup| write_catalogue(backup, &job)) {
                    Ok(checksum) => coverage.catalogue = Some(checksum),
                    Err(error) => faults.push(format!("it lacks the catalogue: {error}")),
                }
            }
            rounds.write(&mut job.manifest, progress)?;
            // The node that has begun the snapshot may have died meanwhile.
            job.snapshots = options.open(client)?;
            Ok::<_, SnapshotError>(())
        };
        if let Err(error) = write() {
            job.abandon();
            return Err(error.during("no snapshot was taken"));
        }
        let (left_out_ids, left_out): (Vec<_>, Vec<_>) = rounds.left_out.into_iter().unzip();
        let is_known = |id| rounds.taken.contains(&id) || left_out_ids.contains(&id);
        faults.extend(bundles.iter().filter_map(|own| lost_live(own, is_known)));
        coverage.left_out = left_out.iter().map(|of| of.table.clone()).collect();
        job.manifest.all = Some(coverage.clone());
        job.warnings.extend(rounds.warnings);
        let report = CreatedAll {
            created: job.finish(&Tally::default(), rounds.begin_time)?,
            catalogue: coverage.catalogue.is_some(),
            points: rounds.points,
            caches: rounds.caches,
            left_out,
            pruned: None,
            faults,
        };
        Ok(Committed {
            report,
            coverage,
            tables: rounds.taken,
            left_out: left_out_ids,
        })
    }
}

/// Whether a table belongs to a version of a bundle that is open, or was discarded.
fn is_uncommitted(bundles: &[BundleRecord], spec: &TableSpec) -> bool {
    BundleName::of_table(&spec.tenant, &spec.name).is_some_and(|(name, number, _)| {
        let mut own = bundles.iter().filter(|record| record.name == name);
        own.any(|own| own.open_as(number).is_some() || own.ended.get(&number) == Some(&false))
    })
}

/// Returns a fault if the version that was live at the start was dropped before its tables were
/// written.
fn lost_live(bundle: &BundleRecord, is_known: impl Fn(TableId) -> bool) -> Option<String> {
    let (name, number) = (&bundle.name, bundle.labels.get(LIVE)?);
    let mut tables = bundle.versions.get(number)?.tables.values();
    let why = || format!("it lacks {name}@{number}, which was live at its start: take it again");
    tables.any(|table| !is_known(table.id)).then(why)
}

fn catalogue_backup(client: &Client) -> Result<Vec<u8>, SnapshotError> {
    Ok(crate::backup::to_bytes(&client.catalogue_backup()?))
}

/// Writes the backup beside the snapshot, and returns its checksum.
fn write_catalogue(backup: Vec<u8>, job: &Job) -> Result<u32, SnapshotError> {
    let id = job.manifest.id;
    let checksum = crc32c::crc32c(&backup);
    let request = PlaceRequest::WriteCatalogue { id, backup };
    job.snapshots.execute_with_retry(request)?;
    Ok(checksum)
}

#[cfg(test)]
mod tests {
    use mneme_proto::bundle::BundleTable;

    use super::*;

    #[test]
    fn a_backup_without_the_version_that_was_live_is_incomplete() {
        let mut bundle = BundleRecord::default();
        for number in [1, 2] {
            let (made_by, id) = (number, TableId(number));
            let tables = &mut bundle.versions.entry(number).or_default().tables;
            tables.insert("users".into(), BundleTable { made_by, id });
        }
        bundle.labels.insert(LIVE.into(), 2);
        assert_eq!(lost_live(&bundle, |id| id == TableId(2)), None);
        assert!(lost_live(&bundle, |id| id == TableId(1)).is_some());
    }
}
