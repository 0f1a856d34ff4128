//! The source for an export of a table with missing shards: the rows of the other shards.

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
        for &shard in readable {
            let mut keys = Vec::new();
            for piece in table.scan_shard(shard, export.deadline) {
                let piece = piece?;
                keys.extend(piece.keys);
                id_bytes = piece.ids.iter().map(String::len).fold(id_bytes, usize::max);
            }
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
            for piece in scan.with_state(self.export.state) {
                let piece = piece?;
                if piece.stride_bytes < stride {
                    let why = "--partial with --state needs nodes of a release after 0.2.0".into();
                    return Err(ExportError::Options(why));
                }
                let listed = scanned_rows(&piece).filter(|row| left.remove(&row.key));
                sink(&Batch::gather(&Vec::from_iter(listed), stride, None))?;
            }
            if !left.is_empty() {
                let why = format!("rows of shard {shard} were deleted meanwhile: export again");
                return Err(ExportError::Changed(why));
            }
        }
        Ok(())
    }
}
