//! The task that serves the backups which one node holds of one table. It has one message in
//! flight; entries that are ordered meanwhile travel together in the next. It also sends rows to
//! *joiners*, new copies that are being filled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_host::{clock, limit};
use mneme_net::retry::exponential;
use mneme_net::split_into_pieces;
use mneme_proto::codec;
use mneme_proto::control::CopyRemoval;
use mneme_proto::ids::{NodeId, ShardIndex, TableId};
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::{BackupReports, Links, header};
use crate::clock::now_ms;
use crate::engine::Engine;
use crate::engine::backups::APPENDS;
use crate::limits::{
    BACKUP_LOOK_INTERVAL, BACKUP_PROBE_AFTER, COMMIT_NEWS_DELAY, COPY_PIECE_BYTES_BESIDE_PUSHES,
    JOINER_SILENCE, MOVE_LOOK_INTERVAL, REPLICATION_FRAME_BYTES, RETRY_PAUSE,
};
use crate::replica::{Removal, Reply, Verdict};
use crate::tables::{MutableShard, Peer};

/// The state of that task.
pub struct Sender {
    engine: Arc<Engine>,
    links: Arc<Links>,
    catalogue: Arc<dyn BackupReports>,
    table: TableId,
    peer: Peer,
    /// The shards whose primary is here and whose backup or joiner is on the peer.
    shards: Vec<ShardIndex>,
    /// Notified when there may be something to send.
    woken: Arc<Notify>,
    /// Notified when a backup may have new entries to acknowledge, or the map has changed.
    owed: Notify,
    /// Notified when a request begins to wait for a dead backup, or the map has changed.
    pub removal_due: Arc<Notify>,
    /// Whether a message is in flight. Entries that are ordered meanwhile wait behind it.
    is_sending: AtomicBool,
}

/// The next replication message for a node, and facts about its content.
#[derive(Default)]
struct Message {
    parts: Vec<Bytes>,
    /// The size of all parts.
    bytes: usize,
    /// Whether the message omits a backup that does not know the latest commit point.
    omits_news: bool,
    /// How many shards were visited before the message was full.
    visited: usize,
    /// Whether the message carries entries or a commit point for a backup.
    is_needed: bool,
    /// Whether a joiner needs messages, in this one or later.
    has_joiner: bool,
    /// The size of the rows for joiners.
    copied_bytes: usize,
}

impl Sender {
    /// A sender for `shards` of `table`, whose backups or joiners are on `peer`.
    #[must_use]
    pub fn new(
        engine: Arc<Engine>,
        links: Arc<Links>,
        catalogue: Arc<dyn BackupReports>,
        table: TableId,
        peer: Peer,
        shards: Vec<ShardIndex>,
    ) -> Self {
        Self {
            engine,
            links,
            catalogue,
            table,
            peer,
            shards,
            woken: Arc::default(),
            owed: Notify::new(),
            removal_due: Arc::default(),
            is_sending: false.into(),
        }
    }

    /// Whether this sender is for that process and those shards.
    pub fn serves(&self, peer: &Peer, shards: &[ShardIndex]) -> bool {
        self.peer.incarnation == peer.incarnation && self.shards == shards
    }

    /// What a shard notifies when there may be something to send.
    pub fn waker(&self) -> Arc<Notify> {
        Arc::clone(&self.woken)
    }

    /// Makes the sender look at all its shards.
    pub fn wake(&self) {
        self.woken.notify_one();
        self.removal_due.notify_one();
        self.owed.notify_one();
    }

