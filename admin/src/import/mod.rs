//! Imports: the rows of a file into a table.
//!
//! [`Import::check`] finds every fault of the file before a row is sent. If storing then fails, a
//! sealed version stays unpublished, and a table that was created for the import is dropped.

mod options;
mod report;
mod source;
mod store;
mod target;

use std::ops::ControlFlow;

use mneme_client::blocking::Client;
use mneme_proto::control::TableSummary;
use mneme_proto::map::TableState;

pub use options::Import;
pub use report::Imported;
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
    /// Stores the rows. `progress` is called before each chunk and may stop the import.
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
        let table = target::open(import, client, existing.as_ref(), &source)?;
        let replaces = import.seal && !import.no_publish && table.state() == TableState::Mutable;
        // The catalogue's count is as old as a heartbeat, so it only serves if a node is silent.
        let counted = || match table.describe() {
            Ok(report) => report.rows,
            Err(_) => existing.as_ref().map_or(0, |table| table.rows),
        };
        let replaced_rows = replaces.then(counted).filter(|rows| *rows > 0);
        let stored = target::fits_nodes(import, client, &source, &table)
            .map_err(|error| error.about(import.file.display()))
            .and_then(|()| store::store(import, &mut source, &table, progress));
        if stored.is_err() && import.create {
            // The import's own error matters more than a failure of this cleanup.
            let _ = client.drop_table(&import.name);
        }
        let state = match (import.seal, import.no_publish) {
            (true, true) => "waiting",
            (true, false) => "sealed",
            (false, _) => "mutable",
        };
        let (rows, row_bytes) = (source.rows(), source.file.row_bytes() as u64);
        Ok(Imported {
            // A cluster of release 0.2.0 keeps nothing.
            replaced_rows: replaced_rows.filter(|_| table.map().options.replaced.is_some()),
            key_column: source.file.key_column().map(str::to_owned),
            left_out: source.left_out(),
            ..Imported::new(&import.name, rows, rows * row_bytes, state, stored?)
        })
    }
}
