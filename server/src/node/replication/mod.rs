//! Sends the entries of this node's primaries to their backups and joiners (copies being filled).
//!
//! One task serves each pair of a table and a node with backups of it, so the parts of a push share
//! a frame and an fsync on the other side, and a slow table delays no other. The rules of the
//! protocol are in [`replica`](crate::replica); this module only has the links and the timers.

mod links;
mod mover;
mod sender;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mneme_host::sync::lock;
use mneme_net::Endpoint;
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use rustc_hash::FxHashMap;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{sleep, timeout};
use zerocopy::IntoBytes;

use super::catalogue::{CatalogueConnection, peer};
use crate::engine::Engine;
use crate::engine::backups::{APPENDS, FILE_REQUEST, PieceHeader};
use crate::limits::{BACKUP_SILENCE, HEARTBEAT_INTERVAL};
use crate::sharing::SharedRegions;
use crate::tables::{LocalShard, Peer, ShardRole, Table};
use links::Links;
use sender::Sender;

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
    links: Links,
}

impl Shared {
    /// Whether a node answers an empty message.
    async fn answers(&self, peer: &Peer) -> bool {
        let empty = header(TableId::default(), APPENDS, 0, 0);
        let probe = self.links.call(peer, vec![empty]);
        matches!(timeout(BACKUP_SILENCE, probe).await, Ok(Ok(_)))
    }
}

/// Encodes the header of a frame that starts at `offset` within a message of length `bytes`.
fn header(table: TableId, kind: u64, offset: usize, bytes: usize) -> Bytes {
    let header = PieceHeader {
        table: table.0.into(),
        kind: kind.into(),
        offset: (offset as u64).into(),
        bytes: (bytes as u64).into(),
    };
    Bytes::copy_from_slice(header.as_bytes())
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
        Self(tokio::spawn(work).abort_handle())
    }
}

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Replication {
    pub(super) fn new(
        engine: Arc<Engine>,
        catalogue: Arc<CatalogueConnection>,
        sharing: Arc<SharedRegions>,
        dialer: Endpoint,
    ) -> Self {
        let links = Links::new(dialer);
        Self {
            shared: Arc::new(Shared {
                engine,
                catalogue,
                sharing,
                links,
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
                probes.spawn(async move {
                    if shared.answers(&peer(&entry, false)).await {
                        shared.catalogue.health.note_reached(entry.node);
                    }
                });
            }
        }
    }

    /// Ends the tasks of a table that the node has dropped.
    pub(super) fn forget(&self, table: TableId) {
        lock(&self.running).remove(&table);
    }

    /// Sends a sealed joiner's request to a node that has the shard, and returns the answer.
    ///
    /// # Errors
    /// Why no answer came, or the node's refusal.
    pub(super) async fn ask_for_file(
        &self,
        table: TableId,
        source: &Peer,
        request: Bytes,
    ) -> Result<Bytes, String> {
        let body = vec![header(table, FILE_REQUEST, 0, request.len()), request];
        self.shared.links.call_by_tcp(source, body).await
    }

    fn start(&self, table: TableId, peer: Peer, shards: Vec<ShardIndex>) -> (Arc<Sender>, Task) {
        let sender = Arc::new(Sender::new(Arc::clone(&self.shared), table, peer, shards));
        (Arc::clone(&sender), Task::spawn(sender.run()))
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
