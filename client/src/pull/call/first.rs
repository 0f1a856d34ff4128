//! The first attempt of a call. It routes and encodes the keys of each healthy table, and copies
//! the rows of answers that refuse nothing. Anything else is left to the table's machine.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_proto::frame::{Missing, Status};

use super::requests::{Item, LONE_KEY};
use super::{Call, Progress, Slot, State};
use crate::clock::now_ns;
use crate::limits::{COALESCED_FRAME_KEYS, TCP_FRAME_ROWS_BYTES};
use crate::pull::plan::encode_lone_key;
use crate::pull::scatter::{fill_duplicates, head_bytes, scatter, take_lone_row};
use crate::pull::trouble::Trouble;
use crate::pull::{PullArgs, check_missing};
use crate::router::Router;

/// A table's part in the first attempt.
pub(super) struct First {
    /// The map of this attempt. All its frames name that map's generation (I-8).
    pub(super) router: Arc<Router>,
    /// Its frames and repeated keys in the plan. A lone key enters the plan only for a machine.
    pub(super) cuts: Range<usize>,
    pub(super) duplicates: Range<usize>,
    /// The number of these frames that are unanswered.
    pub(super) unsettled: usize,
}

impl PullArgs<'_> {
    /// Whether the pull needs only frames that are small enough to be sent at once. It sets the
    /// size of a row.
    #[inline]
    fn is_plain(&mut self, router: &Arc<Router>) -> bool {
        let Self { puller, keys, .. } = *self;
        self.out.row_bytes = self.options.row_bytes(router);
        let bytes = self.out.rows.len();
        let may_map = || (router.is_near || puller.mapped.was_mapped()) && !self.is_elsewhere;
        keys.len().checked_mul(self.out.row_bytes) == Some(bytes)
            && (1..=2 * mneme_host::limit!(TCP_FRAME_ROWS_BYTES)).contains(&bytes)
            && self.out.statuses.len() == keys.len()
            && self.read.is_none()
            && !self.is_range
            && !(self.may_read_in_place() && may_map())
            && !(self.may_use_cache() && puller.row_cache.is_for(router))
            && !(router.offers_rdma && puller.remote_shards(router, self.options).is_some())
    }
}

impl Call<'_, '_> {
    /// Queues the frames of the healthy tables, and gives the others their machines.
    pub(super) fn begin(&mut self) {
        let Some(cluster) = self.tables.first().map(|own| &*own.args.puller.cluster) else {
            return;
        };
        cluster.budget.earn_for(self.tables.len());
        let size = |own: &Slot<'_>| size_of_val(own.args.keys) + own.args.out.rows.len();
        self.bytes = self.tables.iter().map(size).sum();
        let mut clock_ns = None;
        for table in 0..self.tables.len() {
            let args = &mut self.tables[table].args;
            if args.within != self.within {
                self.within = self.within.min(args.within);
            }
            let (map, firsts) = (&args.puller.map, &mut self.work.firsts);
            match firsts.get_mut(table) {
                Some(first) if map.is_current(&first.router) => {}
                Some(first) => first.router = map.router(),
                None => firsts.push(First {
                    router: map.router(),
                    cuts: 0..0,
                    duplicates: 0..0,
                    unsettled: 0,
                }),
            }
            let router = &firsts[table].router;
            let routes = args.options.routes(router);
            if routes.reads_any_copy() {
                map.measure_distances(*clock_ns.get_or_insert_with(now_ns));
                self.latencies.get_or_insert(&args.puller.latencies);
            }
            let is_plain = routes.is_plain && args.is_plain(router);
            if !is_plain || self.queue_first(table).is_none() {
                self.start_machine(table);
            }
        }
        self.is_watched = cluster.overloads.begin_call(self.within, now_ns);
        self.review_by(self.begun + self.within);
    }

    /// Puts a table's frames into the requests of their nodes, unless a row is out of range.
    #[inline(always)]
    fn queue_first(&mut self, table: usize) -> Option<()> {
        let args = &self.tables[table].args;
        let PullArgs { keys, options, .. } = *args;
        let row_bytes = args.out.row_bytes;
        let may_share = keys.len() <= COALESCED_FRAME_KEYS && options.missing != Missing::Init;
        let work = &mut *self.work;
        let first = &mut work.firsts[table];
        let routes = options.routes(&first.router);
        self.has_queued = true;
        if let [key] = *keys {
            let shard = routes.shard(key).ok()?;
            let route = &routes.nodes[routes.node_of(shard) as usize];
            let node = super::requests::node(&mut work.nodes, &mut self.latest, args, route);
            let item = Item::first(table, LONE_KEY);
            let request = node.request_for(item, row_bytes, false, &mut work.spare);
            request.add(item, args.within, may_share);
            request.items.has_copies |= routes.reads_any_copy();
            let pulls = &mut request.flight.requests;
            let size = encode_lone_key(routes, (shard, key), options, &mut pulls.bodies);
            pulls.add_pull(size, 1, row_bytes);
            pulls.needs_node |= !routes.reads_any_copy() || routes.others(shard).is_empty();
            return Some(());
        }
        let plan = work.plans.shared();
        let part = plan.group(routes, keys, None, row_bytes).ok()?;
        for frame in part.cuts.clone() {
            let cut = &plan.cuts[frame];
            let route = &routes.nodes[cut.node as usize];
            let node = super::requests::node(&mut work.nodes, &mut self.latest, args, route);
            let item = Item::first(table, frame);
            let request =
                node.request_for(item, cut.keys.len() * row_bytes, false, &mut work.spare);
            request.add(item, args.within, may_share);
            request.items.has_copies |= routes.reads_any_copy();
            let pulls = &mut request.flight.requests;
            let size = plan.encode(routes, cut, options, false, &mut pulls.bodies);
            pulls.add_pull(size, cut.keys.len(), row_bytes);
            pulls.needs_node |= !plan.has_others(routes, cut);
        }
        first.unsettled = part.cuts.len();
        (first.cuts, first.duplicates) = (part.cuts, part.duplicates);
        Some(())
    }

