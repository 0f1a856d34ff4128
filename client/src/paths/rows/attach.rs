//! Maps a table's shards into this process, lazily and once per node and table.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use mneme_host::blocking::spawn_blocking;
use mneme_host::clock;
use mneme_memory::attached::{AttachError, AttachSpec, Attached};
use mneme_proto::control::{AttachedShard, NodeResponse, PoolEntry};
use mneme_proto::ids::{RegionId, ShardId, ShardIndex};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::map::TableState;

use super::MappedTable;
use super::mapped::MappedShards;
use super::session::ReadSession;
use crate::clock::now_ns;
use crate::error::NodeFault;
use crate::limits::CONNECT_TIMEOUT;
use crate::options::PathChoice;
use crate::paths::frames::links::{NodeLink, NodeLinks};
use crate::router::{NodeRoute, Router};

/// A shard that a node has just handed out.
struct Fresh {
    shard: u32,
    node: u32,
    region: RegionId,
    memory: Attached,
    /// The number of the node's newest drain list (regions to unmap) when it handed out the shard.
    drained: u64,
}

impl MappedTable {
    /// Asks the nodes of this host and of its shared pools for the shards that are not mapped.
    pub(crate) async fn attach(&self, links: &NodeLinks, router: &Arc<Router>, path: PathChoice) {
        let mut nodes = Vec::new();
        let mut fresh = Vec::new();
        let mut is_partial = false;
        for (route, shards) in router.shards_by_node() {
            let node = links.to(&route);
            let rests = node.local.breaker.is_suspended(now_ns());
            if node.local.offer().is_none() && self.pools_here(&route).is_empty() {
                continue;
            }
            if rests && path != PathChoice::Local {
                is_partial = true;
                continue;
            }
            let session = match ReadSession::open(&node, clock::now() + CONNECT_TIMEOUT).await {
                Ok(session) => session,
                Err(why) => {
                    tracing::debug!(node = %route.name, ?why, "cannot map the node's memory");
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
                match self.ask(router, &node, &session, at, shards).await {
                    Ok(found) => {
                        is_partial |=
                            found.len() < shards.len() && router.state != TableState::Sealed;
                        fresh.extend(found);
                    }
                    Err(why) => {
                        // The pull falls back to frames, and gets the error there.
                        tracing::debug!(node = %route.name, ?why, "the node sent no shards to map");
                        is_partial = true;
                    }
                }
            }
            nodes.push((node, session));
        }
        let has_new_shards = !fresh.is_empty();
        self.install(router, nodes, fresh, is_partial);
        // Shards that have no memory yet are requested again, with growing pauses.
        if has_new_shards || !is_partial {
            self.breaker.worked()
        } else {
            self.breaker.failed(now_ns())
        }
    }

    /// Replaces the mapped set by the new shards plus those that are still valid.
    fn install(
        &self,
        router: &Arc<Router>,
        nodes: Vec<(Arc<NodeLink>, ReadSession)>,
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
        // A concurrent renewal may have detached regions before these were installed. Detach any
        // region whose node has sent a newer drain list since.
        for (node, region, drained) in come {
            let session = &sessions[node as usize].1;
            if session.holder().drained.load(Ordering::SeqCst) > drained {
                self.detach(session, &[region]);
            }
        }
    }

    /// Requests `shards` from one node and maps those that it can. `at` is the index of the node's
    /// session in the mapped set.
    async fn ask(
        &self,
        router: &Router,
        node: &Arc<NodeLink>,
        session: &ReadSession,
        at: u32,
        shards: &[ShardIndex],
    ) -> Result<Vec<Fresh>, NodeFault> {
        let deadline = clock::now() + CONNECT_TIMEOUT;
        let (response, files) = session
            .attach(node, router, shards.to_vec(), deadline)
            .await?;
        let NodeResponse::Attached { drained, shards } = response else {
            return Ok(Vec::new());
        };
        let mut files = files.into_iter();
        let mut fresh = Vec::new();
        for found in shards {
            let file = found.has_file.then(|| files.next()).flatten();
            // I-3: skip a shard whose epoch differs from the map's.
            if found.epoch.0 != router.epoch(found.shard.0) {
                continue;
            }
            let Some(route) = router.node(found.shard.0) else {
                continue;
            };
            match self.map(router, route, &found, file).await {
                Some(Ok(memory)) => fresh.push(Fresh {
                    shard: found.shard.0,
                    node: at,
                    region: found.region.region,
                    memory,
                    drained,
                }),
                Some(Err(why)) => {
                    tracing::debug!(shard = %found.shard, %why, "a region cannot be mapped")
                }
                None => {}
            }
        }
        Ok(fresh)
    }

    /// Maps a region of a node. Returns `None` if it has no memory that this host can reach.
    pub(crate) async fn map(
        &self,
        router: &Router,
        route: &NodeRoute,
        found: &AttachedShard,
        file: Option<OwnedFd>,
    ) -> Option<Result<Attached, AttachError>> {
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
        let Some(PoolEntry { pool, entry }) = found.entry else {
            return Some(Attached::open(file?, &spec));
        };
        if let Some(file) = file {
            let device = self.all.devices.received(pool, file);
            let device = device.map_err(|source| AttachError::System {
                call: "opening",
                source,
            });
            return Some(
                device.and_then(|device| Attached::on_device(&device, entry, &spec, true)),
            );
        }
        let mut pools = self.pools_here(route).into_iter();
        let (offer, device) = pools.find(|(offer, _)| offer.pool == pool)?;
        // Flushing gigabytes must not hold up the runtime's other calls.
        let map = move || Attached::on_device(&device, entry, &spec, offer.coherent);
        spawn_blocking(map).await.ok()
    }
}
