//! A node's memory: its pools, which one a shard goes to, and what the catalogue and clients are
//! told of them and of the regions in them.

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
    /// One for each pool.
    media: Vec<Medium>,
}

impl Pools {
    /// The pools of a node that answers at `address`; `host` names its host, if clients there may
    /// read its regions in place. What an earlier process left in them must be of this cluster;
    /// what of it is damaged is logged.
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
                let (file, why) = (damaged.path.display(), &damaged.why);
                tracing::error!(%file, %why, "a kept region is damaged: its rows are loaded again");
            }
        }
        let medium = |pool| descriptors::medium(pool, cluster, address, host);
        Ok(Self {
            pools: pools.to_vec(),
            media: pools.iter().map(medium).collect::<Result<_, _>>()?,
        })
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Pool>> {
        self.pools.iter()
    }

    fn index_of(&self, pool: &Arc<Pool>) -> u16 {
        self.iter()
            .position(|own| Arc::ptr_eq(own, pool))
            .unwrap_or(0) as u16
    }

    /// What all regions of each pool share.
    #[must_use]
    pub fn media(&self) -> &[Medium] {
        &self.media
    }

    /// Chooses among them for the shards of one table.
    #[must_use]
    pub fn choice(&self, tier: TierChoice) -> PoolChoice<'_> {
        PoolChoice::new(&self.pools, tier)
    }

    /// What the catalogue is told of them.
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
