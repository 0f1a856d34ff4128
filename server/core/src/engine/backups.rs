//! Answers the frames that primaries send to this node's backups.
//!
//! A frame is about one table. It holds one [`Append`] for each shard that has an update, and is
//! answered with one [`Reply`] for each. A message that is too large travels in several frames, of
//! which only the last is answered with replies.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use mneme_host::blocking::spawn_blocking;
use mneme_host::sync::lock;
use mneme_host::{clock, limit};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use zerocopy::little_endian::U64;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::{Engine, Scratch};
use crate::clock::now_ms;
use crate::limits::{
    BACKUP_ROOM_ROWS_MAX, REPLICATION_FRAME_BYTES, REPLICATION_PIECES_KEPT, SHARED_ENTRY_BYTES_MIN,
};
use crate::log::Flush;
use crate::replica::{Append, Reply, Verdict};
use crate::shard::work::Work;
use crate::tables::{MutableShard, Outage, ShardRole, Table};

/// The start of a frame from a primary. A piece of the message follows it. An empty message only
/// asks whether the node is alive.
#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub(crate) struct PieceHeader {
    pub(crate) table: U64,
    /// [`APPENDS`] or [`FILE_REQUEST`].
    pub(crate) kind: U64,
    /// The byte offset of this frame's piece within the message.
    pub(crate) offset: U64,
    /// The length of the whole message.
    pub(crate) bytes: U64,
}

/// The kind of a frame that asks for a sealed shard's file. A `FileRequest` follows its header.
pub(crate) const FILE_REQUEST: u64 = 1;
/// The kind of a primary's message to a backup.
pub(crate) const APPENDS: u64 = 0;

/// The reason with which a node refuses requests that would wait for its hung disk.
pub(crate) const DISK_HANGS: &str = "its disk hangs";

/// The messages of which only the first pieces have arrived, by table and sending node.
#[derive(Debug, Default)]
pub struct Pieces(Mutex<FxHashMap<(TableId, String), Partial>>);

#[derive(Debug, Default)]
struct Partial {
    pieces: Vec<Bytes>,
    bytes: u64,
    extended_ms: u64,
}

impl Pieces {
    /// Adds a piece, and returns all of the message if it is complete.
    fn add(
        &self,
        sender: &str,
        header: &PieceHeader,
        piece: Bytes,
        now_ms: u64,
    ) -> Result<Option<Vec<Bytes>>, Refusal> {
        let key = (TableId(header.table.get()), sender.to_owned());
        let mut all = lock(&self.0);
        let earlier = all.remove(&key).filter(|_| header.offset != 0);
        let mut partial = earlier.unwrap_or_default();
        if header.offset != partial.bytes {
            let why = "the earlier pieces of the message are missing";
            return Err(Refusal::unavailable(why));
        }
        partial.bytes += piece.len() as u64;
        partial.pieces.push(piece);
        if partial.bytes >= header.bytes.get() {
            return Ok(Some(partial.pieces));
        }
        partial.extended_ms = now_ms;
        all.insert(key, partial);
        Ok(None)
    }

    /// Frees the partial messages that their senders have abandoned.
    pub fn forget_old(&self, now_ms: u64) {
        let kept_ms = REPLICATION_PIECES_KEPT.as_millis() as u64;
        let mut all = lock(&self.0);
        all.retain(|_, partial| now_ms < partial.extended_ms + kept_ms);
    }
}

