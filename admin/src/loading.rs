//! Stores rows that come in any order: by assignment, or in a sealed version that is being loaded.

use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Loader, Table};
use mneme_client::{ClientError, LoadAt, PushMode, PushOptions, PushSettings, Values};
use mneme_proto::control::NodeRequest;
use mneme_proto::dense::DenseLayout;
use mneme_proto::retention::AgeClock;
use mneme_proto::snapshot::SnapshotRequest;
use mneme_snapshot::{Row, runs};

use crate::limits::LOAD_RENEWED_EVERY;

/// The first `bytes` of each record, one after the other.
fn gather(rows: &[Row<'_>], bytes: usize) -> Vec<u8> {
    let mut all = Vec::with_capacity(rows.len() * bytes);
    for row in rows {
        all.extend_from_slice(&row.record[..bytes]);
    }
    all
}

fn keys(rows: &[Row<'_>]) -> Vec<u64> {
    rows.iter().map(|row| row.key).collect()
}

fn ids<'a>(rows: &[Row<'a>]) -> Option<Vec<&'a str>> {
    rows.iter().map(|row| row.id).collect()
}

/// Assigns rows, and their optimizer state if the records have any. `clock` is that of their shard
/// if they have their usage.
pub(crate) fn assign(
    table: &Table,
    rows: &[Row<'_>],
    clock: Option<AgeClock>,
    deadline: Duration,
) -> Result<(), ClientError> {
    let Some(bytes) = rows.first().map(|row| row.record.len()) else {
        return Ok(());
    };
    let options = PushOptions {
        with_state: bytes > table.spec().row_bytes() as usize,
        deadline: Some(deadline),
        ..PushOptions::default()
    };
    let (mut settings, mut records) = (
        PushSettings::from(options),
        Vec::with_capacity(rows.len() * bytes),
    );
    settings.with_usage = clock.is_some();
    rows.iter()
        .for_each(|row| row.append_to(&mut records, clock));
    let (mode, values) = (PushMode::Assign, Values::Rows(&records));
    match ids(rows) {
        Some(ids) => table.push_strings_with_settings(mode, &ids, values, &settings),
        None => table.push_with_settings(mode, &keys(rows), values, &settings),
    }
    .map(drop)
}

/// Puts rows into a version, without their optimizer state. `dense` is the version's layout.
pub(crate) fn put(
    loader: &mut Loader,
    (dense, row_bytes): (Option<DenseLayout>, u32),
    rows: &mut [Row<'_>],
) -> Result<(), ClientError> {
    let bytes = |rows: &[Row<'_>]| gather(rows, row_bytes as usize);
    match (dense, ids(rows)) {
        _ if rows.is_empty() => Ok(()),
        (Some(layout), _) => runs(rows, &layout)
            .try_for_each(|run| loader.put_bytes(LoadAt::Row(run[0].key), bytes(run).into())),
        (None, Some(ids)) => loader.put_strings(&ids, &bytes(rows)),
        (None, None) => loader.put_bytes(LoadAt::Keys(&keys(rows)), bytes(rows).into()),
    }
}

/// Returns a function that keeps the load open at all its nodes, if it is called often.
pub(crate) fn renewer<'a>(
    client: &'a Client,
    table: &Table,
    loader: &Loader,
) -> impl FnMut() + use<'a> {
    let (table, generation, nodes) = (table.id(), loader.generation(), loader.nodes());
    let mut renewed = Instant::now();
    move || {
        if renewed.elapsed() >= LOAD_RENEWED_EVERY {
            let request = SnapshotRequest::RenewLoad { generation };
            let request = NodeRequest::Snapshot { table, request };
            let requests = Vec::from_iter(nodes.iter().map(|node| (node, request.clone())));
            // The load's next step reports a node that has failed.
            let _ = client.ask_nodes(&requests, client.config().deadline);
            renewed = Instant::now();
        }
    }
}
