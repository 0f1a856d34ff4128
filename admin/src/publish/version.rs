//! The steps that every publish shares: create the table if need be, check its room, load, publish.

use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{CreateOptions, check_version_rows};
use mneme_proto::schema::TableSpec;

use super::Published;
use crate::bulk::{self, Load, LoadEnd};
use crate::capacity::{self, Incoming};
use crate::import::not_begun;
use crate::progress::OnProgress;
use crate::{ImportError, Quantized};

/// The rows of a new version.
pub(super) trait VersionRows {
    fn rows(&self) -> u64;

    /// Counts the rows of each shard of the table `to`. `reads_all` also checks each row.
    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, ImportError>;

    /// Puts all rows into the load. It is published if this succeeds.
    fn fill(
        &mut self,
        table: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<Option<Quantized>, ImportError>;
}

/// Where a new version goes.
pub(super) struct NewVersion {
    pub(super) existing: Option<Table>,
    /// The table that is created if none exists. Its name is the one that the caller gave.
    pub(super) spec: TableSpec,
    pub(super) options: CreateOptions,
    pub(super) replace_previous: bool,
    pub(super) min_rows: u64,
    pub(super) end: LoadEnd,
    pub(super) deadline: Option<Duration>,
}

impl NewVersion {
    /// Publishes the rows. A table that is created for them is dropped if that fails.
    pub(super) fn publish(
        &self,
        client: &Client,
        source: &mut dyn VersionRows,
        progress: OnProgress<'_>,
    ) -> Result<Published, ImportError> {
        let name = &self.spec.name;
        let rows = source.rows();
        let before = self.existing.as_ref().map_or(0, Table::published_rows);
        let shrinks = check_version_rows(name, rows, before, self.min_rows)?;
        let options = self.options.to_load(true).expected_rows(Some(rows));
        let table = match &self.existing {
            Some(table) => table.clone(),
            None => client.create_table_with(self.spec.clone(), options)?,
        };
        let loaded = self.load(client, source, &table, progress);
        let created = self.existing.is_none();
        if loaded.is_err() && created {
            bulk::drop_if_unpublished(client, name, &table);
        }
        let (generation, quantized) = loaded?;
        Ok(Published {
            table: name.clone(),
            generation,
            rows,
            bytes: rows * u64::from(table.spec().row_bytes()),
            created,
            quantized,
            warnings: shrinks.into_iter().collect(),
            ..Published::default()
        })
    }

    fn load(
        &self,
        client: &Client,
        source: &mut dyn VersionRows,
        table: &Table,
        progress: OnProgress<'_>,
    ) -> Result<(u64, Option<Quantized>), ImportError> {
        // A bad row must not cost the previous version.
        let reads_all = self.replace_previous && table.versions()?.previous.is_some();
        let incoming = source.incoming(&table.spec(), reads_all, progress)?;
        capacity::ensure_version_fits(client, table, &incoming, self.replace_previous)?;
        let load = Load::begin(table, incoming.rows, &incoming.counts, self.deadline)
            .map_err(|error| not_begun(error, &self.spec.name))?;
        let mut quantized = None;
        let fill = |load: &mut Load| {
            source
                .fill(table, load, progress)
                .map(|errors| quantized = errors)
        };
        Ok((load.run(self.end, fill)?.0, quantized))
    }
}