impl Engine {
    /// Takes a frame from the node `sender`. Returns the table and the whole message, or `None` if
    /// further pieces must follow.
    ///
    /// # Errors
    /// [`Refusal::Malformed`] without a header; [`Refusal::Unavailable`] for a piece that does not
    /// continue a message of one of the table's primaries.
    pub(crate) async fn message_of(
        &self,
        sender: &str,
        body: &Bytes,
    ) -> Result<Option<(TableId, Bytes)>, Refusal> {
        let Ok((header, piece)) = PieceHeader::ref_from_prefix(body) else {
            let why = format!("a replication frame of {} B has no full header", body.len());
            return Err(Refusal::malformed(why));
        };
        let id = TableId(header.table.get());
        if header.offset == 0 && header.bytes == piece.len() as u64 {
            return Ok(Some((id, body.slice_ref(piece))));
        }
        // Only a primary may make the node keep bytes between frames (I-12).
        let table = self.tables.get(id);
        let mut roles = table.iter().flat_map(|t| &t.places).map(|p| &p.role);
        if !roles.any(|role| is_backup_of(role, sender)) {
            let why = "the sender is not known as a primary of the table";
            return Err(Refusal::unavailable(why));
        }
        let (piece, now_ms) = (body.slice_ref(piece), self.moment().now_ms);
        let Some(pieces) = self.pieces.add(sender, header, piece, now_ms)? else {
            return Ok(None);
        };
        // This thread must answer the primary's probes meanwhile.
        let joined = spawn_blocking(move || pieces.concat()).await;
        let message = joined.map_err(|panic| Refusal::internal(panic.to_string()))?;
        Ok(Some((id, message.into())))
    }

