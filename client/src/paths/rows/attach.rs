//! How a table's shards come to be mapped here: lazily, once per node and table.

use std::sync::Arc;
use std::time::Instant;

use mneme_memory::attached::{AttachSpec, Attached};
use mneme_memory::device::SharedDevice;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{RegionId, ShardId, ShardIndex};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::map::{PathKind, TableState};

use super::MappedTable;
use super::mapped::MappedShards;
use crate::clock::now_ns;
use crate::limits::CONNECT_TIMEOUT;
use crate::options::PathChoice;
use crate::paths::frames::control::ControlFault;
use crate::paths::frames::links::{NodeLink, NodeLinks};
use crate::paths::frames::socket::{SocketSession, open_session};
use crate::router::Router;

/// A shard that a node has just handed out.
struct Fresh {
    shard: u32,
    node: u32,
    region: RegionId,
    memory: Attached,
    /// The newest list of regions wanted back that the node had sent by then.
    drained: u64,
}

impl MappedTable {
    /// Asks the nodes of this host for the shards that are not mapped.
    pub(crate) async fn attach(&self, links: &NodeLinks, router: &Arc<Router>, path: PathChoice) {
        let by = Instant::now() + CONNECT_TIMEOUT;
        let mut nodes = Vec::new();
        let mut fresh = Vec::new();
        let mut is_partial = false;
        for (route, shards) in router.shards_by_node() {
            let node = links.to(&route);
            let rests = node.local.chooser().rests(PathKind::Local, now_ns());
            if node.local.offer().is_none() {
                continue;
            }
            if rests && path != PathChoice::Local {
                is_partial = true;
                continue;
            }
            let session = match open_session(&node, by).await {
                Ok(session) => session,
                Err(why) => {
                    tracing::debug!(node = %route.name, %why, "its memory cannot be mapped");
                    is_partial = true;
                    continue;
                }
            };
            let current = self.mapped.load_full();
            let kept = |shard: &ShardIndex| {
                let current = current.as_deref();
                current.is_some_and(|mapped| mapped.keeps(shard.0, &session, router))
            };
            let wanted: Vec<ShardIndex> = shards.into_iter().filter(|s| !kept(s)).collect();
            let at = nodes.len() as u32;
            for shards in wanted.chunks(LOCAL_FILES_MAX) {
                match ask(router, &node, &session, at, shards, by).await {
                    Ok(found) => {
                        is_partial |=
                            found.len() < shards.len() && router.state != TableState::Sealed;
                        fresh.extend(found);
                    }
                    Err(why) => {
                        // The pull's own frame will be told as much.
                        tracing::debug!(node = %route.name, ?why, "it gave no shards to map");
                        is_partial = true;
                    }
                }
            }
            nodes.push((node, session));
        }
        let brought = !fresh.is_empty();
        self.install(router, nodes, fresh, is_partial);
        // Shards that hold no memory yet are asked for again, ever more rarely.
        match brought {
            true => self.chooser().worked(PathKind::Local),
            false => self.chooser().failed(PathKind::Local, now_ns()),
        }
    }

    /// Puts new shards beside those that stay.
    fn install(
        &self,
        router: &Arc<Router>,
        nodes: Vec<(Arc<NodeLink>, Arc<SocketSession>)>,
        fresh: Vec<Fresh>,
        is_partial: bool,
    ) {
        let come: Vec<_> = fresh
            .iter()
            .map(|shard| (shard.node, shard.region, shard.drained))
            .collect();
        let sessions = nodes.clone();
        self.replace(|current| {
            let mut made = MappedShards::empty(router.clone(), nodes);
            made.is_partial = is_partial;
            if let Some(current) = current {
                made.keep(current);
            }
            for shard in fresh {
                made.regions[shard.shard as usize] = Some((shard.node, shard.region));
                made.shards[shard.shard as usize] = Some(shard.memory);
            }
            Some(made)
        });
        // Whoever took regions out a moment ago did not find these: they are looked at again.
        for (node, region, drained) in come {
            let session = &sessions[node as usize].1;
            if session.drained() > drained {
                self.detach(session, &[region]);
            }
        }
    }
}

/// The shards of one request that have memory.
async fn ask(
    router: &Router,
    node: &Arc<NodeLink>,
    session: &SocketSession,
    at: u32,
    shards: &[ShardIndex],
    by: Instant,
) -> Result<Vec<Fresh>, ControlFault> {
    let request = NodeRequest::Attach {
        table: router.table,
        generation: router.generation,
        shards: shards.to_vec(),
    };
    let (response, files) = session.control(node, &request, by).await?;
    let NodeResponse::Attached { drained, shards } = response else {
        return Ok(Vec::new());
    };
    let mut files = files.into_iter();
    let mut fresh = Vec::new();
    for found in shards {
        let Some(file) = found.has_file.then(|| files.next()).flatten() else {
            continue;
        };
        // I-3: rows of another epoch are not the map's.
        if found.epoch.0 != router.epoch(found.shard.0) {
            continue;
        }
        let spec = AttachSpec {
            cluster: router.cluster,
            shard: ShardId {
                table: router.table,
                shard: found.shard,
            },
            region: found.region.region,
            generation: found.region.generation,
            row_bytes: router.spec.row_bytes(),
        };
        let opened = match found.entry {
            None => Attached::open(file, &spec),
            Some(place) => {
                let Ok(device) = SharedDevice::received(file) else {
                    continue;
                };
                Attached::on_device(&device, place.entry, &spec, true)
            }
        };
        match opened {
            Ok(memory) => fresh.push(Fresh {
                shard: found.shard.0,
                node: at,
                region: spec.region,
                memory,
                drained,
            }),
            Err(why) => tracing::debug!(shard = %found.shard, %why, "a region cannot be mapped"),
        }
    }
    Ok(fresh)
}
