//! Requests from clients to node processes. These links are reliable: lost messages are resent.

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use mneme_proto::ids::Incarnation;
use mneme_proto::map::NodeEntry;
use tokio::time::timeout;

use crate::node::Registered;
use crate::world::{Host, World};

/// One incarnation of a node, and its host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Process {
    /// The host that the process runs on.
    pub host: Host,
    /// The process's incarnation.
    pub incarnation: Incarnation,
}

type Lives = BTreeMap<Process, Arc<Registered>>;

/// The registry of reachable node processes. Clones share it.
#[derive(Clone)]
pub struct Links {
    world: Arc<World>,
    lives: Arc<Mutex<Lives>>,
}

/// Keeps a process reachable until it is dropped.
pub(crate) struct Reachable {
    links: Links,
    process: Process,
}

/// The process that a map names.
#[must_use]
pub fn process(node: &NodeEntry) -> Process {
    let number = node.address.strip_prefix('h');
    let number = number.and_then(|rest| rest.split(':').next()?.parse().ok());
    Process {
        host: number.expect("nodes register as `h` and their host"),
        incarnation: node.incarnation,
    }
}

impl Drop for Reachable {
    fn drop(&mut self) {
        self.links.lives().remove(&self.process);
    }
}

impl Links {
    pub(crate) fn new(world: &Arc<World>) -> Self {
        Self {
            world: world.clone(),
            lives: Arc::default(),
        }
    }

    fn lives(&self) -> MutexGuard<'_, Lives> {
        self.lives.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn open(&self, process: Process, life: &Arc<Registered>) -> Reachable {
        self.lives().insert(process, life.clone());
        Reachable {
            links: self.clone(),
            process,
        }
    }

    /// A process, if it runs.
    #[must_use]
    pub fn life(&self, process: Process) -> Option<Arc<Registered>> {
        self.lives().get(&process).cloned()
    }

    /// Runs `answer` on a process and returns its result, or `None` on timeout or if the process is
    /// dead. The request is delivered even after a timeout.
    pub async fn ask<T: Send + 'static>(
        &self,
        (from, to): (Host, Process),
        what: impl Hash,
        within: Duration,
        answer: impl FnOnce(&Registered) -> T + Send + 'static,
    ) -> Option<T> {
        let message = self.world.dice((from, to, what)).below(u64::MAX);
        let links = self.clone();
        let asked = tokio::spawn(async move {
            links.world.carry(from, to.host, message).await;
            let answer = answer(&*links.life(to)?);
            links.world.carry(to.host, from, message).await;
            Some(answer)
        });
        timeout(within, asked).await.ok()?.ok()?
    }
}