    /// Sends until the future is dropped.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.send(), self.watch());
        })
    }

    const fn node(&self) -> NodeId {
        self.peer.member.node
    }

    /// Calls `visit` with each of the sender's shards that the node still holds, starting at index
    /// `first` and wrapping around.
    fn each_shard(&self, first: usize, mut visit: impl FnMut(ShardIndex, &MutableShard)) {
        let Some(table) = self.engine.tables.get(self.table) else {
            return;
        };
        let (behind, ahead) = self.shards.split_at(first);
        for index in ahead.iter().chain(behind) {
            if let Some(shard) = &table.places[index.0 as usize].mutable {
                visit(*index, shard);
            }
        }
    }

    async fn send(&self) {
        let mut first = 0;
        let mut with_news = false;
        let mut failures = 0;
        let mut is_retry = false;
        // The earliest time to send joiners more rows, or to poll their progress.
        let mut copy_at = clock::now();
        let mut has_joiner = false;
        loop {
            let began = clock::now();
            let pacer = &self.engine.pacer;
            // Copying pauses for pushes, except in a repair. A repair also triggers no such pauses,
            // because they would never end.
            let gives_way = has_joiner && !self.is_repairing();
            let due = if gives_way {
                pacer.after_pause(copy_at)
            } else {
                copy_at
            };
            let piece_bytes = (began >= due).then(|| {
                if gives_way && pacer.has_paused(began) {
                    pacer.piece_bytes().min(COPY_PIECE_BYTES_BESIDE_PUSHES)
                } else {
                    pacer.piece_bytes()
                }
            });
            let mut message = self.next_message(first, std::mem::take(&mut with_news), piece_bytes);
            has_joiner = message.has_joiner;
            // Start the next message at the first shard that did not fit, so that none starves.
            first = (first + message.visited) % self.shards.len();
            if message.bytes == 0 {
                // The commit point usually travels with the next entries.
                let news = message.omits_news.then_some(COMMIT_NEWS_DELAY);
                let copy = has_joiner.then(|| due.saturating_duration_since(began));
                match news.into_iter().chain(copy).min() {
                    Some(most) => with_news = self.sleep(most).await,
                    None => self.woken.notified().await,
                }
                continue;
            }
            self.is_sending.store(true, Ordering::Relaxed);
            self.owed.notify_one();
            let own_pause = pacer
                .send(message.copied_bytes, began)
                .min(JOINER_SILENCE / 3);
            let delays_push = || gives_way && message.copied_bytes > 0 && self.is_awaited();
            let carries_push = delays_push();
            let parts = std::mem::take(&mut message.parts);
            let confirmed = self.exchange(parts, message.bytes, is_retry).await;
            is_retry = confirmed.is_none();
            self.is_sending.store(false, Ordering::Relaxed);
            if carries_push || delays_push() {
                pacer.pause(clock::since(began), clock::now());
            }
            if piece_bytes.is_some() {
                copy_at = match (confirmed, message.copied_bytes) {
                    (None, _) => clock::now() + RETRY_PAUSE[0],
                    (Some(_), 0) => clock::now() + MOVE_LOOK_INTERVAL,
                    (Some(asked), _) => began + own_pause.max(asked),
                };
            }
            // A joiner that is not ready must not delay the entries of backups.
            if confirmed.is_some() || !message.is_needed {
                failures = 0;
                continue;
            }
            sleep(RETRY_PAUSE[0]).await;
            if !self.is_awaited() {
                with_news = self.sleep(exponential(RETRY_PAUSE, failures)).await;
                failures += 1;
            }
        }
    }

    /// Whether a request waits for one of the sender's shards.
    fn is_awaited(&self) -> bool {
        let mut is_awaited = false;
        self.each_shard(0, |_, shard| is_awaited |= shard.is_awaited());
        is_awaited
    }

    /// Whether the table has too few replicas. Copying then has priority over pushes.
    fn is_repairing(&self) -> bool {
        let table = self.engine.tables.get(self.table);
        table.is_some_and(|table| table.lacks_copies)
    }

    /// Waits until the sender is woken. Returns true if `most` has passed instead.
    async fn sleep(&self, most: Duration) -> bool {
        timeout(most, self.woken.notified()).await.is_err()
    }

    /// Builds the next message from the unconfirmed entries. A new commit point is piggybacked, or
    /// sent alone if `with_news` is set. If `piece_bytes` is set, the message also addresses every
    /// joiner, and carries about that many bytes of rows for them in total.
    fn next_message(&self, first: usize, with_news: bool, piece_bytes: Option<usize>) -> Message {
        let node = self.node();
        let mut message = Message::default();
        self.each_shard(first, |_, shard| {
            let mut core = shard.core();
            let has_news = core.has_news_for(node);
            let is_needed = core.is_owed_by(node) || has_news && (with_news || message.bytes > 0);
            let is_due = is_needed || core.copies_to(node) && piece_bytes.is_some();
            let room = limit!(REPLICATION_FRAME_BYTES).saturating_sub(message.bytes);
            let has_room = room > 0;
            message.visited += usize::from(has_room);
            message.has_joiner |= core.copies_to(node);
            if is_due && has_room {
                let left = piece_bytes
                    .unwrap_or(0)
                    .saturating_sub(message.copied_bytes);
                let (parts, copied_bytes) = core.next_append(node, room, left);
                message.bytes += parts.iter().map(Bytes::len).sum::<usize>();
                message.parts.extend(parts);
                message.copied_bytes += copied_bytes;
                message.is_needed |= is_needed;
            } else {
                message.omits_news |= has_news;
            }
        });
        message
    }

    /// Sends a message and passes each reply to its shard. Returns the delay that the peer's rate
    /// limit requires before more rows are copied, or `None` if no backup confirmed the message.
    async fn exchange(&self, parts: Vec<Bytes>, bytes: usize, is_retry: bool) -> Option<Duration> {
        let is_full = bytes >= limit!(REPLICATION_FRAME_BYTES);
        let replies = tokio::select! {
            replies = self.transmit(parts, bytes, is_retry) => replies,
            never = self.probe() => never,
        };
        let replies = replies.inspect_err(|why| {
            tracing::debug!(table = %self.table, node = %self.peer.name, %why, "no reply");
        });
        let (Ok(replies), Some(table)) = (replies, self.engine.tables.get(self.table)) else {
            return None;
        };
        let is_refusal = |reply: &Reply| matches!(reply.verdict, Verdict::Unready(_));
        if is_full && !replies.iter().all(is_refusal) {
            // The backups of shards that did not fit into the message are busy, not silent.
            let answered: FxHashSet<_> = replies.iter().map(|reply| reply.shard).collect();
            self.each_shard(0, |index, shard| {
                if !answered.contains(&index) {
                    shard.core().note_alive(self.node());
                }
            });
        }
        let now_ms = now_ms();
        let mut confirmed = None;
        for reply in replies {
            let Some(shard) = table.mutable_copy(reply.shard.0) else {
                continue;
            };
            if matches!(
                reply.verdict,
                Verdict::Holds { .. } | Verdict::Empty | Verdict::Kept(_)
            ) {
                let pause = Duration::from_micros(reply.pause_us).min(JOINER_SILENCE / 3);
                confirmed = confirmed.max(Some(pause));
            }
            shard.change(|core| core.confirm(self.node(), reply, now_ms));
            // A waiting request applies the entries itself, which spreads that work over threads.
            if !shard.is_awaited() {
                shard.commit();
            }
        }
        confirmed
    }

    /// Sends a message in as many frames as it needs.
    async fn transmit(
        &self,
        parts: Vec<Bytes>,
        bytes: usize,
        is_retry: bool,
    ) -> Result<Vec<Reply>, String> {
        let mut answer = Bytes::new();
        // A full message slightly exceeds `REPLICATION_FRAME_BYTES`, so split at twice that.
        let frame_bytes = 2 * limit!(REPLICATION_FRAME_BYTES);
        for (mut body, number) in split_into_pieces(parts, frame_bytes).into_iter().zip(0..) {
            // A node that refuses every message still takes its first frames.
            if number > 0 && !is_retry {
                mneme_host::reached("replication in several frames");
                self.note_alive();
            }
            body.insert(0, header(self.table, APPENDS, number * frame_bytes, bytes));
            // The TCP path may deliver twice, which is safe only for a whole message.
            answer = if bytes <= frame_bytes {
                self.links.call_by_tcp(&self.peer, body).await?
            } else {
                self.links.call(&self.peer, body).await?
            };
        }
        codec::decode(&answer).map_err(|error| error.to_string())
    }

    /// Keeps asking the peer whether it is alive. A backup that waits for its disk then slows its
    /// primary instead of being removed.
    async fn probe<T>(&self) -> T {
        loop {
            sleep(BACKUP_PROBE_AFTER).await;
            if self.links.answers(&self.peer).await {
                self.note_alive();
            }
        }
    }

    fn note_alive(&self) {
        self.each_shard(0, |_, shard| shard.core().note_alive(self.node()));
    }

    /// Monitors outstanding acknowledgements, and asks the catalogue to remove overdue backups.
    async fn watch(&self) {
        // The removals that were just asked for. The map that shows them is on its way.
        let mut asked = FxHashMap::default();
        loop {
            let node = self.node();
            let now_ms = now_ms();
            let mut removals = Vec::new();
            let mut is_owed = false;
            let mut unreached = Vec::new();
            self.each_shard(0, |index, shard| {
                let is_awaited = shard.is_awaited();
                let asks_others = shard.change(|core| {
                    is_owed |= core.is_owed_by(node);
                    let shard = index;
                    let epoch = core.epoch();
                    let why = core.check_backup(node, now_ms, is_awaited);
                    let why = why.filter(|_| !core.awaits_verdict(node));
                    removals.extend(why.map(|why| (CopyRemoval { shard, epoch, node }, why)));
                    unreached.append(&mut core.unreached_backups());
                    core.is_asking()
                });
                if asks_others {
                    shard.wake_senders();
                }
            });
            if !unreached.is_empty() {
                self.catalogue.note_unreached(unreached);
            }
            asked.retain(|_, at| clock::since(*at) < BACKUP_LOOK_INTERVAL);
            let awaits_map = !removals.is_empty();
            removals.retain(|(copy, _)| !asked.contains_key(&(copy.shard, copy.epoch)));
            let (copies, reasons): (Vec<_>, Vec<_>) = removals.into_iter().unzip();
            if let Some(why) = reasons.first() {
                let sets = Vec::from_iter(copies.iter().map(|copy| (copy.shard, copy.epoch)));
                self.remove(copies, why).await;
                asked.extend(sets.into_iter().map(|set| (set, clock::now())));
            }
            let is_idle = !awaits_map && !is_owed && !self.is_sending.load(Ordering::Relaxed);
            let _ = timeout(BACKUP_LOOK_INTERVAL, self.removal_due.notified()).await;
            if is_idle {
                self.owed.notified().await;
            }
        }
    }

    async fn remove(&self, copies: Vec<CopyRemoval>, why: &Removal) {
        let Some(table) = self.engine.tables.get(self.table) else {
            return;
        };
        let name = table.spec.full_name();
        let count = copies.len();
        drop(table);
        let node = &self.peer.name;
        match self.catalogue.remove(self.table, copies).await {
            Ok(()) => tracing::warn!(
                "{count} copies of '{name}' on node '{node}' are removed from their sets: {why}"
            ),
            Err(refusal) => tracing::debug!(table = %name, %node, %refusal, "no copy was removed"),
        }
    }
}
