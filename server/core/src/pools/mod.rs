//! A node's memory pools: choosing one for a shard, and describing pools and regions to the
//! catalogue and to clients.

mod choice;
mod descriptors;
mod probe;
mod record;

use std::sync::Arc;

use mneme_memory::{Pool, PoolError};
use mneme_proto::control::PoolReport;
use mneme_proto::ids::ClusterId;
use mneme_proto::map::{Medium, TierChoice};

pub use choice::PoolChoice;
pub use record::{PoolRecord, ShardPools};

/// The pools of a node, at least one.
#[derive(Debug)]
pub struct Pools {
    pools: Vec<Arc<Pool>>,
    /// The description of each pool, in the same order, and then that of the disk.
    media: Vec<Medium>,
}

impl Pools {
    /// Describes the pools of the node at `address`. `host` identifies its host if clients there
    /// may read regions in place. Regions left by an earlier process must belong to this cluster;
    /// damaged ones are logged.
    ///
    /// # Errors
    /// [`PoolError`]: a pool has regions of another cluster, or cannot be bound to its NUMA node.
    pub fn new(
        pools: &[Arc<Pool>],
        cluster: ClusterId,
        address: &str,
        host: Option<&str>,
    ) -> Result<Self, PoolError> {
        for pool in pools {
            pool.check_cluster(cluster)?;
            for damaged in pool.damaged() {
                let file = damaged.path.display();
                let why = &damaged.why;
                tracing::error!(%file, %why, "a kept region is damaged: its rows are loaded again");
            }
        }
        let medium = |pool| descriptors::medium(pool, cluster, address, host);
        let mut media: Vec<_> = pools.iter().map(medium).collect::<Result<_, _>>()?;
        media.extend(media.first().map(Medium::to_disk));
        let pools = pools.to_vec();
        Ok(Self { pools, media })
    }

    /// Iterates over the pools.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Pool>> {
        self.pools.iter()
    }

    fn index_of(&self, pool: &Arc<Pool>) -> u16 {
        self.iter()
            .position(|own| Arc::ptr_eq(own, pool))
            .unwrap_or(0) as u16
    }

    /// For each pool and for the disk, the properties and paths that all its regions share.
    #[must_use]
    pub fn media(&self) -> &[Medium] {
        &self.media
    }

    /// Returns a chooser among the pools, for the shards of one table.
    #[must_use]
    pub fn choice(&self, tier: TierChoice) -> PoolChoice<'_> {
        PoolChoice::new(&self.pools, tier)
    }

    /// The pools' sizes and usage, as reported to the catalogue.
    #[must_use]
    pub fn reports(&self) -> Vec<PoolReport> {
        let report = |pool: &Arc<Pool>| PoolReport {
            spec: pool.spec().to_string(),
            tier: pool.spec().tier,
            limit_bytes: pool.limit_bytes(),
            used_bytes: pool.used_bytes(),
            damaged_regions: pool.damaged_regions(),
        };
        self.pools.iter().map(report).collect()
    }
}
