//! Reads rows of other hosts by RDMA READ, one per row. The address is computed for dense tables
//! and comes from a slot hint for hashed ones. Rows that have no address, do not arrive or fail
//! validation are pulled by frames instead.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::join_all;
use mneme_memory::exposed::is_row_of;
use mneme_net::limits::RDMA_RAILS_MAX;
use mneme_net::rdma::{Destination, Read, Reader};
use mneme_proto::frame::{Missing, Status};
use mneme_proto::layout::HEADER_PAGE_BYTES;
use mneme_proto::rdma::Purpose;

use super::Puller;
use super::plan::{FrameOptions, Group, Plan};
use super::reused::Pooled;
use super::scatter::{Failed, fill_duplicates, unavailable};
use crate::clock::{halfway, now_ns};
use crate::error::ClientError;
use crate::options::{Out, PathChoice};
use crate::paths::frames::rdma_path::Call;
use crate::paths::frames::rdma_rail::no_path;
use crate::paths::remote::hints::SlotHints;
use crate::paths::remote::windows::{Attached, NodeWindows, RdmaReadSession};
use crate::paths::remote::{RemoteShards, RemoteTable};
use crate::router::Router;

/// A node whose rows a pull can READ.
struct ReadableNode<'a> {
    node: &'a Arc<NodeWindows>,
    session: RdmaReadSession,
    attached: Arc<Attached>,
    /// The node's groups of keys in the plan.
    groups: &'a [Group],
    /// The range of the pull's READs that go over each rail (pair of RDMA ports) of the session.
    reads: [Range<usize>; RDMA_RAILS_MAX],
}

impl Puller {
    /// The table's shards, if this pull may READ any. It may not if it needs optimizer state, which
    /// is private to the node, or may create rows, which only a node can authorise. A pull of
    /// mutable rows with `max_staleness` must not wait for a primary's card.
    pub(super) fn remote_shards(
        &self,
        router: &Arc<Router>,
        options: FrameOptions,
    ) -> Option<Arc<RemoteShards>> {
        let links = &self.cluster.nodes;
        let config = &self.cluster.config;
        if !RemoteTable::is_readable(router, config)
            || options.max_staleness_ms.is_some() && router.any_copy.is_some()
            || options.with_state
            || options.missing == Missing::Init
        {
            return None;
        }
        let shards = self.remote.follow(router, links, config)?;
        shards
            .nodes
            .iter()
            .any(|node| node.link.may_take_rdma(options.path))
            .then_some(shards)
    }

    /// READs as many rows as possible of `keys`, or only of the positions in `pending`, and leaves
    /// the remaining positions in `pending`. Returns the slot hint cache, which the frames that
    /// pull the remaining keys are to fill.
    ///
    /// # Errors
    /// If a row is out of range, or if the call requires RDMA and a node cannot register its rows.
    pub(super) async fn read_remote(
        &self,
        shards: &RemoteShards,
        keys: &[u64],
        pending: &mut Option<Vec<u32>>,
        path: PathChoice,
        out: &mut Out<'_>,
        deadline: Instant,
    ) -> Result<Option<Arc<SlotHints>>, ClientError> {
        let router = &shards.router;
        let mut plan = Pooled::<Plan>::take();
        plan.group(router, keys, pending.as_deref(), out.row_bytes)
            .map_err(|error| ClientError::Refused(error.into()))?;
        let mut reads = std::mem::take(&mut plan.reads);
        let mut sources = sources(shards, &plan, path, deadline).await?;
        let hints = shards.hints.clone().filter(|_| !sources.is_empty());
        reads.clear();
        sources
            .iter_mut()
            .for_each(|source| source.locate(shards, &plan, &mut reads));
        sources.retain(|source| !source.reads.iter().all(Range::is_empty));
        if !reads.is_empty() {
            mark_unread(router, &plan, out);
            let begun_ns = now_ns();
            if self
                .fetch(shards, &sources, &reads, keys, out, halfway(deadline))
                .await
            {
                let key_at = |read: usize| {
                    let at = reads[read].position as usize;
                    (out.statuses[at] == Status::Found).then(|| keys[at])
                };
                (self.read_by_rdma).count(router, reads.len(), key_at, now_ns() - begun_ns);
                fill_duplicates(&plan.duplicates, out);
                let all = plan
                    .positions
                    .iter()
                    .chain(plan.duplicates.iter().map(|(at, _)| at));
                *pending = Some(
                    all.copied()
                        .filter(|at| out.statuses[*at as usize] != Status::Found)
                        .collect(),
                );
            }
        }
        plan.reads = reads;
        Ok(hints)
    }

