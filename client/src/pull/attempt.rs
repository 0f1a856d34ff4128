//! One attempt of a pull: sends its frames to their nodes and processes the responses.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mneme_host::{clock, limit};
use mneme_proto::frame::{FrameKind, Status};
use mneme_proto::refusal::Refusal;

use super::coalesce::joint::{JointKeys, JointRows, Served};
use super::coalesce::queues::{Admission, FrameSender, PullQueues};
use super::plan::{FrameOptions, FramePlan, Plan, PlanPool};
use super::scatter::{Failed, fill_duplicates_but, scatter};
use crate::error::NodeFault;
use crate::in_flight::Backlog;
use crate::limits::TCP_FRAME_ROWS_BYTES;
use crate::maps::CachedMap;
use crate::options::Out;
use crate::paths::frames::batch::Sending;
use crate::paths::frames::{Exchanged, Outgoing};
use crate::paths::remote::hints::SlotHints;
use crate::router::Router;

/// The context of one attempt of a pull, without the keys.
#[derive(Clone, Copy)]
pub(super) struct Attempt<'a> {
    pub(super) map: &'a Arc<CachedMap>,
    pub(super) plans: &'a Arc<PlanPool>,
    /// The coalescer's queues, if the pull is small enough to share a frame.
    pub(super) queues: Option<&'a PullQueues>,
    pub(super) router: &'a Arc<Router>,
    pub(super) options: FrameOptions,
    /// Where to record the keys' slots, if later pulls will use RDMA READ.
    pub(super) hints: Option<&'a Arc<SlotHints>>,
    /// When the attempt began.
    pub(super) now: Instant,
    /// The attempt's deadline.
    pub(super) deadline: Instant,
}

impl Attempt<'_> {
    /// Pulls `keys`, or only those at the positions in `pending`. Returns the keys that failed.
    ///
    /// A small pull whose rows are all on one node may join a shared frame. It then needs no plan
    /// of its own, because the shared frame is planned as a whole.
    pub(super) async fn make(
        mut self,
        keys: &[u64],
        pending: Option<&[u32]>,
        out: &mut Out<'_>,
    ) -> Result<Vec<Failed>, Refusal> {
        let mut _flight = None;
        if let Some(queues) = self.queues
            && pending.is_none()
            && let Some(node) = self.router.node_of_all(keys)
        {
            match self.enter(queues, node, keys.iter().copied()).await {
                Admission::Joined(joined) => {
                    let all = 0..keys.len() as u32;
                    return Ok(match joined.await {
                        Ok(served) => served.take(all, out),
                        Err(why) => vec![Failed {
                            node,
                            positions: all.collect(),
                            why,
                        }],
                    });
                }
                Admission::Alone(alone) => _flight = Some(alone),
            }
            self.queues = None;
        }
        let mut plan = self.plans.take();
        plan.group(self.router, keys, pending, out.row_bytes)?;
        self.cut_for_tcp(&mut plan, out.row_bytes);
        // Boxed, because this future takes kilobytes that would enlarge every small pull's task.
        let mut failed = Box::pin(self.send(&plan, out)).await;
        fill_duplicates_but(&plan.duplicates, &mut failed, out);
        Ok(failed)
    }

    /// Cuts a plan into smaller frames if the node of its first large frame is reached by TCP.
    fn cut_for_tcp(self, plan: &mut Plan, row_bytes: usize) {
        let keys_max = (limit!(TCP_FRAME_ROWS_BYTES) / row_bytes).max(1);
        // Cutting a frame only in two was measured to cost a quarter more processor time.
        let Some(large) = plan.cuts.iter().find(|cut| cut.keys.len() > 2 * keys_max) else {
            return;
        };
        let route = self.router.nodes.get(large.node as usize);
        let to = route.map(|route| self.map.cluster.nodes.to(route));
        if to.is_some_and(|to| to.may_take_tcp(self.options.path) && to.tcp.path.is_open()) {
            // Frames of equal size, so that none is left with a few keys.
            let keys = large.keys.len();
            plan.cut(keys.div_ceil(keys.div_ceil(keys_max)));
        }
    }

    /// Asks the coalescer whether a small pull goes alone or joins a shared frame. The task that
    /// awaits this must also be the one that awaits the returned future.
    async fn enter(
        self,
        queues: &PullQueues,
        node: u32,
        keys: impl ExactSizeIterator<Item = u64>,
    ) -> Admission {
        let mut keys = Some(keys);
        poll_fn(|cx| {
            let keys = keys.take().expect("it is ready at once");
            let queue = queues.queue(self.router, node, self.options);
            let bound = Duration::from_micros(self.map.cluster.config.coalesce_us);
            let (admission, opened) = queue.enter(keys, self.now, self.deadline, bound, cx.waker());
            if let Some(carrier) = opened {
                self.carry(carrier);
            }
            Poll::Ready(admission)
        })
        .await
    }

    /// Spawns the task that sends the shared frame which this pull opened.
    fn carry(self, carrier: FrameSender) {
        let map = self.map.clone();
        let plans = self.plans.clone();
        let router = self.router.clone();
        let options = self.options;
        let hints = self.hints.cloned();
        let fetch = move |keys| fetch_joint(map, plans, router, options, hints, keys);
        self.map.cluster.runtime.spawn(carrier.run(fetch));
    }

    /// Sends all frames of the plan, several at a time, and scatters rows as they come.
    async fn send(self, plan: &Plan, out: &mut Out<'_>) -> Vec<Failed> {
        let mut failed = Vec::new();
        let request = |cut| self.request(plan, cut);
        if let [only] = plan.cuts.as_slice() {
            let reply = request(only).await;
            receive(self, plan, only, reply, out, &mut failed);
            return failed;
        }
        let mut waiting = FuturesUnordered::new();
        let cuts = plan.cuts.iter().map(|cut| (cut.node, cut));
        let tagged = |cut| async move { (cut, request(cut).await) };
        let mut backlog = Backlog::start(cuts, |cut| waiting.push(tagged(cut)));
        while let Some((cut, reply)) = waiting.next().await {
            waiting.extend(backlog.after(cut.node).map(tagged));
            receive(self, plan, cut, reply, out, &mut failed);
        }
        failed
    }

    /// Sends one frame's keys: alone, or with other small pulls of the same kind.
    async fn request(self, plan: &Plan, cut: &FramePlan) -> Reply {
        let Some(route) = self.router.nodes.get(cut.node as usize) else {
            let why = "its shard has no primary at present";
            return Reply::Frame(Exchanged::Refused(Refusal::unavailable(why)));
        };
        if self.router.is_dead(route) {
            return Reply::Frame(Exchanged::NotSent(NodeFault::Dead));
        }
        let mut _flight = None;
        if let Some(queues) = self.queues {
            let keys = plan.keys[cut.keys.clone()].iter().map(|key| key.get());
            match self.enter(queues, cut.node, keys).await {
                Admission::Alone(alone) => _flight = Some(alone),
                Admission::Joined(joined) => return Reply::Share(joined.await),
            }
        }
        let rows = cut.keys.len() as u64;
        let send = Outgoing {
            kind: FrameKind::Pull,
            want: FrameKind::Pulled,
            reads_disk: self.router.is_on_disk,
            body: vec![plan.body(self.router, cut, self.options, self.hints.is_some())],
            rows,
            bytes: rows * self.options.row_bytes(self.router) as u64,
        };
        let to = self.map.cluster.nodes.to(route);
        let sending = Sending::new(to, self.options.path, send, self.deadline);
        if !self.router.is_replicated {
            return Reply::Frame(sending.outcome().await);
        }
        let groups = &plan.groups[cut.groups.clone()];
        let shards: Vec<u32> = groups.iter().map(|group| group.shard).collect();
        let exchanging = sending.outcome();
        let exchanged = Box::pin(self.map.while_routed(self.router, &shards, exchanging)).await;
        Reply::Frame(exchanged.unwrap_or_else(Exchanged::InDoubt))
    }
}

