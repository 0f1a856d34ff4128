//! Messages about moves of copies and the upkeep of a cluster.

use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::ids::LogIndex;
use mneme_proto::maintenance::{
    Maintenance, MaintenanceStatus, MoveCause, MoveGroup, StopObstacle, Versions,
};
use mneme_proto::moves::{FinishedMove, MoveEnd, RemovedCopy};

use super::{EPOCH, GENERATION, INCARNATION, NODE, SHARD, TABLE, node_entry};

pub(super) fn requests() -> Vec<CatalogueRequest> {
    let (node, incarnation, table) = (NODE, INCARNATION, TableRef::Id(TABLE));
    let finished = FinishedMove {
        shard: SHARD,
        epoch: EPOCH,
        end: MoveEnd::Copied {
            versions: vec![(GENERATION, 80)],
            has_mutable: true,
        },
    };
    vec![
        CatalogueRequest::FinishMoves {
            node,
            incarnation,
            table: TABLE,
            moves: vec![finished],
        },
        CatalogueRequest::NodeStops { node, incarnation },
        CatalogueRequest::AnnounceMember {
            member: 81,
            versions: Versions::new(1, 2, "0.3.0"),
        },
        CatalogueRequest::Maintain(Maintenance::Drain {
            node: "n1".into(),
            drains: true,
        }),
        CatalogueRequest::ListMoves {
            with_rebalance: true,
        },
        CatalogueRequest::Stoppable { node: "n1".into() },
        CatalogueRequest::ListRemovedCopies {
            table: table.clone(),
        },
        CatalogueRequest::RestoreRemovedCopies {
            table,
            copies: Vec::new(),
        },
    ]
}

pub(super) fn responses() -> Vec<CatalogueResponse> {
    let mut status = MaintenanceStatus::default();
    status
        .moves
        .push(MoveGroup::new("t".into(), MoveCause::Drain));
    vec![
        CatalogueResponse::Maintenance(status),
        CatalogueResponse::StopObstacles(vec![StopObstacle {
            table: "t".into(),
            unserved_shards: 82,
            shards_below_min_replicas: 83,
        }]),
        CatalogueResponse::RemovedCopies(vec![RemovedCopy {
            shard: SHARD,
            epoch: EPOCH,
            node: node_entry(),
            committed: LogIndex(84),
        }]),
    ]
}
