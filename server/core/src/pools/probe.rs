//! Measures the cost of reading rows in place. Each pool is probed when the node starts, with the
//! same readers that serve it, on memory that is released immediately afterwards.

use std::sync::Arc;

use mneme_host::clock;
use mneme_memory::{Pool, PoolError, SealedBuilder, SealedShard, SealedSpec};
use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId, ShardIndex, TableId};
use mneme_proto::map::{CostOrigin, PathCost};

use crate::limits::{PROBE_BYTES, PROBE_ROWS};

/// The approximate time for a client to set up reading in place: one round trip over QUIC, one over
/// the local socket, and mapping a few regions.
const SETUP_US: u32 = 1_000;

/// The cost assumed for a pool with no room for a probe: that of a typical server's DRAM.
const ASSUMED: PathCost = PathCost {
    fixed_ns: 300,
    row_ns: 40,
    kib_ns: 100,
    setup_us: SETUP_US,
    origin: CostOrigin::Configured,
};

/// The size of small probe rows, whose cost is dominated by memory latency.
const SMALL_BYTES: u32 = 8;
/// The size of large probe rows, whose cost is dominated by copying.
const LARGE_BYTES: u32 = 4096;

/// Probes a pool: first by pointer chasing through single rows, then with batches of small and of
/// large rows. A pool that the system gives no memory is refused, because every push would fail.
pub(crate) fn probe(pool: &Arc<Pool>, cluster: ClusterId) -> Result<PathCost, PoolError> {
    measure(pool, cluster).or_else(|error| match (&error, pool.spec().numa) {
        (PoolError::Unfit { .. }, Some(_)) => Err(error),
        (PoolError::System { .. }, Some(node)) => Err(PoolError::Unfit {
            spec: pool.spec().to_string(),
            why: format!(
                "{error}: the process needs node {node} in its cpuset.mems, and in a container \
                 CAP_SYS_NICE"
            ),
        }),
        (PoolError::System { .. }, None) => Err(error),
        _ => {
            tracing::debug!(pool = %pool.spec(), %error, "no room to probe the pool");
            Ok(ASSUMED)
        }
    })
}

fn measure(pool: &Arc<Pool>, cluster: ClusterId) -> Result<PathCost, PoolError> {
    let small = Probe::new(pool, cluster, SMALL_BYTES)?;
    let fixed_ns = small.chase_ns();
    let row_ns = small.batch_ns();
    drop(small);
    let large = Probe::new(pool, cluster, LARGE_BYTES)?;
    let copied = large.batch_ns().saturating_sub(row_ns);
    Ok(PathCost {
        fixed_ns,
        row_ns,
        kib_ns: copied / (LARGE_BYTES / 1024),
        setup_us: SETUP_US,
        origin: CostOrigin::Probed,
    })
}

/// A dense shard in which each row starts with the index of another. They form one cycle.
struct Probe(SealedShard);

impl Probe {
    /// Builds the probe's shard. It carries the cluster's id, so that a probe left in a pool's
    /// folder by a killed process looks like a region of a dropped table.
    fn new(pool: &Arc<Pool>, cluster: ClusterId, row_bytes: u32) -> Result<Self, PoolError> {
        let rows = PROBE_BYTES / u64::from(row_bytes);
        let spec = SealedSpec {
            cluster,
            shard: ShardId {
                table: TableId(0),
                shard: ShardIndex(0),
            },
            region: RegionId(0),
            generation: Generation(0),
            row_bytes,
            rows,
            keyed: false,
            seed: 0,
            planes: Vec::new(),
        };
        let mut builder = SealedBuilder::new(pool, &spec)?;
        let mut bytes = vec![0; PROBE_BYTES as usize];
        for (row, bytes) in (0..).zip(bytes.chunks_exact_mut(row_bytes as usize)) {
            bytes[..8].copy_from_slice(&next(row, rows).to_le_bytes());
        }
        builder
            .put(0, &[], &bytes)
            .expect("as many rows as the spec has");
        Ok(Self(builder.finish().expect("all rows came")))
    }

    /// The time to read one row when each read depends on the previous one.
    fn chase_ns(&self) -> u32 {
        let mut row = [0; SMALL_BYTES as usize];
        per_turn_ns(&self.0, PROBE_ROWS, || {
            for _ in 0..PROBE_ROWS {
                let read = self.0.read_one(u64::from_le_bytes(row), &mut row);
                read.expect("the ring stays among the rows");
            }
        })
    }

    /// The time per row within a batch.
    fn batch_ns(&self) -> u32 {
        let rows = self.0.rows();
        let ring = std::iter::successors(Some(0), |at| Some(next(*at, rows)));
        let keys = Vec::from_iter(ring.skip(1).take(PROBE_ROWS.min(rows as usize)));
        let mut out = vec![0; keys.len() * self.0.row_bytes()];
        let mut status = vec![0; keys.len()];
        per_turn_ns(&self.0, keys.len(), || {
            let read = self.0.read_batch(&keys, &mut out, &mut status);
            read.expect("the ring stays among the rows");
        })
    }
}

/// The successor of `row` in a cycle through all `rows` rows (a power of two). It is far away.
const fn next(row: u64, rows: u64) -> u64 {
    // A linear congruence of full period (Hull and Dobell).
    (row.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(1)) & (rows - 1)
}

/// The time per iteration in the faster of two runs, since one may be interrupted. Each run starts
/// with cold caches, because all memory looks alike once it is cached.
fn per_turn_ns(shard: &SealedShard, turns: usize, mut run: impl FnMut()) -> u32 {
    let once = |_| {
        shard.evict();
        let start = clock::now();
        run();
        clock::since(start).as_nanos() as u64 / turns as u64
    };
    let best = (0..2).map(once).min();
    best.and_then(|ns| u32::try_from(ns).ok())
        .unwrap_or(u32::MAX)
}

const _: () = assert!(PROBE_BYTES.is_power_of_two());

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn the_ring_passes_every_row_once() {
        let mut at = 0;
        let seen: HashSet<u64> = std::iter::repeat_with(|| {
            at = next(at, 1024);
            at
        })
        .take(1024)
        .collect();
        assert_eq!(seen.len(), 1024);
    }

    #[test]
    fn a_pool_is_probed_and_left_as_it_was() {
        let pool = Pool::open("dram:64MiB".parse().unwrap()).unwrap();
        let cost = probe(&pool, ClusterId(1)).unwrap();
        assert_eq!(cost.origin, CostOrigin::Probed);
        assert!(cost.fixed_ns > 0 && cost.row_ns > 0, "{cost:?}");
        assert_eq!(pool.usage().used_bytes, 0);
        let tiny = Pool::open(mneme_memory::PoolSpec::dram(PROBE_BYTES)).unwrap();
        assert_eq!(probe(&tiny, ClusterId(1)).unwrap(), ASSUMED);
    }
}
