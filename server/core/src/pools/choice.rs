//! Chooses the pool of a new shard. The shard stays there; `record` preserves that across restarts.

use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_memory::{Pool, PoolError};
use mneme_proto::map::{Tier, TierChoice};

/// The pools that the shards of one table may go to.
#[derive(Debug)]
pub struct PoolChoice<'a> {
    tier: TierChoice,
    /// The candidate pools, each with its free bytes when the choice was created.
    pools: Vec<(&'a Arc<Pool>, u64)>,
    /// How many shards `for_growth` has assigned to each pool.
    dealt: Mutex<Vec<u64>>,
}

impl<'a> PoolChoice<'a> {
    /// Selects the pools of `tier`. If the node was restarted without such a pool, selects its
    /// other pools instead, but no shared pool, because every client can read those (I-13).
    pub(super) fn new(all: &'a [Arc<Pool>], tier: TierChoice) -> Self {
        let of_tier = |pool: &Arc<Pool>| tier.admits(pool.spec().tier);
        let has_tier = all.iter().any(of_tier);
        let fits = |pool: &&Arc<Pool>| of_tier(pool) || !(has_tier || pool.spec().is_shared());
        let pools = Vec::from_iter(all.iter().filter(fits).map(|p| (p, p.free_bytes())));
        let dealt = Mutex::new(vec![0; pools.len()]);
        Self { tier, pools, dealt }
    }

    /// How many pools there are to choose from.
    #[must_use]
    pub fn count(&self) -> usize {
        self.pools.len()
    }

    /// The pools to choose from.
    pub fn iter(&self) -> impl Iterator<Item = &'a Arc<Pool>> {
        self.pools.iter().map(|(pool, _)| *pool)
    }

    /// Whether `pool` is a candidate, and has room for a shard whose parts have these sizes.
    #[must_use]
    pub fn admits(&self, pool: &Arc<Pool>, parts: &[u64]) -> bool {
        self.iter().any(|own| Arc::ptr_eq(own, pool)) && has_room(pool, parts)
    }

    /// Whether some pool has roughly twice the room that `bytes` in `shards` shards need.
    #[must_use]
    pub fn has_ample_room(&self, bytes: u64, shards: usize) -> bool {
        self.pools.iter().any(|(pool, _)| {
            // Each shard has two allocations that are rounded up: a slab, and an index or state.
            let rounding = 2 * shards as u64 * pool.rounded(1);
            pool.free_bytes() / 2 >= bytes.saturating_add(rounding)
        })
    }

    /// Chooses the pool for a shard whose slabs and index have these sizes. It prefers pools where
    /// the shard fits, then DRAM, then the most free space.
    ///
    /// # Errors
    /// [`PoolError::Unfit`] if there is no candidate pool.
    pub fn for_parts(&self, parts: &[u64]) -> Result<&'a Arc<Pool>, PoolError> {
        let rank = |pool: &&Arc<Pool>| {
            let fits = has_room(pool, parts);
            let is_dram = pool.spec().tier == Tier::Dram;
            (fits, fits && is_dram, pool.free_bytes())
        };
        self.iter().max_by_key(rank).ok_or_else(|| self.none())
    }

    /// Chooses the pool for a shard of unknown size. Such shards are distributed in proportion to
    /// the pools' free space, so that their table can fill all pools.
    ///
    /// # Errors
    /// [`PoolError::Unfit`] if there is no candidate pool.
    pub fn for_growth(&self) -> Result<&'a Arc<Pool>, PoolError> {
        let mut dealt = lock(&self.dealt);
        let pools = self.pools.iter().zip(dealt.iter_mut());
        let best = pools.max_by_key(|((_, free), shards)| free / (**shards + 1));
        let ((pool, _), shards) = best.ok_or_else(|| self.none())?;
        *shards += 1;
        Ok(pool)
    }

    fn none(&self) -> PoolError {
        PoolError::Unfit {
            spec: self.tier.to_string(),
            why: "the table needs this tier: start the node with such a --memory".into(),
        }
    }
}

fn has_room(pool: &Pool, parts: &[u64]) -> bool {
    let take = |left: u64, part: &u64| left.checked_sub(pool.rounded(*part.min(&(left + 1))));
    parts.iter().try_fold(pool.free_bytes(), take).is_some()
}

#[cfg(test)]
mod tests {
    use mneme_memory::PoolSpec;

    use super::*;

    #[test]
    fn shards_go_to_their_tier_and_to_dram_while_they_fit() {
        let pool = |(tier, mib): (Tier, u64)| {
            Pool::open(PoolSpec {
                tier,
                ..PoolSpec::dram(mib << 20)
            })
            .unwrap()
        };
        let pools = [(Tier::Dram, 8), (Tier::Cxl, 24)].map(pool);
        let chosen = |pools, tier, bytes| {
            PoolChoice::new(pools, tier)
                .for_parts(&[bytes])
                .unwrap()
                .spec()
                .tier
        };
        assert_eq!(chosen(&pools, TierChoice::Auto, 8 << 20), Tier::Dram);
        assert_eq!(chosen(&pools, TierChoice::Auto, 9 << 20), Tier::Cxl);
        assert_eq!(chosen(&pools, TierChoice::Dram, u64::MAX), Tier::Dram);
        assert_eq!(chosen(&pools, TierChoice::Cxl, 1), Tier::Cxl);
        assert_eq!(chosen(&pools[..1], TierChoice::Cxl, 1), Tier::Dram);
        let choice = PoolChoice::new(&pools, TierChoice::Auto);
        let tiers = (0..16).map(|_| choice.for_growth().unwrap().spec().tier);
        assert_eq!(tiers.filter(|tier| *tier == Tier::Dram).count(), 4);
    }
}
