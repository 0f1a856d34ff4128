//! The RDMA windows (addresses and remote keys) of a table's shards on one node. Windows belong to
//! one session, and a new session requests them again. A remote key therefore outlives neither the
//! queue pair that it broke nor the process that issued it.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use arc_swap::ArcSwapOption;
use mneme_host::clock;
use mneme_net::SingleFlight;
use mneme_net::rdma::ReadPair;
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::limits::RDMA_ATTACH_SHARDS_MAX;
use mneme_proto::rdma::{RdmaRequest, RdmaResponse, ShardWindows};
use rustc_hash::FxHashMap;

use crate::clock::{halfway, now_ns};
use crate::limits::{RDMA_ATTACH_WITHIN, RDMA_ATTACHES_APART};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::rdma_path::Call;
use crate::paths::frames::rdma_rail::ask;
use crate::paths::frames::rdma_session::RdmaSession;
use crate::paths::lease::Rows;
use crate::router::Router;

pub(crate) type RdmaReadSession = Arc<RdmaSession<ReadPair>>;

/// The windows of one node, under one map.
#[derive(Debug)]
pub(crate) struct NodeWindows {
    router: Arc<Router>,
    /// The node's index in the router.
    node: u32,
    pub(crate) link: Arc<NodeLink>,
    attached: ArcSwapOption<Attached>,
    attaching: SingleFlight<()>,
    /// The earliest time of the next background `Attach` request.
    next_ns: AtomicU64,
}

/// A node's answers to `Attach`.
#[derive(Debug)]
pub(crate) struct Attached {
    session: Weak<RdmaSession<ReadPair>>,
    /// The windows of each shard, for each rail (pair of RDMA ports) of the session.
    pub(crate) rails: Vec<FxHashMap<u32, ShardWindows>>,
    /// The reason, if the node could register none of its rows.
    pub(crate) fault: Option<String>,
}

impl Attached {
    /// Whether the node has registered any rows on this rail's port.
    pub(crate) fn has_windows(&self, rail: usize) -> bool {
        self.rails[rail]
            .values()
            .any(|shard| !shard.windows.is_empty())
    }
}

impl NodeWindows {
    pub(super) fn new(router: Arc<Router>, node: u32, link: Arc<NodeLink>) -> Arc<Self> {
        Arc::new(Self {
            router,
            node,
            link,
            attached: ArcSwapOption::empty(),
            attaching: SingleFlight::default(),
            next_ns: AtomicU64::new(0),
        })
    }

    /// Returns the node's memory ranges that may be read by RDMA, if the lease on them is valid.
    /// On `None` the caller pulls by frames instead, and that pull reports any fault of the node.
    /// A call that was told to use RDMA waits for the connection; any other call never waits here.
    pub(crate) async fn ready(
        self: &Arc<Self>,
        rows: Rows,
        call: Call,
    ) -> Option<(RdmaReadSession, Arc<Attached>)> {
        let to = &self.link;
        if !call.is_required && !to.chooses_reads(call.rows, call.bytes) {
            return None;
        }
        let session = to.rdma.reads.session(&to.quic, call).await;
        let session = session.map_err(|why| to.rdma.reads_failed(why)).ok()??;
        let attached = || {
            self.attached
                .load_full()
                .filter(|a| a.session.as_ptr() == Arc::as_ptr(&session))
        };
        let is_leased = || session.lease.is_valid(rows, now_ns());
        if attached().is_none() {
            if call.is_required {
                let attach = || Box::pin(self.clone().attach(session.clone(), true));
                self.attaching
                    .join(to.quic.background(), halfway(call.deadline), attach)
                    .await;
            } else {
                self.refresh(&session);
            }
        }
        if call.is_required && !is_leased() {
            Box::pin(session.renew(&to.quic, halfway(call.deadline))).await;
        }
        let attached = attached().filter(|_| is_leased())?;
        Some((session, attached))
    }

    /// The node's latest answer.
    pub(super) fn attached(&self) -> Option<Arc<Attached>> {
        self.attached.load_full()
    }

    /// Requests the windows again in the background, because the shards may have grown. Does
    /// nothing if the last request was recent.
    pub(crate) fn refresh(self: &Arc<Self>, session: &RdmaReadSession) {
        if now_ns() >= self.next_ns.load(Ordering::Relaxed) {
            let attach = || self.clone().attach(session.clone(), false);
            drop(self.attaching.begin(self.link.quic.background(), attach));
        }
    }

    /// Requests the windows from the node and stores them. A failed memory registration is logged,
    /// unless there is no window at all and a waiting call (`is_required`) will report that itself.
    async fn attach(self: Arc<Self>, session: RdmaReadSession, is_required: bool) {
        if let Some(mut attached) = self.ask(session).await {
            let has_windows = (0..attached.rails.len()).any(|rail| attached.has_windows(rail));
            if let Some(why) = &attached.fault
                && (has_windows || !is_required)
            {
                let adapter = self.link.quic.adapter();
                adapter.setup_failed(&self.link.route.name, why);
            }
            attached.fault.take_if(|_| has_windows);
            self.attached.store(Some(Arc::new(attached)));
        }
        let next_ns = now_ns() + RDMA_ATTACHES_APART.as_nanos() as u64;
        self.next_ns.store(next_ns, Ordering::Relaxed);
    }

    async fn ask(&self, session: RdmaReadSession) -> Option<Attached> {
        let router = &*self.router;
        let own = (0..router.shards()).filter(|shard| router.node_of(*shard) == self.node);
        let own: Vec<_> = own
            .map(|shard| (ShardIndex(shard), Epoch(router.epoch(shard))))
            .collect();
        let mut attached = Attached {
            session: Arc::downgrade(&session),
            rails: vec![FxHashMap::default(); session.rails.len()],
            fault: None,
        };
        for (rail, windows) in session.rails.iter().zip(&mut attached.rails) {
            for shards in own.chunks(RDMA_ATTACH_SHARDS_MAX) {
                let request = RdmaRequest::Attach {
                    session: rail.id,
                    table: router.table,
                    generation: router.generation,
                    shards: shards.to_vec(),
                };
                let answer = ask(&self.link.quic, request, clock::now() + RDMA_ATTACH_WITHIN).await;
                let Ok(RdmaResponse::Attached { shards, fault }) = answer else {
                    // The pull falls back to frames, and gets the error there.
                    tracing::debug!(node = %self.link.route.name, ?answer, "no RDMA windows");
                    return None;
                };
                windows.extend(shards.into_iter().map(|shard| (shard.shard.0, shard)));
                let fault = fault.map(|why| format!("at the node: {why}"));
                attached.fault = attached.fault.or(fault);
            }
        }
        Some(attached)
    }
}
