//! A catalogue that answers what the test has written down.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mneme_net::Link;
use mneme_proto::codec::{decode, encode, encode_bytes};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, Change, HeldShard, ShardReport};
use mneme_proto::frame::FrameKind;
use mneme_proto::heartbeat::{AssignedShard, Assignments};
use mneme_proto::ids::{Generation, Incarnation, NodeId, Revision, ShardIndex, TableId};
use mneme_proto::lineage::{Lineage, NodeReply};
use mneme_proto::map::{Medium, TableMap};
use mneme_proto::map_update::MapUpdate;
use mneme_proto::recovery::NodeState;
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::{Claim, TenantRequest, TenantShares};
use mneme_proto::version::CLUSTER_VERSION_FIFTH;

use super::{CLUSTER, TABLE};

/// What the scripted catalogue knows.
#[derive(Default)]
pub struct Script {
    pub revision: u64,
    pub incarnation: u64,
    pub generations: u64,
    pub maps: BTreeMap<TableId, TableMap>,
    pub held: Vec<HeldShard>,
    pub media: Vec<Medium>,
    pub reports: Vec<ShardReport>,
    /// Whether a registration marks the rows of the node's previous incarnation as lost.
    pub loses: bool,
    /// Answers nothing while set.
    pub silent: bool,
    /// Leaves long-polling watches unanswered, so that the node is notified of no change.
    pub deaf: bool,
    /// Changes up to this revision are no longer kept.
    pub compacted: u64,
    /// Heartbeats of incarnations below this one are refused.
    pub stale_below: u64,
    pub tenants: TenantShares,
    /// The quota that the node last claimed for a sealed version.
    pub claimed_rows: u64,
    pub heartbeats: u64,
}

/// Answers a link's requests.
pub async fn serve(link: Link, script: Arc<Mutex<Script>>) {
    while let Some(mut request) = link.next().await {
        let script = Arc::clone(&script);
        tokio::spawn(async move {
            let Ok((_, FrameKind::Control, body)) = request.read().await else {
                return;
            };
            let (asked, is_wrapped) = match decode(&body.into_contiguous()).unwrap() {
                CatalogueRequest::Following(call) => {
                    (CatalogueRequest::from_bytes(&call.request).unwrap(), true)
                }
                asked => (asked, false),
            };
            if let CatalogueRequest::Watch { from, wait_ms } = asked {
                // Long-poll for a change with a timeout, as the real catalogue does.
                let wait = Duration::from_millis(wait_ms.min(500).into());
                let deadline = Instant::now() + wait;
                while script.lock().unwrap().revision <= from.0 && Instant::now() < deadline {
                    tokio::time::sleep(Duration::from_millis(5)).await;
                }
                if wait_ms > 0 && script.lock().unwrap().deaf {
                    return std::future::pending().await;
                }
            }
            let silent = script.lock().unwrap().silent;
            if silent {
                return;
            }
            let answer = match script.lock().unwrap().answer(asked) {
                answer if !is_wrapped || matches!(answer, CatalogueResponse::Refused(_)) => answer,
                // This catalogue keeps no history.
                answer => CatalogueResponse::Followed(NodeReply {
                    lineage: Lineage::default(),
                    probe: Vec::new(),
                    response: Some(answer.to_bytes().into()),
                }),
            };
            let _ = request
                .answer(FrameKind::Control, vec![encode_bytes(&answer)])
                .await;
        });
    }
}

impl Script {
    /// All shards of node 1, if anything changed after `from`.
    fn assignments(&self, from: Revision) -> Assignments {
        let shards = |map: &TableMap| {
            let here = (0..).zip(&map.shards).filter(|(_, shard)| {
                let mut nodes = shard
                    .replicas
                    .iter()
                    .filter_map(|r| map.nodes.get(r.node as usize));
                nodes.any(|node| node.node == NodeId(1))
            });
            let here = here.map(|(index, shard)| AssignedShard {
                shard: ShardIndex(index),
                epoch: shard.epoch,
                began: shard.began,
                is_primary: shard
                    .primary()
                    .is_some_and(|r| map.nodes[r.node as usize].node == NodeId(1)),
            });
            (map.table, here.collect())
        };
        let complete = from.0 < self.revision;
        let tables = self
            .maps
            .values()
            .filter(|_| complete)
            .map(shards)
            .collect();
        Assignments { complete, tables }
    }

