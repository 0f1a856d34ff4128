//! Imports: the rows of a file into a table.
//!
//! [`Import::check`] finds every fault of the file before a row is sent. If storing then fails, a
//! sealed version stays unpublished, and a table that was created for the import is dropped. A
//! mutable table that it creates or empties has the option `restoring` until it has all rows. If
//! that fails, an emptied table gets its earlier rows back.

mod delta;
mod options;
mod redis;
mod replaced;
mod report;
mod source;
mod target;

use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::sync::mpsc::{self, RecvTimeoutError};

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, Refusal, TableOptions};
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;
use mneme_proto::schema::RowSchema;

pub use crate::bulk::elements;
pub use options::Import;
pub use report::{Imported, PreviewRow};
pub use target::find;

use crate::bulk::{Batch, ConvertedRows, Converter, ForeignSteps, RowSource};
use crate::keyed::{MISREAD, padded_ids_warning, served_rows};
use crate::limits::INTERRUPT_POLL_INTERVAL;
use crate::progress::{self, OnProgress};
use crate::s3::LocalCopy;
use crate::text::in_full;
use crate::version::{self, Began, Changes, MergedRows, NewVersion, Target, VersionRows};
use crate::{AdminError, Progress, Removals, bulk};
use delta::Delta;
use replaced::Replaced;
use source::FileRows;

/// An import whose file has been checked. Nothing is stored yet.
#[must_use]
pub struct CheckedImport<'a> {
    client: &'a Client,
    read: Read,
    /// Whether the import must set the table's option `padded`, because it stores padded rows.
    records_padding: bool,
    /// Whether a merge was asked for, and the table has no version.
    lacks_base: bool,
}

/// A file that has been read to its end.
struct Read {
    /// The options, with the paths of local copies in place of S3 URLs.
    import: Import,
    copies: Vec<LocalCopy>,
    /// The Redis keys that were skipped during the download.
    skipped: redis::Skipped,
    existing: Option<Existing>,
    contents: Contents,
}

/// The table as it was before the file was read.
struct Existing {
    listed: TableSummary,
    table: Table,
    options: TableOptions,
}

impl Existing {
    const fn began(&self) -> Began {
        Began {
            version: self.listed.generation,
            erased_ms: self.options.erased_ms,
        }
    }
}

/// What the file holds.
enum Contents {
    Rows(Box<FileRows>),
    Delta(Box<Delta>),
}

impl Contents {
    fn open(import: &Import, existing: Option<&Existing>) -> Result<Self, AdminError> {
        if let Some(table) = existing.filter(|_| import.delta) {
            return Ok(Self::Delta(Delta::open(import, &table.listed)?.into()));
        }
        delta::refuse_as_rows(&import.file)?;
        let source = FileRows::open(import, existing)?;
        // The parts of a folder may be deltas too.
        let mut parts = source.file.selection().files.iter();
        parts.try_for_each(|part| delta::refuse_as_rows(part))?;
        Ok(Self::Rows(source.into()))
    }
}

/// Makes an error name S3 URLs instead of their local copies.
fn explain(copies: &[LocalCopy], error: AdminError) -> AdminError {
    copies.iter().fold(error, |error, copy| copy.explain(error))
}

impl Import {
    /// Checks the file and stores its rows.
    ///
    /// # Errors
    /// As [`Import::check`] and [`CheckedImport::store`].
    pub fn run(&self, client: &Client) -> Result<Imported, AdminError> {
        self.check(client)?
            .store(&mut |_| ControlFlow::Continue(()))
    }

    /// Reads the whole file and checks it against the table. Changes nothing.
    ///
    /// # Errors
    /// [`AdminError`] if the options, the file or its keys do not fit the table.
    pub fn check<'a>(&'a self, client: &'a Client) -> Result<CheckedImport<'a>, AdminError> {
        self.check_by(client, Self::read)
    }

