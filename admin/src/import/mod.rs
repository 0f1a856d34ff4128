//! Imports: the rows of a file into a table.
//!
//! [`Import::check`] finds every fault of the file before a row is sent. If storing then fails, a
//! sealed version stays unpublished, and a table that was created for the import is dropped.

mod finite;
mod options;
mod report;
mod source;
mod store;
mod target;

use std::ops::ControlFlow;

use mneme_client::blocking::{Client, Table};
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;

pub use options::Import;
pub use report::{Imported, PreviewRow};
pub use source::elements;
pub use target::find;

use crate::{ImportError, Progress};
use source::Source;

/// An import whose file has been checked. Nothing is stored yet.
#[must_use]
pub struct CheckedImport<'a> {
    import: &'a Import,
    client: &'a Client,
    existing: Option<TableSummary>,
    source: Source,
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
        let existing = target::existing(self, client)?;
        let source = Source::open(self, existing.as_ref().map(|table| &table.spec))?;
        Ok(CheckedImport {
            import: self,
            client,
            existing,
            source,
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
        let Self {
            import,
            client,
            existing,
            mut source,
        } = self;
        target::fits(import, client, existing.as_ref(), &source)?;
        let mut report = Imported::of(import, &source);
        report.replicas = import.replicas.unwrap_or(0);
        if import.dry_run {
            report.first_rows = report::preview(&mut source)?;
            source.stream(progress, |_, _, _| Ok(()))?;
            report.warnings.extend(source.non_finite_warning());
            report
                .warnings
                .extend(existing.and_then(|table| sealing_warning(import, &table)));
            return Ok(report);
        }
        let table = target::open(import, client, existing.as_ref(), &source)?;
        let replaces = import.seal && !import.no_publish;
        let replaced = replaces
            .then(|| mutable_rows(&table, existing.as_ref()))
            .flatten();
        let stored = target::fits_nodes(import, client, &source, &table)
            .map_err(|error| error.about(import.file.display()))
            .and_then(|()| {
                if let Some(seed) = source.file.selection().row_seed.filter(|_| import.state) {
                    let warning = target::adopt_seed(client, &table, seed)?;
                    report.row_seed = warning.is_none().then(|| seed.to_string());
                    report.warnings.extend(warning);
                }
                store::store(import, &mut source, &table, progress)
            });
        if stored.is_err() && import.create {
            // The import's own error matters more than a failure of this cleanup.
            let _ = client.drop_table(&import.name);
        }
        // A cluster of release 0.2.0 does not keep the replaced table.
        if let Some((rows, is_whole)) = replaced.filter(|_| table.map().options.replaced.is_some())
        {
            (report.replaced_rows, report.replaced_incomplete) = (Some(rows), !is_whole);
        }
        report.generation = stored.map_err(|error| match import.replace {
            true => error.about(format!(
                "table '{}' was emptied and is incomplete, import again",
                import.name
            )),
            false => error,
        })?;
        report.warnings.extend(source.non_finite_warning());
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
            import.name
        )
    })
}

/// Returns the rows of a table that a sealed version is about to replace, and whether a rollback
/// will find all its shards. Returns `None` for a table that is not mutable or has no rows.
fn mutable_rows(table: &Table, listed: Option<&TableSummary>) -> Option<(u64, bool)> {
    let map = table.map();
    if map.generation.0 != 0 || !matches!(map.state, TableState::Mutable | TableState::Lost) {
        return None;
    }
    let is_whole = map.state == TableState::Mutable && map.nodes.iter().all(|node| !node.dead);
    // Prefer the nodes' count. The catalogue's is up to one heartbeat old, so it is a fallback.
    let rows = table.describe().map_or(listed?.rows, |report| report.rows);
    (rows > 0 || !is_whole).then_some((rows, is_whole))
}
