//! Messages about the catalogue's history and the health of nodes.

use mneme_proto::backup::{BackupStage, LastSnapshot, SnapshotNote};
use mneme_proto::bundle::{BundleEdit, BundleList, BundleName, BundleQuery};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::health::{ClusterHealth, NodeHealth};
use mneme_proto::lineage::{Lineage, NodeCall, NodeReply, Position};
use mneme_proto::map_update::MapUpdate;
use mneme_proto::publish::{EraseStep, Switch, VersionNote};

use super::{GENERATION, REVISION, TABLE, records};

pub(super) fn requests() -> Vec<CatalogueRequest> {
    let position = Position {
        leader: 93,
        revision: REVISION,
    };
    vec![
        CatalogueRequest::Following(NodeCall {
            position: Some(position),
            health: Some(NodeHealth::default()),
            request: CatalogueRequest::Revocations.to_bytes().into(),
        }),
        CatalogueRequest::Refuses {
            name: "n1".into(),
            position,
        },
        CatalogueRequest::RejoinNode { name: "n1".into() },
        CatalogueRequest::RememberWithLineage(Box::new((records(vec![]), Lineage::default()))),
        CatalogueRequest::Backup,
        CatalogueRequest::RebuildFrom {
            dry_run: true,
            sure: false,
            backup: Box::default(),
        },
        CatalogueRequest::Health,
        CatalogueRequest::NoteExport {
            table: super::by_name(),
        },
        CatalogueRequest::SetReadOnly {
            repository: "backups".into(),
            read_only: true,
        },
        CatalogueRequest::ListReadOnly,
        CatalogueRequest::NoteSnapshot(SnapshotNote {
            age_ms: 94,
            tables: vec![TABLE],
            backup: Some(BackupStage::Complete(vec![TABLE])),
        }),
        CatalogueRequest::LastSnapshot {
            table: super::by_name(),
        },
        CatalogueRequest::WatchTables {
            from: 97.into(),
            wait_ms: 98,
            tables: vec![TABLE],
        },
        CatalogueRequest::UpdateMaps(vec![(TABLE, 99.into())]),
        CatalogueRequest::PublishAll(vec![Switch {
            table: TABLE,
            from: 100.into(),
            to: GENERATION,
            replicas: Vec::new(),
            erasures: Vec::new(),
        }]),
        CatalogueRequest::NoteVersion {
            table: TABLE,
            generation: GENERATION,
            sources: Vec::new(),
            note: VersionNote {
                base: Some(101.into()),
                source_digest: Some(102),
                non_finite_rows: 103,
                published_ms: Some(104),
            },
        },
        CatalogueRequest::EditBundle(Box::new((
            BundleName::default(),
            BundleEdit::Discard { number: 105 },
        ))),
        CatalogueRequest::ReadBundles(Box::new(BundleQuery::List)),
        CatalogueRequest::EvenPrimaries(true),
        CatalogueRequest::Erase(Box::new((
            super::by_name(),
            EraseStep::ReleasePrevious(106.into()),
        ))),
        CatalogueRequest::DroppedErasure(Box::new(("red".into(), "users".into()))),
    ]
}

pub(super) fn responses() -> Vec<CatalogueResponse> {
    vec![
        CatalogueResponse::Followed(NodeReply {
            lineage: Lineage::default(),
            probe: Vec::new(),
            response: None,
        }),
        CatalogueResponse::Rejoins(true),
        CatalogueResponse::Backup(Box::default()),
        CatalogueResponse::Health(ClusterHealth::default()),
        CatalogueResponse::ReadOnly(vec!["backups".into()]),
        CatalogueResponse::LastSnapshot(LastSnapshot::Taken {
            begun_ms: 95,
            age_ms: 96,
        }),
        CatalogueResponse::MapUpdates(vec![MapUpdate::Whole(vec![100])]),
        CatalogueResponse::Bundles(BundleList::default()),
        CatalogueResponse::BundleBegun(106),
        CatalogueResponse::DroppedErasure(107),
    ]
}
