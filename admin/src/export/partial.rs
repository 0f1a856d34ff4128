//! An export of a table with missing shards: the rows of the other shards, with their keys.

use std::collections::BTreeSet;

use mneme_client::blocking::Table;
use mneme_client::{KeyType, MissingShard, ScanRows};
use mneme_files::{Column, Format, KeyColumn, RowKeys, RowWriter};

use super::{Export, Exported, check_version, columns_of};
use crate::ExportError;

/// Writes the rows of all shards but the `missing` ones, shard by shard.
pub(super) fn export_rest(
    export: &Export,
    table: &Table,
    missing: &[MissingShard],
) -> Result<Exported, ExportError> {
    let (spec, missing) = (
        table.spec(),
        Vec::from_iter(missing.iter().map(|m| m.shard.0)),
    );
    Format::of(&export.file)?;
    let begun = table.map();
    let scan = |shard| table.scan_shard(shard, export.deadline);
    // A file begins with the number of its rows, so keys are read first.
    let (mut shards, mut id_bytes) = (Vec::new(), 1);
    for shard in (0..spec.shards).filter(|shard| !missing.contains(shard)) {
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
    let mut columns = columns_of(&spec);
    if export.state {
        columns.extend(spec.state_parts().iter().map(Column::from));
    }
    let stride = columns.iter().map(Column::bytes).sum();
    let seed = export
        .state
        .then(|| begun.options.row_seed_of(begun.table, &spec));
    let mut writer = RowWriter::create_seeded(&export.file, &columns, rows, keyed, seed)?;
    for (shard, keys) in shards {
        let (mut scan, mut left) = (
            scan(shard).with_state(export.state),
            BTreeSet::from_iter(keys),
        );
        while let Some(found) = scan.next(u32::MAX)? {
            write_piece(&mut writer, found, stride, &mut left)?;
        }
        if !left.is_empty() {
            let why = format!("rows of shard {shard} were deleted meanwhile: export again");
            return Err(ExportError::Changed(why));
        }
    }
    check_version(table, &begun)?;
    Ok(Exported {
        table: spec.name.clone(),
        tenant: spec.tenant.clone(),
        rows,
        bytes: rows * stride as u64,
        files: writer.finish()?,
        state_left_out: !export.state && spec.state_bytes() > 0 && table.map().generation.0 == 0,
        not_found: None,
        missing_shards: missing,
    })
}

/// Writes the rows of a batch whose keys are in `left`, and removes those keys from `left`.
fn write_piece(
    writer: &mut RowWriter,
    found: ScanRows,
    row_bytes: usize,
    left: &mut BTreeSet<u64>,
) -> Result<(), ExportError> {
    if found.stride_bytes < row_bytes {
        let why = "--partial with --state needs nodes of a release after 0.2.0".into();
        return Err(ExportError::Options(why));
    }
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
