//! Writes versions of bundles. [`prune`] drops those that nobody reads.

mod prune;

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::time::Duration;

use mneme_client::ClientError;
use mneme_client::blocking::Client;
use mneme_proto::bundle::{
    BundleEdit, BundleName, BundleRecord, LIVE, PREVIOUS, Selector, WEIGHTS, check_label,
};
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;
use serde::Serialize;

use crate::progress::OnProgress;
use crate::reports::rows_of;
use crate::setters::setters;
use crate::snapshots::{Restore, Restored, SnapshotError};
use crate::text::{count, of};
pub use prune::{KeptVersion, Prune, Pruned};

/// A new version of a bundle, with the options of `mneme bundle begin` and `commit`.
///
/// ```no_run
/// # use mneme_admin::{Import, NewBundleVersion};
/// # use mneme_client::blocking::Client;
/// # fn publish(client: &Client) -> Result<(), Box<dyn std::error::Error>> {
/// let new = NewBundleVersion::new("ranker").note("step 80000").begin(client)?;
/// for name in ["users", "items"] {
///     let table = format!("{}.{name}", new.prefix());
///     Import::new(table, format!("{name}.parquet")).create(true).seal(true).run(client)?;
/// }
/// client.label_bundle("ranker", "canary", Some(new.commit()?))?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct NewBundleVersion {
    bundle: String,
    note: String,
    number: Option<u64>,
    writers: Vec<String>,
    replace_open: bool,
    replace_open_after: Option<Duration>,
    reuse: Vec<String>,
    without: Vec<String>,
    force: bool,
    label: Option<String>,
}

/// A version that is being written. Dropping it discards the version and its tables.
#[derive(Debug)]
#[must_use]
pub struct OpenBundleVersion<'a> {
    client: &'a Client,
    options: NewBundleVersion,
    number: u64,
    is_kept: bool,
}

/// A version that was made from a snapshot.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct PublishedBundle {
    /// The bundle.
    pub bundle: String,
    /// The version's number.
    pub number: u64,
    /// The tables that the version has made.
    #[serde(flatten)]
    pub restored: Restored,
}

