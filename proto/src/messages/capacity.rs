//! Free memory by tier, computed from the pools that nodes report. The catalogue places shards
//! with it, and clients check with it that an import fits.

use std::collections::BTreeMap;

use rkyv::{Archive, Deserialize, Serialize};

use crate::control::PoolReport;
use crate::ids::NodeId;
use crate::schema::{SchemaError, TierChoice};

/// Memory that some nodes must have free together.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MemoryNeed {
    /// The nodes. An empty list stands for all live nodes.
    pub nodes: Vec<NodeId>,
    /// The bytes.
    pub bytes: u64,
}

/// Returns the first of `needs` whose nodes have too little free memory, and how much they have.
/// `free` has the free bytes of each live node. Needs that name no live node are skipped.
#[must_use]
pub fn unmet<'a>(
    needs: &'a [MemoryNeed],
    free: &BTreeMap<NodeId, u64>,
) -> Option<(&'a MemoryNeed, u64)> {
    let all = free.values().copied().fold(0, u64::saturating_add);
    needs.iter().find_map(|need| {
        let named = need.nodes.iter().filter_map(|node| free.get(node).copied());
        let sum = named.reduce(u64::saturating_add);
        let has = sum.or(need.nodes.is_empty().then_some(all))?;
        (need.bytes > has).then_some((need, has))
    })
}

/// The free bytes in a node's pools of a tier; `None` if the node has no pool of that tier.
#[must_use]
pub fn free_bytes(pools: &[PoolReport], tier: TierChoice) -> Option<u64> {
    let free = |pool: &PoolReport| pool.limit_bytes.saturating_sub(pool.used_bytes);
    let of_tier = pools.iter().filter(|pool| tier.admits(pool.tier));
    let sum = of_tier.map(free).reduce(u64::saturating_add);
    sum.or((tier == TierChoice::Auto).then_some(0))
}

/// Checks that at least one node has the tier. Each node is given as the list of its pools.
///
/// # Errors
/// [`SchemaError`] with the remedy.
pub fn check_tier<'a>(
    tier: TierChoice,
    mut nodes: impl Iterator<Item = &'a [PoolReport]>,
) -> Result<(), SchemaError> {
    if matches!(tier, TierChoice::Auto | TierChoice::Disk)
        || nodes.any(|pools| free_bytes(pools, tier).is_some())
    {
        return Ok(());
    }
    let pool = match tier {
        TierChoice::Cxl => "dax:DEVICE or numa:N,size=SIZE",
        _ => "dram:SIZE",
    };
    let why = format!("no live node has a pool of tier {tier}: start one with --memory {pool}");
    Err(SchemaError::new("tier", why))
}

/// The refusal of a table with more copies than there are nodes that can take shards.
#[must_use]
pub fn too_few_nodes(copies: u32, nodes: usize) -> SchemaError {
    let why = format!(
        "{copies} copies need {copies} nodes, and only {nodes} can take shards: start more nodes \
         (see `mneme status`), or ask for fewer copies"
    );
    SchemaError::new(crate::table_options::TableOptions::REPLICAS, why)
}
