//! Messages about log positions and shards that are out of service.

use mneme_proto::control::{CatalogueRequest, CatalogueResponse, CopyRemoval, NodeResponse};
use mneme_proto::ids::{Incarnation, LogIndex, ShardId};
use mneme_proto::recovery::{
    CopyDigest, CopyPosition, Inspection, LogPosition, NodeState, Salvaged, ShardOutage,
};

use super::{EPOCH, NODE, REVISION, SHARD, TABLE, descriptor, text};

pub(super) fn positions() -> Vec<CopyPosition> {
    vec![CopyPosition {
        shard: ShardId {
            table: TABLE,
            shard: SHARD,
        },
        began: EPOCH,
        position: LogPosition {
            index: LogIndex(71),
            journal: 72,
        },
    }]
}

pub(super) fn report_positions() -> CatalogueRequest {
    CatalogueRequest::ReportPositions {
        node: NODE,
        incarnation: Incarnation(73),
        positions: positions(),
    }
}

pub(super) fn rename_node() -> CatalogueRequest {
    let (from, to) = (text("n1"), text("n2"));
    CatalogueRequest::RenameNode { from, to }
}

pub(super) fn node_state() -> CatalogueResponse {
    CatalogueResponse::NodeState(NodeState {
        last_table: super::TABLE,
        allocated: vec![(super::TABLE, super::GENERATION)],
        name: Some(text("n1")),
        revision: REVISION,
        positions: positions(),
    })
}

pub(super) fn inspected() -> NodeResponse {
    NodeResponse::Inspected(Inspection {
        served: vec![(SHARD, descriptor())],
        out_of_service: vec![ShardOutage {
            shard: SHARD,
            why: text("damaged"),
            is_recovering: false,
        }],
        is_on_disk: true,
        retention: Default::default(),
    })
}

pub(super) fn salvaged() -> NodeResponse {
    NodeResponse::Salvaged(vec![Salvaged {
        shard: SHARD,
        why: text("damaged"),
        rows: 74,
        has_files: true,
        entries_lost: Some(75),
        checkpoint_damaged: false,
    }])
}

pub(super) fn remove_copies() -> CatalogueRequest {
    CatalogueRequest::RemoveCopies {
        node: NODE,
        incarnation: Incarnation(76),
        table: TABLE,
        copies: vec![CopyRemoval {
            shard: SHARD,
            epoch: EPOCH,
            node: NODE,
        }],
    }
}

pub(super) fn digests() -> NodeResponse {
    NodeResponse::Digests(vec![CopyDigest {
        shard: SHARD,
        position: positions()[0].position,
        rows: 77,
        digest: Some(78),
    }])
}