impl NewBundleVersion {
    /// A version of the bundle `name`, which is created if it does not exist.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            bundle: name.into(),
            ..Self::default()
        }
    }

    setters! {
        /// A text that readers get with the version, such as its training step.
        pub fn note(impl Into<String>);
        /// The version's number, above all earlier ones. By default it is the time in seconds.
        pub fn number(impl Into<Option<u64>>);
        /// Discards the version that is open, if there is one, with its tables.
        pub fn replace_open(bool);
        /// Discards the open version only if it was begun at least this long ago, so that a job
        /// replaces the version of a crashed publisher but not that of a running one.
        pub fn replace_open_after(impl Into<Option<Duration>>);
        /// Commits even if the version lacks a table of `live`, has under half the rows of one, or
        /// has a NaN or an infinity. Each of these is logged as a warning.
        pub fn force(bool);
        /// A label to point to the version after its commit.
        pub fn label(impl Into<Option<String>>);
    }

    /// Further clients that may create the version's tables, named as in grants.
    pub fn writers(self, writers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let writers = writers.into_iter().map(Into::into).collect();
        Self { writers, ..self }
    }

    /// Tables that the version shares with another: `TABLE` for that of `live`, or `TABLE@NUMBER`.
    pub fn reuse(self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let reuse = tables.into_iter().map(Into::into).collect();
        Self { reuse, ..self }
    }

    /// Tables of `live` that the version may lack. Unlike `force`, this keeps the other checks.
    pub fn without(self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let without = tables.into_iter().map(Into::into).collect();
        Self { without, ..self }
    }

    /// Opens the version. Create its tables under [`OpenBundleVersion::prefix`].
    ///
    /// # Errors
    /// [`Refusal::Schema`] if another version is open, or an option is wrong;
    /// [`Refusal::PermissionDenied`].
    pub fn begin<'a>(&self, client: &'a Client) -> Result<OpenBundleVersion<'a>, ClientError> {
        // These would otherwise fail only after all rows are loaded.
        self.label.as_deref().map(check_label).transpose()?;
        if !self.reuse.is_empty() {
            self.reused(&client.bundle_record(&self.bundle)?.0)?;
        }
        let after = self.replace_open_after.filter(|_| !self.replace_open);
        let edit = BundleEdit::Begin {
            number: self.number,
            note: self.note.clone(),
            writers: self.writers.clone(),
            replace_open: self.replace_open || after.is_some(),
            spare_ms: after.map_or(0, |after| after.as_millis().try_into().unwrap_or(u64::MAX)),
        };
        let number = client.edit_bundle(&self.bundle, edit)?;
        let number = number.ok_or_else(|| Refusal::internal("no version was begun"))?;
        Ok(self.resume(client, number))
    }

    /// Resumes a version that [`OpenBundleVersion::keep`] has left open.
    #[doc(hidden)]
    pub fn resume<'a>(&self, client: &'a Client, number: u64) -> OpenBundleVersion<'a> {
        OpenBundleVersion {
            options: self.clone(),
            is_kept: false,
            client,
            number,
        }
    }

    /// Commits the open version `number`, which another process may have begun. Repeating it
    /// changes nothing.
    ///
    /// # Errors
    /// [`Refusal::Schema`] for what [`NewBundleVersion::force`] allows; [`Refusal::TableState`] if
    /// a table is not served; [`Refusal::UnknownBundle`] if the version was discarded.
    pub fn commit(&self, client: &Client, number: u64) -> Result<(), ClientError> {
        self.label.as_deref().map(check_label).transpose()?;
        let (record, _) = client.bundle_record(&self.bundle)?;
        let is_open = record.open_as(number).is_some();
        let reuse = if is_open {
            self.reused(&record)?
        } else {
            Vec::new()
        };
        if let Some(committed) = record.versions.get(&number) {
            let mut reused = self.reuse.iter().map(|table| split_reused(table).0);
            if let Some(short) = reused.find(|short| !committed.tables.contains_key(*short)) {
                let why =
                    format!("version {number} is committed without '{short}': begin a new one");
                return Err(record.name.refused(why).into());
            }
            let has = |label: &str| record.labels.get(label).copied();
            let is_left = |label: &&String| {
                has(label) > Some(number) || *label == LIVE && has(PREVIOUS) == Some(number)
            };
            if let Some(label) = self.label.as_ref().filter(is_left) {
                let name = &self.bundle;
                return Err(record.name.refused(format!(
                    "version {number} is committed already, and the label {label} has moved on: to \
                     move it back, run `mneme bundle label {name} {label} {number}`"
                )).into());
            }
        }
        if is_open {
            let reused = reuse.iter().map(|(short, _)| short);
            let excused = Vec::from_iter(reused.chain(&self.without));
            let name = &record.name;
            match faults_of(client, &record, number, &excused) {
                Ok(faults) if self.force => faults.iter().for_each(|(fault, _)| {
                    tracing::warn!(
                        "version {number} of bundle '{name}' {fault}, which --force allows"
                    );
                }),
                Err(error) if self.force => {
                    tracing::warn!("version {number} of bundle '{name}' is not checked: {error}");
                }
                faults => {
                    if let Some((fault, remedy)) = faults?.first() {
                        let why = format!("version {number} {fault}: {remedy}");
                        return Err(name.refused(why).into());
                    }
                }
            }
        }
        self.finish(client, number, reuse, false)
    }

    /// Makes a version of the tables with its prefix, after its record was lost with the catalogue.
    ///
    /// # Errors
    /// As [`NewBundleVersion::commit`]. It needs the grant `admin` on the bundle and the tables.
    pub fn adopt(&self, client: &Client, number: u64) -> Result<(), ClientError> {
        self.label.as_deref().map(check_label).transpose()?;
        let reuse = if self.reuse.is_empty() {
            Vec::new()
        } else {
            self.reused(&client.bundle_record(&self.bundle)?.0)?
        };
        self.finish(client, number, reuse, true)
    }

    fn finish(
        &self,
        client: &Client,
        number: u64,
        reuse: Vec<(String, u64)>,
        adopt: bool,
    ) -> Result<(), ClientError> {
        let name = &self.bundle;
        let edit = BundleEdit::Commit {
            number,
            reuse,
            adopt,
        };
        client.edit_bundle(name, edit)?;
        let Some(label) = &self.label else {
            return Ok(());
        };
        let why = match client.label_bundle(name, label, Some(number)) {
            Ok(_) => return Ok(()),
            Err(ClientError::Interrupted) => return Err(ClientError::Interrupted),
            Err(error) => format!(
                "version {number} is committed, but `mneme bundle label {name} {label} {number}` \
                 has failed: {error}"
            ),
        };
        Err(Refusal::unavailable(why).into())
    }

    /// Makes a whole version from the tables of a snapshot, as `mneme bundle publish` does. They
    /// keep their names, without a version's prefix. Give `restore` the option `seal`, unless they
    /// are to be trained.
    ///
    /// # Errors
    /// Those of [`Restore::run`] and [`NewBundleVersion::commit`]. The version is then discarded.
    pub fn publish(
        &self,
        client: &Client,
        restore: Restore,
    ) -> Result<PublishedBundle, SnapshotError> {
        self.publish_with(client, restore, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`NewBundleVersion::publish`]. `progress` is called meanwhile, and may stop it.
    ///
    /// # Errors
    /// As [`NewBundleVersion::publish`].
    pub fn publish_with(
        &self,
        client: &Client,
        restore: Restore,
        progress: OnProgress<'_>,
    ) -> Result<PublishedBundle, SnapshotError> {
        let restore = restore.pinned(client)?;
        let under = |prefix| {
            let skipped = self.reuse.iter().map(|table| split_reused(table).0.into());
            restore.clone().into_bundle(prefix, skipped.collect())
        };
        if let Some(open) = self.replaceable(client) {
            let tables = tables_of(client, &client.bundle_name(&self.bundle)?, open)?;
            let plan = under(format!("{}.{}", self.bundle, open.saturating_add(1)));
            let plan = plan.instead_of(tables.into_values().collect());
            // The grant on the version's tables comes only when the version is begun.
            if let Err(error) = plan.run_with(client, progress)
                && !matches!(error.refusal(), Some(Refusal::NotPermitted { .. }))
            {
                return Err(error);
            }
        }
        let new = self.begin(client)?;
        let restored = under(new.prefix()).run_with(client, progress)?;
        self.commit(client, new.number)?;
        Ok(PublishedBundle {
            bundle: self.bundle.clone(),
            number: new.keep(),
            restored,
        })
    }

    /// The open version, if the options may discard it. A restore that is sure to fail must not
    /// discard it.
    fn replaceable(&self, client: &Client) -> Option<u64> {
        let replaces = self.replace_open || self.replace_open_after.is_some();
        let (record, _) = replaces.then(|| client.bundle_record(&self.bundle))?.ok()?;
        record.open.map(|open| open.number)
    }

    /// Each reused table with the version that has it.
    fn reused(&self, record: &BundleRecord) -> Result<Vec<(String, u64)>, Refusal> {
        let resolve = |table: &String| {
            let (short, selector) = split_reused(table);
            let (number, version) = record.resolve(&selector.parse()?)?;
            if !version.tables.contains_key(short) {
                let why = format!("version {number} has no table '{short}' to reuse");
                return Err(record.name.refused(why));
            }
            Ok((short.to_owned(), number))
        };
        self.reuse.iter().map(resolve).collect()
    }
}