    fn answer(&mut self, asked: CatalogueRequest) -> CatalogueResponse {
        use CatalogueRequest as Ask;
        self.heartbeats += u64::from(matches!(asked, Ask::Heartbeat { .. }));
        let revision = Revision(self.revision);
        match asked {
            Ask::Hello => CatalogueResponse::Hello {
                cluster: CLUSTER,
                revision,
                leader: None,
                members: vec![],
                term: 0,
                young: false,
            },
            Ask::Register(registration) => {
                self.incarnation += 1;
                self.held = registration.held;
                self.media = registration.media;
                for map in self.maps.values_mut() {
                    self.revision += 1;
                    map.revision = Revision(self.revision);
                    map.nodes[0].incarnation = Incarnation(self.incarnation);
                    for shard in &mut map.shards {
                        shard.epoch.0 += 1;
                        shard.began = shard.epoch;
                        shard.replicas[0].incarnation = Incarnation(self.incarnation);
                        shard.replicas[0].lost = self.loses;
                    }
                }
                let first = self.generations + 1;
                self.generations += 4;
                CatalogueResponse::Registered {
                    cluster: CLUSTER,
                    node: NodeId(1),
                    incarnation: Incarnation(self.incarnation),
                    first_generation: Generation(first),
                    generations: 4,
                    revision,
                    term: 0,
                }
            }
            Ask::Heartbeat { incarnation, .. } if incarnation.0 < self.stale_below => {
                CatalogueResponse::Refused(Refusal::StaleIncarnation { node: "n1".into() })
            }
            Ask::Heartbeat { vitals, .. } => CatalogueResponse::Alive {
                revision,
                term: 0,
                revoked: Revision(0),
                assignments: self.assignments(vitals.assigned),
                members: vec![],
                roster: None,
                version: CLUSTER_VERSION_FIFTH,
                settings: Default::default(),
                tenants: self.tenants.clone(),
            },
            Ask::Report { shards, .. } => {
                self.reports.extend(shards);
                CatalogueResponse::Done { revision }
            }
            Ask::TakeGenerations { count, .. } => {
                let first = self.generations + 1;
                self.generations += u64::from(count);
                CatalogueResponse::Generations {
                    first: Generation(first),
                    count,
                }
            }
            Ask::NodeTables { after, .. } => {
                let rest = self.maps.values().filter(|map| map.table > after);
                CatalogueResponse::Maps {
                    revision,
                    maps: rest.map(|map| encode(map).to_vec()).collect(),
                }
            }
            Ask::UpdateMaps(tables) => {
                let update = |(table, _)| match self.maps.get(&table) {
                    Some(map) => MapUpdate::Whole(encode(map).to_vec()),
                    None => MapUpdate::Refused(Refusal::UnknownTable {
                        table: format!("{table}"),
                    }),
                };
                CatalogueResponse::MapUpdates(tables.into_iter().map(update).collect())
            }
            Ask::Watch { from, .. } if from.0 < self.compacted => {
                CatalogueResponse::Compacted { revision }
            }
            Ask::Watch { from, .. } => {
                let table = |map: &TableMap| Change::Table(map.table);
                let news = self.maps.values().filter(|m| m.revision > from);
                let mut changes: Vec<_> = news.map(table).collect();
                if self.maps.is_empty() && revision > from {
                    changes.push(Change::Dropped(TABLE));
                }
                CatalogueResponse::Changes { revision, changes }
            }
            Ask::NodeState { .. } => CatalogueResponse::NodeState(NodeState {
                last_table: mneme_proto::ids::TableId(u64::MAX),
                name: Some("n1".into()),
                revision,
                positions: Vec::new(),
                allocated: Vec::new(),
            }),
            Ask::ReportPositions { .. } => CatalogueResponse::Done { revision },
            Ask::Tenant(TenantRequest::Claim { claim, .. }) => {
                if let Claim::Version { rows, .. } = claim {
                    self.claimed_rows = rows;
                }
                CatalogueResponse::Claimed { spare_rows: 0 }
            }
            other => panic!("a node does not ask {other:?}"),
        }
    }
}
