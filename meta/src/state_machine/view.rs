//! Shared access to the state: one writer (Raft's apply) and many readers.

use std::sync::{Arc, RwLock};

use mneme_proto::ids::Revision;
use tokio::sync::watch;

use crate::state::State;

const NOT_POISONED: &str = "no reader or writer panics while holding the lock";

/// The state as applied so far. Clones share it.
#[derive(Debug, Clone)]
pub struct StateView {
    state: Arc<RwLock<State>>,
    revision: watch::Sender<Revision>,
}

impl StateView {
    pub(super) fn new(state: State) -> Self {
        let (revision, _) = watch::channel(state.revision());
        Self {
            state: Arc::new(RwLock::new(state)),
            revision,
        }
    }

    /// Calls `reader` with the state. Keep it short: commands cannot be applied meanwhile.
    pub fn read<T>(&self, reader: impl FnOnce(&State) -> T) -> T {
        reader(&self.state.read().expect(NOT_POISONED))
    }

    /// Changes the state, then wakes whoever waits for a newer revision.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.state.write().expect(NOT_POISONED);
        let answer = change(&mut state);
        let now = state.revision();
        drop(state);
        self.revision
            .send_if_modified(|last| std::mem::replace(last, now) != now);
        answer
    }

    /// The revision applied so far.
    #[must_use]
    pub fn revision(&self) -> Revision {
        *self.revision.borrow()
    }

    /// The number of receivers that watch the revision.
    #[cfg(test)]
    pub(crate) fn watchers(&self) -> usize {
        self.revision.receiver_count()
    }

    /// A channel that is notified of every new revision.
    #[must_use]
    pub fn revisions(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }
}