/// Pulls the keys of a shared frame. Returns `None` if they do not fit this map.
async fn fetch_joint(
    map: Arc<CachedMap>,
    plans: Arc<PlanPool>,
    router: Arc<Router>,
    options: FrameOptions,
    hints: Option<Arc<SlotHints>>,
    wanted: JointKeys,
) -> Option<JointRows> {
    let row_bytes = options.row_bytes(&router);
    let mut rows = vec![0; wanted.keys.len() * row_bytes];
    let mut statuses = vec![Status::Missing; wanted.keys.len()];
    let mut out = Out {
        rows: &mut rows,
        statuses: &mut statuses,
        row_bytes,
    };
    let mut plan = plans.take();
    let pending = wanted.wanted.as_deref();
    // Every pull in the frame was routed with this same map.
    plan.group(&router, &wanted.keys, pending, row_bytes).ok()?;
    let all = Attempt {
        map: &map,
        plans: &plans,
        queues: None,
        router: &router,
        options,
        hints: hints.as_ref(),
        now: clock::now(),
        deadline: wanted.until,
    };
    let mut failed = all.send(&plan, &mut out).await;
    fill_duplicates_but(&plan.duplicates, &mut failed, &mut out);
    Some(JointRows {
        rows,
        statuses,
        failed,
    })
}

/// The response for one frame of the plan: a whole frame, or a share of a coalesced one.
enum Reply {
    Frame(Exchanged),
    Share(Result<Served, NodeFault>),
}

/// Copies the rows of one frame's response into `out`, and adds keys that failed to `failed`.
fn receive(
    Attempt { router, hints, .. }: Attempt<'_>,
    plan: &Plan,
    cut: &FramePlan,
    reply: Reply,
    out: &mut Out<'_>,
    failed: &mut Vec<Failed>,
) {
    let mut fail = |keys: std::ops::Range<usize>, why: NodeFault| {
        let positions = plan.positions[keys].to_vec();
        failed.push(Failed {
            node: cut.node,
            positions,
            why,
        });
    };
    match reply {
        Reply::Frame(Exchanged::Answered(body)) => {
            match scatter(plan, cut, body, hints.map(Arc::as_ref), out) {
                Ok(refused) => {
                    for group in refused {
                        fail(group.keys, NodeFault::Refused(group.refusal));
                    }
                }
                Err(error) => {
                    let node = &router.nodes[cut.node as usize].name;
                    tracing::warn!(%node, %error, "a pull was answered with something else");
                    fail(cut.keys.clone(), NodeFault::Malformed(error.to_string()));
                }
            }
        }
        Reply::Frame(Exchanged::Refused(refusal)) => {
            fail(cut.keys.clone(), NodeFault::Refused(refusal));
        }
        Reply::Frame(Exchanged::NotSent(why) | Exchanged::InDoubt(why))
        | Reply::Share(Err(why)) => fail(cut.keys.clone(), why),
        Reply::Share(Ok(served)) => {
            let positions = plan.positions[cut.keys.clone()].iter().copied();
            failed.extend(served.take(positions, out));
        }
    }
}
