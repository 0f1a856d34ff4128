//! Digests of mutable copies, by which a client compares the copies of each shard.

use crc32c::{crc32c, crc32c_append};
use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::mix64::mix64;
use mneme_proto::recovery::CopyDigest;
use mneme_proto::refusal::Refusal;

use super::Node;
use super::parallel::parallel_map;
use super::positions::position_of;
use crate::log::Primary;
use crate::tables::MutableShard;

impl Node {
    /// Answers `NodeRequest::Digests`.
    pub(super) async fn digests(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.refresh(table).await?;
        let of_shard = |(index, shard)| Ok(digest(table.id, index, shard));
        let shards = table.shards().map(|(index, shard)| (index, &**shard));
        let shards = Vec::from_iter(shards);
        block_in_place(|| parallel_map(shards, of_shard)).map(NodeResponse::Digests)
    }
}

/// Computes a copy's digest as the sum of its row hashes. A sum ignores the order of the rows,
/// which differs between copies. The shard's lock is released between batches of rows.
fn digest(table: TableId, index: ShardIndex, shard: &MutableShard) -> CopyDigest {
    shard.commit();
    let position = position_of(table, index, shard).position;
    let mut rows = 0;
    let mut sum = 0_u64;
    // Stop if the shard has changed, or has moved to a region with other slot numbers.
    let is_unchanged = |core: &Primary| {
        core.last() == position.index && core.rows().header().generation == shard.generation
    };
    let is_complete = shard.visit_rows(is_unchanged, |row| {
        let id = row.string_id().unwrap_or_default();
        let crc = crc32c_append(crc32c_append(crc32c(row.values), row.state), id.as_bytes());
        let hash = mix64(row.local_key).wrapping_add(row.usage().0) ^ u64::from(crc);
        sum = sum.wrapping_add(mix64(hash));
        rows += 1;
    });
    CopyDigest {
        shard: index,
        position,
        rows,
        digest: is_complete.then_some(sum),
    }
}
