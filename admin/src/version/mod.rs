//! The one loader of sealed versions. Files, checkpoints, deltas, tables, snapshots and jobs are
//! only its sources, so each has all its safeguards.
//!
//! [`NewVersion::load`] checks the version, creates its table if necessary, and loads its rows into
//! the nodes. [`publish_all`] then switches any number of tables at once (I-8). A version that does
//! not get that far is abandoned, and a table that was created for it is dropped.

mod load;
mod merge;
mod options;
mod origin;
mod report;
mod switch;

use std::cell::OnceCell;
use std::time::Instant;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, CreateOptions, Level, RowCounts};
use mneme_proto::bundle::BundleName;
use mneme_proto::control::SealedReplica;
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::TableState;
use mneme_proto::publish::{Source, Switch, VersionNote, check_published};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::split_name;
use mneme_proto::version::CLUSTER_VERSION_FIFTH;

use crate::capacity::{self, Incoming};
use crate::definition::Meaning;
use crate::limits::{HEARTBEAT_POLL_INTERVAL, REBUILD_NOTICED_WITHIN};
use crate::progress::{self, OnProgress};
use crate::text::in_full;
use crate::{AdminError, Progress, Quantized, bulk};
pub(crate) use load::Load;
pub(crate) use merge::{
    Changes, MergedRows, check_mergeable, check_nothing_staged, no_base_warning,
};
pub(crate) use options::{VersionOptions, version_setters};
pub(crate) use origin::{Began, Origin, check_erasures, current_map};
pub use report::{Merged, Published};
pub(crate) use report::{non_finite_warning, replaced_line};
pub(crate) use switch::{Loaded, has_other_rows, publish_all};

/// The rows of a new version.
pub(crate) trait VersionRows {
    fn rows(&self) -> u64;

    /// The changes, if the rows are those of another version with some changed.
    fn merged(&self) -> Option<Merged> {
        None
    }

    /// Whether the rows need this client's path to the nodes, and nobody has checked that yet.
    fn is_sent_from_here(&self) -> bool {
        true
    }

    /// The rows with a NaN or an infinity that are known before the load. With `reads_all` a source
    /// may read all rows to count them.
    fn non_finite_rows(
        &mut self,
        _to: &TableSpec,
        _reads_all: bool,
        _progress: OnProgress<'_>,
    ) -> Result<u64, AdminError> {
        Ok(0)
    }

    /// Counts the rows of each shard of the table `to`. `reads_all` also checks each row.
    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, AdminError>;

    /// Puts all rows into the load.
    fn fill(
        &mut self,
        table: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError>;

    /// The last check, once the nodes have sealed the rows.
    fn confirm(&self) -> Result<(), AdminError> {
        Ok(())
    }
}

/// The table that gets a version.
#[derive(Clone)]
pub(crate) enum Target {
    /// A table, and how it was when the work began.
    Existing(Table, Began),
    New(Box<(TableSpec, CreateOptions)>),
}

impl Target {
    /// A table whose map is from before the source was read.
    pub(crate) fn existing(table: &Table) -> Self {
        Self::Existing(table.clone(), Began::of(&table.map()))
    }
}

/// Where a new version goes.
pub(crate) struct NewVersion<'a> {
    client: &'a Client,
    /// The table's name as the caller gave it.
    name: String,
    target: Target,
    options: &'a VersionOptions,
    pub(crate) meaning: Meaning,
    pub(crate) origin: Origin,
    /// The file that the rows come from, for the error if they do not fit.
    pub(crate) file: Option<String>,
    /// Whether the rows are those of an earlier version, which was checked when it was published.
    pub(crate) was_published: bool,
    /// Whether a merge deletes keys that the user has not named, as a delta does.
    pub(crate) is_delta: bool,
    /// The rows that the version replaces.
    before: OnceCell<RowCounts>,
}

impl<'a> NewVersion<'a> {
    pub(crate) fn new(
        client: &'a Client,
        name: &str,
        target: Target,
        options: &'a VersionOptions,
    ) -> Self {
        Self {
            client,
            name: name.into(),
            target,
            options,
            meaning: Meaning::default(),
            origin: Origin::default(),
            file: None,
            was_published: false,
            is_delta: false,
            before: OnceCell::new(),
        }
    }

