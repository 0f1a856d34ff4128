//! What a control request names of a table's map, and whether the node knows that yet.

use mneme_proto::control::NodeRequest;
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::rdma::RdmaRequest;

use crate::tables::Table;

/// The shards whose rows or sessions a request is about.
pub(super) fn shards_of(request: &NodeRequest) -> Vec<u32> {
    match request {
        NodeRequest::VoidSequence { shard, .. }
        | NodeRequest::ResolveSequence { shard, .. }
        | NodeRequest::Scan { shard, .. } => vec![shard.0],
        NodeRequest::Attach { shards, .. } | NodeRequest::PoolAttach { shards, .. } => {
            shards.iter().map(|shard| shard.0).collect()
        }
        NodeRequest::OpenSessions { shards, .. }
        | NodeRequest::Rdma(RdmaRequest::Attach { shards, .. }) => {
            shards.iter().map(|(shard, _)| shard.0).collect()
        }
        NodeRequest::Snapshot { request, .. } => request.shards(),
        _ => Vec::new(),
    }
}

/// Whether the node knows the epochs and generation that a request names.
pub(super) fn knows_map(table: &Table, request: &NodeRequest) -> bool {
    let knows_roles = || shards_of(request).into_iter().all(|s| table.knows_role(s));
    match request {
        NodeRequest::VoidSequence { .. } | NodeRequest::Scan { .. } => knows_roles(),
        NodeRequest::Snapshot { request, .. } => {
            let (read, shards) = (request.generation_read(), request.shards());
            read.is_none_or(|generation| table.knows_generation(generation))
                && shards.iter().all(|shard| table.knows_epoch(*shard, 0))
                && knows_roles()
        }
        NodeRequest::OpenSessions { shards, .. } => shards
            .iter()
            .all(|(shard, epoch)| table.knows_epoch(shard.0, epoch.0)),
        NodeRequest::ResolveSequence { shard, epoch, .. } => table.knows_epoch(shard.0, epoch.0),
        NodeRequest::Cache { request, .. } => {
            let mut shards = request.shards().into_iter();
            shards.all(|at| table.knows_epoch(at.shard.0, at.epoch.0))
        }
        NodeRequest::Attach { generation, .. }
        | NodeRequest::PoolAttach { generation, .. }
        | NodeRequest::LeaseView { generation, .. }
        | NodeRequest::View { generation, .. } => {
            table.knows_generation(*generation) && knows_roles()
        }
        NodeRequest::Rdma(RdmaRequest::Attach {
            generation, shards, ..
        }) => {
            let knows = |(shard, epoch): &(ShardIndex, Epoch)| table.knows_epoch(shard.0, epoch.0);
            table.knows_generation(*generation) && (table.is_sealed() || shards.iter().all(knows))
        }
        _ => true,
    }
}
