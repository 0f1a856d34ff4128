//! Starts and stops the tasks that replicate this node's primaries, as the tables' maps require: a
//! [`Sender`] for each table and node with backups of it, and a mover for each table with moves.

mod mover;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use futures::future::BoxFuture;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::control::CopyRemoval;
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::sleep;

use super::catalogue::{CatalogueConnection, peer};
use crate::engine::Engine;
use crate::limits::HEARTBEAT_INTERVAL;
use crate::senders::{BackupReports, Links, Sender};
use crate::sharing::SharedRegions;
use crate::tables::{LocalShard, Peer, ShardRole, Table};

/// The tasks that send to backups.
pub(crate) struct Replication {
    shared: Arc<Shared>,
    running: Mutex<FxHashMap<TableId, TableTasks>>,
}

/// The state that all tasks which send to backups share.
struct Shared {
    engine: Arc<Engine>,
    catalogue: Arc<CatalogueConnection>,
    sharing: Arc<SharedRegions>,
    links: Arc<Links>,
}

/// The tasks of one table.
#[derive(Default)]
struct TableTasks {
    senders: BTreeMap<NodeId, (Arc<Sender>, Task)>,
    mover: Option<Task>,
}

/// A task that ends when this is dropped.
struct Task(AbortHandle);

impl Task {
    fn spawn(work: impl Future<Output = ()> + Send + 'static) -> Self {
        Self(tokio::spawn(boxed(work)).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Replication {
    pub(super) fn new(
        engine: &Arc<Engine>,
        catalogue: &Arc<CatalogueConnection>,
        sharing: &Arc<SharedRegions>,
        links: &Arc<Links>,
    ) -> Self {
        Self {
            shared: Arc::new(Shared {
                engine: Arc::clone(engine),
                catalogue: Arc::clone(catalogue),
                sharing: Arc::clone(sharing),
                links: Arc::clone(links),
            }),
            running: Mutex::default(),
        }
    }

    /// Starts and stops tasks to match a table whose new map has just been applied.
    pub(super) fn follow(&self, table: &Table) {
        if !table.is_replicated && !table.is_moving {
            return self.forget(table.id);
        }
        let mut targets: BTreeMap<NodeId, (&Peer, Vec<ShardIndex>)> = BTreeMap::new();
        for (index, _) in table.primaries() {
            for peer in peers_of(table, index) {
                let (known, shards) = targets
                    .entry(peer.member.node)
                    .or_insert((peer, Vec::new()));
                // A joiner's entry may name a process that has ended.
                *known = std::cmp::max_by_key(*known, peer, |peer| peer.incarnation);
                shards.push(index);
            }
        }
        let mut running = lock(&self.running);
        let tasks = running.entry(table.id).or_default();
        let mut before = std::mem::take(&mut tasks.senders);
        for (node, (peer, shards)) in targets {
            let kept = before.remove(&node);
            let kept = kept.filter(|(sender, _)| sender.serves(peer, &shards));
            let start = || self.start(table.id, peer.clone(), shards);
            tasks.senders.insert(node, kept.unwrap_or_else(start));
        }
        for (index, shard) in table.primaries() {
            let sender = |peer: &Peer| &tasks.senders[&peer.member.node].0;
            let senders = peers_of(table, index).map(|peer| sender(peer).waker());
            let dead = peers_of(table, index).filter(|peer| peer.member.is_dead);
            let removers = dead.map(|peer| Arc::clone(&sender(peer).removal_due));
            shard.set_senders(senders.collect(), removers.collect());
        }
        tasks.senders.values().for_each(|(sender, _)| sender.wake());
        let has_move = |local: &LocalShard| local.is_primary() && local.moving.is_some();
        let needs_mover = table.is_mutable() && table.places.iter().any(has_move);
        let start = || Task::spawn(mover::run(Arc::clone(&self.shared), table.id));
        tasks.mover = needs_mover.then(|| tasks.mover.take().unwrap_or_else(start));
    }

    /// Probes the nodes that the catalogue names, until the node stops.
    pub(super) async fn probe_peers(&self) {
        let mut probes = JoinSet::new();
        loop {
            sleep(HEARTBEAT_INTERVAL).await;
            while probes.try_join_next().is_some() {}
            for entry in self.shared.catalogue.health.probes() {
                let shared = Arc::clone(&self.shared);
                probes.spawn(boxed(async move {
                    if shared.links.answers(&peer(&entry, false)).await {
                        shared.catalogue.health.note_reached(entry.node);
                    }
                }));
            }
        }
    }

    /// Ends the tasks of a table that the node has dropped.
    pub(super) fn forget(&self, table: TableId) {
        lock(&self.running).remove(&table);
    }

    fn start(&self, table: TableId, peer: Peer, shards: Vec<ShardIndex>) -> (Arc<Sender>, Task) {
        let sender = Arc::new(Sender::new(
            Arc::clone(&self.shared.engine),
            Arc::clone(&self.shared.links),
            self.shared.catalogue.clone(),
            table,
            peer,
            shards,
        ));
        (Arc::clone(&sender), Task::spawn(sender.run()))
    }
}

impl BackupReports for CatalogueConnection {
    fn note_unreached(&self, backups: Vec<NodeId>) {
        self.health.note_unreached(backups);
    }

    fn remove(
        &self,
        table: TableId,
        copies: Vec<CopyRemoval>,
    ) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(self.remove_copies(table, copies))
    }
}

/// The backups and the joiner of a shard whose primary is here.
fn peers_of(table: &Table, shard: ShardIndex) -> impl Iterator<Item = &Peer> {
    let local = &table.places[shard.0 as usize];
    let backups = match &local.role {
        ShardRole::Primary(backups) => &backups[..],
        ShardRole::Backup(_) => &[],
    };
    backups.iter().chain(local.joining_peer())
}
