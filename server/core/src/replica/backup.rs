//! A backup's side of replication: it takes the entries of its epoch's primary, and commits as far
//! as that primary says. A *joiner* is a new backup, which gets the rows in the same messages. A
//! joiner that has a store from the start is a removed copy, and gets only the rows that have
//! changed.

use bytes::Bytes;
use mneme_proto::ids::{Epoch, LogIndex};
use mneme_proto::refusal::Refusal;

use super::{Append, CatchUp, CopyPart, LogStore, Replica, Role, Stage, Verdict};
use crate::limits::BACKUP_ROOM_ROWS_MAX;
use crate::shard::entry::EntryId;
use crate::shard::rows::{Capacity, Rows};
use crate::shard::work::Work;

type Keep<'a> = dyn Fn(&[u8]) -> Bytes + 'a;

impl<R: Rows, S: LogStore<R>> Replica<R, S> {
    /// Makes the copy a backup in `epoch`, unless it knows a later epoch.
    pub fn follow(&mut self, epoch: Epoch) {
        if epoch >= self.shard.epoch() {
            self.demote();
            // An incomplete joiner whose epoch has ended must never count as a replica (I-1).
            if self.stage != Stage::Complete && epoch > self.shard.epoch() {
                self.role = Role::Outdated;
            }
            self.shard.enter(epoch);
        }
    }

    /// Makes a new shard the joiner of its epoch.
    pub fn begin_joining(&mut self) {
        self.demote();
        self.stage = Stage::Empty;
    }

    /// Makes a removed copy the joiner of `epoch`. Returns false if it cannot catch up.
    pub fn begin_return(&mut self, epoch: Epoch) -> bool {
        if !self.is_logged() || self.is_outdated() || self.is_mixed() || self.is_turned_down {
            return false;
        }
        self.begin_joining();
        self.role = Role::Backup(self.shard.last());
        self.shard.reopen();
        self.shard.enter(epoch);
        true
    }

    /// Whether a removed copy must make way for an empty joiner.
    pub const fn is_turned_down(&self) -> bool {
        self.is_turned_down
    }

    /// Whether a joiner has some of its primary's rows, but not all.
    pub const fn is_mixed(&self) -> bool {
        matches!(self.stage, Stage::Rows(_))
    }

    /// How much of its shard the copy has.
    pub const fn stage(&self) -> Stage {
        self.stage
    }

    /// Notes that a joiner's rows are as durable as required, so it may enter the replica set.
    pub fn finish_joining(&mut self) {
        if self.stage == Stage::Filled {
            self.stage = Stage::Complete;
        }
    }

    /// Appends and commits a message's entries. The caller must check that the sender is the
    /// primary of that epoch, and may send the verdict only once the entries are durable.
    pub fn accept(&mut self, append: &Append<'_>, work: &mut Work) -> Verdict {
        self.accept_with(append, &Bytes::copy_from_slice, work)
    }

    /// Like [`Replica::accept`]. `keep` turns the bytes of an entry into those that the store gets.
    pub(crate) fn accept_with(
        &mut self,
        append: &Append<'_>,
        keep: &Keep<'_>,
        work: &mut Work,
    ) -> Verdict {
        let is_backup = matches!(self.role, Role::Backup(_));
        let epoch = self.shard.epoch();
        if !is_backup || append.epoch != epoch || self.shard.is_replaced() {
            return Verdict::Unready(format!("it is not a backup in epoch {}", append.epoch));
        }
        self.take(append, keep, work)
            .unwrap_or_else(|verdict| verdict)
    }

    fn take(
        &mut self,
        append: &Append<'_>,
        keep: &Keep<'_>,
        work: &mut Work,
    ) -> Result<Verdict, Verdict> {
        self.take_head(append.part)?;
        let previous = append.previous;
        self.check_committed(previous)?;
        let held = self.shard.uncommitted(previous.index);
        if previous.index > self.shard.last() && held.is_none_or(|held| held.id() != previous) {
            return Err(Verdict::Unfit(format!("it lacks entry {}", previous.index)));
        }
        // Commit first: new entries look up their rows in the uncommitted tail, so keep it short.
        self.commit_told(append.commit.min(previous.index), work);
        let mut last = previous.index;
        for bytes in &append.entries {
            // Frames of two attempts may have been mixed; the primary's retry will be intact.
            let decoded = work.entry.decode(bytes);
            decoded.map_err(|error| Verdict::Unready(error.to_string()))?;
            if work.entry.index.0 != last.0 + 1 {
                return Err(Verdict::Unready("entries came out of order".into()));
            }
            self.check_committed(work.entry.id())?;
            if self.shard.lacks_state_of(&work.entry) {
                mneme_host::reached("a backup has not added its optimizer state yet");
                return Err(Verdict::Busy);
            }
            // `receive` may add optimizer state to the rows, which must then be encoded again.
            let effects = &work.entry.effects;
            let is_kept = effects.is_empty() || effects.shape().1 == self.shard.rules().state_bytes;
            let received = self.shard.receive(work);
            if received.map_err(|unfit| Verdict::Unfit(unfit.to_string()))? {
                // The entry may have replaced durable ones.
                self.durable = self.durable.min(last);
                self.store_last(|| is_kept.then(|| keep(bytes)));
            }
            last.0 += 1;
        }
        // Entries after the message's last may be an earlier primary's, so stay uncommitted.
        let commit = append.commit.min(last);
        self.commit_told(commit, work);
        self.take_piece(append.part, work)?;
        self.is_starting = false;
        let (granted, shortage) = self.grant(append.wanted);
        Ok(Verdict::Holds {
            last,
            commit,
            granted,
            shortage: shortage.map(Box::new),
            stage: self.stage,
        })
    }

