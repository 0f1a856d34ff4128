//! Watches: requests that wait for a change. A watch that names tables is not woken by changes of
//! other tables.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_proto::control::{CatalogueResponse, Change};
use mneme_proto::ids::{Revision, TableId};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};

use crate::limits::{EVENTS_KEPT, TABLES_MAX, WATCH_WAIT};
use crate::service::access;
use crate::service::caller::Caller;
use crate::service::member::Member;
use crate::service::shared_maps::node_of;
use crate::state::State;
use crate::state::events::{Since, table_of};
use crate::state_machine::StateView;

/// The waiting watches that name their tables or a bundle.
#[derive(Debug, Default)]
pub(super) struct Watches {
    of_tables: Mutex<Vec<Weak<Watch>>>,
    of_bundles: watch::Sender<Revision>,
}

#[derive(Debug)]
struct Watch {
    tables: BTreeSet<TableId>,
    woken: Notify,
}

impl Watch {
    fn wants(&self, change: &Change, state: &State) -> bool {
        match change {
            Change::Table(table) | Change::Dropped(table) => self.tables.contains(table),
            // A node that was removed may have been in any map.
            Change::Node(node) => {
                let is_on_node = |table: &TableId| state.has_replica(*table, *node);
                state.node(*node).is_none_or(|record| record.removed)
                    || self.tables.iter().any(is_on_node)
            }
        }
    }
}

impl Watches {
    fn add(&self, tables: Vec<TableId>) -> Arc<Watch> {
        let watch = Arc::new(Watch {
            tables: tables.into_iter().collect(),
            woken: Notify::new(),
        });
        let mut all = lock(&self.of_tables);
        if all.len() == all.capacity() {
            all.retain(|watch| watch.strong_count() > 0);
            let left = all.len();
            all.reserve(left);
        }
        all.push(Arc::downgrade(&watch));
        watch
    }

    /// A channel that is notified when any bundle has changed.
    pub(super) fn of_bundles(&self) -> watch::Receiver<Revision> {
        self.of_bundles.subscribe()
    }

    /// Wakes the watches that each change concerns, until the future is dropped.
    pub(super) async fn wake(&self, view: &StateView) {
        let mut revisions = view.revisions();
        let mut from = Revision(0);
        let mut skipped = 0;
        loop {
            let since;
            (since, from) = view.read(|state| (state.since(from), state.revision()));
            let tables: Option<BTreeSet<_>> = match since {
                // Wake all watches, so that they advance before the changes they skipped are
                // discarded.
                Since::Changes(changes) if skipped + changes.len() < EVENTS_KEPT / 4 => {
                    skipped += changes.len();
                    changes.iter().map(table_of).collect()
                }
                _ => {
                    skipped = 0;
                    None
                }
            };
            for watch in lock(&self.of_tables).iter().filter_map(Weak::upgrade) {
                let concerns_watch = |tables: &BTreeSet<_>| !tables.is_disjoint(&watch.tables);
                if tables.as_ref().is_none_or(concerns_watch) {
                    watch.woken.notify_one();
                }
            }
            let changed = view.read(State::bundles_changed);
            let is_new = |last: &mut Revision| std::mem::replace(last, changed) != changed;
            self.of_bundles.send_if_modified(is_new);
            // `view` has the sender, so the channel cannot close.
            let _ = revisions.changed().await;
        }
    }
}

impl Member {
    /// Returns the changes after `from` that `peer` may read, of `tables` or else of all. If there
    /// are none, waits for one for up to `wait_ms`. Call it within `while_leading`.
    pub(super) async fn watch(
        &self,
        peer: &Caller,
        mut from: Revision,
        wait_ms: u32,
        tables: Option<Vec<TableId>>,
    ) -> CatalogueResponse {
        let mut revisions = self.view.revisions();
        let deadline = Instant::now() + Duration::from_millis(wait_ms.into()).min(WATCH_WAIT);
        let node = self.view.read(|state| node_of(peer, state));
        let tables = tables.filter(|tables| tables.len() <= TABLES_MAX);
        let watch = tables.map(|tables| self.watches.add(tables));
        let is_wanted =
            |change: &Change, state: &State| watch.as_ref().is_none_or(|w| w.wants(change, state));
        loop {
            revisions.borrow_and_update();
            let (since, revision) = self.view.read(|state| {
                let mut since =
                    node.map_or_else(|| state.since(from), |node| state.since_on(node, from));
                if let Since::Changes(changes) = &mut since {
                    changes.retain(|change| {
                        is_wanted(change, state) && access::may_watch(peer, change, state)
                    });
                }
                (since, state.revision())
            });
            let Since::Changes(changes) = since else {
                return CatalogueResponse::Compacted { revision };
            };
            if !changes.is_empty() || Instant::now() >= deadline {
                return CatalogueResponse::Changes { revision, changes };
            }
            from = revision;
            match &watch {
                Some(watch) => drop(timeout_at(deadline, watch.woken.notified()).await),
                None => drop(timeout_at(deadline, revisions.changed()).await),
            }
        }
    }
}
