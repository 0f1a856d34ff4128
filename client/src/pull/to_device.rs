//! Pulls into device memory. The CPU cannot write that, so every row comes by a READ of its own.
//!
//! An attempt posts its READs only when all its nodes are ready, and ends only when no READ can
//! land any more. There is no hedge: the next attempt READs the missing rows from other copies.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use futures::future::{BoxFuture, join_all};
use mneme_host::clock;
use mneme_net::rdma::{Landing, Read, Reader};
use mneme_proto::frame::{Missing, Status};
use mneme_proto::layout::HEADER_PAGE_BYTES;
use mneme_proto::map::TableState;
use mneme_proto::rdma::Purpose;
use mneme_proto::refusal::Refusal;
use tokio::time::sleep_until;

use super::PullArgs;
use super::call::{self, Slot};
use super::plan::FrameOptions;
use super::scatter::{Failed, unavailable};
use super::trouble::Trouble;
use crate::clock::{halfway, now_ns};
use crate::error::{ClientError, NodeFault};
use crate::limits::{CALL_KEYS_MAX, DEVICE_PATH_RELAPSES};
use crate::options::{Out, PathChoice};
use crate::paths::frames::rdma_path;
use crate::paths::frames::rdma_rail::no_path;
use crate::paths::remote::RemoteShards;
use crate::paths::remote::windows::RdmaReadSession;
use crate::retry::{Backoff, Retry, retry_at};
use crate::router::{Avoided, Router};

/// A buffer in device memory, and the offset of the pull's first row in it.
type Target<'a> = (&'a Landing, usize);

struct DevicePull<'a> {
    args: PullArgs<'a>,
    to: Target<'a>,
    deadline: Instant,
    /// A pull that has posted no READ by then leaves the rest of its time to a pull by frames.
    half: Instant,
    /// Whether any READ was posted.
    has_written: bool,
}

/// The READs of an attempt at one node, for each rail of its session.
struct NodeReads {
    session: RdmaReadSession,
    rails: Vec<Vec<Read>>,
}

impl<'a> PullArgs<'a> {
    /// Pulls into `to` instead of `out`.
    pub(crate) fn run_to_device(self, to: Target<'a>) -> BoxFuture<'a, Result<(), ClientError>> {
        let begun = clock::now();
        let mut pull = DevicePull {
            deadline: begun + self.within,
            half: begun + self.within / 2,
            args: self,
            to,
            has_written: false,
        };
        Box::pin(async move {
            let outcome = pull.run().await.map(|()| Vec::new());
            // After that refusal the caller pulls in another way, which is counted.
            if !matches!(outcome, Err(ClientError::NotDirect { .. })) {
                let mut trouble = None;
                let took = clock::since(begun);
                Trouble::count(&mut trouble, &pull.args, None, Some(&outcome), took);
                trouble.into_iter().for_each(|trouble| trouble.log(None));
            }
            outcome.map(drop)
        })
    }
}

impl DevicePull<'_> {
    async fn run(&mut self) -> Result<(), ClientError> {
        let PullArgs { puller, keys, .. } = self.args;
        let map = &puller.map;
        let budget = &puller.cluster.budget;
        budget.earn();
        let mut backoff = Backoff::default();
        let mut version = None;
        let mut pending = Vec::new();
        let mut lacked = None;
        loop {
            let router = self.router().await?;
            // I-8: rows of another version are all read again.
            if version.replace(router.generation) != Some(router.generation) {
                self.check(&router)?;
                pending = Vec::from_iter(0..keys.len() as u32);
            }
            let failed = self.attempt(&router, &mut pending).await;
            if pending.is_empty() {
                return Ok(());
            }
            if clock::now() >= self.deadline {
                return Err(unavailable(&router, failed));
            }
            let lacking = Vec::from_iter(failed.iter().filter(|own| own.why.is_final()));
            for own in lacking.iter().filter(|_| map.is_current(&router)) {
                let route = &router.nodes[own.node as usize];
                map.avoid_as(route, Avoided::Late, DEVICE_PATH_RELAPSES);
            }
            if !map.is_current(&router) {
                continue;
            }
            // A node that lacks the path twice, and has answered a frame in between, is not just
            // restarting.
            match lacked.take().filter(|_| !lacking.is_empty()) {
                Some(_) if self.has_written => return Err(unavailable(&router, failed)),
                Some(why) => return Err(self.refusal(&router, why)),
                None => {}
            }
            let parts = Vec::from_iter(failed.iter().map(|own| &own.positions[..]));
            self.pull_by_frames(&parts).await?;
            if !map.is_current(&router) {
                continue;
            }
            let Failed { node, why, .. } = lacking.first().copied().unwrap_or(&failed[0]);
            let node = router.nodes.get(*node as usize).map_or("", |own| &own.name);
            let why = format!("node '{node}': {why}");
            let now = clock::now();
            if now >= self.half && !self.has_written {
                return Err(self.refusal(&router, why));
            } else if !lacking.is_empty() {
                lacked = Some(why);
                continue;
            }
            backoff.failed(Retry::UntilDeadline);
            let pause = backoff.pause(budget.spend(now), mneme_host::random());
            sleep_until(retry_at(now, pause, self.limit()).into()).await;
        }
    }

