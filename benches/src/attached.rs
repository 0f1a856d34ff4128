//! Measures reads by a client on the node's host. Like a real client, it maps a table's regions a
//! second time through shared file descriptors, and never uses the owner's mapping.

use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Result, ensure};
use mneme_memory::attached::{AttachSpec, Attached, BatchKeys, gather};
use mneme_memory::{MutableKind, MutableWriter, SealedShard};
use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId, ShardIndex};

use crate::cores;
use crate::engine::{TABLE, mutable_spec, pool, sealed_shard};
use crate::report::{Figure, measure};
use crate::workload::{Keys, fill_row, is_row};

/// Shards per table: one node's share of a table of default size.
const SHARDS: u64 = 16;

/// A table's shards, together with a client's mappings of their regions.
#[derive(Debug)]
pub struct Table<S> {
    owners: Vec<S>,
    attached: Vec<Option<Attached>>,
    rows: u64,
    row_bytes: usize,
}

/// The shard and local row of `key`. Rows are assigned to shards round-robin.
fn place_of(key: u64) -> (u32, u64) {
    ((key % SHARDS) as u32, key / SHARDS)
}

struct Batch<'a>(&'a [u64]);

impl BatchKeys for Batch<'_> {
    #[inline(always)]
    fn count(&self) -> usize {
        self.0.len()
    }

    #[inline(always)]
    fn place(&self, index: usize) -> (u32, u64) {
        place_of(self.0[index])
    }
}

fn shard_at(shard: u64) -> ShardId {
    ShardId {
        table: TABLE,
        shard: ShardIndex(shard as u32),
    }
}

fn attach(file: std::os::fd::OwnedFd, shard: u64, row_bytes: usize) -> Result<Option<Attached>> {
    let wanted = AttachSpec {
        cluster: ClusterId(1),
        shard: shard_at(shard),
        region: RegionId(1),
        generation: Generation(1),
        row_bytes: row_bytes as u32,
    };
    Ok(Some(Attached::open(file, &wanted)?))
}

/// A sealed dense table of `rows` rows or a few more.
///
/// # Errors
/// If the memory for the table cannot be allocated.
pub fn sealed(rows: u64, row_bytes: usize) -> Result<Table<SealedShard>> {
    let pool = pool(rows * row_bytes as u64)?;
    let local_rows = rows.div_ceil(SHARDS);
    let (mut owners, mut attached) = (Vec::new(), Vec::new());
    for shard in 0..SHARDS {
        let owner = sealed_shard(&pool, shard_at(shard), SHARDS, local_rows, row_bytes)?;
        attached.push(attach(owner.share()?, shard, row_bytes)?);
        owners.push(owner);
    }
    Ok(Table {
        owners,
        attached,
        rows: local_rows * SHARDS,
        row_bytes,
    })
}

/// A mutable hashed table of `rows` rows or a few more.
///
/// # Errors
/// If the memory for the table cannot be allocated.
pub fn mutable(rows: u64, row_bytes: usize) -> Result<Table<MutableWriter>> {
    let pool = pool(rows * row_bytes as u64)?;
    let local_rows = rows.div_ceil(SHARDS);
    let (mut owners, mut attached) = (Vec::new(), Vec::new());
    let mut row = vec![0; row_bytes];
    for shard in 0..SHARDS {
        let mut spec = mutable_spec(MutableKind::Hashed, row_bytes as u32, 0);
        spec.shard = shard_at(shard);
        let (mut owner, reader) = mneme_memory::mutable::create(&pool, &spec)?;
        for local in 0..local_rows {
            fill_row(local * SHARDS + shard, &mut row);
            owner.insert(local, &row, &[])?;
        }
        owner.rest()?;
        attached.push(attach(reader.share()?, shard, row_bytes)?);
        owners.push(owner);
    }
    Ok(Table {
        owners,
        attached,
        rows: local_rows * SHARDS,
        row_bytes,
    })
}

impl<S> Table<S> {
    /// Times batches of random rows.
    ///
    /// # Errors
    /// If a wrong row is returned, or more than one row in a thousand could not be read in place.
    pub fn pull(&self, batch: usize, seconds: f64) -> Result<Figure> {
        pull(&self.attached, self.rows, self.row_bytes, batch, seconds)
    }
}

impl Table<MutableWriter> {
    /// [`Table::pull`] while another thread rewrites random rows as fast as it can.
    ///
    /// # Errors
    /// As [`Table::pull`].
    pub fn pull_under_writer(&mut self, batch: usize, seconds: f64) -> Result<Figure> {
        let Self {
            owners,
            attached,
            rows,
            row_bytes,
        } = self;
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                cores::pin_servers();
                let (mut keys, mut key) = (Keys::new(*rows, 11), [0]);
                let mut row = vec![0; *row_bytes];
                while !done.load(Ordering::Relaxed) {
                    keys.fill(&mut key);
                    let (shard, local) = place_of(key[0]);
                    fill_row(key[0], &mut row);
                    let owner = &mut owners[shard as usize];
                    if let Some(slot) = owner.locate(local) {
                        owner.write(slot, &row, &[]);
                    }
                }
            });
            let figure = pull(attached, *rows, *row_bytes, batch, seconds);
            done.store(true, Ordering::Relaxed);
            figure
        })
    }
}

fn pull(
    attached: &[Option<Attached>],
    rows: u64,
    row_bytes: usize,
    batch: usize,
    seconds: f64,
) -> Result<Figure> {
    let mut keys = Keys::new(rows, 7);
    let mut batch_keys = vec![0; batch];
    let (mut out, mut status) = (vec![0; batch * row_bytes], vec![0; batch]);
    let (mut asked, mut settled) = (0, 0);
    let figure = measure(batch, seconds, || {
        keys.fill(&mut batch_keys);
        let seen = gather(
            attached,
            &Batch(&batch_keys),
            row_bytes,
            &mut out,
            &mut status,
        );
        std::hint::black_box(&mut out);
        asked += batch;
        settled += seen.found;
        ensure!(seen.missing == 0, "a row was missed");
        Ok(())
    })?;
    ensure!(
        asked - settled <= asked / 1000,
        "{settled} of {asked} rows were settled"
    );
    let mut answered = batch_keys
        .iter()
        .zip(out.chunks_exact(row_bytes))
        .zip(&status);
    ensure!(
        answered.all(|((key, row), status)| *status == 0 || is_row(*key, row)),
        "the mapping answered another row"
    );
    Ok(figure)
}
