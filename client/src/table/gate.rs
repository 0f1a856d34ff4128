//! Refuses a call whose nodes have no room for it, before anything is planned.
//!
//! The decision is for the whole call. If only some of its tables were refused, the others would
//! still take a node's time for a request that has failed. [`crate::overload`] measures the nodes.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use mneme_proto::frame::Missing;
use mneme_proto::string_ids::string_key;

use super::Table;
use crate::call_log::CallEvent;
use crate::clock::now_ns;
use crate::cluster::ClusterLinks;
use crate::error::ClientError;
use crate::options::{Keys, PullOptions};
use crate::overload::{Delivered, Demand, InFlight, Refusals};
use crate::router::NodeRoute;

thread_local!(static REFUSALS: Cell<Refusals> = const { Cell::new(Refusals::NONE) });

/// One table's part of a call.
type Asked<'a, K> = (&'a Table, K, &'a PullOptions);

/// The keys of one table, which a binding need not have read yet.
#[doc(hidden)]
pub trait AskedKeys: Copy {
    /// Their number, if that is known without reading them.
    fn count(self) -> Option<usize>;

    /// Gives them to `find`. `None` if they cannot be read.
    fn search<T>(self, find: impl FnOnce(Keys<'_>) -> Option<T>) -> Option<T>;
}

impl AskedKeys for Keys<'_> {
    #[inline(always)]
    fn count(self) -> Option<usize> {
        Some(self.len())
    }

    #[inline(always)]
    fn search<T>(self, find: impl FnOnce(Keys<'_>) -> Option<T>) -> Option<T> {
        find(self)
    }
}

/// A call that was refused. It is for bindings.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Refused {
    pub(crate) node: Arc<str>,
    /// For how long a blocking call of a [`Gate`] should sleep before it fails.
    pub sleep: Duration,
}

impl From<Refused> for ClientError {
    fn from(Refused { node, .. }: Refused) -> Self {
        Self::Overloaded { node }
    }
}

impl Table {
    /// Whether [`admit`] may refuse calls of this table's client. It is for bindings.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn is_shedding(&self) -> bool {
        self.cluster().overloads.may_shed()
    }

    /// The gate of its client, unless its rows are read in place. It is for bindings.
    #[doc(hidden)]
    #[inline]
    #[must_use]
    pub fn gate(&self) -> Option<Gate<'_>> {
        (!self.puller().mapped.was_mapped()).then(|| Gate(self.cluster()))
    }
}

/// For a binding whose callers wait for their turn to take a result. It also refuses calls for
/// which the [program](crate::overload::Program) has no room.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub struct Gate<'a>(pub(crate) &'a ClusterLinks);

impl Gate<'_> {
    /// Whether [`Gate::admit`] has to be asked.
    #[inline]
    #[must_use]
    pub fn is_needed(self) -> bool {
        self.0.overloads.may_shed() || self.0.overloads.program.may_be_watched()
    }

    /// Like [`admit`]. The result is for [`Gate::delivered`].
    ///
    /// # Errors
    /// Those of [`admit`], or the program has no room for the call.
    pub fn admit<'a, K: AskedKeys>(
        self,
        pulls: impl Iterator<Item = Asked<'a, K>> + Clone,
    ) -> Result<Option<InFlight>, Refused> {
        let (overloads, program) = (&self.0.overloads, &self.0.overloads.program);
        let (refusals, now_ns) = (REFUSALS.take(), now_ns());
        let is_watched = program.watched_at(|| now_ns).is_some();
        let may_refuse = overloads.sheds_at(|| now_ns).is_some() || is_watched;
        let Some(within) = timeout_of(self.0, pulls.clone()).filter(|_| may_refuse) else {
            return Ok(None);
        };
        let ask = |bytes| {
            let demand = overloads.demand(bytes, within);
            let is_behind = is_watched && program.is_full(now_ns, demand);
            let Err(mut refused) = decide(self.0, pulls.clone(), now_ns, demand, is_behind) else {
                return Ok(demand);
            };
            match program.sleep_after_refusal(demand) {
                Some(sleep) => refused.sleep = sleep,
                None => let_others_run(refusals, now_ns, within),
            }
            Err(refused)
        };
        // To count the keys of many tables costs more than the rest of a refusal. That is needless
        // if there is no room even for the smallest size of call.
        if pulls.clone().nth(1).is_some() {
            ask(0)?;
        }
        let Some(bytes) = bytes_of(pulls.clone()) else {
            return Ok(None);
        };
        let demand = ask(bytes)?;
        Ok(is_watched.then(|| program.enter(demand)))
    }

    /// Records that the caller has its result, `took` after the call's beginning.
    #[inline]
    pub fn delivered(
        self,
        call: Option<InFlight>,
        took: Duration,
        deadline: Option<Duration>,
        result: Delivered,
    ) {
        let overloads = &self.0.overloads;
        let within = deadline.unwrap_or(self.0.config.deadline);
        // The timeouts at a silent node must not have the calls to all others refused.
        let is_overload =
            || overloads.may_shed() && took > within && !self.0.nodes.is_any_silent(now_ns());
        if self.0.sheds_load && (result != Delivered::Error || is_overload()) {
            (overloads.program).delivered(call, [took, within], result, now_ns);
        }
    }
}

/// Decides whether a call is sent, and counts it as failed if it is not. Every pull asks this. A
/// binding asks first, so that a refused call needs no buffers.
///
/// # Errors
/// All copies of one of the call's shards are at nodes that have no room for it.
#[doc(hidden)]
#[inline(always)]
pub fn admit<'a>(pulls: impl Iterator<Item = Asked<'a, Keys<'a>>> + Clone) -> Result<(), Refused> {
    admit_keys(pulls)
}