    /// Starts an empty joiner's log at its primary's position. A repeated head changes nothing.
    fn take_head(&mut self, part: CopyPart<'_>) -> Result<(), Verdict> {
        match (self.stage, part) {
            (Stage::Empty, _) if self.is_logged() => self.resume(part),
            (Stage::Empty, CopyPart::Head(head)) => {
                let taken = self.shard.take_head(head);
                taken.map_err(|error| Verdict::Unready(error.to_string()))?;
                self.role = Role::Backup(self.shard.last());
                self.stage = Stage::Rows(0);
                Ok(())
            }
            (Stage::Empty, _) => Err(Verdict::Empty),
            (_, CopyPart::Probe | CopyPart::StartOver) => {
                Err(Verdict::Unready("it is already receiving the copy".into()))
            }
            _ => Ok(()),
        }
    }

    /// Begins the catch-up of a removed copy, or tells the primary which entries it holds.
    fn resume(&mut self, part: CopyPart<'_>) -> Result<(), Verdict> {
        self.is_turned_down |= part == CopyPart::StartOver;
        let CopyPart::Resume(base, head) = part else {
            return Err(Verdict::Kept(self.shard.recent_entries().collect()));
        };
        let skipped = self.shard.skip_ahead(base, head);
        skipped.map_err(|unfit| Verdict::Unready(unfit.to_string()))?;
        self.durable = self.shard.last();
        self.role = Role::Backup(self.shard.last());
        self.stage = Stage::Rows(0);
        self.store_step(CatchUp::Begin { base, head });
        mneme_host::reached("a catch-up has begun");
        Ok(())
    }

    fn store_step(&mut self, step: CatchUp<'_>) {
        if let Some(store) = &mut self.store {
            store.catch_up(step, &self.shard);
            store.applied(&self.shard);
        }
    }

    /// Stores the next batch of rows on a joiner. A delayed batch may be older than the applied
    /// entries; it is then skipped, and the reply asks for those rows again.
    fn take_piece(&mut self, part: CopyPart<'_>, work: &mut Work) -> Result<(), Verdict> {
        let CopyPart::Rows { from, next, piece } = part else {
            return Ok(());
        };
        if self.stage != Stage::Rows(from) {
            return Ok(());
        }
        let decoded = work.entry.decode(piece);
        decoded.map_err(|error| Verdict::Unready(error.to_string()))?;
        if work.entry.index == self.shard.last() {
            if let Err(unfit) = self.shard.take_changes(work) {
                self.role = Role::Outdated;
                return Err(Verdict::Unfit(unfit.to_string()));
            }
            self.stage = next.map_or(Stage::Filled, Stage::Rows);
            self.store_step(CatchUp::Rows(&work.entry));
            if next.is_none() {
                self.store_step(CatchUp::End);
            }
        }
        Ok(())
    }

    /// Fails with `Verdict::Ahead` if the primary's entry `theirs` conflicts with the committed log
    /// here. Epochs never fall along a log, so a later epoch at an earlier index is a conflict.
    fn check_committed(&self, theirs: EntryId) -> Result<(), Verdict> {
        let ours = self.shard.applied();
        let is_later = theirs.index < ours.index && theirs.epoch > ours.epoch;
        if is_later || theirs.index == ours.index && theirs != ours {
            Err(Verdict::Ahead)
        } else {
            Ok(())
        }
    }

    fn commit_told(&mut self, told: LogIndex, work: &mut Work) {
        if let Role::Backup(committed) = &mut self.role {
            *committed = told.max(*committed);
        }
        self.commit(work);
    }

    /// Reserves memory for new rows, halving `wanted` until it fits. Returns the amount reserved,
    /// and the refusal of the last attempt that failed.
    fn grant(&mut self, wanted: Capacity) -> (Capacity, Option<Refusal>) {
        let mut room = wanted;
        let mut shortage = None;
        room.rows = room.rows.min(BACKUP_ROOM_ROWS_MAX);
        while room.rows > 0 {
            match self.shard.reserve_ahead(room) {
                Ok(()) => return (room, shortage),
                Err(refusal) => shortage = Some(refusal),
            }
            room = room.map(|figure| figure / 2);
        }
        (Capacity::NONE, shortage)
    }
}
