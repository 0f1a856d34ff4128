//! The windows of a table's shards on one node. They belong to one session: a new one asks again,
//! so no key outlives the pair that it has failed on, or the process that gave it.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use mneme_net::SingleFlight;
use mneme_net::rdma::ReadPair;
use mneme_proto::ids::{Epoch, ShardIndex};
use mneme_proto::limits::RDMA_ATTACH_SHARDS_MAX;
use mneme_proto::rdma::{RdmaRequest, RdmaResponse, ShardWindows};
use rustc_hash::FxHashMap;

use crate::clock::{halfway, now_ns};
use crate::limits::{RDMA_ATTACH_WITHIN, RDMA_ATTACHES_APART};
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::rdma_session::{RdmaSession, ask};
use crate::paths::frames::rdma_way::Call;
use crate::paths::lease::Rows;
use crate::router::Router;

type RdmaReadSession = Arc<RdmaSession<ReadPair>>;

/// One node of one map.
#[derive(Debug)]
pub(crate) struct NodeWindows {
    router: Arc<Router>,
    /// Its index in the router.
    node: u32,
    pub(crate) link: Arc<NodeLink>,
    attached: ArcSwapOption<Attached>,
    attaching: SingleFlight<()>,
    /// Before this the node is not asked again.
    next_ns: AtomicU64,
}

/// What a node has answered.
#[derive(Debug)]
pub(crate) struct Attached {
    pub(crate) session: RdmaReadSession,
    pub(crate) shards: FxHashMap<u32, ShardWindows>,
    /// Why it could register none of its rows.
    pub(crate) fault: Option<String>,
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

    /// The windows under a valid lease; `None` where the call is to go by frames, which also tell
    /// it why there is no session. Only a call that insists waits for anything.
    pub(crate) async fn ready(self: &Arc<Self>, rows: Rows, call: Call) -> Option<Arc<Attached>> {
        let to = &self.link;
        let session = to.rdma.reads.session(to, call).await.ok()??;
        let attached = || {
            self.attached
                .load_full()
                .filter(|a| Arc::ptr_eq(&a.session, &session))
        };
        let is_leased = || session.lease.is_valid(rows, now_ns());
        if attached().is_none() {
            if call.insists {
                let attach = || Box::pin(self.clone().attach(session.clone(), true));
                self.attaching
                    .join(to.background(), halfway(call.by), attach)
                    .await;
            } else {
                self.refresh(&session);
            }
        }
        if call.insists && !is_leased() {
            Box::pin(session.renew(to, halfway(call.by))).await;
        }
        attached().filter(|_| is_leased())
    }

    /// What the node has answered last.
    pub(super) fn attached(&self) -> Option<Arc<Attached>> {
        self.attached.load_full()
    }

    /// Asks the node beside the calls, unless it was a moment ago: its shards may have grown.
    pub(crate) fn refresh(self: &Arc<Self>, session: &RdmaReadSession) {
        if now_ns() >= self.next_ns.load(Ordering::Relaxed) {
            let attach = || self.clone().attach(session.clone(), false);
            drop(self.attaching.begin(self.link.background(), attach));
        }
    }

    /// `insists`: a call waits for it, and reports that nothing was registered.
    async fn attach(self: Arc<Self>, session: RdmaReadSession, insists: bool) {
        if let Some(mut attached) = self.ask(session).await {
            let has_windows = attached
                .shards
                .values()
                .any(|shard| !shard.windows.is_empty());
            if let Some(why) = &attached.fault
                && (has_windows || !insists)
            {
                self.link.adapter().cannot(&self.link.route.name, why);
            }
            attached.fault.take_if(|_| has_windows);
            self.attached.store(Some(Arc::new(attached)));
        }
        self.next_ns.store(
            now_ns() + RDMA_ATTACHES_APART.as_nanos() as u64,
            Ordering::Relaxed,
        );
    }

    async fn ask(&self, session: RdmaReadSession) -> Option<Attached> {
        let router = &*self.router;
        let own = (0..router.shards()).filter(|shard| router.node_of(*shard) == self.node);
        let own: Vec<_> = own
            .map(|shard| (ShardIndex(shard), Epoch(router.epoch(shard))))
            .collect();
        let mut attached = Attached {
            session,
            shards: FxHashMap::default(),
            fault: None,
        };
        for shards in own.chunks(RDMA_ATTACH_SHARDS_MAX) {
            let request = RdmaRequest::Attach {
                session: attached.session.id,
                table: router.table,
                generation: router.generation,
                shards: shards.to_vec(),
            };
            let answer = ask(&self.link, request, Instant::now() + RDMA_ATTACH_WITHIN).await;
            let Ok(RdmaResponse::Attached { shards, fault }) = answer else {
                // The pull's own frame will be told as much.
                tracing::debug!(node = %self.link.route.name, ?answer, "it gave no windows");
                return None;
            };
            attached
                .shards
                .extend(shards.into_iter().map(|shard| (shard.shard.0, shard)));
            attached.fault = attached
                .fault
                .or(fault.map(|why| format!("at the node: {why}")));
        }
        Some(attached)
    }
}