    /// Loads the rows, and publishes or stages them.
    pub(crate) fn publish(
        &self,
        source: &mut dyn VersionRows,
        progress: OnProgress<'_>,
    ) -> Result<Published, AdminError> {
        let loaded = self.load(source, false, progress)?;
        Ok(publish_all(vec![loaded])?.remove(0))
    }

    /// Checks a merge into `table` and its room, and returns its report. Changes nothing.
    pub(crate) fn check_merge(
        &self,
        table: &Table,
        rows: &MergedRows<'_>,
    ) -> Result<Published, AdminError> {
        let replaces = self.options.replace_previous;
        if replaces && table.versions()?.previous.is_some() {
            capacity::scrub_if_on_disk(self.client, table)?;
        }
        capacity::check_version_room(self.client, table, &rows.incoming, replaces, &[])
            .map_err(|error| self.with_quota_remedy(error, table, &rows.incoming))?;
        let mut report = self.check(rows.rows(), rows.merged())?;
        let non_finite = self.check_values(rows.rows(), rows.non_finite_rows)?;
        report.warnings.extend(non_finite);
        Ok(report)
    }

    /// The version that must be the published one when this version replaces it.
    fn required(&self, merged: Option<Merged>) -> Option<TableGeneration> {
        let base = merged.map(|merged| merged.base);
        base.or(self.options.if_version).map(TableGeneration)
    }

    /// Checks a version of so many rows, and returns its report so far. Changes nothing.
    pub(crate) fn check(&self, rows: u64, merged: Option<Merged>) -> Result<Published, AdminError> {
        let mut report = Published {
            table: self.name.clone(),
            full_name: in_full(self.client, &self.name),
            rows,
            merged,
            staged: self.options.no_publish,
            ..Published::default()
        };
        let (spec, published) = match &self.target {
            Target::New(new) => {
                if let Some(required @ 1..) = self.options.if_version {
                    let what = format!("table '{}'", report.full_name);
                    let why = format!(
                        "it does not exist, so it has no version {required}: check its name, or \
                         leave --if-version out"
                    );
                    return Err(Refusal::conflict(what, why).into());
                }
                (new.0.clone(), TableGeneration(0))
            }
            Target::Existing(table, _) => {
                let map = table.map();
                report.warnings.extend(self.meaning.check(&map)?);
                let mutable = self.mutable_rows(table);
                if let Some((rows, is_whole)) = mutable.filter(|_| !report.staged) {
                    report.replaced_rows = Some(rows);
                    report.replaced_incomplete = !is_whole;
                }
                let before = match map.generation.0 {
                    0 => RowCounts {
                        rows: mutable.map_or(0, |(rows, _)| rows),
                        non_finite_rows: 0,
                    },
                    _ => table.replaced_by_version()?,
                };
                self.before.get_or_init(|| before);
                (map.spec, map.generation)
            }
        };
        for required in self.required(None).into_iter().chain(self.required(merged)) {
            check_published(&spec, published, required)?;
        }
        report.bytes = rows * u64::from(spec.row_bytes());
        let checks = self.options.checks();
        let few_rows = if self.is_exempt() || merged.is_some() && !self.is_delta {
            checks.exempt_rows(&self.name, rows)?
        } else {
            checks.rows(&self.name, rows, self.before().rows)?
        };
        report.warnings.extend(few_rows);
        Ok(report)
    }

    /// Checks the rows with a NaN or an infinity, after [`NewVersion::check`]. Returns a warning.
    pub(crate) fn check_values(
        &self,
        rows: u64,
        non_finite_rows: u64,
    ) -> Result<Option<String>, Refusal> {
        if self.is_exempt() {
            return Ok(non_finite_warning(non_finite_rows));
        }
        let new = RowCounts {
            rows,
            non_finite_rows,
        };
        (self.options.checks()).values(&self.name, new, self.before())
    }

    fn before(&self) -> RowCounts {
        self.before.get().copied().unwrap_or_default()
    }

    /// Whether any rows are accepted: those of an erasure, and a table's first ones if they come
    /// back from a backup, or if the commit of their bundle checks them.
    fn is_exempt(&self) -> bool {
        let (tenant, name) = split_name(&self.name, &self.client.config().tenant);
        let is_checked_elsewhere =
            self.was_published || BundleName::of_table(tenant, name).is_some();
        self.options.is_erasure || is_checked_elsewhere && self.before().rows == 0
    }