    /// Hands each of a message's `appends` to its backup, and returns the replies once the entries
    /// are as durable as the table requires (I-1). `is_fetching` says that a newer map is on its
    /// way.
    pub(crate) async fn replicate(
        &self,
        table: Option<&Table>,
        is_fetching: bool,
        sender: &str,
        (message, appends): (&Bytes, &[Append<'_>]),
        scratch: &std::cell::RefCell<Scratch>,
    ) -> Vec<Reply> {
        let arrived = clock::now();
        // A node without a lease may never get the map.
        let is_fetching = is_fetching && self.moment().lease_live;
        let entries = appends.iter().flat_map(|append| &append.entries);
        let logged_bytes = entries.map(|entry| entry.len()).sum();
        let hangs = || Verdict::Unready(DISK_HANGS.into());
        let admitted = match table {
            Some(table) => tokio::select! {
                biased;
                room = self.room_in_log(table, logged_bytes) => {
                    room.map_err(|refusal| Verdict::Unready(refusal.to_string()))
                }
                () = self.until_disk_hangs() => Err(hangs()),
            },
            None => Ok(()),
        };
        let backup = |append: &Append<'_>| {
            let shard = backup_for(table, is_fetching, sender, append)?;
            admitted.clone()?;
            // Make the primary remove this copy now. Once this node has stopped, its host may also
            // stop the catalogue's leader, which the removal needs.
            if self.lease.has_ended() && !append.entries.is_empty() {
                return Err(Verdict::Unready("its node is stopping".into()));
            }
            Ok(shard)
        };
        let backups = Vec::from_iter(appends.iter().map(backup));
        let wanted_rows =
            (appends.iter()).map(|own| own.wanted.rows.min(BACKUP_ROOM_ROWS_MAX) as usize);
        let row_bytes = table.map_or(0, |table| table.rules.row_bytes + table.rules.state_bytes);
        let bytes = message.len().max(wanted_rows.sum::<usize>() * row_bytes);
        let (mut verdicts, flush) = if is_quick(bytes, &backups) {
            accept(backups, message, appends, &mut scratch.borrow_mut().work)
        } else {
            // This thread must answer the primary's probes meanwhile, or the backups are removed
            // as silent.
            let message = message.clone();
            let accepted = spawn_blocking(move || {
                let appends = Append::parse_all(&message).expect("it was parsed before");
                accept(backups, &message, &appends, &mut Work::default())
            });
            accepted.await.unwrap_or_else(|panic| {
                let verdict = Verdict::Unready(panic.to_string());
                (vec![verdict; appends.len()], None)
            })
        };
        if let Some(flush) = flush {
            tokio::select! {
                biased;
                flushed = flush.wait() => if let Err(error) = flushed {
                    verdicts.fill(Verdict::Unfit(error.to_string()));
                },
                () = self.until_disk_hangs() => verdicts.fill(hangs()),
            }
        }
        let reply = |(append, verdict): (&Append<'_>, _)| {
            let is_taken = matches!(verdict, Verdict::Holds { .. });
            let copied = append.part.row_bytes() * usize::from(is_taken);
            Reply {
                pause_us: self.pacer.receive(copied, arrived).as_micros() as u64,
                ..append.reply(verdict)
            }
        };
        appends.iter().zip(verdicts).map(reply).collect()
    }

    /// Waits until the disk has hung for so long that no other node should wait for it.
    pub(crate) async fn until_disk_hangs(&self) {
        let mut health = self.disk_health.subscribe();
        // The sender is in the engine, so the channel cannot close.
        let _ = health.wait_for(|health| health.gives_up).await;
    }
}

/// The local copy that an [`Append`] is for, or the verdict if none can take it.
type Backup = Result<Arc<MutableShard>, Verdict>;

/// Whether a message is little work, and need not wait for a lock. `bytes` is its size, or the
/// memory that it reserves if that is more. Even a short message may commit all entries that its
/// backups hold.
fn is_quick(bytes: usize, backups: &[Backup]) -> bool {
    let held = backups.iter().flatten().map(|shard| {
        let core = shard.primary().try_lock().ok()?;
        Some(core.uncommitted_bytes())
    });
    let held: Option<usize> = held.sum();
    held.is_some_and(|held| held.max(bytes) < limit!(REPLICATION_FRAME_BYTES))
}

/// Returns the verdict of each backup, and the flush that must end before they are sent.
fn accept(
    backups: Vec<Backup>,
    message: &Bytes,
    appends: &[Append<'_>],
    work: &mut Work,
) -> (Vec<Verdict>, Option<Flush>) {
    let keep = |entry: &[u8]| {
        if entry.len() < SHARED_ENTRY_BYTES_MIN {
            Bytes::copy_from_slice(entry)
        } else {
            message.slice_ref(entry)
        }
    };
    let mut flush = None;
    let verdict = |(backup, append): (Backup, _)| match backup {
        Ok(shard) => shard.change(|core| {
            let verdict = core.accept_with(append, &keep, work);
            core.note_arrivals(now_ms());
            let flushes = flush.take().into_iter().chain(core.flush());
            flush = flushes.reduce(Flush::max);
            verdict
        }),
        Err(verdict) => verdict,
    };
    let verdicts = backups.into_iter().zip(appends).map(verdict).collect();
    (verdicts, flush)
}

fn is_backup_of(role: &ShardRole, sender: &str) -> bool {
    matches!(role, ShardRole::Backup(Some(primary)) if primary == sender)
}

/// Returns the local copy for `append`, if `sender` is its primary in the append's epoch (I-3).
fn backup_for(
    table: Option<&Table>,
    is_fetching: bool,
    sender: &str,
    append: &Append<'_>,
) -> Backup {
    let shard = append.shard.0;
    let epoch = append.epoch;
    let local = table.and_then(|table| table.places.get(shard as usize));
    let no_backup = || Verdict::Unready(format!("it is not a backup in epoch {epoch}"));
    if local.is_some_and(|local| matches!(local.outage, Some(Outage::Recovering))) {
        return Err(Verdict::Recovering);
    }
    if is_fetching && !table.is_some_and(|table| table.knows_set(shard, epoch)) {
        return Err(Verdict::Busy);
    }
    let local = local.filter(|local| {
        let is_current =
            (local.mine || local.joins()) && local.epoch == epoch && !local.is_ahead_of_map;
        is_current && is_backup_of(&local.role, sender)
    });
    let local = local.ok_or_else(no_backup)?;
    match &local.outage {
        Some(outage) => Err(Verdict::Unready(format!("it is {outage}"))),
        None => {
            let joiner = local.joiner.as_ref().and_then(|slot| slot.get());
            let copy = local.mutable.as_ref().or(joiner);
            copy.cloned().ok_or_else(no_backup)
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::pin::pin;

    use mneme_proto::ids::{LogIndex, ShardIndex};
    use mneme_proto::schema::{Dtype, RowSchema};

    use super::*;
    use crate::replica::CopyPart;
    use crate::shard::entry::{Entry, EntryId};
    use crate::shard::rows::Capacity;
    use crate::testing::{EPOCH, engine, spec, table};

    /// Sends a message to the backup in `table`. Returns whether the serving thread was free for
    /// other requests before the backup had taken it.
    fn leaves_thread_free(
        table: &Table,
        previous: EntryId,
        entry: Option<&Entry>,
        wanted: u64,
    ) -> bool {
        let append = Append {
            shard: ShardIndex(0),
            epoch: EPOCH,
            previous,
            commit: previous.index,
            wanted: Capacity {
                rows: wanted,
                id_bytes: 0,
            },
            part: CopyPart::None,
            entries: Vec::new(),
        };
        let mut message = Vec::new();
        append.write_with(entry.into_iter(), 0, &mut message);
        let message = Bytes::from(message);
        let appends = Append::parse_all(&message).unwrap();
        let (engine, scratch) = (engine(Vec::new()), RefCell::default());
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (gate, closed) = std::sync::mpsc::channel::<()>();
            spawn_blocking(move || closed.recv());
            let parsed = (&message, &appends[..]);
            let mut replies = pin!(engine.replicate(Some(table), false, "n1", parsed, &scratch));
            let is_free = futures::poll!(&mut replies).is_pending();
            drop(gate);
            assert!(!is_free || matches!(replies.await[0].verdict, Verdict::Holds { .. }));
            is_free
        })
    }

    #[test]
    fn large_replication_messages_are_handled_off_the_serving_thread() {
        for (rows, is_large) in [(8, false), (REPLICATION_FRAME_BYTES as u64 / 4096, true)] {
            let mut spec = spec("t");
            spec.schema = RowSchema::single(Dtype::F32, 1024);
            let (primary, mut backup) = (table(1, spec.clone()), table(1, spec));
            backup.places[0].role = ShardRole::Backup(Some("n1".into()));
            let shard = |table: &Table| table.places[0].mutable.clone().unwrap();
            let (source, copy) = (shard(&primary), shard(&backup));
            copy.core().follow(EPOCH);
            let (keys, mut work) = (Vec::from_iter((0..rows).map(U64::new)), Work::default());
            let ordered = source
                .core()
                .unlogged()
                .order_init(EPOCH, &keys, 0, &mut work);
            assert_eq!(ordered, Ok(true));

            let start = copy.core().applied();
            assert_eq!(leaves_thread_free(&backup, start, None, rows), is_large);
            assert_eq!(
                leaves_thread_free(&backup, start, Some(&work.entry), 0),
                is_large
            );
            assert_eq!(copy.core().last(), LogIndex(0));
            assert_eq!(
                leaves_thread_free(&backup, work.entry.id(), None, 0),
                is_large
            );
            assert_eq!(copy.core().rows().len(), rows);
        }
    }

    /// The primaries of thousands of tables repeat their messages. To fetch and apply a map for
    /// each would starve the recovery.
    #[test]
    fn a_recovering_backup_answers_without_fetching_a_map() {
        let mut table = table(1, spec("t"));
        table.places[0].mutable = None;
        table.places[0].outage = Some(Outage::Recovering);
        assert!(table.knows_set(0, EPOCH));
        assert!(!table.knows_set(0, (EPOCH.0 + 1).into()));
        assert!(!table.knows_epoch(0, EPOCH.0), "clients wait for it");
    }

    fn add(
        pieces: &Pieces,
        offset: u64,
        piece: &'static [u8],
    ) -> Result<Option<Vec<Bytes>>, Refusal> {
        let header = PieceHeader {
            table: 1.into(),
            offset: offset.into(),
            bytes: 4.into(),
            kind: 0.into(),
        };
        pieces.add("n1", &header, piece.into(), 0)
    }

    #[test]
    fn pieces_are_kept_in_order_and_a_first_piece_starts_again() {
        let pieces = Pieces::default();
        assert_eq!(add(&pieces, 0, b"xx"), Ok(None));
        assert_eq!(add(&pieces, 0, b"ab"), Ok(None));
        assert_eq!(
            add(&pieces, 2, b"cd"),
            Ok(Some(vec!["ab".into(), "cd".into()]))
        );
        assert!(add(&pieces, 2, b"cd").is_err());
        assert_eq!(add(&pieces, 0, b"ab"), Ok(None));
        pieces.forget_old(REPLICATION_PIECES_KEPT.as_millis() as u64);
        assert!(add(&pieces, 2, b"cd").is_err());
    }
}
