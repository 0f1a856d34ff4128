//! One attempt of a task of a [`VersionJob`]: it sorts its rows, and writes them into the
//! repository.

use std::collections::BTreeMap;

use mneme_files::{Entry, Order, Sorter, Spool};
use mneme_proto::conversion::{Conversion, Errors};
use mneme_proto::ids::{LogIndex, ShardIndex};
use mneme_proto::limits::{DENSE_ROWS_MAX, ID_BYTES_MAX};
use mneme_proto::schema::TableKind;
use mneme_proto::snapshot::{
    FileId, Piece, PieceKind, RowBatch, RowShape, SnapshotId, StoredShard, row_hash,
};
use mneme_proto::string_ids::KeyType;
use mneme_snapshot::{Buffers, LaneWriter, Store};
use serde::{Deserialize, Serialize};

use super::VersionJob;
use crate::AdminError;
use crate::limits::TASK_UPLOAD_BYTES;

/// Takes the rows of some shards, in any order. It needs the repository's storage, and no client.
///
/// The rows wait in `TMPDIR` until [`TaskWriter::finish`].
#[derive(Debug)]
#[must_use]
pub struct TaskWriter {
    job: VersionJob,
    conversion: Conversion,
    /// `None` after an error, which may have left some rows out.
    rows: Option<Sorter>,
    shards: BTreeMap<u32, WrittenShard>,
}

/// What one attempt has written, for [`VersionJob::commit`].
#[derive(Debug, Clone, Serialize, Deserialize)]
#[must_use]
pub struct Receipt {
    pub(super) job: SnapshotId,
    pub(super) shards: BTreeMap<u32, WrittenShard>,
    pub(super) errors: Errors,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct WrittenShard {
    /// `None` if the shard has no rows.
    pub(super) stored: Option<StoredShard>,
    /// The sum of the rows' hashes, by which two attempts are compared.
    pub(super) digest: u64,
    /// The same sum for the rows as f32, if they are stored otherwise.
    pub(super) source_digest: Option<u64>,
    pub(super) last_key: u64,
    pub(super) non_finite_rows: u64,
    #[serde(skip)]
    rows: u64,
}

impl VersionJob {
    /// Begins an attempt. Its receipt covers `shards`, and any other shard of which it gets a row.
    ///
    /// # Errors
    /// [`AdminError::Options`] if the job has no such shard.
    pub fn writer(&self, shards: impl IntoIterator<Item = u32>) -> Result<TaskWriter, AdminError> {
        let spec = &self.spec;
        let empty = |shard| {
            if shard < spec.shards {
                Ok((shard, WrittenShard::default()))
            } else {
                Err(AdminError::Options(format!(
                    "the job has no shard {shard}: it has {}, from 0 on",
                    spec.shards
                )))
            }
        };
        let order = spec
            .dense_layout()
            .map_or(Order::HashedShards, Order::DenseShards);
        Ok(TaskWriter {
            job: self.clone(),
            conversion: Conversion::new(spec.schema.decoded(), spec.schema.clone()),
            rows: Some(Sorter::new(order, Spool::new(spec.key_type))),
            shards: shards.into_iter().map(empty).collect::<Result<_, _>>()?,
        })
    }

    /// The error about one row. An engine without unsigned integers knows a large key as negative.
    fn refuse(&self, row: Entry<'_>, why: &str) -> AdminError {
        AdminError::Mismatch(match (self.spec.key_type, row.key.cast_signed()) {
            (KeyType::String, _) => format!("key '{:.200}' {why}", row.id),
            (_, signed @ ..0) => format!("key {signed} ({}) {why}", row.key),
            (_, key) => format!("key {key} {why}"),
        })
    }

    fn failed(&self, error: &mneme_snapshot::Error) -> AdminError {
        let url = &self.url;
        let line = match error {
            mneme_snapshot::Error::Refused(_) => format!(
                "the job is not in {url}: it has ended, or the nodes have other files there"
            ),
            _ => format!("the task cannot write {url}: {error}"),
        };
        AdminError::Staging(line.into())
    }
}

impl TaskWriter {
    /// Adds rows with integer keys. `values` has the elements of each row in turn. They are rounded
    /// to the table's dtype, or quantized.
    ///
    /// # Errors
    /// [`AdminError::Mismatch`] with the key of a row that does not fit; [`AdminError::File`].
    /// The attempt cannot be finished after an error.
    pub fn put(&mut self, keys: &[u64], values: &[f32]) -> Result<(), AdminError> {
        self.put_entries(KeyType::U64, keys.iter().map(|key| (*key).into()), values)
    }

    /// As [`TaskWriter::put`], for string ids.
    ///
    /// # Errors
    /// As [`TaskWriter::put`].
    pub fn put_strings(
        &mut self,
        ids: &[impl AsRef<str>],
        values: &[f32],
    ) -> Result<(), AdminError> {
        let entries = ids.iter().map(|id| id.as_ref().into());
        self.put_entries(KeyType::String, entries, values)
    }