    /// Counts the rows of a mutable table. The flag is true if no shard is missing for a rollback.
    /// Returns `None` if the table is not mutable, or whole but empty.
    fn mutable_rows(&self, table: &Table) -> Option<(u64, bool)> {
        let map = table.map();
        if map.generation.0 != 0 || !matches!(map.state, TableState::Mutable | TableState::Lost) {
            return None;
        }
        let is_whole = map.state == TableState::Mutable && map.nodes.iter().all(|node| !node.dead);
        let rows = match table.describe() {
            Ok(report) if report.uncounted.is_empty() => report.rows,
            // The catalogue's count is up to one heartbeat old.
            _ => {
                let mut listed = self.client.list_tables().ok()?.into_iter();
                listed.find(|own| own.table == map.table)?.rows
            }
        };
        (rows > 0 || !is_whole).then_some((rows, is_whole))
    }

    /// Loads the rows into the nodes, for [`publish_all`]. The table's staged versions are
    /// discarded with `replaces_staged`, and also if this version is to stay staged.
    pub(crate) fn load(
        &self,
        source: &mut dyn VersionRows,
        replaces_staged: bool,
        progress: OnProgress<'_>,
    ) -> Result<Loaded<'a>, AdminError> {
        let client = self.client;
        client.check_cluster_version("a new version", CLUSTER_VERSION_FIFTH)?;
        let rows = source.rows();
        let mut origin = self.origin.clone();
        if let Target::Existing(table, began) = &self.target {
            origin.erasures.push(began.erasure(table.id()));
        }
        if self.options.is_erasure {
            origin = Origin::default();
        }
        // Do not release the previous version for a job that cannot publish.
        check_erasures(self.client, &origin.erasures)?;
        let mut report = self.check(rows, source.merged())?;
        let (table, from) = match &self.target {
            Target::Existing(table, began) => (table.clone(), began.version),
            Target::New(new) => {
                let options = new.1.to_load(true).expected_rows(Some(rows));
                let table = self.client.create_table_with(new.0.clone(), options)?;
                report.created = true;
                (table, TableGeneration(0))
            }
        };
        let required = self.required(report.merged);
        let mut loaded = Loaded {
            client: self.client,
            switch: Switch {
                table: table.id(),
                from: required.unwrap_or(from),
                to: TableGeneration(0),
                replicas: Vec::new(),
                erasures: origin.erasures,
            },
            is_conditional: required.is_some(),
            is_erasure: self.options.is_erasure,
            deadline: self.options.deadline(),
            meaning: self.meaning.clone(),
            is_held: false,
            table,
            report,
        };
        if loaded.report.created || loaded.table.map().options.restoring {
            // Record the metadata now, so that the first readers see it.
            loaded.record_meaning();
        }
        let (table, previous) = (loaded.table.clone(), loaded.table.map().previous);
        let warn_of_release = |_: &AdminError| {
            let is_gone = previous.0 != 0 && table.map().previous.0 == 0;
            if is_gone && self.options.replace_previous {
                tracing::warn!(
                    "version {previous} of table '{}' was deleted for room, so the table has no \
                     rollback until its next publish",
                    table.spec().full_name()
                );
            }
        };
        let mut load = (self.begin(source, &table, progress)).inspect_err(warn_of_release)?;
        match self.complete(source, origin.sources, &mut load, &mut loaded, progress) {
            Ok(replicas) => loaded.switch.replicas = replicas,
            Err(error) => {
                load.loader.abandon();
                warn_of_release(&error);
                return Err(loaded.explain(error));
            }
        }
        loaded.switch.to = load.loader.generation();
        loaded.report.generation = loaded.switch.to.0;
        loaded.is_held = true;
        if replaces_staged || self.options.no_publish {
            load.loader.stage()?;
        } else {
            load.loader.keep();
        }
        Ok(loaded)
    }

    /// Checks that the rows fit, and reserves their memory on the nodes.
    fn begin(
        &self,
        source: &mut dyn VersionRows,
        table: &Table,
        progress: OnProgress<'_>,
    ) -> Result<Load, AdminError> {
        let replace_previous = self.options.replace_previous;
        // Check all rows before the previous version is released.
        let reads_all = replace_previous && table.versions()?.previous.is_some();
        if replace_previous && source.is_sent_from_here() {
            let checked = bulk::check_path(self.client, table);
            checked.map_err(|error| AdminError::from(error).about(bulk::NO_PATH))?;
        }
        let non_finite_rows = source.non_finite_rows(&table.spec(), reads_all, progress)?;
        self.check_values(source.rows(), non_finite_rows)?;
        let incoming = source.incoming(&table.spec(), reads_all, progress)?;
        if reads_all && source.merged().is_some() {
            capacity::scrub_if_on_disk(self.client, table)?;
        }
        let fits = capacity::ensure_version_fits(
            self.client,
            table,
            &incoming,
            replace_previous,
            progress,
        );
        fits.map_err(|error| {
            let context = self.file.clone().into_iter().chain(staged_line(table));
            context.fold(error, AdminError::about)
        })?;
        let begun = Instant::now();
        loop {
            match Load::begin(table, &incoming, self.options) {
                // The catalogue knows the table, so this node has yet to notice the rebuild.
                Err(ClientError::Refused(Refusal::AwaitsRebuild { .. }))
                    if begun.elapsed() < REBUILD_NOTICED_WITHIN =>
                {
                    std::thread::sleep(HEARTBEAT_POLL_INTERVAL);
                }
                Err(error) => {
                    let error = not_begun(error, &self.name);
                    return Err(self.with_quota_remedy(error, table, &incoming));
                }
                Ok(load) => return Ok(load),
            }
        }
    }

    /// Names `--replace-previous` in the refusal of a quota, if the version fits with that option.
    fn with_quota_remedy(&self, error: AdminError, table: &Table, rows: &Incoming) -> AdminError {
        let helps = matches!(error.refusal(), Some(Refusal::OverQuota { .. }))
            && !(self.options.replace_previous || self.options.is_erasure)
            && matches!(
                capacity::plan_version(self.client, table, rows, true, &[]),
                Ok((_, Some(_)))
            );
        if helps {
            error.about("the version fits only with --replace-previous")
        } else {
            error
        }
    }

    /// Fills and seals the load, and returns its replicas.
    fn complete(
        &self,
        source: &mut dyn VersionRows,
        sources: Vec<Source>,
        load: &mut Load,
        loaded: &mut Loaded<'_>,
        progress: OnProgress<'_>,
    ) -> Result<Vec<SealedReplica>, AdminError> {
        source.fill(&loaded.table, load, progress)?;
        let report = &mut loaded.report;
        let errors = load.all_errors();
        report.quantized =
            Quantized::of(&loaded.table.spec().schema, errors).filter(|_| errors.count > 0);
        load.sums.non_finite_rows += load.loader.non_finite_rows();
        let non_finite = self.check_values(report.rows, load.sums.non_finite_rows)?;
        report.warnings.extend(non_finite);
        // Anybody may publish a version once it is sealed, so its note comes first.
        let note = VersionNote {
            base: self.required(report.merged),
            source_digest: load.has_source_digest.then_some(load.sums.source_digest),
            non_finite_rows: load.sums.non_finite_rows,
            published_ms: None,
        };
        if note != VersionNote::default() || !sources.is_empty() {
            load.loader.note(note, sources)?;
        }
        if report.staged {
            // A later erasure finds this load, or names its table by the sources.
            check_erasures(self.client, &loaded.switch.erasures)?;
        }
        let replicas = load.loader.finish()?.to_vec();
        source.confirm()?;
        let done = Progress::new(report.rows, report.rows);
        progress::report(progress, done, AdminError::Interrupted)?;
        Ok(replicas)
    }
}

/// Converts the error of a load that could not begin, and explains a missing `admin` grant. A load
/// needs only `write`, but the first version needs `admin`, because it makes the table read-only.
pub(crate) fn not_begun(error: ClientError, name: &str) -> AdminError {
    let error = AdminError::from(error);
    match error.refusal() {
        Some(Refusal::NotPermitted { needs, .. }) if *needs == Level::Admin => error.about(
            format!("the first version of table '{name}' makes it read-only"),
        ),
        _ => error,
    }
}

/// Names the command that frees the memory of a table's staged versions, if it has any.
pub(crate) fn staged_line(table: &Table) -> Option<String> {
    let name = table.spec().full_name();
    let staged = table.versions().ok()?.staged.pop()?.generation;
    Some(format!(
        "table '{name}' keeps staged version {staged} until `mneme table release {name} --staged`"
    ))
}