    /// As [`Import::check`]. `progress` is called meanwhile, and may end the wait. The file is read
    /// by another thread, which then goes on alone and discards it.
    ///
    /// # Errors
    /// As [`Import::check`]; [`AdminError::Interrupted`].
    #[doc(hidden)]
    pub fn check_with<'a>(
        &self,
        client: &'a Client,
        progress: OnProgress<'_>,
    ) -> Result<CheckedImport<'a>, AdminError> {
        self.check_by(client, |import, existing| {
            let (running, ended) = mpsc::channel::<()>();
            let reader = std::thread::spawn(move || {
                let _running = running;
                import.read(existing)
            });
            while ended.recv_timeout(INTERRUPT_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                progress::report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
            }
            reader.join().unwrap_or_else(|panic| resume_unwind(panic))
        })
    }

    fn check_by<'a>(
        &self,
        client: &'a Client,
        read: impl FnOnce(Self, Option<Existing>) -> Result<Read, AdminError>,
    ) -> Result<CheckedImport<'a>, AdminError> {
        self.validate()?;
        self.validate_redis()?;
        let mut import = self.clone();
        let mut records_padding = false;
        let mut existing = None;
        if let Some(listed) = target::existing(self, client)? {
            let table = client.table_by_id(listed.table)?;
            if !target::empties(self, &listed) {
                // The rows of an incomplete table could not be pulled.
                target::check_complete(self, &table)?;
            }
            let map = table.map();
            if self.merge {
                version::check_mergeable(&map, &self.delete_keys)?;
                version::check_nothing_staged(&table, self.version.no_publish)?;
                let deleted = std::mem::take(&mut import.delete_keys).into_type(map.spec.key_type);
                import.delete_keys =
                    deleted.map_err(|why| AdminError::Mismatch(format!("--delete-keys: {why}")))?;
                import.check_deleted_ids(&table)?;
            }
            let options = map.options;
            records_padding = self.redis.padded && !options.padded && !self.dry_run;
            import.redis.padded |= options.padded && self.redis_url().is_some();
            existing = Some(Existing {
                listed,
                table,
                options,
            });
        }
        let has_version = |own: &Existing| own.listed.generation.0 != 0;
        let lacks_base = self.merge && !existing.as_ref().is_some_and(has_version);
        if lacks_base {
            // The first version has nothing to merge into, unless another comes first.
            import.merge = false;
            import.version.if_version.get_or_insert(0);
        }
        Ok(CheckedImport {
            read: read(import, existing)?,
            records_padding,
            lacks_base,
            client,
        })
    }

    /// Downloads and reads the file. It does not call the cluster.
    fn read(mut self, existing: Option<Existing>) -> Result<Read, AdminError> {
        let mut copies = Vec::new();
        let file = self.redis_url().is_none().then_some(&mut self.file);
        for path in file.into_iter().chain(&mut self.keys) {
            if let Some(copy) = LocalCopy::of(path)? {
                path.clone_from(&copy.path);
                copies.push(copy);
            }
        }
        let mut skipped = redis::Skipped::default();
        let source_spec = |table: &Existing| self.source_spec(&table.listed.spec);
        let spec = existing.as_ref().map(source_spec);
        if let Some((copy, keys)) = self.copy_from_redis(spec.as_ref())? {
            self.file = copy.path.clone();
            self.dtype = None;
            skipped = keys;
            copies.push(copy);
        }
        let contents = Contents::open(&self, existing.as_ref());
        Ok(Read {
            contents: contents.map_err(|error| explain(&copies, error))?,
            import: self,
            copies,
            skipped,
            existing,
        })
    }
}

