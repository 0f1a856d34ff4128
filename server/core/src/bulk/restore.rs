//! One step of a restore from a repository: some chunks of one shard of the snapshot go into this
//! node's shards. The node keeps nothing between two steps.

use std::cell::RefCell;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_host::blocking::block_on;
use mneme_proto::conversion::Conversion;
use mneme_proto::frame::{Assigned, LoadHeader, PushHeader, PushMode, PushPart, PushView};
use mneme_proto::ids::{Epoch, SessionId, ShardIndex, TableGeneration};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::publish::RowSums;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::AgeClock;
use mneme_proto::snapshot::{RowShape, SnapshotResponse, StoredFile, StoredShard};
use mneme_proto::string_ids;
use mneme_snapshot::{Files, Index, Row, Store, read_rows, runs};
use zerocopy::IntoBytes;

use crate::engine::{Engine, Scratch};
use crate::limits::RESTORED_CHUNKS_AT_ONCE;
use crate::tables::Table;

/// What a step needs of its node.
pub trait RestoredRows: Send + Sync {
    /// Durably records that these shards accept pushes.
    fn record_first_push<'a>(
        &'a self,
        table: &'a Table,
        shards: Vec<ShardIndex>,
    ) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Stores the rows of a load frame.
    fn load(&self, body: Bytes) -> BoxFuture<'_, Result<(), Refusal>>;
}

/// Where the rows of a step go.
pub struct Restore {
    engine: Arc<Engine>,
    node: Box<dyn RestoredRows>,
    table: Arc<Table>,
    /// The sealed version being loaded, or 0 if the rows are pushed into a mutable table.
    generation: TableGeneration,
    targets: Vec<Target>,
    /// The clock of the snapshot's shard, if its rows carry their age and push count.
    clock: Option<AgeClock>,
    conversion: Option<Conversion>,
}

struct Target {
    shard: ShardIndex,
    /// The rows that the shard has got so far. In a hashed load this is the next row's slot.
    rows: u64,
    /// The push session through which rows are assigned, and its last sequence.
    epoch: Epoch,
    session: SessionId,
    sequence: u64,
    /// What this step has found in the rows of a sealed version.
    sums: RowSums,
}

/// Wraps a store so that read errors become `Refusal`s, like the errors of storing rows.
struct Refusing<'a>(&'a Store);

impl Files for Refusing<'_> {
    type Error = Refusal;

    fn place(&self) -> &str {
        self.0.place()
    }

    fn batch_bytes(&self) -> u64 {
        self.0.batch_bytes()
    }

    fn read(&self, file: &StoredFile, offset: u64, bytes: u64) -> Result<Option<Vec<u8>>, Refusal> {
        Ok(self.0.read(file, offset, bytes)?)
    }
}

impl Restore {
    /// Prepares a step. For a mutable table it opens a push session on each target, so the step
    /// ends if the table is reset meanwhile.
    pub async fn new(
        engine: Arc<Engine>,
        node: Box<dyn RestoredRows>,
        table: Arc<Table>,
        generation: TableGeneration,
        targets: Vec<(ShardIndex, u64)>,
        conversion: Option<Conversion>,
    ) -> Result<Self, Refusal> {
        if !targets.is_sorted_by(|a, b| a.0 < b.0) {
            let why = "the targets of a restore must ascend strictly";
            return Err(Refusal::malformed(why));
        }
        let target = |(shard, rows): (ShardIndex, u64)| Target {
            shard,
            rows,
            epoch: table.epoch_of(shard),
            session: SessionId(0),
            sequence: 0,
            sums: RowSums::default(),
        };
        let mut targets: Vec<Target> = targets.into_iter().map(target).collect();
        if generation.0 == 0 {
            let shards = Vec::from_iter(targets.iter().map(|t| (t.shard, t.epoch)));
            let sessions = engine.open_sessions(&table, &shards).await?;
            for (target, session) in targets.iter_mut().zip(sessions) {
                target.session = session;
            }
            let is_new = |shard: &ShardIndex| {
                table
                    .mutable_copy(shard.0)
                    .is_some_and(|copy| !copy.is_touched())
            };
            let new = Vec::from_iter(targets.iter().map(|target| target.shard).filter(is_new));
            if !new.is_empty() {
                node.record_first_push(&table, new).await?;
            }
        }
        Ok(Self {
            engine,
            node,
            table,
            generation,
            targets,
            clock: None,
            conversion,
        })
    }

    /// Reads and stores the chunks from `first_chunk` on. It blocks its thread.
    pub fn run(
        mut self,
        store: &Store,
        source: &StoredShard,
        shape: RowShape,
        first_chunk: u64,
    ) -> Result<SnapshotResponse, Refusal> {
        let mut wanted = RowShape::of(&self.table.spec, false).with_usage(shape.has_usage);
        self.clock = shape.has_usage.then_some(source.clock);
        if self.generation.0 != 0 || shape.record_bytes() == shape.row_bytes as usize {
            wanted.state_bytes = shape.state_bytes;
        }
        if self.conversion.is_some() {
            wanted.row_bytes = shape.row_bytes;
        }
        if shape != wanted {
            let why = "the snapshot's rows differ in size from those of the table".into();
            return Err(Refusal::Snapshot { why });
        }
        let files = Refusing(store);
        let scratch = RefCell::default();
        let index = Index::read(&files, source)?;
        let end = first_chunk.saturating_add(RESTORED_CHUNKS_AT_ONCE);
        read_rows(&files, &index, shape, first_chunk..end, |rows| {
            self.store(rows, &scratch)
        })?;
        Ok(SnapshotResponse::Restored {
            rows: self.targets.iter().map(|target| target.rows).collect(),
            next_chunk: (end < index.chunks()).then_some(end),
            sums: self.targets.iter().map(|target| target.sums).collect(),
            errors: self.conversion.map(|own| own.errors).unwrap_or_default(),
        })
    }

