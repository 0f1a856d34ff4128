//! Non-generic wrappers for the steps of long work on a shard. The shard's own methods are generic,
//! and would be compiled in the calling crate, without this crate's optimization.

use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;
use mneme_snapshot::LaneWriter;

use crate::clock::now_ms;
use crate::shard::work::Work;
use crate::tables::MutableShard;

/// Copies about `bytes` of rows to the shard's new region, and returns the next cursor.
pub fn relocate_rows(
    shard: &MutableShard,
    from: u64,
    bytes: usize,
    work: &mut Work,
) -> Result<Option<u64>, Refusal> {
    shard.core().unlogged().relocate_rows(from, bytes, work)
}

/// Adds some rows to the shard's digest, and returns whether more follow.
pub fn advance_digest(shard: &MutableShard) -> bool {
    shard.core().unlogged().advance_digest()
}

/// Counts the rows of one batch that have been idle for `ms`. Returns them with the next cursor.
pub fn count_idle(shard: &MutableShard, from: u64, ms: u64) -> (u64, Option<u64>) {
    shard.core().unlogged().count_idle(from, ms, now_ms())
}

/// Reads the hashes of a shard's rows in the base of a snapshot. `between` is called between reads.
pub fn read_base<'a>(
    to: &mut LaneWriter<'a>,
    shard: ShardIndex,
    between: &mut dyn FnMut(&mut LaneWriter<'a>) -> Result<(), Refusal>,
) -> Result<(), Refusal> {
    to.read_base(shard, between)
}
