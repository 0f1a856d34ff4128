//! Carries the entries of this node's primaries to their backups.
//!
//! One task serves each pair of a table and a node with backups of it, so the parts of a push share
//! a frame and an fsync on the other side, and a slow table delays no other. The rules of the
//! protocol are in [`replica`](crate::replica); this module only has the links and the timers.

mod links;
mod sender;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use mneme_net::Endpoint;
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use rustc_hash::FxHashMap;
use tokio::task::AbortHandle;

use super::catalogue::CatalogueConnection;
use crate::engine::Engine;
use crate::tables::{Peer, ShardRole, Table};
use links::Links;
use sender::Sender;

/// The tasks that send to backups.
pub(crate) struct Replication {
    shared: Arc<Shared>,
    running: Mutex<FxHashMap<TableId, BTreeMap<NodeId, Running>>>,
}

/// What all senders use.
struct Shared {
    engine: Arc<Engine>,
    catalogue: Arc<CatalogueConnection>,
    links: Links,
}

/// A sender and its task, which ends when this is dropped.
struct Running {
    sender: Arc<Sender>,
    task: AbortHandle,
}

impl Drop for Running {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Replication {
    pub(super) fn new(
        engine: Arc<Engine>,
        catalogue: Arc<CatalogueConnection>,
        dialer: Endpoint,
    ) -> Self {
        let links = Links::new(dialer);
        Self {
            shared: Arc::new(Shared {
                engine,
                catalogue,
                links,
            }),
            running: Mutex::default(),
        }
    }

    /// Starts and ends senders as a table requires that has just been put into service.
    pub(super) fn follow(&self, table: &Table) {
        if !table.is_replicated {
            return;
        }
        let mut targets: BTreeMap<NodeId, (&Peer, Vec<ShardIndex>)> = BTreeMap::new();
        for (index, _) in table.primaries() {
            for peer in backups_of(table, index) {
                let target = targets.entry(peer.member.node);
                target.or_insert((peer, Vec::new())).1.push(index);
            }
        }
        let mut running = self.running();
        let mut before = running.remove(&table.id).unwrap_or_default();
        let mut senders = BTreeMap::new();
        for (node, (peer, shards)) in targets {
            let kept = before.remove(&node);
            let kept = kept.filter(|running| running.sender.serves(peer, &shards));
            let start = || self.start(table.id, peer.clone(), shards);
            senders.insert(node, kept.unwrap_or_else(start));
        }
        for (index, shard) in table.primaries() {
            let of_backups = backups_of(table, index).iter();
            let wakers = of_backups.map(|peer| senders[&peer.member.node].sender.waker());
            shard.set_senders(wakers.collect());
        }
        senders.values().for_each(|running| running.sender.wake());
        running.insert(table.id, senders);
    }

    /// Ends the senders of a table that the node has dropped.
    pub(super) fn forget(&self, table: TableId) {
        self.running().remove(&table);
    }

    fn start(&self, table: TableId, peer: Peer, shards: Vec<ShardIndex>) -> Running {
        let sender = Arc::new(Sender::new(Arc::clone(&self.shared), table, peer, shards));
        let task = tokio::spawn(Arc::clone(&sender).run()).abort_handle();
        Running { sender, task }
    }

    fn running(&self) -> MutexGuard<'_, FxHashMap<TableId, BTreeMap<NodeId, Running>>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn backups_of(table: &Table, shard: ShardIndex) -> &[Peer] {
    match &table.places[shard.0 as usize].role {
        ShardRole::Primary(backups) => backups,
        ShardRole::Backup(_) => &[],
    }
}