    fn store(&mut self, rows: &mut [Row<'_>], scratch: &RefCell<Scratch>) -> Result<(), Refusal> {
        let rules = Arc::clone(&self.table.rules);
        // A new version of a dense table may have more rows than the published one.
        let dense = rules.dense.map(|layout| layout.with_rows(u64::MAX));
        let locate = |row: &Row<'_>| match &dense {
            Some(layout) => layout.locate(row.key).unwrap_or_default(),
            None => (shard_of_key(row.key, rules.shards), 0),
        };
        let parts: Vec<&[Row<'_>]> = match dense.filter(|_| self.generation.0 != 0) {
            Some(layout) => runs(rows, &layout).collect(),
            None => {
                rows.sort_unstable_by_key(|row| row.key);
                rows.sort_by_key(|row| locate(row).0);
                rows.chunk_by(|a, b| locate(a).0 == locate(b).0).collect()
            }
        };
        for part in parts {
            let (shard, local) = locate(&part[0]);
            let Ok(at) = self.targets.binary_search_by_key(&shard, |t| t.shard.0) else {
                continue;
            };
            self.targets[at].sequence += 1;
            let target = &self.targets[at];
            match self.generation.0 {
                0 => self.assign(target, part, scratch)?,
                _ => self.load(at, part, dense.map(|_| local))?,
            }
            self.targets[at].rows += part.len() as u64;
        }
        Ok(())
    }

    fn assign(
        &self,
        to: &Target,
        rows: &[Row<'_>],
        scratch: &RefCell<Scratch>,
    ) -> Result<(), Refusal> {
        let keys = rows.len() as u32;
        let value_bytes = rows[0].record.len();
        let rules = &self.table.rules;
        let assigned = if value_bytes < rules.row_bytes + rules.state_bytes {
            Assigned::Rows
        } else {
            Assigned::RowsAndState
        };
        let header = PushHeader {
            table: self.table.id.0.into(),
            step: 0.into(),
            parts: 1.into(),
            keys: keys.into(),
            value_bytes: (value_bytes as u32).into(),
            mode: PushMode::Assign as u8,
            assigned: assigned as u8,
            flags: 0,
            reserved: 0,
        };
        let part = PushPart {
            shard: to.shard.0.into(),
            keys: keys.into(),
            epoch: to.epoch.0.into(),
            session: to.session.0.into(),
            sequence: to.sequence.into(),
        };
        let head = [header.as_bytes(), part.as_bytes()].concat();
        let body = frame(head, rows, true, |row, body| {
            row.append_to(body, self.clock);
            Ok(())
        })?;
        let view = PushView::parse(&body).map_err(|error| Refusal::internal(error.to_string()))?;
        block_on(self.engine.assign(&self.table, &view, scratch))
    }

    /// Adds rows to the load. For a dense table, `local` is the first row's index in its shard.
    fn load(&mut self, target: usize, rows: &[Row<'_>], local: Option<u64>) -> Result<(), Refusal> {
        let to = &self.targets[target];
        let header = LoadHeader {
            table: self.table.id.0.into(),
            generation: self.generation.0.into(),
            first: local.unwrap_or(to.rows).into(),
            shard: to.shard.0.into(),
            rows: (rows.len() as u32).into(),
            keyed: u8::from(local.is_none()),
            reserved: [0; 7],
        };
        let row_bytes = self.table.rules.row_bytes;
        let spec = &self.table.spec;
        let sums = &mut self.targets[target].sums;
        let append = |row: &Row<'_>, body: &mut Vec<u8>| {
            let stored = match &mut self.conversion {
                Some(conversion) => {
                    let given = &row.record[..conversion.from.row_bytes() as usize];
                    sums.add_source(spec, row.key, given);
                    row.converted(conversion)
                        .map_err(|why| Refusal::schema(Conversion::FIELD, why))?
                }
                None => &row.record[..row_bytes],
            };
            sums.non_finite_rows += spec.schema.non_finite_rows(stored, row_bytes);
            body.extend_from_slice(stored);
            Ok(())
        };
        let body = frame(header.as_bytes().to_vec(), rows, local.is_none(), append)?;
        block_on(self.node.load(body.into()))
    }
}

/// Completes a frame whose header is in `body`: appends the keys if `has_keys`, each row's bytes as
/// written by `append`, and the string ids.
fn frame(
    mut body: Vec<u8>,
    rows: &[Row<'_>],
    has_keys: bool,
    mut append: impl FnMut(&Row<'_>, &mut Vec<u8>) -> Result<(), Refusal>,
) -> Result<Vec<u8>, Refusal> {
    let record_bytes: usize = rows.iter().map(|row| row.record.len()).sum();
    body.reserve(rows.len() * size_of::<u64>() + record_bytes);
    for row in rows.iter().filter(|_| has_keys) {
        body.extend_from_slice(&row.key.to_le_bytes());
    }
    for row in rows {
        append(row, &mut body)?;
    }
    for id in rows.iter().filter_map(|row| row.id) {
        string_ids::append(&mut body, id);
    }
    Ok(body)
}