impl Import {
    /// Refuses a list of ids to delete that would leave the rows which it likely stands for.
    fn check_deleted_ids(&self, table: &Table) -> Result<(), AdminError> {
        let (given, meant) = (&self.delete_keys, self.delete_keys.likely_meant());
        if self.version.force
            || served_rows(table, &meant, None)? == 0
            || served_rows(table, given, None)? == given.numbers.len() as u64
        {
            return Ok(());
        }
        Err(AdminError::Mismatch(format!(
            "--delete-keys: table '{}' {MISREAD}, or give --force to leave those rows",
            self.name
        )))
    }
}

impl CheckedImport<'_> {
    /// Stores the rows, unless it is a dry run. `progress` is called before each chunk and may stop
    /// the import.
    ///
    /// # Errors
    /// [`AdminError::Refused`] if the rows do not fit; nothing has changed then. After
    /// [`AdminError::Client`] or [`AdminError::Interrupted`], a mutable table that existed before
    /// may hold some of the rows. If it was emptied, it has its earlier rows again, or is marked as
    /// incomplete until a rollback brings them back.
    pub fn store(
        self,
        progress: &mut dyn FnMut(Progress) -> ControlFlow<()>,
    ) -> Result<Imported, AdminError> {
        let read = self.read;
        let import = &read.import;
        let client = self.client;
        let existing = read.existing.as_ref();
        let began = existing.map(Existing::began).unwrap_or_default();
        // The loader of versions has its own checks.
        let assigned = existing.filter(|_| !import.seal && !import.dry_run && began.version.0 == 0);
        let known = Vec::from_iter(assigned.map(|own| began.erasure(own.listed.table)));
        version::check_erasures(client, &known)?;
        let stored = match read.contents {
            Contents::Rows(source) => import.store_rows(client, existing, *source, progress),
            Contents::Delta(delta) => delta.apply(import, client, began, progress),
        };
        let mut report = stored.map_err(|error| explain(&read.copies, error))?;
        report.name_for(client);
        if let Err(ClientError::Refused(_)) = version::check_erasures(client, &known) {
            let why = "rows were erased from it during the import, which has stored all its rows \
                       and may have brought those back: erase them again";
            return Err(Refusal::conflict(format!("table '{}'", import.name), why).into());
        }
        report
            .warnings
            .extend(padded_ids_warning(&import.delete_keys));
        if self.lacks_base {
            report.warnings.push(version::no_base_warning(&import.name));
        }
        if self.records_padding {
            let padded = [(TableOptions::PADDED.into(), true.to_string())];
            let failed = client.set_table(&import.name, &padded).err();
            let warning = |error| format!("every gateway needs --padded for this table: {error}");
            report.warnings.extend(failed.map(warning));
        }
        report.skipped_rows += read.skipped.bad;
        report.first_skipped = report.first_skipped.take().or(read.skipped.first_bad);
        if read.skipped.others > 0 {
            let keys = crate::text::of(read.skipped.others, "key");
            report.warnings.push(format!(
                "left out {keys} that held no string or vanished meanwhile"
            ));
        }
        for copy in &read.copies {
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
        existing: Option<&Existing>,
        mut source: FileRows,
        progress: OnProgress<'_>,
    ) -> Result<Imported, AdminError> {
        let listed = existing.map(|own| &own.listed);
        target::fits(self, client, listed, &source)?;
        let mut report = Imported::of(self, &source);
        report.replicas = self.replicas.unwrap_or(0);
        if let Some(definition) = source.definition.as_ref().filter(|_| existing.is_none()) {
            let (mut spec, mut options) = target::new_table(self, client, &source);
            if !definition.apply(&mut spec, &mut options) {
                let line = "the table definition in the file's metadata does not fit its rows and \
                            was ignored";
                report.warnings.push(line.into());
            }
        }
        if self.dry_run {
            report.first_rows = report::preview(&mut source)?;
        }
        if self.seal {
            self.store_version(client, existing, source, &mut report, progress)?;
        } else {
            self.assign_rows(client, existing, source, &mut report, progress)?;
        }
        Ok(report)
    }

    fn store_version(
        &self,
        client: &Client,
        existing: Option<&Existing>,
        mut source: FileRows,
        report: &mut Imported,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let target = match existing {
            Some(own) => Target::Existing(own.table.clone(), own.began()),
            None => Target::New(target::new_table(self, client, &source).into()),
        };
        let mut version = NewVersion::new(client, &self.name, target, &self.version);
        version.file = Some(self.file.display().to_string());
        version.meaning = source.meaning(self, existing)?;
        let schema = source.schema.clone();
        let converter = Converter::between(&source.file_schema(), &schema, self.file.display());
        let mut rows = ConvertedRows::new(&mut source, converter);
        let published = match existing.filter(|_| self.merge) {
            Some(own) => {
                let changes = Changes {
                    base: own.listed.generation,
                    rows,
                    deleted: &self.delete_keys,
                    dense_rows: None,
                    deadline: self.version.deadline(),
                };
                let mut rows = MergedRows::plan(client, &own.table, changes, progress)?;
                if self.dry_run {
                    version.check_merge(&own.table, &rows)?
                } else {
                    version.publish(&mut rows, progress)?
                }
            }
            None if self.dry_run => {
                let mut checked = version.check(rows.rows(), None)?;
                let shape = (&schema, schema.row_bytes() as usize);
                let non_finite = count_non_finite(&mut rows, shape, |_| Ok(()), progress)?;
                let non_finite = version.check_values(checked.rows, non_finite)?;
                let sealing = existing.and_then(|own| sealing_warning(&own.listed));
                checked
                    .warnings
                    .extend(non_finite.into_iter().chain(sealing));
                checked.quantized = rows.converter.as_ref().and_then(Converter::report);
                checked.replaced_rows = None;
                checked.replaced_incomplete = false;
                checked
            }
            None => version.publish(&mut rows, progress)?,
        };
        report.add(published);
        Ok(())
    }

    fn assign_rows(
        &self,
        client: &Client,
        existing: Option<&Existing>,
        mut source: FileRows,
        report: &mut Imported,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let listed = existing.map(|own| &own.listed);
        let meaning = source.meaning(self, existing)?;
        if let Some(own) = existing {
            report.warnings.extend(meaning.check(&own.table.map())?);
        }
        let replaced = existing.filter(|_| self.replace);
        let replaced = replaced.map(|own| Replaced::check(self, client, &own.table, source.rows()));
        let mut replaced = replaced.transpose()?;
        let schema = source.schema.clone();
        let shape = (&schema, source.file.row_bytes());
        let catches_up = source.file.selection().catches_up;
        let foreign = listed.filter(|_| self.state);
        let foreign = foreign.and_then(|found| ForeignSteps::of(&found.spec, catches_up));
        (report.warnings).extend(foreign.as_ref().map(|steps| steps.warning.clone()));
        if self.dry_run {
            let non_finite = count_non_finite(&mut source, shape, |_| Ok(()), progress)?;
            if let Some(replaced) = &mut replaced {
                replaced.check_values(self, source.rows(), non_finite)?;
                report.warnings.append(&mut replaced.warnings);
            } else {
                report
                    .warnings
                    .extend(version::non_finite_warning(non_finite));
            }
            return Ok(());
        }
        if let Some(found) = listed {
            let replaced = replaced.as_mut();
            target::check_replacement(self, client, found, &mut source, replaced, progress)?;
        }
        let name = in_full(client, &self.name);
        let is_marked = listed.is_none_or(|found| target::empties(self, found));
        let kept = replaced.as_ref().filter(|own| own.is_kept());
        let (mark, table) = match (target::open(self, client, listed, &source, kept), kept) {
            (Err(error), Some(kept)) => return Err(kept.undo(client, &name, error)),
            (Err(AdminError::Client { cause, .. }), _)
                if is_marked
                    && (cause.is_deadline() || matches!(*cause, ClientError::Interrupted)) =>
            {
                let outcome = format!("table '{name}' may be empty and incomplete, import again");
                return Err(AdminError::from(*cause).about(outcome));
            }
            (opened, _) => opened?,
        };
        let removals = Removals::before_load(&table);
        let stored = target::fits_nodes(self, client, &source, &table)
            .map_err(|error| error.about(self.file.display()))
            .and_then(|()| {
                // Record this first: after an interrupt, the next run would find a table that
                // already has rows.
                report.warnings.extend(meaning.record(client, &table));
                if let Some(seed) = source.file.selection().row_seed.filter(|_| self.state) {
                    let warning = target::adopt_seed(client, &table, seed)?;
                    report.row_seed = warning.is_none().then(|| seed.to_string());
                    report.warnings.extend(warning);
                }
                let settings = bulk::push_settings(self.state, Some(self.version.deadline()));
                let assign = bulk::assign_to(&table, settings);
                let assign = |batch: &Batch<'_>| {
                    mark.check(&table)?;
                    if let Some(own) = existing {
                        let now = table.map();
                        let known = own.began().erasure(now.table);
                        known.check(&now.spec, &now.options)?;
                    }
                    match &foreign {
                        Some(steps) => assign(&steps.cleared(batch)),
                        None => assign(batch),
                    }
                };
                let non_finite = count_non_finite(&mut source, shape, assign, progress)?;
                if is_marked {
                    mark.clear(client, &self.name, &table, Vec::new())?;
                } else {
                    mark.check_now(client, &table)?;
                }
                Ok(non_finite)
            });
        let is_put_back = stored.is_err() && mark.put_back(client, &self.name);
        if stored.is_err() && !is_put_back && mark.is_lost(client, &self.name) {
            return Err(Refusal::taken_over(&table.spec()).into());
        } else if stored.is_err() && self.create {
            bulk::drop_if_unpublished(client, &self.name, &table, mark);
        }
        // Whoever clears the mark also deletes the kept rows.
        if let Some(kept) = kept.filter(|_| !is_put_back)
            && let Err(error) = stored
        {
            return Err(kept.undo(client, &name, error));
        }
        match stored {
            Err(error) if self.replace => {
                let outcome = format!("table '{name}' was emptied and is incomplete, import again");
                return Err(error.about(outcome));
            }
            // A refusal has a remedy of its own.
            Err(error) if error.refusal().is_none() => {
                let outcome = format!("not all rows were stored in table '{name}', import again");
                return Err(error.about(outcome));
            }
            stored => match (stored?, replaced) {
                (_, Some(replaced)) => report.warnings.extend(replaced.warnings),
                (rows, None) => report.warnings.extend(version::non_finite_warning(rows)),
            },
        }
        report.warnings.extend(removals.warnings(&table));
        Ok(())
    }
}

/// Passes all records of `stride` bytes to `sink`, and counts the rows with a NaN or an infinity.
fn count_non_finite(
    source: &mut dyn RowSource<AdminError>,
    (schema, stride): (&RowSchema, usize),
    sink: impl Fn(&Batch<'_>) -> Result<(), AdminError>,
    progress: OnProgress<'_>,
) -> Result<u64, AdminError> {
    let mut rows = 0;
    let mut count = |batch: &Batch<'_>| {
        rows += schema.non_finite_rows(&batch.rows, stride);
        sink(batch)
    };
    bulk::copy(source, &mut count, progress)?;
    Ok(rows)
}

/// The warning of a dry run whose sealed version would replace a mutable table.
fn sealing_warning(table: &TableSummary) -> Option<String> {
    let is_mutable =
        table.generation.0 == 0 && matches!(table.state, TableState::Mutable | TableState::Lost);
    is_mutable.then(|| {
        format!(
            "table '{}' is mutable: publishing this version replaces its rows and ends its pushes",
            table.spec.full_name()
        )
    })
}
