//! What the leader knows beside the replicated state, and how requests read it or wait for it.
//!
//! The leases are always locked before the state.

use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use mneme_host::sync::lock;
use mneme_proto::ids::NodeId;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::limits::PROMOTED_HEARD_WITHIN;
use crate::service::clock::Clock;
use crate::service::leases::Leases;
use crate::state::State;
use crate::state::copy_health::CopyReports;
use crate::state_machine::StateView;

/// The leases that this member grants while it leads, with their clock.
pub(super) struct LeaderState {
    view: StateView,
    clock: Clock,
    leases: Mutex<Leases>,
    renewals: Notify,
}

/// The state and the leases at one moment. Decisions that only read them are its methods.
pub(super) struct LeaderView<'a> {
    pub(super) state: &'a State,
    pub(super) leases: &'a Leases,
    pub(super) now: Duration,
}

impl LeaderState {
    pub(super) fn new(view: StateView, clock: Clock) -> Self {
        Self {
            view,
            leases: Mutex::new(Leases::new(clock.now())),
            clock,
            renewals: Notify::new(),
        }
    }

    pub(super) fn now(&self) -> Duration {
        self.clock.now()
    }

    /// Locks the leases and returns them with the current time. Never hold the guard across an
    /// await.
    pub(super) fn leases(&self) -> (MutexGuard<'_, Leases>, Duration) {
        let leases = lock(&self.leases);
        (leases, self.clock.now())
    }

    /// Calls `reader` with the leases and the state locked. It must not lock either again.
    pub(super) fn read<T>(&self, reader: impl FnOnce(&LeaderView<'_>) -> T) -> T {
        self.update(|state, leases, now| reader(&LeaderView { state, leases, now }))
    }

    /// Like `read`, for a change of the leases.
    pub(super) fn update<T>(&self, change: impl FnOnce(&State, &mut Leases, Duration) -> T) -> T {
        let (mut leases, now) = self.leases();
        self.view.read(|state| change(state, &mut leases, now))
    }

    /// Wakes the callers of `wait_for` after a heartbeat or a registration has been recorded.
    pub(super) fn notify_renewal(&self) {
        self.renewals.notify_waiters();
    }

    /// Waits until `is_done`, which is checked after each renewal of a lease and each new revision.
    pub(super) async fn wait_for(&self, is_done: impl Fn(&LeaderView<'_>) -> bool) {
        let mut revisions = self.view.revisions();
        loop {
            // Created before the check, so that no renewal is missed.
            let renewal = self.renewals.notified();
            if self.read(&is_done) {
                return;
            }
            tokio::select! {
                biased;
                () = renewal => {}
                _ = revisions.changed() => {}
            }
        }
    }

    /// Waits for the next heartbeat of every live node, and counts those that send none in time as
    /// silent. A node that has just been killed is not dead yet, but its copies are not good.
    pub(super) async fn fresh_copy_reports(&self) -> CopyReports {
        let asked = self.now();
        let all_renewed = self.wait_for(|view| view.silent_since(asked).next().is_none());
        let _ = timeout(PROMOTED_HEARD_WITHIN, all_renewed).await;
        self.read(|view| CopyReports {
            silent: view.silent_since(asked).collect(),
            ..view.leases.copy_reports()
        })
    }
}

impl LeaderView<'_> {
    /// Whether the node has renewed its lease after the time `since`.
    pub(super) fn has_renewed(&self, node: NodeId, since: Duration) -> bool {
        self.leases.silent(node, self.now) < self.now.saturating_sub(since)
    }

    fn silent_since(&self, since: Duration) -> impl Iterator<Item = NodeId> {
        let live = self.state.nodes().filter(|node| !node.entry.dead);
        let live = live.map(|node| node.entry.node);
        live.filter(move |node| !self.has_renewed(*node, since))
    }
}
