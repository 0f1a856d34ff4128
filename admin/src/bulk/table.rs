//! A table as the source of rows, and a mutable table as their sink.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::BytesMut;
use mneme_client::blocking::{Client, Scan, Table};
use mneme_client::{
    ClientError, NodeFault, PathChoice, PullOptions, PushMode, PushOptions, PushSettings, Refusal,
    ScanRows, Status, TableMap, UnavailableKeys, Values,
};
use mneme_files::{Entry, FileError, Order, Sorter, Spool};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_snapshot::Row;

use super::{Batch, Keys, RowSink, RowSource, batch_ranges};
use crate::incomplete::Mark;
use crate::limits::SCAN_RESTARTS_PER_SHARD;

/// The version that a table had before several calls read it.
pub(crate) struct ReadVersion<'a> {
    table: &'a Table,
    switches: u64,
    resets: [u64; 2],
    pub(crate) map: TableMap,
}

impl<'a> ReadVersion<'a> {
    pub(crate) fn of(table: &'a Table) -> Self {
        // Read the count before the map, so that a version switch between the two is detected.
        let switches = table.version_switches();
        Self {
            table,
            switches,
            resets: table.resets(),
            map: table.map(),
        }
    }

    /// Fails if a call since then may have read another version (I-8), even one that was rolled
    /// back again, or if the table was reset.
    pub(crate) fn check(&self) -> Result<(), String> {
        let event = if self.table.version_switches() != self.switches {
            "got another version"
        } else if self.table.resets() != self.resets {
            "was reset"
        } else {
            return Ok(());
        };
        let name = self.map.spec.full_name();
        Err(format!(
            "table '{name}' {event} while it was read: try again"
        ))
    }
}

/// Rows that are pulled from a table, in the order of their keys.
pub(crate) struct PulledRows<'a> {
    table: &'a Table,
    /// `None` for all rows of a dense table.
    keys: Option<&'a Spool>,
    rows: u64,
    /// How many keys had no row when the rows were last read.
    pub(crate) not_found: u64,
    stride: usize,
    options: PullOptions,
}

impl<'a> PulledRows<'a> {
    /// Creates a source for `keys`, or for all rows of a dense table. `spec` must describe the
    /// version being read, because versions of a dense table may differ in their row count.
    pub(crate) fn new(
        table: &'a Table,
        spec: &TableSpec,
        keys: Option<&'a Spool>,
        options: PullOptions,
    ) -> Self {
        let dense_rows = spec.dense_layout().map_or(0, |layout| layout.rows());
        Self {
            table,
            keys,
            rows: keys.map_or(dense_rows, Spool::count),
            not_found: 0,
            stride: record_bytes(spec, options.with_state),
            options,
        }
    }
}

impl<E: From<ClientError> + From<FileError>> RowSource<E> for PulledRows<'_> {
    fn total_rows(&self) -> u64 {
        self.rows
    }

    fn keys(&self) -> Option<&Spool> {
        self.keys
    }

    fn send_to(&mut self, sink: RowSink<'_, E>) -> Result<(), E> {
        let Self { table, options, .. } = self;
        let mut rows = BytesMut::new();
        self.not_found = 0;
        let mut reader = self.keys.map(Spool::reader);
        for range in batch_ranges(self.rows as usize, self.stride) {
            rows.resize(range.len() * self.stride, 0);
            let listed = reader.as_mut().map(|keys| keys.take(range.len()));
            let listed = listed.transpose()?;
            let keys = match &listed {
                Some((keys, _)) => Keys::select(keys, 0..range.len()),
                None => Keys::Range(range.start as u64..range.end as u64),
            };
            let statuses = keys.pull(table, &mut rows, options)?;
            self.not_found += statuses.iter().filter(|s| **s != Status::Found).count() as u64;
            let batch = Batch::new(keys, rows);
            sink(&batch)?;
            rows = batch.into_buffer();
        }
        Ok(())
    }
}

/// The size of a row, with or without its optimizer state.
pub(crate) fn record_bytes(spec: &TableSpec, with_state: bool) -> usize {
    let state_bytes = if with_state { spec.state_bytes() } else { 0 };
    (spec.row_bytes() + state_bytes) as usize
}

/// The rows of one step of a scan.
pub(crate) fn scanned_rows(piece: &ScanRows) -> impl Iterator<Item = Row<'_>> {
    let records = piece.keys.iter().zip(piece.rows.chunks(piece.stride_bytes));
    records.enumerate().map(|(at, (&key, record))| Row {
        key,
        record,
        id: piece.ids.get(at).map(String::as_str),
    })
}

/// The keys of one step of a scan, each with the first `stride` bytes of its record.
pub(crate) fn scanned_entries(piece: &ScanRows, stride: usize) -> impl Iterator<Item = Entry<'_>> {
    piece.keys.iter().enumerate().map(move |(at, &key)| Entry {
        key,
        id: piece.ids.get(at).map_or("", String::as_str),
        payload: &piece.rows[at * piece.stride_bytes..][..stride],
    })
}

