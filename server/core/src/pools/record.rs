//! Records the pool of each shard of a table. A restart loads tables in any order. If shards chose
//! their pools again, one that fits anywhere could take the space of one that does not.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_memory::Pool;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::map::Tier;
use rkyv::{Archive, Deserialize, Serialize};

use super::Pools;
use crate::limits::POOL_SETS_RECORDED;

/// Pools by version and shard. Mutable shards are of generation 0.
pub type ShardPools<'a> = BTreeMap<(TableGeneration, ShardIndex), &'a Arc<Pool>>;

/// The form of [`ShardPools`] in the data directory: one assignment for each recent set of pools,
/// newest first. A start with a device missing thus keeps the assignment that uses it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PoolRecord(Vec<Assignment>);

#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
struct Assignment {
    /// Tier and bytes of the node's pools, in the order of `--memory`.
    pools: Vec<(Tier, u64)>,
    /// Each shard, with the index of its pool in `pools`.
    shards: Vec<(TableGeneration, ShardIndex, u16)>,
}

impl Assignment {
    /// Whether none of this assignment's pools is missing or smaller in `pools`.
    fn fits(&self, pools: &[(Tier, u64)]) -> bool {
        let mut pairs = self.pools.iter().zip(pools);
        self.pools.len() <= pools.len() && pairs.all(|(was, is)| was.0 == is.0 && was.1 <= is.1)
    }
}

impl Pools {
    /// Returns `before`, updated with `shards` for the current pools. A node with a single pool
    /// records nothing.
    #[must_use]
    pub fn record(&self, before: &PoolRecord, shards: &ShardPools<'_>) -> PoolRecord {
        let pools = self.sizes();
        let mut all = before.0.clone();
        if pools.len() > 1 {
            let shards = shards
                .iter()
                .map(|(&(g, s), pool)| (g, s, self.index_of(pool)))
                .collect();
            all.retain(|other| other.pools != pools);
            all.insert(0, Assignment { pools, shards });
            all.truncate(POOL_SETS_RECORDED);
        }
        PoolRecord(all)
    }

    /// The recorded assignment for the current pools, or else the latest for fewer or smaller ones.
    #[must_use]
    pub fn recorded(&self, record: &PoolRecord) -> ShardPools<'_> {
        let pools = self.sizes();
        let fitting = record.0.iter().filter(|old| old.fits(&pools));
        let best = fitting.min_by_key(|old| old.pools != pools);
        best.into_iter()
            .flat_map(|old| &old.shards)
            .filter_map(|&(g, s, at)| Some(((g, s), self.pools.get(usize::from(at))?)))
            .collect()
    }

    fn sizes(&self) -> Vec<(Tier, u64)> {
        self.iter()
            .map(|p| (p.spec().tier, p.limit_bytes()))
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
    fn a_recorded_assignment_applies_unless_a_pool_is_missing_or_smaller() {
        let (before, shard) = (pools(&[2, 4]), (TableGeneration(3), ShardIndex(1)));
        let record = before.record(&PoolRecord::default(), &[(shard, &before.pools[1])].into());
        let found = |mib: &[u64]| {
            let now = pools(mib);
            now.recorded(&record).get(&shard).map(|p| now.index_of(p))
        };
        assert_eq!([found(&[2, 4]), found(&[4, 6, 2])], [Some(1); 2]);
        assert_eq!([found(&[4, 2]), found(&[6])], [None; 2]);
    }

    #[test]
    fn a_start_with_fewer_pools_erases_nothing() {
        let (all, shard) = (pools(&[2, 2, 4]), (TableGeneration(0), ShardIndex(1)));
        let mut record = all.record(&PoolRecord::default(), &[(shard, &all.pools[2])].into());
        for fewer in [pools(&[2, 2]), pools(&[2])] {
            record = fewer.record(&record, &[(shard, &fewer.pools[0])].into());
            assert_eq!(all.index_of(all.recorded(&record)[&shard]), 2);
        }
    }
}
