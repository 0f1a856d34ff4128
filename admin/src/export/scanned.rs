//! An export of a table whose rows may vanish while it is read, or of its frequent rows only.

use mneme_client::blocking::Table;
use mneme_client::{ClientError, MissingShard, Refusal, ScanRows};
use mneme_files::{Column, RowKeys};
use mneme_proto::map::TableMap;
use mneme_proto::string_ids::KeyType;

use super::{Export, Exported, check_version, columns_of};
use crate::spool::{Spool, last_of_each};
use crate::{ExportError, Progress};

/// Writes the rows that a scan of all shards but the `missing` ones finds.
pub(super) fn export_scanned(
    export: &Export,
    (table, begun): (&Table, &TableMap),
    missing: &[MissingShard],
    progress: &mut dyn FnMut(Progress),
) -> Result<Exported, ExportError> {
    let (spec, missing) = (
        &begun.spec,
        Vec::from_iter(missing.iter().map(|m| m.shard.0)),
    );
    let (mut spool, mut numbers, mut ids) = (Spool::new(&export.file)?, Vec::new(), Vec::new());
    for shard in (0..spec.shards).filter(|shard| !missing.contains(shard)) {
        scan_shard(export, table, shard, |piece| {
            numbers.extend(piece.keys);
            ids.extend(piece.ids);
            Ok(spool.append(&piece.rows)?)
        })?;
    }
    let (order, keys) = match spec.key_type {
        KeyType::U64 => (last_of_each(&numbers), RowKeys::from(numbers)),
        KeyType::String => (last_of_each(&ids), RowKeys::of_strings(ids)),
    };
    let mut columns = columns_of(spec);
    if export.state {
        columns.extend(spec.state_parts().iter().map(Column::from));
    }
    let (stride, rows) = (
        columns.iter().map(Column::bytes).sum::<usize>(),
        order.len() as u64,
    );
    let seed = export
        .state
        .then(|| begun.options.row_seed_of(begun.table, spec));
    let writer = spool.write((&keys, &order), (&columns, seed), progress)?;
    check_version(table, begun)?;
    Ok(Exported {
        table: spec.name.clone(),
        tenant: spec.tenant.clone(),
        rows,
        bytes: rows * stride as u64,
        files: writer.finish()?,
        state_left_out: !export.state && spec.state_bytes() > 0,
        not_found: None,
        missing_shards: missing,
    })
}

fn scan_shard(
    export: &Export,
    table: &Table,
    shard: u32,
    mut take: impl FnMut(ScanRows) -> Result<(), ExportError>,
) -> Result<(), ExportError> {
    let scan = table
        .scan_shard(shard, export.deadline)
        .with_state(export.state);
    let (mut scan, mut restarts) = (scan.min_count(export.min_count), 0..2);
    loop {
        match scan.next(u32::MAX) {
            Ok(Some(piece)) => take(piece)?,
            Ok(None) => return Ok(()),
            // The shard has moved in the middle.
            Err(ClientError::Refused(Refusal::Conflict { .. })) if restarts.next().is_some() => {
                scan.restart_shard();
            }
            Err(error) => return Err(error.into()),
        }
    }
}