    /// Performs the READs, and marks the rows that pass validation as found. Returns false if all
    /// must be discarded, because a lease has expired or the map has changed.
    async fn fetch(
        &self,
        shards: &RemoteShards,
        sources: &[ReadableNode<'_>],
        reads: &[Read],
        keys: &[u64],
        out: &mut Out<'_>,
        deadline: Instant,
    ) -> bool {
        let adapter = self.cluster.nodes.adapter();
        let row_bytes = out.row_bytes;
        let mut chains = Vec::with_capacity(sources.len());
        for source in sources {
            for (rail, own) in source.session.rails.iter().zip(&source.reads) {
                chains.extend(rail.spread(&reads[own.clone()]));
            }
        }
        let landing = adapter.landing_of(out.rows);
        let to = Destination {
            rows: out.rows,
            head_bytes: shards.head_bytes,
            row_bytes,
            landing: landing.as_ref(),
        };
        let mut found = 0;
        let mut rejected = 0;
        let begun_ns = now_ns();
        let landed = |position: u32, head: &[u8], row: &[u8]| {
            let key = keys[position as usize];
            // The slots of a dense shard hold the local row as their key.
            let local = shards.router.dense().and_then(|layout| layout.locate(key));
            if is_row_of(local.map_or(key, |(_, local)| local), head, row) {
                out.statuses[position as usize] = Status::Found;
                found += 1;
            } else {
                rejected += 1;
            }
        };
        Reader::read(&chains, to, deadline, landed).await;
        // I-7: the rows are valid only if the leases and the map are still valid after the READs.
        let ended_ns = now_ns();
        let rows = reads.len() as u64;
        let is_leased =
            |source: &ReadableNode<'_>| source.session.lease.is_valid(shards.rows, ended_ns);
        let counts = sources.iter().all(is_leased) && self.map.is_current(&shards.router);
        if counts {
            adapter.counts.rows_read.fetch_add(found, Ordering::Relaxed);
            adapter
                .counts
                .rows_rejected
                .fetch_add(rejected, Ordering::Relaxed);
        }
        if counts && found + rejected == rows {
            for way in sources.iter().map(|source| &source.node.link.rdma.reads) {
                way.observed.record(
                    &way.cost,
                    rows,
                    rows * row_bytes as u64,
                    ended_ns - begun_ns,
                );
            }
        } else {
            adapter.fell_back();
            for ReadableNode { node, session, .. } in sources {
                let way = &node.link.rdma.reads;
                way.record_incomplete(session, begun_ns, deadline);
            }
        }
        counts
    }
}

/// The nodes of a plan that are ready for READs.
async fn sources<'a>(
    shards: &'a RemoteShards,
    plan: &'a Plan,
    path: PathChoice,
    deadline: Instant,
) -> Result<Vec<ReadableNode<'a>>, ClientError> {
    let router = &*shards.router;
    let is_required = path == PathChoice::Rdma;
    let mut asked = Vec::new();
    for groups in plan.groups.chunk_by(|a, b| a.node == b.node) {
        let at = groups[0].node as usize;
        let keys = groups[0].keys.start..groups[groups.len() - 1].keys.end;
        if let Some(node) = shards.nodes.get(at)
            && node.link.may_take_rdma(path)
            && !router.is_dead(&router.nodes[at])
        {
            let rows = keys.len() as u64;
            let bytes = (keys.len() * router.default_row.len()) as u64;
            let call = Call {
                is_required,
                purpose: Purpose::Reads(router.table),
                rows,
                bytes,
                deadline,
            };
            asked.push(
                async move { Some((node, groups, keys, node.ready(shards.rows, call).await?)) },
            );
        }
    }
    let mut sources = Vec::with_capacity(asked.len());
    for (node, groups, keys, (session, attached)) in join_all(asked).await.into_iter().flatten() {
        if let Some(why) = &attached.fault {
            node.refresh(&session);
            if is_required {
                let failed = Failed {
                    node: groups[0].node,
                    positions: plan.positions[keys].to_vec(),
                    why: no_path(why),
                };
                return Err(unavailable(router, vec![failed]));
            }
        } else if !attached.rails[0].is_empty() {
            sources.push(ReadableNode {
                node,
                session,
                attached,
                groups,
                reads: Default::default(),
            });
        }
    }
    Ok(sources)
}