    /// Until when nodes may take to become ready.
    const fn limit(&self) -> Instant {
        if self.has_written {
            self.deadline
        } else {
            self.half
        }
    }

    /// A router by which the table is served. Fails if no version has all the keys.
    async fn router(&self) -> Result<Arc<Router>, ClientError> {
        let map = &self.args.puller.map;
        let router = map.served(map.router(), self.deadline).await?;
        if router.reads_any_copy() {
            map.measure_distances(now_ns());
        }
        let mut keys = self.args.keys.iter();
        let Some(at) = keys.position(|key| router.shard(*key).is_err()) else {
            return Ok(router);
        };
        self.pull_by_frames(&[&[at as u32]]).await?;
        Ok(map.router())
    }

    /// Refuses a pull that does not fit its buffer, or that needs more than READs.
    fn check(&self, router: &Router) -> Result<(), ClientError> {
        let PullArgs { keys, options, .. } = self.args;
        let is_padding = |padding| keys.contains(&padding);
        let why = if router.state != TableState::Sealed || router.dense().is_none() {
            "it is not a sealed dense table, so the CPU must validate its rows"
        } else if !matches!(options.path, PathChoice::Auto | PathChoice::Rdma) {
            "the `path` is neither `auto` nor `rdma`"
        } else if options.missing == Missing::Init {
            "only a node can create rows"
        } else if router.spec.padding_key.is_some_and(is_padding) {
            "one of the keys is the padding key, whose zeros are not stored"
        } else if let Some(why) = obstacle(router) {
            why
        } else {
            let row_bytes = router.default_row.len();
            let room = self.to.0.bytes().checked_sub(self.to.1);
            crate::check_room(keys.len(), crate::limits::WORK_BYTES_PER_KEY)?;
            if keys.len() <= CALL_KEYS_MAX && room >= Some(keys.len() * row_bytes) {
                return Ok(());
            }
            let found = format!("{} B", self.to.0.bytes());
            let wanted = format!("{} x {row_bytes} B from offset {}", keys.len(), self.to.1);
            return Err(ClientError::shape("the device buffer", found, wanted));
        };
        Err(self.refusal(router, why.into()))
    }

    /// The error for rows that cannot come by READ. It is `NotDirect` only before any write.
    fn refusal(&self, router: &Router, why: String) -> ClientError {
        let table = router.name.clone();
        if self.has_written {
            Refusal::unavailable(format!(
                "table '{table}' has changed during a pull into device memory, and {why}"
            ))
            .into()
        } else {
            ClientError::NotDirect { table, why }
        }
    }

