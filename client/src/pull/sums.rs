//! Pulls of sums. Each node adds up its rows of a bag, so that one row travels for the bag.
//!
//! That is tried once. After any fault the caller pulls the rows and adds them up itself, so all
//! retries, hedges and errors are those of an ordinary pull.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Buf;
use futures::future::try_join_all;
use mneme_host::clock;
use mneme_proto::frame::{FrameKind, Missing, Status};
use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::sums::FIRST;
use zerocopy::IntoBytes;

use super::PullArgs;
use super::plan::{FramePlan, Plan};
use super::reused::Pooled;
use super::scatter::head_bytes;
use crate::clock::now_ns;
use crate::limits::SUMMED_FRAME_BYTES;
use crate::overload::{Ended, InFlight};
use crate::paths::frames::exchange::Exchange;
use crate::paths::frames::message::{Exchanged, Outgoing};
use crate::paths::frames::sending::Sending;
use crate::router::Router;

/// The frame for one node.
struct Request {
    cut: FramePlan,
    shards: Vec<u32>,
    /// The bag of each of its sums.
    bags: Vec<usize>,
    frame: Outgoing,
}

impl PullArgs<'_> {
    /// Has the nodes add up the rows of each bag. `bounds` has the position at which each begins,
    /// and then the end of the last. Returns `None` if the caller must pull the rows instead.
    ///
    /// With `call_bytes`, the nodes' loads count it as a whole call of that size.
    pub(crate) async fn sum_at_nodes(
        &mut self,
        bounds: &[usize],
        out: &mut [f32],
        call_bytes: Option<u64>,
    ) -> Option<()> {
        let (router, begun) = (self.puller.map.router().clone(), clock::now());
        let routes = self.options.routes(&router);
        let is_in_place = router.is_all_near && !router.is_on_disk && self.may_read_in_place();
        if is_in_place || router.is_restoring || router.check_served().is_err() {
            return None;
        }
        let dim = router.spec.schema.dim() as usize;
        let widest = self.options.row_bytes(&router).max(dim * size_of::<f32>());
        let ids_max = (SUMMED_FRAME_BYTES / widest).min(FRAME_KEYS_MAX as usize);
        // Pulls that wait for a disk or a log do not show the load.
        let shows_load = !routes.is_on_disk && self.options.missing != Missing::Init;
        let timed = call_bytes.filter(|_| shows_load).map(|own| (own, begun));
        out.fill(0.0);
        // Frames have whole bags, so the sum of a bag does not depend on the other bags.
        let mut first = 0;
        while let left @ [start, _, ..] = &bounds[first..] {
            let bounds = &left[..left.partition_point(|end| end - start <= ids_max)];
            let ids = *start..*bounds.get(1).and(bounds.last())?;
            let (requests, slots) = self.plan_sums(routes, bounds, ids.clone(), widest)?;
            // The rest of the time is for an ordinary pull, which may ask other copies.
            let (sent_at, bytes) = (clock::now(), (ids.len() * widest) as u64);
            let mut until = begun + self.within / 2;
            if routes.reads_any_copy() {
                until = until.min(sent_at + self.puller.latencies.late_after(bytes, self.within));
            }
            let asking = requests
                .iter()
                .map(|own| self.ask(routes, own, until, timed));
            let answers = try_join_all(asking).await;
            if answers.is_ok() || clock::now() >= until {
                self.puller.latencies.record(bytes, clock::since(sent_at));
            }
            let mut statuses = Vec::with_capacity(ids.len());
            for (request, answer) in requests.iter().zip(answers.ok()?) {
                request.take(answer, &mut statuses, &mut out[first * dim..], dim)?;
            }
            for (status, slot) in self.out.statuses[ids].iter_mut().zip(slots) {
                *status = statuses[slot as usize];
            }
            first += bounds.len() - 1;
        }
        let counts = &self.puller.counts;
        counts.pulls.count(self.keys.len(), clock::since(begun));
        counts.count_missing(self.keys, self.out.statuses);
        Some(())
    }

    /// Returns a request for each node, and the index of each id among the keys of all requests.
    fn plan_sums(
        &self,
        routes: &Router,
        bounds: &[usize],
        ids: Range<usize>,
        widest: usize,
    ) -> Option<(Vec<Request>, Vec<u32>)> {
        let mut plan = Pooled::<Plan>::take();
        let part = (plan.group(routes, &self.keys[ids.clone()], None, widest)).ok()?;
        plan.cuts.clear();
        plan.cut(part.groups, ids.len());
        let mut slots = vec![0; ids.len()];
        for (&position, slot) in plan.positions.iter().zip(0..) {
            slots[position as usize] = slot;
        }
        for &(position, first) in &plan.duplicates {
            slots[position as usize] = slots[first as usize];
        }
        let room = ids.len() / plan.cuts.len().max(1);
        let mut sums = Vec::from_iter(plan.cuts.iter().map(|_| (vec![], Vec::with_capacity(room))));
        for (bag, own) in bounds.windows(2).enumerate() {
            for &slot in &slots[own[0] - ids.start..own[1] - ids.start] {
                let at = (plan.cuts).partition_point(|cut| cut.keys.end <= slot as usize);
                let (bags, terms) = &mut sums[at];
                let mut term = slot - plan.cuts[at].keys.start as u32;
                if bags.last() != Some(&bag) {
                    bags.push(bag);
                    term |= FIRST;
                }
                terms.push(term);
            }
        }
        let request = |(cut, (bags, terms)): (&FramePlan, (Vec<usize>, Vec<u32>))| {
            let mut body = Vec::new();
            plan.encode(routes, cut, self.options, false, &mut body);
            body.extend_from_slice(terms.as_bytes());
            let rows = cut.keys.len().max(bags.len()) as u64;
            let bytes = rows * widest as u64;
            let frame = Outgoing::new(FrameKind::Pull, vec![body.into()], rows, bytes);
            let mut frame = frame.adding(terms.len() * widest);
            frame.reads_disk = routes.is_on_disk;
            Request {
                cut: cut.clone(),
                shards: plan.groups_of(cut).map(|group| group.shard).collect(),
                bags,
                frame,
            }
        };
        Some((plan.cuts.iter().zip(sums).map(request).collect(), slots))
    }

    /// `timed` has the size and the beginning of the call that the node's load counts.
    async fn ask(
        &self,
        routes: &Router,
        of: &Request,
        until: Instant,
        timed: Option<(u64, Instant)>,
    ) -> Result<impl Buf, ()> {
        let route = routes.nodes.get(of.cut.node as usize);
        let route = route.filter(|route| !route.dead).ok_or(())?;
        let cluster = &self.puller.cluster;
        let (to, overloads) = (cluster.nodes.to(route), &cluster.overloads);
        let in_flight = timed
            .filter(|_| overloads.begin_call(self.within, now_ns))
            .map(|(bytes, _)| InFlight::new(&to.load, overloads.demand(bytes, self.within)));
        let answers = to.quic.answers.load(Ordering::Relaxed);
        let asking = async {
            let exchange = Exchange::new(&to, self.options.path, of.frame.clone(), until);
            Sending::begin(exchange).outcome().await
        };
        let map: &Arc<_> = &self.puller.map;
        let answer = match map.while_routed(routes, &of.shards, asking).await {
            Ok(Exchanged::Answered(body)) => Ok(body),
            _ => Err(()),
        };
        if let Some((bytes, begun)) = timed {
            // The sums get only half of the call's time, so they count double.
            let took = clock::since(begun);
            let call = Ended::of(in_flight.as_ref(), bytes, 2 * took);
            if call.took >= self.within && cluster.sheds_load {
                let has_answered = to.quic.answers.load(Ordering::Relaxed) != answers;
                let is_answering = has_answered || to.has_drained(took, now_ns());
                overloads.missed((&to.route, &to.load), now_ns(), call, is_answering);
            } else if answer.is_ok() && in_flight.is_some() {
                to.load.answered(now_ns(), call);
            }
        }
        answer
    }
}

impl Request {
    /// Appends the statuses of an answer, and adds its sums to their bags. Fails unless all its
    /// keys were served.
    fn take(
        &self,
        mut answer: impl Buf,
        statuses: &mut Vec<Status>,
        out: &mut [f32],
        dim: usize,
    ) -> Option<()> {
        let (head_bytes, keys) = (head_bytes(&self.cut), self.cut.keys.len());
        let mut sum = vec![0.0_f32; dim];
        if answer.remaining() != head_bytes + self.bags.len() * size_of_val(&sum[..]) {
            return None;
        }
        let head = answer.copy_to_bytes(head_bytes);
        for &byte in &head[head_bytes - keys.next_multiple_of(8)..][..keys] {
            // The status of a refused key is none of them. An ordinary pull names missing keys.
            statuses.push(Status::from_byte(byte).filter(|own| *own != Status::Missing)?);
        }
        for bag in &self.bags {
            answer.copy_to_slice(sum.as_mut_bytes());
            mneme_proto::pooling::add(&mut out[bag * dim..][..dim], &sum, None);
        }
        Some(())
    }
}
