//! Imports: the rows of a file into a table.
//!
//! [`Import::check`] finds every fault of the file before a row is sent. If storing then fails, a
//! sealed version stays unpublished, and a table that was created for the import is dropped.

mod delta;
mod finite;
mod options;
mod redis;
mod report;
mod source;
mod store;
mod target;

use std::ops::ControlFlow;

use mneme_client::blocking::{Client, Table};
use mneme_client::{TableOptions, check_version_rows};
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;

pub use options::Import;
pub use report::{Imported, PreviewRow};
pub use source::elements;
pub(crate) use store::not_begun;
pub use target::find;

use crate::bulk::RowSource;
use crate::progress::OnProgress;
use crate::s3::LocalCopy;
use crate::text::in_full;
use crate::{ImportError, Progress, Removals, bulk};
use delta::Delta;
use source::FileRows;

/// An import whose file has been checked. Nothing is stored yet.
#[must_use]
pub struct CheckedImport<'a> {
    /// The options, with the paths of local copies in place of S3 URLs.
    import: Import,
    copies: Vec<LocalCopy>,
    client: &'a Client,
    /// The Redis keys that were skipped during the download.
    skipped: redis::Skipped,
    /// Whether the import must set the table's option `padded`, because it stores padded rows.
    records_padding: bool,
    existing: Option<TableSummary>,
    contents: Contents,
}

/// What the file holds.
enum Contents {
    Rows(Box<FileRows>),
    Delta(Box<Delta>),
}

impl Contents {
    fn open(import: &Import, existing: Option<&TableSummary>) -> Result<Self, ImportError> {
        if let Some(table) = existing.filter(|_| import.delta) {
            return Ok(Self::Delta(Delta::open(import, table)?.into()));
        }
        delta::refuse_as_rows(&import.file)?;
        let source = FileRows::open(import, existing.map(|table| &table.spec))?;
        // The parts of a folder may be deltas too.
        let mut parts = source.file.selection().files.iter();
        parts.try_for_each(|part| delta::refuse_as_rows(part))?;
        Ok(Self::Rows(source.into()))
    }
}

/// Makes an error name S3 URLs instead of their local copies.
fn explain(copies: &[LocalCopy], error: ImportError) -> ImportError {
    copies.iter().fold(error, |error, copy| copy.explain(error))
}

impl Import {
    /// Checks the file and stores its rows.
    ///
    /// # Errors
    /// As [`Import::check`] and [`CheckedImport::store`].
    pub fn run(&self, client: &Client) -> Result<Imported, ImportError> {
        self.check(client)?
            .store(&mut |_| ControlFlow::Continue(()))
    }

    /// Reads the whole file and checks it against the table. Changes nothing.
    ///
    /// # Errors
    /// [`ImportError`] if the options, the file or its keys do not fit the table.
    pub fn check<'a>(&'a self, client: &'a Client) -> Result<CheckedImport<'a>, ImportError> {
        self.validate()?;
        self.validate_redis()?;
        let existing = target::existing(self, client)?;
        let mut import = self.clone();
        let mut copies = Vec::new();
        let mut records_padding = false;
        if let Some(found) = &existing {
            let table = client.table_by_id(found.table)?;
            // Refuse a table whose restore is unfinished: its rows could not be pulled.
            table.check_restored()?;
            let is_padded = table.map().options.padded;
            records_padding = self.redis.is_padded && !is_padded && !self.dry_run;
            import.redis.is_padded |= is_padded && self.redis_url().is_some();
        }
        let file = self.redis_url().is_none().then_some(&mut import.file);
        for path in file.into_iter().chain(&mut import.keys) {
            if let Some(copy) = LocalCopy::of(path)? {
                path.clone_from(&copy.path);
                copies.push(copy);
            }
        }
        let mut skipped = redis::Skipped::default();
        let spec = existing.as_ref().map(|table| self.source_spec(&table.spec));
        if let Some((copy, keys)) = import.copy_from_redis(spec.as_ref())? {
            import.file = copy.path.clone();
            import.dtype = None;
            skipped = keys;
            copies.push(copy);
        }
        let contents = Contents::open(&import, existing.as_ref());
        Ok(CheckedImport {
            contents: contents.map_err(|error| explain(&copies, error))?,
            import,
            copies,
            skipped,
            records_padding,
            client,
            existing,
        })
    }
}

