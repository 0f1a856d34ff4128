//! The rows in a snapshot's files as the source of a sealed version.

use std::sync::Mutex;

use mneme_client::blocking::Table;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_snapshot::{Index, Row, read_rows};

use super::fill::{Filler, Source};
use crate::AdminError;
use crate::bulk::{self, Batch, Converter, RowSink, RowSource};
use crate::capacity::{Incoming, mean_id_cost};
use crate::progress::OnProgress;
use crate::version::{Load, VersionRows};

/// The nodes read them from a repository, and this process from a directory.
pub(crate) struct StoredRows<'a> {
    pub(super) filler: Filler<'a>,
    pub(super) source: Source<'a>,
    /// Whether the files have just been verified.
    pub(super) is_verified: bool,
}

impl VersionRows for StoredRows<'_> {
    fn rows(&self) -> u64 {
        self.source.rows()
    }

    fn is_sent_from_here(&self) -> bool {
        false
    }

    fn incoming(
        &mut self,
        to: &TableSpec,
        reads_all: bool,
        progress: OnProgress<'_>,
    ) -> Result<Incoming, AdminError> {
        let Self { filler, source, .. } = self;
        let is_checked = self.is_verified && source.spec.schema.is_stored_like(&to.schema);
        let mut counts = match to.kind {
            _ if reads_all && !is_checked => filler.survey(*source, to, true, progress)?,
            TableKind::Hashed => filler.rows_per_shard(*source, to, progress)?,
            TableKind::Dense { .. } => Vec::new(),
        };
        for key in source
            .left_out
            .iter()
            .filter(|_| to.kind == TableKind::Hashed)
        {
            counts[shard_of_key(*key, to.shards) as usize] -= 1;
        }
        let ids = source.shards.iter().map(|shard| shard.id_bytes).sum();
        let rows = self.rows();
        Ok(Incoming {
            rows,
            counts,
            id_bytes: u64::from(self.source.shape.has_ids) * mean_id_cost(ids, rows),
        })
    }

    fn fill(
        &mut self,
        table: &Table,
        load: &mut Load,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let Self { filler, source, .. } = self;
        let origin = format!("table '{}' of the snapshot", source.spec.full_name());
        let converter = Converter::between(&source.spec.schema, &table.spec().schema, origin);
        if filler.nodes_can_read(*source) {
            let (generation, nodes) = (load.loader.generation(), load.loader.nodes());
            let found = filler.read_at_nodes(*source, table, generation, None, &nodes, progress)?;
            load.has_source_digest = converter.is_some();
            load.errors = found.errors;
            found.sums.into_values().for_each(|sums| load.sums += sums);
            return Ok(());
        }
        load.convert_by(converter);
        if source.spec.kind != TableKind::Hashed {
            let record = &source.spec.default_row()[..];
            let default_row = |&key: &u64| Row {
                key,
                record,
                id: None,
            };
            for keys in bulk::batch_ranges(source.left_out.len(), record.len()) {
                let mut rows = Vec::from_iter(source.left_out[keys].iter().map(default_row));
                bulk::gather_for_version(source.spec, &mut rows, &mut |batch| load.put(batch))?;
            }
        }
        let load = Mutex::new(load);
        Ok(filler.read_here(*source, progress, |_, rows| {
            let mut load = load.lock().expect("no thread panics");
            Ok(bulk::gather_for_version(source.spec, rows, &mut |batch| {
                load.put(batch)
            })?)
        })?)
    }
}

/// One shard after the other, through this process.
impl RowSource<AdminError> for StoredRows<'_> {
    fn total_rows(&self) -> u64 {
        self.rows()
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        let Source { shape, shards, .. } = self.source;
        let snapshots = self.filler.snapshots;
        for shard in shards {
            let index = Index::read(snapshots, shard)?;
            for chunk in 0..index.chunks() {
                let mut sent = Ok(());
                read_rows(snapshots, &index, shape, chunk..chunk + 1, |rows| {
                    sent = sink(&Batch::gather(rows, shape.row_bytes as usize, None));
                    Ok(())
                })?;
                sent?;
            }
        }
        Ok(())
    }
}