    /// READs the `pending` positions, and removes those that have their rows. Returns the others.
    async fn attempt(&mut self, router: &Arc<Router>, pending: &mut Vec<u32>) -> Vec<Failed> {
        let PullArgs { puller, keys, .. } = self.args;
        let cluster = &puller.cluster;
        let node_of = |at: &u32| {
            router
                .shard(keys[*at as usize])
                .map(|s| router.node_of(s))
                .ok()
        };
        pending.sort_by_cached_key(|at| (node_of(at), *at));
        let by_node = |pending: &[u32], why: &NodeFault| {
            let parts = pending.chunk_by(|a, b| node_of(a) == node_of(b));
            Vec::from_iter(parts.map(|positions| Failed {
                node: node_of(&positions[0]).unwrap_or(u32::MAX),
                positions: positions.to_vec(),
                why: why.clone(),
            }))
        };
        let mut nodes = by_node(pending, &NodeFault::Deadline("the RDMA READs"));
        let shards = puller
            .remote
            .follow(router, &cluster.nodes, &cluster.config);
        let Some(shards) = shards.filter(|_| !nodes.is_empty() && clock::now() < self.deadline)
        else {
            return nodes;
        };
        let prepared = tokio::select! {
            biased;
            prepared = join_all(nodes.iter().map(|own| self.prepare(&shards, own))) => prepared,
            () = puller.map.until(|now| !std::ptr::eq(now, &**router)) => return nodes,
        };
        if prepared.iter().any(Result::is_err) {
            let faults = nodes.drain(..).zip(prepared);
            let fault = |(own, ready): (Failed, Result<_, _>)| {
                let why = ready.err()?;
                Some(Failed { why, ..own })
            };
            return faults.filter_map(fault).collect();
        }
        let prepared = Vec::from_iter(prepared.into_iter().flatten());
        let mut chains = Vec::new();
        for NodeReads { session, rails } in &prepared {
            for (rail, reads) in session.rails.iter().zip(rails) {
                chains.extend(rail.spread(reads));
            }
        }
        // A silent copy must leave time for the next one.
        let until = if nodes.iter().any(|own| router.has_spare_for(own.node)) {
            halfway(self.deadline)
        } else {
            self.deadline
        };
        self.has_written = true;
        let mut has_landed = vec![false; keys.len()];
        let row_bytes = router.default_row.len();
        let begun_ns = now_ns();
        let landed = |at| has_landed[at as usize] = true;
        Reader::read_to_device(&chains, self.to, row_bytes, until, landed).await;
        // I-7: the rows are valid only if the leases and the map are still valid after the READs.
        let ended_ns = now_ns();
        let is_leased = |own: &NodeReads| own.session.lease.is_valid(shards.rows, ended_ns);
        let is_current = puller.map.is_current(router);
        for (part, own) in nodes.iter().zip(&prepared) {
            if is_current && part.positions.iter().any(|at| !has_landed[*at as usize]) {
                let link = &shards.nodes[part.node as usize].link;
                (link.rdma.reads).record_incomplete(&own.session, begun_ns, until);
                puller.map.avoid_as(&link.route, Avoided::Silent, 0);
            }
        }
        if !is_current || !prepared.iter().all(is_leased) {
            return nodes;
        }
        let key_at =
            |at: usize| has_landed[pending[at] as usize].then(|| keys[pending[at] as usize]);
        (puller.read_by_rdma).count(router, pending.len(), key_at, ended_ns - begun_ns);
        let asked = pending.len();
        pending.retain(|at| !has_landed[*at as usize]);
        let rows_read = &cluster.nodes.adapter().counts.rows_read;
        rows_read.fetch_add((asked - pending.len()) as u64, Ordering::Relaxed);
        by_node(pending, &nodes[0].why)
    }

