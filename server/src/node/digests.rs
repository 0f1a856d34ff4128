//! Digests of mutable copies, by which a client compares the copies of each shard.

use std::sync::Arc;

use mneme_host::yielding;
use mneme_proto::control::NodeResponse;
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::recovery::{CopyDigest, LogPosition};
use mneme_proto::refusal::Refusal;

use super::Node;
use super::positions::position_of;
use crate::bulk::steps;
use crate::clock::now_ms;
use crate::limits::{CAPTURED_BYTES_AT_ONCE, DIGEST_KEPT_MS, DIGEST_POINTS_MAX};
use crate::tables::MutableShard;

impl Node {
    /// Answers `NodeRequest::Digests`.
    pub(super) async fn digests(&self, table: TableId) -> Result<NodeResponse, Refusal> {
        let table = self.local_copies.refresh(table).await?;
        let began_ms = now_ms();
        let points_max = (DIGEST_POINTS_MAX / table.places.len()).max(2);
        // Digests that are current are taken first, at the same moment as on the other nodes.
        let begin = |(index, shard): (_, &Arc<MutableShard>)| {
            shard.commit();
            shard.core().unlogged().begin_digest(points_max);
            (index, Arc::clone(shard), digests(table.id, index, shard))
        };
        let finish = |(index, shard, mut known): (_, Arc<MutableShard>, Vec<_>)| {
            while steps::advance_digest(&shard) {
                mneme_host::progress::note();
                yielding::count(CAPTURED_BYTES_AT_ONCE);
            }
            if known.is_empty() {
                known = digests(table.id, index, &shard);
            }
            Ok::<_, Refusal>(known)
        };
        let all = self
            .engine()
            .in_bulk(Vec::from_iter(table.shards().map(begin)), finish)?;
        // The client asks again when the slowest node has answered.
        let until_ms = now_ms() + DIGEST_KEPT_MS + 2 * (now_ms() - began_ms);
        table
            .shards()
            .for_each(|(_, shard)| shard.core().unlogged().keep_digest(until_ms));
        Ok(NodeResponse::Digests(all.concat()))
    }
}

fn digests(table: TableId, shard: ShardIndex, copy: &MutableShard) -> Vec<CopyDigest> {
    let position = position_of(table, shard, copy).position;
    let digest = |(index, rows, sum)| CopyDigest {
        shard,
        position: LogPosition { index, ..position },
        rows,
        digest: Some(sum),
    };
    copy.core().digests().map(digest).collect()
}
