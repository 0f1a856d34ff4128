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
use crate::options::{Keys, PullOptions};
use crate::overload::Refusals;
use crate::router::NodeRoute;

thread_local!(static REFUSALS: Cell<Refusals> = const { Cell::new(Refusals::NONE) });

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
    let refusals = REFUSALS.take();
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
    let is_full = |node: &NodeRoute| {
        let own = shedding.iter().find(|(own, _)| own.is_process_of(node));
        own.is_some_and(|(_, load)| load.is_full(now_ns, demand))
    };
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
    let (mut refusals, yields) = refusals.after(now_ns, within);
    if yields {
        std::thread::yield_now();
        refusals.last_ns = crate::clock::now_ns();
    }
    REFUSALS.set(refusals);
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