impl ReadableNode<'_> {
    /// Adds a READ for each of its keys that has an address. A large pull is divided among rails.
    fn locate(&mut self, shards: &RemoteShards, plan: &Plan, reads: &mut Vec<Read>) {
        let keys = self.groups[0].keys.start..self.groups[self.groups.len() - 1].keys.end;
        let wanted = self
            .session
            .rails_for(keys.len() as u64 * shards.stride_bytes);
        // The node may lack the locked memory to register the rows on every port.
        let attached = Arc::clone(&self.attached);
        let has_rows = |rail: &usize| attached.has_windows(*rail);
        let other = || (0..attached.rails.len()).find(has_rows).unwrap_or(0);
        let lacks = !wanted.clone().any(|rail| has_rows(&rail));
        let rails = wanted.filter(has_rows).chain(lacks.then(other));
        let each = keys.len().div_ceil(rails.clone().count()).max(1);
        for (rail, from) in rails.zip(keys.step_by(each)) {
            self.locate_on(rail, from..from + each, shards, plan, reads);
        }
    }

    /// Adds the READs for a range of the plan's keys, all on one rail (a pair of RDMA ports).
    fn locate_on(
        &mut self,
        rail: usize,
        keys: Range<usize>,
        shards: &RemoteShards,
        plan: &Plan,
        reads: &mut Vec<Read>,
    ) {
        let router = &*shards.router;
        let stride = shards.stride_bytes;
        let first = reads.len();
        let mut has_grown = false;
        for group in self.groups {
            let Some(shard) = self.attached.rails[rail].get(&group.shard) else {
                continue;
            };
            for at in group.keys.start.max(keys.start)..group.keys.end.min(keys.end) {
                let key = plan.keys[at].get();
                let position = plan.positions[at];
                let slot = match &shards.hints {
                    _ if Some(key) == router.spec.padding_key => None,
                    Some(hints) => hints.get(key, shard.generation),
                    None => router
                        .dense()
                        .and_then(|layout| Some(layout.locate(key)?.1)),
                };
                let Some(offset) =
                    slot.and_then(|slot| slot.checked_mul(stride)?.checked_add(HEADER_PAGE_BYTES))
                else {
                    continue;
                };
                match shard.locate(offset, stride) {
                    Some((address, rkey)) => reads.push(Read {
                        address,
                        rkey,
                        position,
                    }),
                    None => has_grown = true,
                }
            }
        }
        self.reads[rail] = first..reads.len();
        if has_grown {
            self.node.refresh(&self.session);
        }
    }
}

/// Marks the keys of a plan as not found yet. The padding key reads as zeros and counts as found.
fn mark_unread(router: &Router, plan: &Plan, out: &mut Out<'_>) {
    for (key, &position) in plan.keys.iter().zip(&plan.positions) {
        out.statuses[position as usize] = if Some(key.get()) == router.spec.padding_key {
            out.rows[position as usize * out.row_bytes..][..out.row_bytes].fill(0);
            Status::Found
        } else {
            Status::Missing
        };
    }
}