    fn take_rows(&mut self) -> Result<Sorter, AdminError> {
        self.rows
            .take()
            .ok_or_else(|| AdminError::Options("the attempt has failed: begin another".into()))
    }

    fn put_entries<'a>(
        &mut self,
        key_type: KeyType,
        keys: impl ExactSizeIterator<Item = Entry<'a>>,
        values: &[f32],
    ) -> Result<(), AdminError> {
        let mut rows = self.take_rows()?;
        let job = &self.job;
        let dim = job.spec.schema.dim() as usize;
        if key_type != job.spec.key_type || values.len() != keys.len() * dim {
            return Err(AdminError::Mismatch(format!(
                "the job takes {} keys with {dim} values each, not {} {key_type} keys with {}",
                job.spec.key_type,
                keys.len(),
                values.len()
            )));
        }
        let is_converted = !job.spec.schema.is_f32();
        let mut given = Vec::new();
        for (entry, values) in keys.zip(values.chunks_exact(dim)) {
            if entry.id.len() > ID_BYTES_MAX {
                return Err(job.refuse(entry, &format!("is longer than {ID_BYTES_MAX} B")));
            }
            if job.spec.kind != TableKind::Hashed && entry.key >= DENSE_ROWS_MAX {
                return Err(job.refuse(entry, "is not a valid row id of a dense table"));
            }
            let row = self.conversion.convert_values(values);
            let row = row.map_err(|why| job.refuse(entry, &why))?;
            let shard = self.shards.entry(job.shard_of(entry.key)).or_default();
            shard.rows += 1;
            shard.digest = shard.digest.wrapping_add(row_hash(entry.key, row));
            if is_converted {
                given.clear();
                given.extend(values.iter().flat_map(|value| value.to_le_bytes()));
                let sum = shard.source_digest.get_or_insert(0);
                if Some(entry.key) != job.padding_key {
                    *sum = sum.wrapping_add(row_hash(entry.key, &given));
                }
            }
            shard.last_key = shard.last_key.max(entry.key);
            shard.non_finite_rows +=
                u64::from(values.iter().fold(false, |any, v| any | !v.is_finite()));
            rows.push(entry.with(row))?;
        }
        self.rows = Some(rows);
        Ok(())
    }

    /// Writes the rows, and makes them durable.
    ///
    /// # Errors
    /// [`AdminError::Mismatch`] with a key that occurs twice; [`AdminError::Staging`] if the
    /// repository cannot be written, or the job has ended.
    pub fn finish(mut self) -> Result<Receipt, AdminError> {
        let rows = self.take_rows()?;
        if rows.count() > 0 {
            for stored in self.write(rows)? {
                let shard = self.shards.entry(stored.shard.0).or_default();
                shard.stored = Some(stored);
            }
        }
        Ok(Receipt {
            job: self.job.id,
            shards: self.shards,
            errors: self.conversion.errors,
        })
    }

    fn write(&self, rows: Sorter) -> Result<Vec<StoredShard>, AdminError> {
        let job = &self.job;
        let failed = |error| job.failed(&error);
        let buffers = Buffers::new(TASK_UPLOAD_BYTES, &std::env::temp_dir());
        let store =
            Store::repository(&job.options.through, &job.url, &buffers, false).map_err(failed)?;
        // A forked process would repeat the numbers of its parent's generator.
        rand::rng()
            .reseed()
            .map_err(|error| AdminError::Staging(error.into()))?;
        let file = FileId {
            snapshot: job.id,
            lane: rand::random(),
        };
        let shape = RowShape::of(&job.spec, true);
        let mut writer =
            LaneWriter::new(&store, file, (shape, rows.count()), Vec::new()).map_err(failed)?;
        let mut batch = RowBatch::default();
        let mut last = None;
        let mut last_id = String::new();
        let mut done = 0;
        rows.for_each(|row| {
            if last.replace(row.key) == Some(row.key) {
                return Err(if last_id == row.id {
                    job.refuse(row, "occurs several times: leave one row of each key")
                } else {
                    job.refuse(
                        row,
                        &format!("has the same hash as '{last_id}': rename one"),
                    )
                });
            }
            row.id.clone_into(&mut last_id);
            batch.push(row.key, row.payload, &[], shape.has_ids.then_some(row.id));
            done += 1;
            let shard = ShardIndex(job.shard_of(row.key));
            let is_last = done == self.shards[&shard.0].rows;
            let mut add = |rows, kind| writer.add(&Piece { shard, rows, kind }).map_err(failed);
            if is_last || batch.is_full() {
                add(std::mem::take(&mut batch), PieceKind::Walked)?;
            }
            if is_last {
                let end = PieceKind::End {
                    rows: std::mem::take(&mut done),
                    log_index: LogIndex(0),
                    clock: Default::default(),
                };
                add(RowBatch::default(), end)?;
            }
            Ok(())
        })?;
        Ok(writer.finish().map_err(failed)?.shards)
    }
}
