//! Which pool each shard of a table was in. A restart loads tables in any order; if their shards
//! chose anew, one that may go anywhere could take the room of one that may not.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_memory::Pool;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::map::Tier;
use rkyv::{Archive, Deserialize, Serialize};

use super::Pools;

/// Pools by version and shard. Mutable shards are of generation 0.
pub type ShardPools<'a> = BTreeMap<(TableGeneration, ShardIndex), &'a Arc<Pool>>;

/// [`ShardPools`] as the data directory keeps them. Empty on a node with one pool.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PoolRecord {
    /// Tier and bytes of the node's pools, in the order of `--memory`.
    pools: Vec<(Tier, u64)>,
    /// With an index into `pools`.
    shards: Vec<(TableGeneration, ShardIndex, u16)>,
}

impl Pools {
    /// What [`Pools::recorded`] reads back in a later process.
    #[must_use]
    pub fn record(&self, shards: &ShardPools<'_>) -> PoolRecord {
        if self.pools.len() == 1 {
            return PoolRecord::default();
        }
        let shards = shards
            .iter()
            .map(|(&(g, s), pool)| (g, s, self.index_of(pool)));
        PoolRecord {
            pools: self
                .iter()
                .map(|p| (p.spec().tier, p.limit_bytes()))
                .collect(),
            shards: shards.collect(),
        }
    }

    /// Where shards were; empty if a pool has gone or shrunk since, for they may not fit there.
    #[must_use]
    pub fn recorded(&self, record: &PoolRecord) -> ShardPools<'_> {
        let is_there = |(at, &(tier, bytes)): (usize, &(Tier, u64))| {
            let pool = self.pools.get(at);
            pool.is_some_and(|pool| pool.spec().tier == tier && pool.limit_bytes() >= bytes)
        };
        if !record.pools.iter().enumerate().all(is_there) {
            return ShardPools::new();
        }
        let shards = record.shards.iter();
        shards
            .filter_map(|&(g, s, at)| Some(((g, s), self.pools.get(usize::from(at))?)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use mneme_memory::PoolSpec;
    use mneme_proto::ids::ClusterId;

    use super::*;

    fn pools(mib: &[u64]) -> Pools {
        let open = |mib: &u64| Pool::open(PoolSpec::dram(mib << 20)).unwrap();
        Pools::new(
            &Vec::from_iter(mib.iter().map(open)),
            ClusterId(1),
            "",
            None,
        )
        .unwrap()
    }

    #[test]
    fn a_record_holds_while_no_pool_has_gone_or_shrunk() {
        let (before, shard) = (pools(&[2, 4]), (TableGeneration(3), ShardIndex(1)));
        let record = before.record(&[(shard, &before.pools[1])].into());
        let found = |mib: &[u64]| {
            let now = pools(mib);
            now.recorded(&record).get(&shard).map(|p| now.index_of(p))
        };
        assert_eq!([found(&[2, 4]), found(&[4, 6, 2])], [Some(1); 2]);
        assert_eq!([found(&[4, 2]), found(&[6])], [None; 2]);
    }
}
