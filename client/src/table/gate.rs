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
use crate::error::ClientError;
use crate::limits::REFUSALS_PER_YIELD;
use crate::options::{Keys, PullOptions};
use crate::router::NodeRoute;

/// One table's part of a call.
type Asked<'a> = (&'a Table, Keys<'a>, &'a PullOptions);

/// A call that was refused. It is for bindings.
#[doc(hidden)]
#[derive(Debug, Clone)]
pub struct Refused {
    pub(crate) node: Arc<str>,
}

impl From<Refused> for ClientError {
    fn from(Refused { node }: Refused) -> Self {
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
}

/// Decides whether a call is sent, and counts it as failed if it is not. Every pull asks this. A
/// binding asks first, so that a refused call needs no buffers.
///
/// # Errors
/// All copies of one of the call's shards are at nodes that have no room for it.
#[doc(hidden)]
#[inline(never)]
pub fn admit<'a>(pulls: impl Iterator<Item = Asked<'a>> + Clone) -> Result<(), Refused> {
    // The thread's refusals in a row, and the timeout of the last.
    thread_local! {
        static REFUSALS: Cell<(u32, Duration)> = const { Cell::new((0, Duration::ZERO)) };
    }
    let (refusals, last_within) = REFUSALS.take();
    let Some((first, ..)) = pulls.clone().next() else {
        return Ok(());
    };
    let cluster = first.cluster();
    let Some(now_ns) = cluster.overloads.sheds_at(now_ns) else {
        return Ok(());
    };
    let (mut bytes, mut within, mut known) = (0, Duration::MAX, std::ptr::null());
    for (table, keys, options) in pulls.clone() {
        // The tables of a call usually share their options.
        if std::mem::replace(&mut known, options) != options {
            within = within.min(options.deadline.unwrap_or(cluster.config.deadline));
        }
        let puller = table.puller();
        if options.missing == Missing::Init
            || puller.mapped.was_mapped() && table.frame_options(options).may_be_in_place()
            || !std::ptr::eq(&*puller.cluster, cluster)
        {
            return Ok(());
        }
        bytes += puller.bytes_of(keys.len());
    }
    let demand = cluster.overloads.demand(bytes, within);
    let shedding = cluster.overloads.shedding.load();
    let load_of = |node: &NodeRoute| {
        let own = shedding.iter().find(|(own, _)| own.is_process_of(node));
        own.map(|(_, load)| load)
    };
    let is_full = |node: &NodeRoute| load_of(node).is_some_and(|own| own.is_full(now_ns, demand));
    if !shedding.iter().any(|(node, _)| is_full(node)) {
        return Ok(());
    }
    let Some(node) = pulls.clone().find_map(|own| full_node(own, &is_full)) else {
        return Ok(());
    };
    let counts = (pulls.clone()).map(|(table, keys, _)| (&table.puller().counts, keys.len()));
    (cluster.joint_counts).count(counts, Duration::ZERO, [false, true]);
    cluster.calls.log_quick("pull", || CallEvent {
        table: first.puller().counts.name.clone(),
        tables: pulls.clone().count(),
        keys: pulls.clone().map(|(_, keys, _)| keys.len()).sum(),
        error: Some("Overloaded".into()),
        node: Some((cluster.nodes.to(&node), Duration::ZERO)),
        ..CallEvent::default()
    });
    // Timeouts grow while a thread works off its program's queue, which a yield would only delay.
    let refusals = if within > last_within {
        1
    } else {
        refusals + 1
    };
    // A busy node needs no call yet, and a thread that went on would sleep until the next request.
    // A wake-up for each costs more than letting the calls in flight run first.
    if refusals == REFUSALS_PER_YIELD || load_of(&node).is_some_and(|own| own.is_busy()) {
        std::thread::yield_now();
    } else {
        REFUSALS.set((refusals, within));
    }
    let node = Arc::clone(&node.name);
    Err(Refused { node })
}

/// A full node that a table's pull cannot do without.
fn full_node(
    (table, keys, options): Asked<'_>,
    is_full: &dyn Fn(&NodeRoute) -> bool,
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
    if keys.len() > nodes.len() && !nodes.any(|at| is_full(&at)) {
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
    let at = match keys {
        Keys::Numbers(keys) => keys.iter().copied().find_map(needed_node),
        Keys::Strings(ids) => ids.iter().map(|id| string_key(id)).find_map(needed_node),
    };
    Some(Arc::clone(&routes.nodes[at? as usize]))
}
