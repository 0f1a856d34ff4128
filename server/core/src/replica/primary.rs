//! A primary's side of replication: what it sends to each backup, what it makes of the replies, and
//! which backups it wants removed. *Listed* copies are those in the catalogue's replica set. A
//! *joiner* is a new copy that is still being filled and is not listed yet.
//!
//! An entry that was sent is never withdrawn, so a backup must not run out of memory for it. Each
//! reply therefore grants memory for the next entries, and the primary orders no new row beyond the
//! smallest grant.

use std::time::Duration;

use bytes::Bytes;
use mneme_proto::ids::{Epoch, LogIndex, NodeId};
use mneme_proto::refusal::Refusal;

use super::progress::{MemoryRequest, Progress, Removal};
use super::{Append, CopyPart, LogStore, Replica, Reply, Role, Stage, Verdict};
use crate::limits::{BACKUP_ROOM_QUOTA_PART, BACKUP_SHORTAGE_KEPT, BACKUP_SILENCE, CUT_OFF_WAIT};
use crate::shard::entry::Entry;
use crate::shard::rows::{Capacity, Rows};
use crate::shard::work::Work;

/// A backup as the catalogue lists it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Member {
    /// The backup's node.
    pub node: NodeId,
    /// Whether the node's lease is over.
    pub is_dead: bool,
    /// Whether the node has lost the copy.
    pub is_gone: bool,
}

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// Makes the copy the primary of `epoch`, unless it knows a later epoch. `members` are the
    /// other listed copies. A newly promoted copy appends an empty *opening entry* to its log.
    pub fn lead(&mut self, epoch: Epoch, members: &[Member], min_copies: u32, now_ms: u64) {
        if epoch < self.shard.epoch() || self.shard.is_replaced() || self.is_outdated() {
            return;
        }
        if self.stage != Stage::Complete {
            return self.follow(epoch);
        }
        let is_known = |member: &Member| self.backups.iter().any(|b| b.node == member.node);
        let continues = self.is_primary() && members.iter().all(is_known);
        let is_new_epoch = epoch > self.shard.epoch();
        self.shard.enter(epoch);
        self.min_copies = min_copies as usize;
        self.list(members, is_new_epoch);
        self.moving.take_if(|_| is_new_epoch);
        let work = &mut Work::default();
        let is_opening = matches!(self.role, Role::Opening(_));
        if !continues {
            self.open(now_ms, work);
        } else if self.is_serving() && self.is_starting || is_new_epoch && !is_opening {
            self.begin_serving();
        }
        self.commit(work);
    }

    /// Moves a shard's only copy to a later epoch. A primary with backups needs [`Replica::lead`].
    pub fn enter_alone(&mut self, epoch: Epoch) {
        let is_alone = self.is_serving() && self.backups.is_empty() && !self.shard.is_replaced();
        // The new epoch may have added a joiner to the replica set, which only the map shows.
        if is_alone && !self.is_moving() && epoch > self.shard.epoch() {
            self.shard.enter(epoch);
            self.begin_serving();
        }
    }

    fn list(&mut self, members: &[Member], is_new_epoch: bool) {
        let mut before = std::mem::take(&mut self.backups);
        let may_return = self.is_logged();
        for member in members {
            let at = before.iter().position(|b| b.node == member.node);
            let mut backup = at.map_or(Progress::new(member.node), |at| before.swap_remove(at));
            if is_new_epoch {
                // Confirmations end with their epoch: another primary may have replaced the entries
                // since.
                backup = Progress {
                    silence: backup.silence,
                    ..Progress::new(member.node)
                };
            }
            // The backup may have restarted, and its disk may have an earlier commit point.
            backup.told = LogIndex(0);
            // A lost copy may return if its node is restarted with the right data directory.
            backup.absence = match (member.is_gone, member.is_dead) {
                (true, _) => Some(Removal::Gone { may_return }),
                (false, is_dead) => is_dead.then_some(Removal::Dead),
            };
            self.backups.push(backup);
        }
        for removed in before.iter().filter(|b| may_return && !b.is_joiner) {
            self.shard.note_changes_for(removed.node);
        }
        self.shard
            .keep_changes(|node| may_return && members.iter().all(|member| member.node != node));
        before.retain(|backup| backup.is_joiner && !is_new_epoch);
        self.backups.append(&mut before);
    }

    fn open(&mut self, now_ms: u64, work: &mut Work) {
        // A listed copy holds every committed entry, so its rows are current once it has applied
        // its whole log. But a copy just read from disk may stem from restored, older files.
        let is_checked = !self.is_starting || self.backups.is_empty();
        let is_current = is_checked && !self.shard.has_uncommitted();
        if !self.backups.is_empty() {
            self.shard.order_opening(now_ms, work);
            self.propose(work);
        }
        self.write_soon();
        if is_current {
            return self.begin_serving();
        }
        self.role = Role::Opening(self.shard.held().index);
        self.shard.set_served(false);
    }

    /// Whether the copy is a primary with at least one backup.
    #[must_use]
    pub fn has_backups(&self) -> bool {
        !self.backups.is_empty()
    }

    fn backup(&self, node: NodeId) -> Option<&Progress> {
        self.backups.iter().find(|backup| backup.node == node)
    }

    fn backup_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        self.backups.iter_mut().find(|backup| backup.node == node)
    }

    /// The last entry that a backup is known to hold. Every listed copy holds what is committed.
    fn held_by(&self, backup: &Progress) -> LogIndex {
        backup.confirmed.max(self.shard.last())
    }

    /// Whether the backup on `node` has entries to confirm, or a request for memory to answer.
    #[must_use]
    pub fn is_owed_by(&self, node: NodeId) -> bool {
        let is_owed = self.backup(node).is_some_and(|backup| {
            self.held_by(backup) < self.shard.held().index || backup.asking != MemoryRequest::No
        });
        // A successor that knows the commit point serves at once.
        is_owed || self.owes_head(node) || self.role == Role::Stopped && self.has_news_for(node)
    }

    /// Whether the backup on `node` does not know the latest commit point yet.
    #[must_use]
    pub fn has_news_for(&self, node: NodeId) -> bool {
        self.backup(node)
            .is_some_and(|backup| backup.told < self.shard.last())
    }

    /// Appends the next message for the backup on `node` to `out`: the entries that it has not
    /// confirmed, until `out` has about `bytes_max` bytes. Writes nothing for another node.
    pub fn write_append(&mut self, node: NodeId, bytes_max: usize, out: &mut Vec<u8>) {
        self.write_append_with_rows(node, (bytes_max, 0), out);
    }

    /// Like [`Replica::write_append`], and a joiner also gets about `piece_bytes` of rows. Returns
    /// the bytes of those rows.
    pub fn write_append_with_rows(
        &mut self,
        node: NodeId,
        (bytes_max, piece_bytes): (usize, usize),
        out: &mut Vec<u8>,
    ) -> usize {
        let room = bytes_max.saturating_sub(out.len());
        let (parts, copied) = self.next_append(node, room, piece_bytes);
        parts.iter().for_each(|part| out.extend_from_slice(part));
        copied
    }

    /// Like [`Replica::write_append_with_rows`], but returns the message in parts, which share the
    /// bytes of its entries.
    pub(crate) fn next_append(
        &mut self,
        node: NodeId,
        bytes_max: usize,
        piece_bytes: usize,
    ) -> (Vec<Bytes>, usize) {
        let from = match self.backup(node) {
            Some(backup) => self.held_by(backup),
            None if self.copies_to(node) => self.shard.held().index,
            None => return (Vec::new(), 0),
        };
        let wanted = self.wanted_of_backups();
        let shard = &self.shard;
        let moving = self.moving.as_mut();
        let append = Append {
            shard: shard.index(),
            epoch: shard.epoch(),
            previous: shard.uncommitted(from).map_or(shard.applied(), Entry::id),
            commit: shard.last(),
            wanted,
            part: moving.map_or(CopyPart::None, |m| m.part(shard, node, piece_bytes)),
            entries: Vec::new(),
        };
        let parts = append.parts_with(shard.encoded_after(from), bytes_max);
        let copied = append.part.row_bytes();
        if let Some(backup) = self.backup_mut(node)
            && backup.asking == MemoryRequest::Due
        {
            backup.asking = MemoryRequest::Sent;
        }
        (parts, copied)
    }

    /// Takes a reply from `node`. Call [`Replica::commit`] afterwards.
    pub fn confirm(&mut self, node: NodeId, reply: Reply, now_ms: u64) {
        let epoch = self.shard.epoch();
        let held = self.shard.held().index;
        let is_starting = self.is_starting;
        if reply.epoch == epoch {
            self.confirm_joiner(node, &reply.verdict, now_ms);
        }
        let Some(backup) = self.backup_mut(node).filter(|_| reply.epoch == epoch) else {
            return;
        };
        match reply.verdict {
            // The reply to a later attempt may have arrived first.
            Verdict::Holds { last, .. } if last < backup.confirmed || last > held => {}
            Verdict::Holds {
                last,
                commit,
                granted,
                shortage,
                stage: _,
            } => {
                backup.confirmed = last;
                backup.told = commit.max(backup.told);
                backup.granted = granted;
                backup.shortage = shortage.map(|refusal| (*refusal, now_ms));
                if backup.asking == MemoryRequest::Sent {
                    backup.asking = MemoryRequest::No;
                }
                backup.reset_silence();
            }
            Verdict::Empty | Verdict::Kept(_) => {}
            Verdict::Busy => {
                backup.silence.note_alive();
                backup.silence.is_busy = true;
            }
            // A recovery may take minutes. Only a primary that has not served yet waits for it.
            Verdict::Recovering if is_starting => backup.silence.note_alive(),
            Verdict::Recovering => backup.silence.note_refusal("its node has restarted".into()),
            Verdict::Unready(why) => backup.silence.note_refusal(why),
            Verdict::Unfit(why) => backup.removal = Some(Removal::Unfit(why)),
            Verdict::Ahead if backup.is_joiner => {
                backup.removal = Some(Removal::Unfit("its log differs from the primary's".into()));
            }
            Verdict::Ahead => {
                self.demote();
                self.role = Role::Outdated;
            }
        }
    }

    /// Notes that `node` is alive while it works on a message.
    pub fn note_alive(&mut self, node: NodeId) {
        if let Some(backup) = self.backup_mut(node) {
            backup.silence.note_alive();
        }
    }

    /// Checks on the backup on `node`; call it at every `BACKUP_LOOK_INTERVAL` while the backup
    /// owes an answer. `is_awaited` says whether a request waits for the shard. Returns the reason
    /// if the catalogue is to be asked to remove the backup. Entries still need the backup until
    /// [`Replica::lead`] is given a set without it.
    pub fn check_backup(&mut self, node: NodeId, now_ms: u64, is_awaited: bool) -> Option<Removal> {
        let is_owed = self.is_owed_by(node);
        let is_starting = self.is_starting;
        // A move cannot end while entries wait, so it counts as a request. Pulls with
        // `max_staleness` wait for nothing, but need a new primary to open before their bound is
        // over.
        let is_awaited = is_awaited || self.is_moving() || self.lags_until_open();
        let removes_rows = self.shard.has_uncommitted_removals();
        let backup = self.backup_mut(node)?;
        let is_awaited = is_awaited || removes_rows && backup.silence.delays_removals();
        if is_owed {
            backup.check_silence(now_ms, is_awaited, is_starting);
        } else {
            backup.reset_silence();
        }
        if backup.is_joiner {
            // `advance_move` drops an overdue joiner.
            return None;
        }
        let lost = backup.absence.clone().filter(Removal::is_final);
        let removal = lost.or(backup.removal.clone());
        let is_too_long = backup.silence.is_too_long();
        if is_awaited && backup.absence.is_none() && backup.silence.unreached_for().is_some() {
            self.ask_idle_backups();
        }
        // When all nodes stop at once, a backup that was a little faster must stay in its set.
        let removal = removal.filter(|_| !self.has_stopped)?;
        // A joiner cannot be completed while entries wait for the backup that it replaces. If
        // the joiner does not answer either, the primary may be the one that is cut off.
        let replaces = |b: &Progress| b.is_joiner && b.silence.unreached_for().is_none();
        let is_replaced = self.backups.iter().any(replaces);
        let may_return = !removal.is_final() && !is_too_long && !is_replaced;
        // Keep a backup that may return if the set is below `min_copies`: pushes fail either way.
        // The exception is a new primary, which serves no reads while it waits for the backup.
        let is_needed = self.working_copies() < self.min_copies && self.is_serving();
        (!(may_return && is_needed)).then_some(removal)
    }

    /// Requests a reply from the idle backups too, to see whether the primary itself is cut off.
    fn ask_idle_backups(&mut self) {
        let held = self.shard.held().index;
        let is_idle = |b: &&mut Progress| b.confirmed >= held && b.asking == MemoryRequest::No;
        for backup in self.backups.iter_mut().filter(is_idle) {
            backup.asking = MemoryRequest::Due;
        }
    }

    /// Returns the live backups if there are several and all have been silent for `BACKUP_SILENCE`;
    /// otherwise an empty list. The primary itself may then be cut off. A backup that only waits
    /// for its disk is never silent for that long.
    #[must_use]
    pub fn unreached_backups(&self) -> Vec<NodeId> {
        self.all_unreached_for(BACKUP_SILENCE)
    }

    fn all_unreached_for(&self, time: Duration) -> Vec<NodeId> {
        let is_live = |b: &&Progress| !b.is_joiner && b.absence.is_none();
        let live = || self.backups.iter().filter(is_live);
        if live().count() > 1 && live().all(|b| b.silence.unreached_for() >= Some(time)) {
            live().map(|backup| backup.node).collect()
        } else {
            Vec::new()
        }
    }

    /// Whether the backup on `node` is to be kept although it is overdue, until the catalogue has
    /// had time to depose this primary instead. That time begins when the last backup falls silent,
    /// since nothing is reported before.
    #[must_use]
    pub fn awaits_verdict(&self, node: NodeId) -> bool {
        self.all_unreached_for(Duration::ZERO).contains(&node)
            && self.all_unreached_for(CUT_OFF_WAIT).is_empty()
    }

    fn working_copies(&self) -> usize {
        let works = |b: &&Progress| b.removal.is_none() && b.absence.is_none() && !b.is_joiner;
        1 + self.backups.iter().filter(works).count()
    }

    /// Refuses to order a change of rows while the set has fewer working copies than the minimum.
    #[inline]
    pub(super) fn check_copies(&self) -> Result<(), Refusal> {
        let working = self.working_copies();
        let least = self.min_copies;
        if working >= least {
            return Ok(());
        }
        let table = &self.shard.rules().name;
        let shard = self.shard.index();
        let remedy =
            format!("`mneme table set {table} --min-replicas {working}` lets pushes go on");
        if 1 + self.backups.iter().filter(|b| !b.is_joiner).count() >= least {
            let why = format!(
                "shard {shard} of '{table}' needs {least} copies, but can reach only {working}: \
                 start the other nodes, or {remedy}"
            );
            return Err(Refusal::unavailable(why));
        }
        Err(Refusal::table_state(
            self.shard.rules().bare_name(),
            format!("short of copies (shard {shard} has {working} of {least})"),
            remedy,
        ))
    }

    /// Whether an entry could not be ordered because a backup must first reserve memory for it. The
    /// request can be repeated once this is false.
    #[must_use]
    pub fn awaits_room(&self) -> bool {
        self.is_asking() && self.working_copies() >= self.min_copies
    }

    /// Whether a backup is to be sent a message although it may hold all entries.
    #[must_use]
    pub fn is_asking(&self) -> bool {
        self.backups.iter().any(|b| b.asking != MemoryRequest::No)
    }

    /// The memory that backups are asked to reserve for new rows. Under a byte quota it is capped
    /// at a small fraction of the shard, unless waiting requests need more (I-12).
    fn wanted_of_backups(&self) -> Capacity {
        if !self.has_quota {
            return self.wanted;
        }
        let most = (self.shard.pending_capacity()).map(|figure| figure / BACKUP_ROOM_QUOTA_PART);
        let ready = self.wanted.zip(most, u64::min);
        if self.is_asking() {
            ready.zip(self.needed, u64::max)
        } else {
            ready
        }
    }

    /// Checks that every backup has reserved memory for the entry just ordered. `Ok(Err(_))` means
    /// that a backup is full. `Err(_)` means that backups are being asked for more: retry later.
    #[inline]
    pub(super) fn check_room(
        &mut self,
        work: &Work,
        now_ms: u64,
    ) -> Result<Result<(), Refusal>, Refusal> {
        if self.backups.is_empty() {
            return Ok(Ok(()));
        }
        // Twice the recent demand is kept ready, so that a steady stream of new rows never waits.
        let needed = work.room();
        let recent = if self.shard.rows().is_empty() && needed.rows == 0 {
            Capacity::NONE
        } else {
            self.wanted.map(|figure| figure - figure / 16)
        };
        self.wanted = recent.zip(needed + needed, u64::max);
        if needed.rows == 0 {
            return Ok(Ok(()));
        }
        self.needed = if self.is_asking() {
            self.needed.zip(needed, u64::max)
        } else {
            needed
        };
        let mut checked = Ok(Ok(()));
        for backup in &mut self.backups {
            let promised = self.shard.capacity_after(backup.confirmed);
            if backup.granted.covers(promised + needed) {
                continue;
            }
            if let Some((refusal, at_ms)) = &backup.shortage
                && now_ms < at_ms + BACKUP_SHORTAGE_KEPT.as_millis() as u64
            {
                return Ok(Err(refusal.clone()));
            }
            backup.asking = MemoryRequest::Due;
            let why = "the shard's backups are reserving memory for new rows";
            checked = Err(Refusal::unavailable(why));
        }
        checked
    }
}
