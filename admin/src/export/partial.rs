//! Tables with missing shards: which these are, and an export of the others.

use std::collections::BTreeSet;

use mneme_client::blocking::Table;
use mneme_client::{KeyType, ScanRows};
use mneme_files::{Format, KeyColumn, RowKeys, RowWriter, listed};
use mneme_proto::map::{NodeEntry, ReplicaEntry};

use super::{Export, Exported, check_version, columns_of};
use crate::ExportError;

/// The shards of a table that are lost or on dead nodes.
#[derive(Debug, Default)]
pub(super) struct MissingShards {
    shards: Vec<u32>,
    nodes: BTreeSet<String>,
}

/// Numbers of shards, for people.
pub(super) fn shards_text(shards: &[u32]) -> String {
    let numbers: Vec<_> = shards.iter().map(u32::to_string).collect();
    listed(numbers.iter().map(String::as_str))
}

impl MissingShards {
    /// None if the table is whole.
    pub(super) fn of(table: &Table) -> Option<Self> {
        let (map, mut missing) = (table.map(), Self::default());
        let node = |replica: &ReplicaEntry| -> &NodeEntry { &map.nodes[replica.node as usize] };
        for (index, shard) in (0..).zip(&map.shards) {
            if let Some(primary) = shard.replicas.first().filter(|r| r.lost || node(r).dead) {
                missing.shards.push(index);
                missing.nodes.insert(format!("'{}'", node(primary).name));
            }
        }
        (!missing.shards.is_empty()).then_some(missing)
    }

    /// Writes the rows of all other shards with their keys, shard by shard, if `export` is partial.
    pub(super) fn export_rest(
        self,
        export: &Export,
        table: &Table,
    ) -> Result<Exported, ExportError> {
        let spec = table.spec();
        if !export.partial {
            return Err(ExportError::MissingShards(format!(
                "table '{}': {} of {} shards are lost or on a dead node ({} on {}): start the \
                 node, or write the other rows with --partial",
                spec.name,
                self.shards.len(),
                spec.shards,
                shards_text(&self.shards),
                listed(self.nodes.iter().map(String::as_str)),
            )));
        }
        Format::of(&export.file)?;
        let begun = table.map();
        let scan = |shard| table.scan_shard(shard, export.deadline);
        // A file begins with the number of its rows, so keys are read first.
        let (mut shards, mut id_bytes) = (Vec::new(), 1);
        for shard in (0..spec.shards).filter(|shard| !self.shards.contains(shard)) {
            let (mut scan, mut keys) = (scan(shard), Vec::new());
            while let Some(found) = scan.next(u32::MAX)? {
                keys.extend(found.keys);
                id_bytes = found.ids.iter().map(String::len).fold(id_bytes, usize::max);
            }
            keys.sort_unstable();
            keys.dedup();
            shards.push((shard, keys));
        }
        let rows = shards.iter().map(|(_, keys)| keys.len() as u64).sum();
        let keyed = match spec.key_type {
            KeyType::U64 => KeyColumn::Integers,
            KeyType::String => KeyColumn::Strings(id_bytes),
        };
        let mut writer = RowWriter::create(&export.file, &columns_of(&spec), rows, keyed)?;
        for (shard, keys) in shards {
            let (mut scan, mut left) = (scan(shard), BTreeSet::from_iter(keys));
            while let Some(found) = scan.next(u32::MAX)? {
                write_piece(&mut writer, found, spec.row_bytes() as usize, &mut left)?;
            }
            if !left.is_empty() {
                let why = format!("rows of shard {shard} were deleted meanwhile: export again");
                return Err(ExportError::Changed(why));
            }
        }
        check_version(table, &begun)?;
        Ok(Exported {
            table: spec.name.clone(),
            rows,
            bytes: rows * u64::from(spec.row_bytes()),
            files: writer.finish()?,
            state_left_out: spec.state_bytes() > 0 && table.map().generation.0 == 0,
            not_found: None,
            missing_shards: self.shards,
        })
    }
}

/// Writes those rows of a piece whose keys are `left`, and takes these out.
fn write_piece(
    writer: &mut RowWriter,
    found: ScanRows,
    row_bytes: usize,
    left: &mut BTreeSet<u64>,
) -> Result<(), ExportError> {
    let (mut kept, mut bytes) = (Vec::new(), Vec::new());
    for (at, row) in found.rows.chunks(found.stride_bytes).enumerate() {
        if left.remove(&found.keys[at]) {
            kept.push(at);
            bytes.extend_from_slice(&row[..row_bytes]);
        }
    }
    let keys = match found.ids.is_empty() {
        true => RowKeys::from(found.keys),
        false => RowKeys::of_strings(found.ids),
    };
    Ok(writer.write(&keys.select(kept.into_iter()), &bytes)?)
}
