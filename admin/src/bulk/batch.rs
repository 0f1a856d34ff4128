//! The unit in which rows are moved: some rows with their keys.

use std::ops::Range;

use bytes::{Bytes, BytesMut};
use mneme_client::blocking::Table;
use mneme_client::{ClientError, PullOptions, Status};
use mneme_files::limits::chunk_rows;
use mneme_files::{Entry, RowKeys};
use mneme_proto::retention::AgeClock;
use mneme_proto::schema::TableSpec;
use mneme_snapshot::{Row, runs};

use super::RowSink;

/// Rows of one size, one after the other, with a key for each. It may be empty.
pub(crate) struct Batch<'a> {
    pub(crate) keys: Keys<'a>,
    /// Reference-counted, so that a load can send dense rows without copying them.
    pub(crate) rows: Bytes,
}

/// The keys of a [`Batch`].
#[derive(Clone)]
pub(crate) enum Keys<'a> {
    /// Consecutive row ids. A dense version and a file without keys take only these.
    Range(Range<u64>),
    Integers(Vec<u64>),
    Strings(Vec<&'a str>),
}

impl<'a> Keys<'a> {
    /// The keys at these positions.
    pub(crate) fn select(all: &'a RowKeys, positions: impl Iterator<Item = usize>) -> Self {
        match &all.strings {
            Some(ids) => Self::Strings(positions.map(|at| ids[at].as_str()).collect()),
            None => Self::Integers(positions.map(|at| all.numbers[at]).collect()),
        }
    }

    /// Some of these keys.
    pub(crate) fn at(&self, positions: &[usize]) -> Self {
        let positions = positions.iter();
        match self {
            Self::Range(ids) => {
                Self::Integers(positions.map(|at| ids.start + *at as u64).collect())
            }
            Self::Integers(keys) => Self::Integers(positions.map(|at| keys[*at]).collect()),
            Self::Strings(ids) => Self::Strings(positions.map(|at| ids[*at]).collect()),
        }
    }

    /// The key at a position, as errors name it.
    pub(crate) fn text(&self, at: usize) -> String {
        match self {
            Self::Range(ids) => (ids.start + at as u64).to_string(),
            Self::Integers(keys) => keys[at].to_string(),
            Self::Strings(ids) => format!("'{}'", ids[at]),
        }
    }

    /// Each key with its string id.
    pub(crate) fn entries(&self) -> impl Iterator<Item = Entry<'a>> {
        (0..self.len()).map(move |at| match self {
            Self::Range(ids) => (ids.start + at as u64).into(),
            Self::Integers(keys) => keys[at].into(),
            Self::Strings(ids) => ids[at].into(),
        })
    }

    /// Pulls the rows of these keys.
    pub(crate) fn pull(
        &self,
        table: &Table,
        rows: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        match self {
            Self::Range(ids) => table.pull(&Vec::from_iter(ids.clone()), rows, options),
            Self::Integers(keys) => table.pull(keys, rows, options),
            Self::Strings(ids) => table.pull_strings(ids, rows, options),
        }
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Range(ids) => (ids.end - ids.start) as usize,
            Self::Integers(keys) => keys.len(),
            Self::Strings(ids) => ids.len(),
        }
    }
}

impl<'a> Batch<'a> {
    pub(crate) fn new(keys: Keys<'a>, rows: impl Into<Bytes>) -> Self {
        let rows = rows.into();
        Self { keys, rows }
    }

    /// Copies the first `stride` bytes of each record. If these bytes end with the row's usage (age
    /// and count), `clock` is the clock of the rows' shard.
    pub(crate) fn gather(rows: &[Row<'a>], stride: usize, clock: Option<AgeClock>) -> Self {
        let mut records = Vec::with_capacity(rows.len() * stride);
        for row in rows {
            let record = &row.record[..stride];
            Row { record, ..*row }.append_to(&mut records, clock);
        }
        let keys = match rows.iter().map(|row| row.id).collect() {
            Some(ids) => Keys::Strings(ids),
            None => Keys::Integers(rows.iter().map(|row| row.key).collect()),
        };
        Self::new(keys, records)
    }

    /// Returns the rows' buffer for reuse, or an empty buffer if a sink still holds the rows.
    pub(super) fn into_buffer(self) -> BytesMut {
        self.rows.try_into_mut().unwrap_or_default()
    }
}

/// Passes unordered rows to `sink` in the form that a sealed version of `spec` needs: without
/// optimizer state, and in runs of consecutive ids if the table is dense.
pub(crate) fn gather_for_version<E>(
    spec: &TableSpec,
    rows: &mut [Row<'_>],
    sink: RowSink<'_, E>,
) -> Result<(), E> {
    let stride = spec.row_bytes() as usize;
    let Some(layout) = spec.dense_layout() else {
        return sink(&Batch::gather(rows, stride, None));
    };
    runs(rows, &layout).try_for_each(|run| {
        let mut batch = Batch::gather(run, stride, None);
        batch.keys = Keys::Range(run[0].key..run[0].key.saturating_add(run.len() as u64));
        sink(&batch)
    })
}

/// Splits the positions of `rows` rows of `stride` bytes into ranges that fill one batch each.
pub(crate) fn batch_ranges(rows: usize, stride: usize) -> impl Iterator<Item = Range<usize>> {
    let batch_rows = chunk_rows(stride);
    let starts = (0..rows).step_by(batch_rows);
    starts.map(move |first| first..rows.min(first + batch_rows))
}
