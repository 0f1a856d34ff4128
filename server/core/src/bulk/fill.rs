//! Gives a new dense shard its initial rows.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use mneme_memory::mutable::create_filled;
use mneme_memory::{MutableSpec, MutableWriter, Pool, PoolError};
use mneme_proto::ids::ShardIndex;

use crate::limits::PROGRESS_ROWS;
use crate::shard::rules::TableRules;

/// Makes the store of a mutable shard. `progress` rises while a dense one is filled.
pub fn new_store(
    pool: &Arc<Pool>,
    spec: &MutableSpec,
    rules: &TableRules,
    shard: ShardIndex,
    progress: &AtomicU64,
) -> Result<MutableWriter, PoolError> {
    let mut fresh = rules.fresh_rows(shard.0);
    let fill = |local: u64, row: &mut [u8], state: &mut [u8]| {
        fresh(local, row, state);
        if local.is_multiple_of(PROGRESS_ROWS) {
            progress.fetch_add(1, Ordering::Relaxed);
            mneme_host::progress::note();
        }
    };
    Ok(create_filled(pool, spec, fill)?.0)
}