/// Calls `take` with all rows of a scan of `shards` shards. A shard that moves in the middle is
/// scanned again, so a key may come twice.
pub(crate) fn scan_all<E: From<ClientError>>(
    mut scan: Scan,
    shards: u32,
    mut take: impl FnMut(ScanRows) -> Result<(), E>,
) -> Result<(), E> {
    let mut restarts = 0..SCAN_RESTARTS_PER_SHARD * shards;
    loop {
        match scan.next(u32::MAX) {
            Ok(Some(piece)) => take(piece)?,
            Ok(None) => return Ok(()),
            Err(ClientError::Refused(Refusal::Conflict { .. })) if restarts.next().is_some() => {
                scan.restart_shard();
            }
            Err(error) => return Err(error.into()),
        }
    }
}

/// All keys of a hashed table, ascending, in a sibling of `spool`. `None` for a dense table.
pub(crate) fn sorted_keys<E: From<ClientError> + From<FileError>>(
    table: &Table,
    spool: Spool,
    deadline: Option<Duration>,
) -> Result<Option<Spool>, E> {
    let spec = table.spec();
    if spec.kind != TableKind::Hashed {
        return Ok(None);
    }
    let mut keys = Sorter::new(Order::ascending(spec.key_type), spool);
    scan_all::<E>(table.scan(deadline)?.keys_only(), spec.shards, |piece| {
        Ok(scanned_entries(&piece, 0).try_for_each(|entry| keys.push(entry))?)
    })?;
    // A scan sees a key twice if it was deleted and inserted again.
    Ok(Some(keys.last_of_each()?))
}

/// The options of a pull of rows with or without their optimizer state.
pub(crate) fn pull_options(with_state: bool, deadline: Option<Duration>) -> PullOptions {
    PullOptions {
        with_state,
        deadline,
        ..PullOptions::default()
    }
}

/// What to say before an error of [`check_path`].
pub(crate) const NO_PATH: &str =
    "the rows cannot be sent until the configured `path` works or is `auto`";

/// Fails if the client insists on a path that a node of the table lacks, so that no rows are
/// deleted for others that cannot be sent. It pulls one row from each node.
pub(crate) fn check_path(client: &Client, table: &Table) -> Result<(), ClientError> {
    if matches!(client.config().path, PathChoice::Auto | PathChoice::Quic) {
        return Ok(());
    }
    let map = table.map();
    let key_in = |shard| match map.spec.dense_layout() {
        Some(rows) => (rows.rows_of_shard(shard) > 0).then(|| rows.row_of(shard, 0)),
        None => (0..u64::MAX).find(|&key| shard_of_key(key, map.spec.shards) == shard),
    };
    let mut nodes = BTreeSet::new();
    let shards = (0..).zip(&map.shards);
    let shards = shards.filter(|(_, set)| nodes.insert(set.replicas.first().map(|own| own.node)));
    let keys = Vec::from_iter(shards.filter_map(|(shard, _)| key_in(shard)));
    let options = PullOptions::default();
    let mut rows = vec![0; keys.len() * table.pulled_row_bytes(&options)];
    let has_no_path = |keys: &UnavailableKeys| matches!(keys.why, NodeFault::NoPath { .. });
    match table.pull(&keys, &mut rows, &options) {
        Err(ClientError::Unavailable(keys)) if keys.faults.iter().any(has_no_path) => {
            Err(ClientError::Unavailable(keys))
        }
        // Lost or incomplete rows are a reason to replace them.
        _ => Ok(()),
    }
}

/// The settings of a push whose rows are, or are not, followed by their optimizer state.
pub(crate) fn push_settings(with_state: bool, deadline: Option<Duration>) -> PushSettings {
    PushSettings::from(PushOptions {
        with_state,
        deadline,
        ..PushOptions::default()
    })
}

/// The sink that assigns rows to a mutable table.
pub(crate) fn assign_to<E: From<ClientError>>(
    table: &Table,
    settings: PushSettings,
) -> impl Fn(&Batch<'_>) -> Result<(), E> {
    move |batch| {
        let mode = PushMode::Assign;
        let rows = Values::Rows(&batch.rows);
        let push = |keys: &[u64]| table.push_with_settings(mode, keys, rows, &settings);
        match &batch.keys {
            _ if batch.rows.is_empty() => return Ok(()),
            Keys::Range(ids) => push(&Vec::from_iter(ids.clone())),
            Keys::Integers(keys) => push(keys),
            Keys::Strings(ids) => table.push_strings_with_settings(mode, ids, rows, &settings),
        }?;
        Ok(())
    }
}

/// Drops the table `created` after filling it has failed, unless another command has taken it over
/// or it has a published version. Another caller may have published meanwhile, or our own publish
/// may only have lost its reply.
pub(crate) fn drop_if_unpublished(client: &Client, name: &str, created: &Table, mark: Mark) {
    let is_unused = |found: Table| {
        found.id() == created.id() && found.map().generation.0 == 0 && mark.check(&found).is_ok()
    };
    if client.table(name).is_ok_and(is_unused) {
        // The copy's own error matters more than a failure of this cleanup.
        let _ = client.drop_table(name);
    }
}