    /// Copies the rows of an item of the first attempt. Returns false if the table has a machine,
    /// or needs one because the answer refuses a shard or is malformed.
    #[inline(always)]
    pub(super) fn take_first(&mut self, item: Item, body: &[u8], now: Instant) -> bool {
        let Slot { args, state, .. } = &mut self.tables[item.table];
        let State::Plain(progress @ Progress::Asked) = state else {
            return false;
        };
        let out = &mut args.out;
        let are_all_found = if item.frame == LONE_KEY {
            let Some(status) = take_lone_row(body, out) else {
                return false;
            };
            status == Status::Found
        } else {
            let plan = self.work.plans.shared();
            let cut = &plan.cuts[item.frame];
            let body = body.split_at(head_bytes(cut).min(body.len()));
            if !scatter(plan, cut, body, None, out).is_ok_and(|refused| refused.is_empty()) {
                return false;
            }
            plan.cuts[item.frame].is_settled = true;
            let first = &mut self.work.firsts[item.table];
            first.unsettled -= 1;
            if first.unsettled > 0 {
                return true;
            }
            fill_duplicates(&plan.duplicates[first.duplicates.clone()], out);
            false
        };
        self.unfinished -= 1;
        if !are_all_found {
            args.puller.counts.count_missing(args.keys, out.statuses);
            if let Err(error) = check_missing(args.keys, out.statuses, args.options.missing) {
                let (outcome, took) = (Err(error), now.saturating_duration_since(self.begun));
                Trouble::count(&mut self.trouble, args, None, Some(&outcome), took);
                *state = State::Ended(outcome.into());
                return true;
            }
        }
        *progress = Progress::Served;
        self.served_at = Some(now);
        true
    }

    /// Whether a table is in its first attempt, and has got no rows.
    pub(super) fn has_nothing(&self, table: usize) -> bool {
        let (slot, first) = (&self.tables[table], &self.work.firsts[table]);
        slot.is_in_first_attempt()
            && (slot.args.keys.len() == 1 || first.unsettled == first.cuts.len())
    }

    /// Fails a table that has no rows by its deadline. [`Call::count_late`] must follow.
    #[inline]
    pub(super) fn end_late(&mut self, table: usize) {
        if let State::Plain(progress) = &mut self.tables[table].state {
            *progress = Progress::Late;
            self.unfinished -= 1;
        }
    }

    /// Counts the tables that have become late after `took`.
    #[cold]
    pub(super) fn count_late(&mut self, took: Duration) {
        let is_late = |slot: &&Slot<'_>| matches!(slot.state, State::Plain(Progress::Late));
        let late = self.tables.iter().filter(is_late).map(|own| &own.args);
        Trouble::add_late(&mut self.trouble, late, took);
        self.count([Progress::Late, Progress::CountedLate], took);
    }

    /// Counts the tables that the first attempt has served, all with the time of the last one.
    #[inline]
    pub(super) fn count_served(&mut self) {
        let Some(at) = self.served_at.take() else {
            return;
        };
        let took = at.saturating_duration_since(self.begun);
        if self.tables.len() > 1 && took < self.tables[0].args.puller.cluster.calls.slow_after {
            return self.count([Progress::Served, Progress::Counted], took);
        }
        for slot in &mut *self.tables {
            if let State::Plain(progress @ Progress::Served) = &mut slot.state {
                *progress = Progress::Counted;
                let outcome = Some(&Ok(Vec::new()));
                Trouble::count(&mut self.trouble, &slot.args, None, outcome, took);
            }
        }
    }

    /// Counts the tables in the state `from`, and moves them to `to`. Tables of one client are
    /// counted together.
    #[inline(always)]
    fn count(&mut self, [from, to]: [Progress; 2], took: Duration) {
        let has_failed = from == Progress::Late;
        let cluster = &*self.tables[0].args.puller.cluster;
        let is_due = |slot: &&Slot<'_>| matches!(slot.state, State::Plain(own) if own == from);
        let due = self.tables.iter().filter(is_due);
        let due = due.map(|own| (&own.args.puller.counts, own.args.keys.len()));
        let is_own = |slot: &Slot<'_>| std::ptr::eq(&*slot.args.puller.cluster, cluster);
        if self.tables.len() > 1 && self.tables.iter().all(is_own) {
            cluster.joint_counts.count(due, Some(took), [has_failed; 2]);
        } else {
            for (counts, keys) in due {
                counts.pulls.count(keys, took);
                counts.pulls.count_trouble(has_failed, has_failed);
            }
        }
        for slot in &mut *self.tables {
            match &mut slot.state {
                State::Plain(progress) if *progress == from => *progress = to,
                _ => {}
            }
        }
    }
}
