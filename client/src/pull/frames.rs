//! The frames of one attempt of a pull: their answers, and what is done while they are late.
//!
//! A request stays alive until the pull's deadline. If its node is silent and its sealed rows have
//! other copies, *hedges* ask these beside it, and whichever side is complete first settles it.

use std::ops::Range;
use std::time::{Duration, Instant};

use bytes::Buf;
use mneme_proto::frame::Missing;

use super::plan::FramePlan;
use super::scatter::{Failed, head_bytes, scatter};
use super::stages::{Pull, permanent};
use crate::error::NodeFault;
use crate::limits::{
    COALESCED_FRAME_KEYS, COPY_SILENT_AFTER, HEDGES_AWAITED_MAX, PULL_REVIEWED_EVERY,
    TCP_FRAME_ROWS_BYTES,
};
use crate::maps::fail_over::REROUTED;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::message::{Exchanged, Pulls, Reply};
use crate::retry::Retry;
use crate::router::Router;

impl Pull<'_> {
    /// Begins an attempt, and returns the indices of its frames.
    pub(super) fn begin_frames(&mut self) -> Range<usize> {
        let row_bytes = self.args.out.row_bytes;
        let bytes_max = mneme_host::limit!(TCP_FRAME_ROWS_BYTES);
        // Over TCP, smaller frames overlap the work of both ends. But cutting a frame only in two
        // was measured to cost a quarter more processor time.
        let is_large = |cut: &&FramePlan| cut.keys.len() * row_bytes > 2 * bytes_max;
        if let Some(large) = self.plan.cuts.iter().find(is_large)
            && let Some(route) = self.router.nodes.get(large.node as usize)
            && let to = self.args.puller.cluster.nodes.to(route)
            && to.may_take_tcp(self.args.options.path)
            && to.tcp.path.is_open()
        {
            // Frames of equal size, so that none is left with a few keys.
            let keys = large.keys.len();
            let frames = keys.div_ceil((bytes_max / row_bytes).max(1));
            self.plan.cut(keys.div_ceil(frames));
        }
        self.unsettled = self.plan.cuts.len();
        0..self.unsettled
    }

    pub(super) fn encode(&self, frame: usize, pulls: &mut Pulls) {
        let Self {
            plan, router, args, ..
        } = self;
        let cut = &plan.cuts[frame];
        let size = plan.encode(
            router,
            cut,
            args.options,
            self.hints.is_some(),
            &mut pulls.bodies,
        );
        pulls.sizes.push(size);
        pulls.rows += cut.keys.len() as u64;
        pulls.bytes += (cut.keys.len() * args.out.row_bytes) as u64;
        pulls.reads_disk |= router.is_on_disk;
    }

    /// Whether other callers may share its frames. It must not make them wait, here or at the node.
    pub(super) fn may_share(&self) -> bool {
        let may_wait = self.router.is_on_disk || self.args.options.missing == Missing::Init;
        self.attempt == 1
            && self.args.keys.len() <= COALESCED_FRAME_KEYS
            && !may_wait
            && self.hints.is_none()
            && !self.router.is_cache
    }

    /// Whether the pull does not wait for this node, because `router` lists it as dead. Such a node
    /// serves sealed rows if it is running, which a partial pull learns from probes.
    pub(super) fn skips(&self, router: &Router, to: &NodeLink) -> bool {
        let mut dead = router.nodes.iter().filter(|node| node.dead);
        let listed = dead.find(|node| node.is_process_of(&to.route));
        listed.is_some_and(|node| {
            router.is_dead(node) || self.args.is_partial && !to.probes.watch(&to.quic)
        })
    }

    /// Whether an answer to this frame of the current attempt is still of use.
    pub(super) fn wants(&self, frame: usize) -> bool {
        let cut = &self.plan.cuts[frame];
        self.unsettled > 0 && !cut.is_settled && cut.hedge_of.is_none_or(|first| self.wants(first))
    }

    /// Copies the rows of a wanted frame's answer to the caller's buffer.
    pub(super) fn receive(&mut self, frame: usize, reply: Reply<'_>) {
        let plan = &*self.plan;
        let cut = &plan.cuts[frame];
        let hints = self.hints.as_deref();
        let out = &mut self.args.out;
        let scattered = match reply {
            Reply::Item(body) => scatter(
                plan,
                cut,
                body.split_at(head_bytes(cut).min(body.len())),
                hints,
                out,
            ),
            Reply::Frame(Exchanged::Answered(mut body)) => {
                let head = body.copy_to_bytes(head_bytes(cut).min(body.len()));
                scatter(plan, cut, (&head, body), hints, out)
            }
            Reply::Frame(Exchanged::Refused(why)) => {
                return self.fail(frame, NodeFault::Refused(why));
            }
            Reply::Frame(Exchanged::NotSent(why) | Exchanged::InDoubt(why)) => {
                return self.fail(frame, why);
            }
            Reply::Unanswered => unreachable!("the call sends such a pull again"),
        };
        match scattered {
            Ok(refused) if refused.is_empty() || cut.hedge_of.is_none() => {
                for group in refused {
                    self.fail_keys(frame, group.keys, NodeFault::Refused(group.refusal));
                }
                self.settle(frame);
            }
            Ok(mut refused) => self.fail(frame, NodeFault::Refused(refused.remove(0).refusal)),
            Err(error) => {
                let node = &self.router.nodes[cut.node as usize].name;
                tracing::warn!(%node, %error, "a pull was answered with something else");
                self.fail(frame, NodeFault::Malformed(error.to_string()));
            }
        }
    }

    /// Fails all keys of a wanted frame. If it is a hedge, the first request goes on.
    #[cold]
    pub(super) fn fail(&mut self, frame: usize, why: NodeFault) {
        let cut = &self.plan.cuts[frame];
        if cut.hedge_of.is_some() {
            self.avoid(cut.node, &why);
            self.plan.cuts[frame].is_settled = true;
            return;
        }
        self.fail_keys(frame, cut.keys.clone(), why);
        self.settle(frame);
    }

    /// Routes later reads of sealed rows away from a node, unless it is only busy.
    pub(super) fn avoid(&self, node: u32, why: &NodeFault) {
        let is_busy = why.throttled().is_some() || why.is_deadline();
        if let Some(route) = self.router.nodes.get(node as usize).filter(|_| !is_busy) {
            self.args.puller.map.avoid(route, why);
        }
    }

    fn fail_keys(&mut self, frame: usize, keys: Range<usize>, why: NodeFault) {
        if permanent(&why).is_some() {
            self.unsettled = 0;
        }
        self.failed.push(Failed {
            node: self.plan.cuts[frame].node,
            positions: self.plan.positions[keys].to_vec(),
            why,
        });
    }

    fn settle(&mut self, frame: usize) {
        self.plan.cuts[frame].is_settled = true;
        let Some(first) = self.plan.cuts[frame].hedge_of else {
            self.unsettled = self.unsettled.saturating_sub(1);
            return;
        };
        self.plan.cuts[first].hedges -= 1;
        if self.plan.cuts[first].hedges == 0 {
            mneme_host::reached("a frame that its hedges have settled");
            self.settle(first);
        }
    }

    /// When the frames that are unanswered `now` are next reviewed.
    pub(super) fn next_review(&self, now: Instant) -> Instant {
        let pause = match self.router.reads_any_copy() {
            true => PULL_REVIEWED_EVERY.min(self.args.within / 5),
            false => PULL_REVIEWED_EVERY,
        };
        self.deadline.min(now + pause)
    }

    /// Reviews a wanted frame whose node has been `silent` for some time. It may add hedges.
    pub(super) fn review(&mut self, frame: usize, to: &NodeLink, silent: Duration, now: Instant) {
        let current = self.args.puller.map.router();
        let cut = &self.plan.cuts[frame];
        let shards = || self.plan.groups_of(cut).map(|group| group.shard);
        let has_other = |shard| current.has_spare(shard) || !current.routes_to(shard, &to.route);
        let patience = COPY_SILENT_AFTER.min(self.args.within / 3);
        let why = if now >= self.deadline {
            to.quic.why_late(silent)
        } else if shards().any(|shard| current.has_left(shard, &to.route)) {
            NodeFault::Lost(REROUTED.into())
        } else if self.args.is_partial && self.skips(&current, to) {
            NodeFault::Dead
        } else if cut.hedges > 0 && silent > HEDGES_AWAITED_MAX {
            NodeFault::Lost("it is silent".into())
        } else if silent < patience || cut.hedges > 0 {
            return;
        } else if self.router.reads_any_copy()
            && (shards().all(has_other) || self.args.is_partial && shards().any(has_other))
        {
            // Disk reads may be slow, so wait on if the node answers probes. If its disk hangs, the
            // node refuses the read itself.
            if self.router.is_on_disk {
                to.probes.watch(&to.quic);
            }
            if self.router.is_on_disk && silent < 2 * patience || self.hedge(frame, to) {
                return;
            }
            NodeFault::Lost("it is silent".into())
        } else if self.args.is_partial
            && silent >= COPY_SILENT_AFTER
            && self.attempt == 1
            && self.patience() != Retry::Never
        {
            // The keys that have failed at other nodes must get their retry in time.
            NodeFault::Deadline("the answer")
        } else {
            return;
        };
        self.fail(frame, why);
    }

    /// Avoids the silent node of a frame, and asks other copies. Returns false if they cannot stand
    /// in for the whole frame. No budget is needed, because later pulls do not go to that node.
    fn hedge(&mut self, frame: usize, to: &NodeLink) -> bool {
        let map = &self.args.puller.map;
        map.avoid(&to.route, &NodeFault::Lost("it is silent".into()));
        let fresh = map.router();
        let cut = self.plan.cuts[frame].clone();
        let hedges = cut.groups.clone().zip(self.plan.groups_of(&cut));
        let hedges = hedges.map(|(at, group)| {
            let other = (fresh.node(group.shard)).filter(|own| !own.is_process_of(&to.route))?;
            let node = (self.router.nodes.iter()).position(|own| own.is_process_of(other))?;
            Some(FramePlan {
                node: node as u32,
                groups: at..at + 1,
                keys: group.keys,
                hedge_of: Some(frame),
                ..FramePlan::default()
            })
        });
        let hedges: Option<Vec<_>> = hedges.collect();
        let Some(hedges) = hedges.filter(|_| fresh.generation == self.router.generation) else {
            return false;
        };
        self.plan.cuts[frame].hedges = hedges.len();
        self.plan.cuts.extend(hedges);
        true
    }
}