    /// Waits until a node can be read, and returns the READs for the positions of `part`.
    async fn prepare(&self, shards: &RemoteShards, part: &Failed) -> Result<NodeReads, NodeFault> {
        let router = &*shards.router;
        let node = shards
            .nodes
            .get(part.node as usize)
            .ok_or(NodeFault::Dead)?;
        if let Some(why) = obstacle(router) {
            return Err(no_path(why));
        }
        let rows = part.positions.len() as u64;
        let call = rdma_path::Call {
            is_required: true,
            purpose: Purpose::Reads(router.table),
            rows,
            bytes: rows * shards.stride_bytes,
            deadline: self.limit(),
        };
        // After a failed set-up, further ones run in the background.
        let path = &node.link.rdma.reads;
        path.follow_gpus(&node.link.quic, call.deadline).await;
        let is_required = !path.set_up.has_failed();
        let opening = rdma_path::Call {
            is_required,
            ..call
        };
        if path.session(&node.link.quic, opening).await?.is_none() {
            let left = call.deadline.saturating_duration_since(clock::now());
            let until_ns = now_ns() + left.as_nanos() as u64;
            // A pull that can no longer be refused also waits for the set-up's next try.
            let is_awaited = is_required || self.has_written && !path.set_up.is_suspended(until_ns);
            return Err(if is_awaited && !path.flapping.is_suspended(until_ns) {
                NodeFault::Deadline("an RDMA session")
            } else {
                no_path("RDMA has failed recently: try `mneme doctor --rdma-test NODE`")
            });
        }
        let ready = node.ready(shards.rows, call).await;
        let (session, attached) = ready.ok_or(NodeFault::Deadline("the node to register rows"))?;
        let distance = |rail: usize| {
            let distance = self.to.0.distance(&session.rails[rail].route.device);
            distance.filter(|_| attached.has_windows(rail))
        };
        let least = (0..session.rails.len()).filter_map(distance).min();
        let is_nearest = |rail: &usize| least.is_some() && distance(*rail) == least;
        let mut usable = Vec::from_iter(session.rails_for(call.bytes).filter(is_nearest));
        if usable.is_empty() {
            usable.extend((0..session.rails.len()).find(is_nearest));
        }
        let mut rails = vec![Vec::new(); session.rails.len()];
        for (turn, &position) in part.positions.iter().enumerate() {
            let located = || {
                let rail = usable[turn.checked_rem(usable.len())?];
                let (shard, slot) = router.dense()?.locate(self.args.keys[position as usize])?;
                let offset = HEADER_PAGE_BYTES + slot * shards.stride_bytes;
                let windows = attached.rails[rail].get(&shard)?;
                Some((rail, windows.locate(offset, shards.stride_bytes)?))
            };
            let Some((rail, (address, rkey))) = located() else {
                node.refresh(&session);
                let why = "no port has registered both the node's rows and the buffer";
                return Err(no_path(attached.fault.as_deref().unwrap_or(why)));
            };
            rails[rail].push(Read {
                address,
                rkey,
                position,
            });
        }
        Ok(NodeReads { session, rails })
    }

    /// Pulls each part's first position into host memory. A READ fails without a reason, but a
    /// frame gets the node's refusal, finds a newer version, and waits for a node that restarts.
    async fn pull_by_frames(&self, parts: &[&[u32]]) -> Result<(), ClientError> {
        let PullArgs { puller, keys, .. } = self.args;
        let keys = Vec::from_iter(parts.iter().map(|own| keys[own[0] as usize]));
        let mut rows = vec![0; keys.len() * puller.map.router().default_row.len()];
        let mut statuses = vec![Status::Missing; keys.len()];
        let args = PullArgs {
            keys: &keys,
            out: Out {
                rows: &mut rows,
                statuses: &mut statuses,
                row_bytes: 0,
            },
            options: FrameOptions {
                path: PathChoice::Quic,
                ..self.args.options
            },
            within: self.deadline.saturating_duration_since(clock::now()),
            skips_cache: true,
            read: None,
            ..self.args
        };
        let mut table = [Slot::new(args, 0)];
        call::run(&mut table).await;
        let mut outcome = table[0].outcome();
        if let Err(ClientError::Unavailable(all)) = &mut outcome {
            for fault in &mut all.faults {
                let own = fault.positions.iter().map(|at| parts[*at as usize]);
                fault.positions = own.flatten().copied().collect();
                fault.positions.sort_unstable();
            }
        }
        outcome.map(drop)
    }
}

/// Why no row of the table can be read by READ at present.
fn obstacle(router: &Router) -> Option<&'static str> {
    if !router.spec.rdma_reads {
        Some("it has `rdma_reads=false`")
    } else if router.is_on_disk {
        Some("its rows are served from disk")
    } else {
        (!router.offers_rdma).then_some("its nodes offer no RDMA")
    }
}