impl CheckedImport<'_> {
    /// Stores the rows, unless it is a dry run. `progress` is called before each chunk and may stop
    /// the import.
    ///
    /// # Errors
    /// [`ImportError::Refused`] if the rows do not fit; nothing has changed then. After
    /// [`ImportError::Client`] or [`ImportError::Interrupted`], a mutable table that existed before
    /// may hold some of the rows.
    pub fn store(
        self,
        progress: &mut dyn FnMut(Progress) -> ControlFlow<()>,
    ) -> Result<Imported, ImportError> {
        let import = &self.import;
        let client = self.client;
        let stored = match self.contents {
            Contents::Rows(source) => import.store_rows(client, self.existing, *source, progress),
            Contents::Delta(delta) => delta.apply(import, client, progress),
        };
        let mut report = stored.map_err(|error| explain(&self.copies, error))?;
        report.name_for(client);
        if self.records_padding {
            let padded = [(TableOptions::PADDED.into(), true.to_string())];
            let failed = client.set_table(&import.name, &padded).err();
            let warning = |error| format!("every gateway needs --padded for this table: {error}");
            report.warnings.extend(failed.map(warning));
        }
        report.skipped_rows += self.skipped.bad;
        report.first_skipped = report.first_skipped.take().or(self.skipped.first_bad);
        if self.skipped.others > 0 {
            let keys = crate::text::of(self.skipped.others, "key");
            report.warnings.push(format!(
                "left out {keys} that held no string or vanished meanwhile"
            ));
        }
        for copy in &self.copies {
            for file in report.files.iter_mut().chain(&mut report.left_out_files) {
                *file = copy.in_words(&file.to_string_lossy()).into();
            }
        }
        Ok(report)
    }
}

impl Import {
    fn store_rows(
        &self,
        client: &Client,
        existing: Option<TableSummary>,
        mut source: FileRows,
        progress: OnProgress<'_>,
    ) -> Result<Imported, ImportError> {
        target::fits(self, client, existing.as_ref(), &source)?;
        let mut report = Imported::of(self, &source);
        report.replicas = self.replicas.unwrap_or(0);
        if self.seal {
            let before = existing
                .iter()
                .find(|table| table.generation.0 != 0)
                .map_or(0, |table| table.rows);
            report.warnings.extend(check_version_rows(
                &self.name,
                source.total_rows(),
                before,
                self.min_rows,
            )?);
        }
        if self.dry_run {
            report.first_rows = report::preview(&mut source)?;
            bulk::copy(&mut source, &mut |_| Ok(()), progress)?;
            report.note_values(&source);
            report
                .warnings
                .extend(existing.and_then(|table| sealing_warning(self, &table)));
            return Ok(report);
        }
        if let Some(found) = &existing {
            target::check_replacement(self, client, found, &mut source, progress)?;
        }
        let table = target::open(self, client, existing.as_ref(), &source)?;
        let replaces = self.seal && !self.no_publish;
        let replaced = replaces
            .then(|| mutable_rows(&table, existing.as_ref()))
            .flatten();
        let removals = Removals::before_load(&table);
        let stored = target::fits_nodes(self, client, &source, &table)
            .map_err(|error| error.about(self.file.display()))
            .and_then(|rows_per_shard| {
                if let Some(seed) = source.file.selection().row_seed.filter(|_| self.state) {
                    let warning = target::adopt_seed(client, &table, seed)?;
                    report.row_seed = warning.is_none().then(|| seed.to_string());
                    report.warnings.extend(warning);
                }
                self.send(&mut source, &table, &rows_per_shard, progress)
            });
        if stored.is_err() && self.create {
            bulk::drop_if_unpublished(client, &self.name, &table);
        }
        // A cluster of release 0.2.0 does not keep the replaced table.
        if let Some((rows, is_whole)) = replaced.filter(|_| table.map().options.replaced.is_some())
        {
            report.replaced_rows = Some(rows);
            report.replaced_incomplete = !is_whole;
        }
        report.generation = stored.map_err(|error| match self.replace {
            true => error.about(format!(
                "table '{}' was emptied and is incomplete, import again",
                in_full(client, &self.name)
            )),
            false => error,
        })?;
        report.note_values(&source);
        if !self.seal {
            report.warnings.extend(removals.warnings(&table));
        }
        Ok(report)
    }
}

/// The warning of a dry run whose sealed version would replace a mutable table.
fn sealing_warning(import: &Import, table: &TableSummary) -> Option<String> {
    let is_mutable =
        table.generation.0 == 0 && matches!(table.state, TableState::Mutable | TableState::Lost);
    (import.seal && is_mutable).then(|| {
        format!(
            "table '{}' is mutable: publishing this version replaces its rows and ends its pushes",
            table.spec.full_name()
        )
    })
}

/// Counts the rows of the mutable table that a sealed version will replace. The flag is true if no
/// shard is missing for a rollback. Returns `None` if the table is not mutable, or whole but empty.
fn mutable_rows(table: &Table, listed: Option<&TableSummary>) -> Option<(u64, bool)> {
    let map = table.map();
    if map.generation.0 != 0 || !matches!(map.state, TableState::Mutable | TableState::Lost) {
        return None;
    }
    let is_whole = map.state == TableState::Mutable && map.nodes.iter().all(|node| !node.dead);
    // Prefer the nodes' count. The catalogue's is up to one heartbeat old, so it is a fallback.
    let report = table.describe().ok().filter(|r| r.uncounted.is_empty());
    let rows = report.map_or(listed?.rows, |report| report.rows);
    (rows > 0 || !is_whole).then_some((rows, is_whole))
}