fn split_reused(table: &str) -> (&str, &str) {
    table.split_once('@').unwrap_or((table, LIVE))
}

impl OpenBundleVersion<'_> {
    /// The version's number.
    #[must_use]
    pub const fn number(&self) -> u64 {
        self.number
    }

    /// `BUNDLE.NUMBER`. The names of the version's tables are this, a dot and their short names.
    #[must_use]
    pub fn prefix(&self) -> String {
        format!("{}.{}", self.options.bundle, self.number)
    }

    /// Commits the version, and returns its number.
    ///
    /// # Errors
    /// As [`NewBundleVersion::commit`]. The version is then discarded, unless it has mutable
    /// tables.
    pub fn commit(mut self) -> Result<u64, ClientError> {
        let committed = self.options.commit(self.client, self.number);
        self.is_kept = committed.is_ok() || self.may_have_mutable_tables();
        committed.map(|()| self.number)
    }

    /// Leaves the version open, for [`NewBundleVersion::commit`]. Returns its number.
    #[must_use]
    pub fn keep(mut self) -> u64 {
        self.is_kept = true;
        self.number
    }

    fn may_have_mutable_tables(&self) -> bool {
        let name = self.client.bundle_name(&self.options.bundle);
        let tables = name.and_then(|name| tables_of(self.client, &name, self.number));
        !tables.is_ok_and(|tables| !tables.values().any(is_mutable))
    }
}

