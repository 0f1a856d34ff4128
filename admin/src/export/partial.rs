//! The source for an export of a table with missing shards or bad blocks: the other rows.

use mneme_client::blocking::Table;
use mneme_files::{KeyColumn, Spool};

use super::Export;
use crate::ExportError;
use crate::bulk::{Batch, RowSink, RowSource, record_bytes, scanned_entries, scanned_rows};

/// The rows of the readable shards of a sealed or dense table. Each is scanned twice, for its keys
/// and then its rows, so the export needs no disk space for a copy of the rows.
pub(super) struct ShardRows<'a> {
    export: &'a Export,
    table: &'a Table,
    shards: Vec<u32>,
    /// The keys that the first scan has found, in its order.
    keys: Spool,
    /// The rows that the first scan has passed over in bad blocks.
    pub(super) lost_rows: u64,
}

impl<'a> ShardRows<'a> {
    /// Scans the keys of the `readable` shards. The file's header needs their count and width.
    pub(super) fn list(
        export: &'a Export,
        table: &'a Table,
        readable: &[u32],
    ) -> Result<(Self, KeyColumn), ExportError> {
        let mut keys = Spool::beside(&export.file, table.spec().key_type);
        let mut lost_rows = 0;
        for &shard in readable {
            let scan = table.scan_shard(shard, export.step_deadline());
            let mut scan = scan.skip_bad_blocks().keys_only();
            for piece in &mut scan {
                scanned_entries(&piece?, 0).try_for_each(|entry| keys.push(entry))?;
            }
            lost_rows += scan.lost_rows();
        }
        let key_column = keys.key_column();
        let source = Self {
            export,
            table,
            shards: readable.to_vec(),
            keys,
            lost_rows,
        };
        Ok((source, key_column))
    }
}

impl RowSource<ExportError> for ShardRows<'_> {
    fn total_rows(&self) -> u64 {
        self.keys.count()
    }

    fn send_to(&mut self, sink: RowSink<'_, ExportError>) -> Result<(), ExportError> {
        let stride = record_bytes(&self.table.spec(), self.export.state);
        let mut keys = self.keys.reader();
        let mut next = keys.advance()?.map(|entry| entry.key);
        for shard in &self.shards {
            let scan = self.table.scan_shard(*shard, self.export.step_deadline());
            for piece in scan.with_state(self.export.state).skip_bad_blocks() {
                let piece = piece?;
                if piece.stride_bytes < stride {
                    let why = "the table was sealed meanwhile, and has no optimizer state".into();
                    return Err(ExportError::Options(why));
                }
                // A row that is not the next listed one comes from a block that was repaired after
                // the first scan.
                let mut listed = Vec::new();
                for row in scanned_rows(&piece) {
                    if next == Some(row.key) {
                        listed.push(row);
                        next = keys.advance()?.map(|entry| entry.key);
                    }
                }
                sink(&Batch::gather(&listed, stride, None))?;
            }
        }
        if next.is_some() {
            let why = "rows were lost during the export: run it again";
            return Err(ExportError::Changed(why.into()));
        }
        Ok(())
    }
}