#[inline(never)]
fn admit_keys<'a, K: AskedKeys>(
    pulls: impl Iterator<Item = Asked<'a, K>> + Clone,
) -> Result<(), Refused> {
    let refusals = REFUSALS.take();
    if let Some(cluster) = pulls.clone().next().map(|(first, ..)| first.cluster())
        && let Some(now_ns) = cluster.overloads.sheds_at(now_ns)
        && let Some(within) = timeout_of(cluster, pulls.clone())
        && let Some(bytes) = bytes_of(pulls.clone())
    {
        let demand = cluster.overloads.demand(bytes, within);
        return decide(cluster, pulls, now_ns, demand, false)
            .inspect_err(|_| let_others_run(refusals, now_ns, within));
    }
    Ok(())
}

/// `None` for a call that is never refused.
#[inline(always)]
fn timeout_of<'a, K>(
    cluster: &ClusterLinks,
    pulls: impl Iterator<Item = Asked<'a, K>>,
) -> Option<Duration> {
    let (mut within, mut known) = (Duration::MAX, std::ptr::null());
    for (table, _, options) in pulls {
        // The tables of a call usually share their options.
        if std::mem::replace(&mut known, options) != options {
            within = within.min(options.deadline.unwrap_or(cluster.config.deadline));
        }
        let puller = table.puller();
        if options.missing == Missing::Init
            || puller.mapped.was_mapped() && table.frame_options(options).may_be_in_place()
            || !std::ptr::eq(&*puller.cluster, cluster)
        {
            return None;
        }
    }
    Some(within)
}

#[inline(always)]
fn bytes_of<'a>(pulls: impl Iterator<Item = Asked<'a, impl AskedKeys>>) -> Option<u64> {
    let each = pulls.map(|(table, keys, _)| Some(table.puller().bytes_of(keys.count()?)));
    each.sum()
}

/// With `is_behind`, the program has no room for the call, whichever node it needs,
/// unless that is silent.
#[inline(always)]
fn decide<'a, K: AskedKeys>(
    cluster: &ClusterLinks,
    pulls: impl Iterator<Item = Asked<'a, K>> + Clone,
    now_ns: u64,
    demand: Demand,
    is_behind: bool,
) -> Result<(), Refused> {
    let shedding = cluster.overloads.shedding.load();
    let is_full = |node: &Arc<NodeRoute>| {
        let own = shedding.iter().find(|(own, _)| own.is_process_of(node));
        let is_silent =
            || cluster.overloads.is_watching(now_ns) && cluster.nodes.to(node).is_silent(now_ns);
        own.is_some_and(|(_, load)| load.is_full(now_ns, demand)) || is_behind && !is_silent()
    };
    if !is_behind && !shedding.iter().any(|(node, _)| is_full(node)) {
        return Ok(());
    }
    let Some(node) = pulls.clone().find_map(|own| full_node(own, &is_full)) else {
        return Ok(());
    };
    let counts = (pulls.clone()).map(|(table, ..)| (&table.puller().counts, 0));
    (cluster.joint_counts).count(counts.clone(), None, [false, true]);
    cluster.calls.log_quick("pull", || CallEvent {
        table: (counts.clone().take(1).map(|(own, _)| &*own.name)).collect(),
        tables: counts.clone().count(),
        keys: pulls.filter_map(|(_, keys, _)| keys.count()).sum(),
        error: Some("Overloaded".into()),
        node: Some((cluster.nodes.to(&node), Duration::ZERO)),
        ..CallEvent::default()
    });
    Err(Refused {
        node: Arc::clone(&node.name),
        sleep: Duration::ZERO,
    })
}

/// Adds a refusal to those of this thread, which yields its core now and then.
#[inline(always)]
fn let_others_run(before: Refusals, now_ns: u64, within: Duration) {
    let (mut refusals, yields) = before.after(now_ns, within);
    if yields {
        std::thread::yield_now();
        refusals.last_ns = crate::clock::now_ns();
    }
    REFUSALS.set(refusals);
}

/// A full node that a table's pull cannot do without.
fn full_node(
    (table, keys, options): Asked<'_, impl AskedKeys>,
    is_full: &dyn Fn(&Arc<NodeRoute>) -> bool,
) -> Option<Arc<NodeRoute>> {
    let (puller, options) = (table.puller(), table.frame_options(options));
    let router = puller.map.router();
    let routes = options.routes(&router);
    // Other pulls may need no request, or have an error of their own.
    if !(routes.is_plain && puller.needs_frames(&router, options)) {
        return None;
    }
    let is_full = |at: &u32| is_full(&routes.nodes[*at as usize]);
    let mut nodes = 0..routes.nodes.len() as u32;
    if keys.count()? > nodes.len() && !nodes.any(|at| is_full(&at)) {
        return None;
    }
    let needed_node = |key: u64| {
        let shard = routes.shard(key).ok()?;
        let others = routes.reads_any_copy().then(|| routes.others(shard));
        let is_needed = |_: &u32| others.unwrap_or_default().iter().all(is_full);
        Some(routes.node_of(shard))
            .filter(is_full)
            .filter(is_needed)
    };
    let at = keys.search(|keys| match keys {
        Keys::Numbers(keys) => keys.iter().copied().find_map(needed_node),
        Keys::Strings(ids) => ids.iter().map(|id| string_key(id)).find_map(needed_node),
    });
    Some(Arc::clone(&routes.nodes[at? as usize]))
}