impl Drop for OpenBundleVersion<'_> {
    fn drop(&mut self) {
        if !self.is_kept {
            // If this fails, `mneme status` shows the open version.
            let number = self.number;
            let discard = BundleEdit::Discard { number };
            let _ = self.client.edit_bundle(&self.options.bundle, discard);
        }
    }
}

/// Whether a table takes pushes, or did until it was lost.
fn is_mutable(table: &TableSummary) -> bool {
    table.generation.0 == 0 && table.state != TableState::Loading
}

/// The tables with the prefix of a version, by their short names.
fn tables_of(
    client: &Client,
    bundle: &BundleName,
    number: u64,
) -> Result<BTreeMap<String, TableSummary>, ClientError> {
    let own = client.list_tables()?.into_iter().filter_map(|table| {
        let (name, of, short) = BundleName::of_table(&table.spec.tenant, &table.spec.name)?;
        let short = (name == *bundle && of == number).then(|| short.to_owned())?;
        Some((short, table))
    });
    Ok(own.collect())
}

/// Returns the signs that a version is broken, alone or compared with `live`, each with its remedy.
/// The version may lack the `excused` tables.
fn faults_of(
    client: &Client,
    record: &BundleRecord,
    number: u64,
    excused: &[&String],
) -> Result<Vec<(String, String)>, ClientError> {
    let force = || "give --force if that is intended".to_owned();
    let mut faults = Vec::new();
    let own = tables_of(client, &record.name, number)?;
    for (short, table) in &own {
        let map = client.table_by_id(table.table)?.map();
        let note = map.options.version_notes.get(&map.generation);
        if let rows @ 1.. = note.map_or(0, |note| note.non_finite_rows) {
            let fault = format!("has NaN or infinity in {} of '{short}'", of(rows, "row"));
            faults.push((fault, force()));
        }
    }
    let live = record.resolve(&Selector::Label(LIVE.into()));
    let Some((_, live)) = live.ok().filter(|_| !own.is_empty()) else {
        return Ok(faults);
    };
    let listed = client.list_tables()?;
    for (short, old) in &live.tables {
        let new = match own.get(short) {
            None if excused.contains(&short) => continue,
            Some(_) if short == WEIGHTS => continue,
            Some(new) => new,
            None => {
                let remedy =
                    format!("share it by --reuse, or give --without='{short}' if that is intended");
                faults.push((format!("lacks the table '{short}' of live"), remedy));
                continue;
            }
        };
        let rows = match new.spec.kind {
            // The catalogue's row count of such a table is up to one heartbeat old.
            TableKind::Hashed if new.state == TableState::Mutable => {
                let report = client.table_by_id(new.table)?.describe()?;
                report.check_counted().map(|()| report.rows)?
            }
            _ if new.state == TableState::Loading => continue,
            _ => rows_of(&new.spec.kind, new.rows),
        };
        let old = listed.iter().find(|table| table.table == old.id);
        let before = old.map_or(0, |old| rows_of(&old.spec.kind, old.rows));
        if rows < before.div_ceil(2) {
            let (rows, before) = (of(rows, "row"), count(before));
            let fault = format!("has {rows} in '{short}', and live has {before}");
            faults.push((fault, force()));
        }
    }
    Ok(faults)
}
