//! The sink of a sealed version, and the source for rows that pass through this process.

use std::sync::Arc;

use mneme_client::blocking::{Loader, Table};
use mneme_client::{ClientError, LoadAt, LoadRows};
use mneme_proto::conversion::Errors;
use mneme_proto::publish::RowSums;
use mneme_proto::schema::{TableKind, TableSpec};

use super::{VersionOptions, VersionRows};
use crate::AdminError;
use crate::bulk::{self, Batch, ConvertedRows, Converter, Keys};
use crate::capacity::Incoming;
use crate::progress::OnProgress;

/// A version that is being loaded. Readers see none of it before it is published (I-8).
pub(crate) struct Load {
    pub(crate) loader: Loader,
    spec: Arc<TableSpec>,
    /// Converts the rows of [`Load::put`].
    pub(crate) converter: Option<Converter>,
    /// What was found in the rows. The loader counts the NaN of those that pass through
    /// [`Load::put`], and a source adds the others.
    pub(crate) sums: RowSums,
    /// Whether `sums` has the digest of all rows before their conversion.
    pub(crate) has_source_digest: bool,
    /// The quantization errors of rows that were not converted by `converter`.
    pub(crate) errors: Errors,
}

impl Load {
    /// Begins a load, for which the nodes reserve memory.
    pub(super) fn begin(
        table: &Table,
        incoming: &Incoming,
        options: &VersionOptions,
    ) -> Result<Self, ClientError> {
        let spec = table.spec();
        let deadline = Some(options.deadline());
        let rows = match spec.kind {
            TableKind::Dense { .. } => LoadRows::Dense,
            TableKind::Hashed => LoadRows::PerShard(&incoming.counts),
        };
        Ok(Self {
            loader: match spec.kind {
                _ if options.is_erasure => table.load_to_erase(rows, incoming.rows, deadline)?,
                TableKind::Dense { .. } => table.load_dense(incoming.rows, deadline)?,
                TableKind::Hashed => table.load(rows, deadline)?,
            },
            spec,
            converter: None,
            sums: RowSums::default(),
            has_source_digest: false,
            errors: Errors::default(),
        })
    }

    /// Sets the converter that is applied to all rows of the version.
    pub(crate) fn convert_by(&mut self, converter: Option<Converter>) {
        self.has_source_digest = converter.is_some();
        self.converter = converter;
    }

    /// Sends a batch. Its last frames are still in flight while the source reads the next one.
    pub(crate) fn put(&mut self, batch: &Batch<'_>) -> Result<(), AdminError> {
        let mut rows = batch.rows.clone();
        if let Some(converter) = &mut self.converter {
            let given = rows.chunks_exact(converter.conversion.from.row_bytes() as usize);
            for (entry, row) in batch.keys.entries().zip(given) {
                self.sums.add_source(&self.spec, entry.key, row);
            }
            rows = converter.convert(batch).map_err(AdminError::Mismatch)?.rows;
        }
        Ok(match &batch.keys {
            _ if rows.is_empty() => Ok(()),
            Keys::Range(ids) => self.loader.put_bytes(LoadAt::Row(ids.start), rows),
            Keys::Integers(keys) => self.loader.put_bytes(LoadAt::Keys(keys), rows),
            Keys::Strings(ids) => self.loader.put_strings(ids, &rows),
        }?)
    }

    pub(super) fn count_non_finite(&mut self, rows: &[u8]) {
        let stride = self.spec.row_bytes() as usize;
        self.sums.non_finite_rows += self.spec.schema.non_finite_rows(rows, stride);
    }

    /// The errors of all rows that were quantized for this version.
    pub(super) fn all_errors(&self) -> Errors {
        let own = self.converter.as_ref();
        own.map_or(self.errors, |converter| converter.conversion.errors)
    }
}

impl VersionRows for ConvertedRows<'_, AdminError> {
    fn rows(&self) -> u64 {
        self.source.total_rows()
    }

    fn non_finite_rows(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<u64, AdminError> {
        if !reads_all {
            return Ok(0);
        }
        bulk::check_readable(self, (&to.schema, to.row_bytes() as usize), progress)
    }

    fn incoming(
        &mut self,
        to: &TableSpec,
        _: bool,
        _: OnProgress<'_>,
    ) -> Result<Incoming, AdminError> {
        Ok(Incoming::of(to, self.rows(), self.source.keys())?)
    }

    fn fill(
        &mut self,
        _: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        if let Some(converter) = &mut self.converter {
            converter.conversion.errors = Errors::default();
        }
        load.convert_by(self.converter.take());
        bulk::copy(self.source, &mut |batch| load.put(batch), progress)
    }
}
