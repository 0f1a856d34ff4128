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
use crate::limits::ROWS_PER_COPY;
use crate::shard::rows::Rows;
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
    let mut cursor = Some(0);
    let mut rows = 0;
    let mut sum = 0_u64;
    while let Some(from) = cursor {
        let core = shard.core();
        // Stop if the shard has changed, or has moved to a region with other slot numbers.
        if core.last() != position.index || core.rows().header().generation != shard.generation {
            break;
        }
        let store = core.rows();
        cursor = store.each_from(from, ROWS_PER_COPY, &mut |place, row, state| {
            let id = store.ids.get(place).unwrap_or_default();
            let crc = crc32c_append(crc32c_append(crc32c(row), state), id.as_bytes());
            let slot = (store.usage_bytes() > 0)
                .then(|| store.locate(place))
                .flatten();
            let usage = slot.map_or(0, |slot| store.usage(slot).0);
            sum = sum.wrapping_add(mix64(mix64(place).wrapping_add(usage) ^ u64::from(crc)));
            rows += 1;
        });
    }
    CopyDigest {
        shard: index,
        position,
        rows,
        digest: cursor.is_none().then_some(sum),
    }
}
