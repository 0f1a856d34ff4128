//! The source for an export of a table with missing shards or bad blocks: the other rows.

use std::collections::BTreeSet;

use mneme_client::KeyType;
use mneme_client::blocking::Table;
use mneme_files::KeyColumn;

use super::Export;
use crate::ExportError;
use crate::bulk::{Batch, RowSink, RowSource, record_bytes, scanned_rows};

/// The rows of the readable shards. Each shard is scanned twice, for its keys and then its rows, so
/// the export needs no disk space for a temporary copy.
pub(super) struct ShardRows<'a> {
    export: &'a Export,
    table: &'a Table,
    /// Each shard with the keys that the first scan has found.
    shards: Vec<(u32, Vec<u64>)>,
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
        let mut shards = Vec::new();
        let mut id_bytes = 1;
        let mut lost_rows = 0;
        for &shard in readable {
            let mut keys = Vec::new();
            let mut scan = table.scan_shard(shard, export.deadline).skip_bad_blocks();
            for piece in &mut scan {
                let piece = piece?;
                keys.extend(piece.keys);
                id_bytes = piece.ids.iter().map(String::len).fold(id_bytes, usize::max);
            }
            lost_rows += scan.lost_rows();
            keys.sort_unstable();
            keys.dedup();
            shards.push((shard, keys));
        }
        let key_column = match table.spec().key_type {
            KeyType::U64 => KeyColumn::Integers,
            KeyType::String => KeyColumn::Strings(id_bytes),
        };
        let source = Self {
            export,
            table,
            shards,
            lost_rows,
        };
        Ok((source, key_column))
    }
}

impl RowSource<ExportError> for ShardRows<'_> {
    fn total_rows(&self) -> u64 {
        self.shards.iter().map(|(_, keys)| keys.len() as u64).sum()
    }

    fn send_to(&mut self, sink: RowSink<'_, ExportError>) -> Result<(), ExportError> {
        let stride = record_bytes(&self.table.spec(), self.export.state);
        for (shard, keys) in &self.shards {
            let mut left = BTreeSet::from_iter(keys.iter().copied());
            let scan = self.table.scan_shard(*shard, self.export.deadline);
            for piece in scan.with_state(self.export.state).skip_bad_blocks() {
                let piece = piece?;
                if piece.stride_bytes < stride {
                    let why = "--partial with --state needs nodes of a release after 0.2.0".into();
                    return Err(ExportError::Options(why));
                }
                let listed = scanned_rows(&piece).filter(|row| left.remove(&row.key));
                sink(&Batch::gather(&Vec::from_iter(listed), stride, None))?;
            }
            if !left.is_empty() {
                let why =
                    format!("rows of shard {shard} were deleted or lost meanwhile: export again");
                return Err(ExportError::Changed(why));
            }
        }
        Ok(())
    }
}
