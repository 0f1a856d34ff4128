//! The changes that a removed copy has missed: how its primary notes them, and how the copy takes
//! them. A row that was set costs one bit, by its slot. A deleted row has no slot, so its key is
//! kept.

use std::collections::BTreeMap;

use mneme_host::limit;
use mneme_memory::Slot;
use mneme_proto::ids::{Epoch, LogIndex, NodeId};
use mneme_proto::limits::CATCH_UP_TRIES;

use super::effects::Effects;
use super::entry::{Entry, EntryId};
use super::rows::Rows;
use super::work::Work;
use super::{Shard, Unfit};
use crate::limits::{COMPARED_ENTRIES_MAX, NOTED_DELETIONS_MIN, NOTED_DELETIONS_PART};

/// What has changed since one copy was removed.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The commit point at the removal, and the entries that waited then. A former primary may have
    /// applied some of those.
    since: Vec<EntryId>,
    /// The epoch of the removal. This primary has ordered all entries from then on.
    epoch: Epoch,
    /// A sparse bitmap of slots. A tree grows without a pause.
    set: BTreeMap<u64, u64>,
    deleted: Vec<u64>,
    /// How many of `deleted` precede the current catch-up. Cursors count these first, then slots.
    deleted_before: u64,
    tries: u32,
}

impl Changes {
    fn slots_from(&self, first: u64) -> impl Iterator<Item = u64> {
        let slots = |(&word, &bits): (&u64, &u64)| {
            (0..64)
                .filter(move |bit| bits >> bit & 1 == 1)
                .map(move |bit| word * 64 + bit)
        };
        self.set
            .range(first / 64..)
            .flat_map(slots)
            .skip_while(move |slot| *slot < first)
    }
}

impl<R: Rows> Shard<R> {
    /// The last applied entry and those that follow it.
    pub(crate) fn recent_entries(&self) -> impl Iterator<Item = EntryId> {
        let waiting = self.uncommitted_after(self.last()).map(Entry::id);
        std::iter::once(self.applied())
            .chain(waiting)
            .take(COMPARED_ENTRIES_MAX)
    }

    /// Notes all changes from now on, for the copy on `node`.
    pub(crate) fn note_changes_for(&mut self, node: NodeId) {
        let changes = Changes {
            since: self.recent_entries().collect(),
            epoch: self.epoch,
            ..Changes::default()
        };
        self.changes.insert(node, changes);
    }

    /// Forgets the changes of the nodes that `is_away` rejects.
    pub fn keep_changes(&mut self, is_away: impl Fn(NodeId) -> bool) {
        self.changes.retain(|node, _| is_away(*node));
    }

    pub(crate) fn has_changes_for(&self, node: NodeId) -> bool {
        self.changes.contains_key(&node)
    }

    /// Notes effects that were just applied.
    #[cold]
    pub(super) fn note_changes(&mut self, effects: &Effects) {
        let slots = self.slots_of(&effects.local_keys);
        let most = (self.rows.len() / NOTED_DELETIONS_PART).max(limit!(NOTED_DELETIONS_MIN));
        self.changes.retain(|_, changes| {
            for (local_key, slot) in effects.local_keys.iter().zip(&slots) {
                match slot.map(Slot::number) {
                    Some(slot) => *changes.set.entry(slot / 64).or_default() |= 1 << (slot % 64),
                    None => changes.deleted.push(*local_key),
                }
            }
            changes.deleted.len() as u64 <= most
        });
    }

    /// Begins the catch-up of the copy on `node`, whose recent entries are `held`. Returns the
    /// entry from which it goes on, or why it must be copied whole.
    pub(crate) fn begin_catch_up(
        &mut self,
        node: NodeId,
        held: &[EntryId],
    ) -> Result<LogIndex, &'static str> {
        let changes = self.changes.get_mut(&node).ok_or(
            "since its removal the primary has changed or restarted, the rows were relocated, or \
             too many were deleted",
        )?;
        // An earlier attempt may have brought all rows, and failed before the copy was listed.
        let own = changes.epoch..=self.epoch;
        let is_later = |entry: &EntryId| changes.tries > 0 && own.contains(&entry.epoch);
        let is_common = |entry: &&EntryId| changes.since.contains(entry) || is_later(entry);
        let common = held.iter().find(is_common);
        let common = common.filter(|entry| entry.index <= self.applied.index);
        let common = common.ok_or("its log has changed since its removal")?;
        changes.deleted_before = changes.deleted.len() as u64;
        changes.tries += 1;
        if changes.tries <= CATCH_UP_TRIES {
            Ok(common.index)
        } else {
            Err("its attempts to catch up are used up")
        }
    }

    /// Like [`Shard::copy_rows`], for the changes that `node` has missed, which must still be
    /// known. Deletions come first, so that the copy has memory for the new rows.
    pub(crate) fn copy_changes(
        &self,
        node: NodeId,
        cursor: u64,
        most: usize,
        work: &mut Work,
    ) -> Option<u64> {
        let changes = &self.changes[&node];
        let effects = self.begin_piece(work);
        let Some(first) = cursor.checked_sub(changes.deleted_before) else {
            let end = changes.deleted_before.min(cursor + most as u64);
            let keys = &changes.deleted[cursor as usize..end as usize];
            let slots = self.slots_of(keys);
            let absent = keys.iter().zip(slots).filter(|(_, slot)| slot.is_none());
            effects.local_keys.extend(absent.map(|(key, _)| key));
            effects.removes = true;
            return Some(end);
        };
        let mut slots = changes.slots_from(first);
        for slot in slots.by_ref().take(most) {
            if self.rows.is_used(slot) {
                self.add_rows(slot, 1, effects);
            }
        }
        self.add_usages(effects);
        slots.next().map(|slot| changes.deleted_before + slot)
    }

    /// Keeps the entries up to `base`, drops later ones, and goes on at the position of `head`.
    ///
    /// # Errors
    /// [`Unfit`], if the shard does not hold `base` or the head is damaged.
    pub fn skip_ahead(&mut self, base: LogIndex, head: &[u8]) -> Result<(), Unfit> {
        self.commit_exactly(base)?;
        self.take_head(head).map_err(|_| Unfit::Shape(base))?;
        self.drop_waiting();
        self.time.follow();
        Ok(())
    }

    /// Stores the changed rows in `work.entry`. Their index is a commit point of the primary.
    ///
    /// # Errors
    /// [`Unfit`]. The shard may then have dropped uncommitted entries.
    pub fn take_changes(&mut self, work: &mut Work) -> Result<(), Unfit> {
        self.commit_exactly(work.entry.index)?;
        self.take_rows(work)?;
        if work.entry.effects.removes {
            mneme_host::reached("a catch-up with deletions");
            // Uncommitted entries may set these rows again, and then need memory for them.
            let mut waiting = std::mem::take(&mut self.waiting);
            let again = &mut Work::default();
            while let Some(entry) = waiting.pop(LogIndex(u64::MAX)) {
                again.entry = entry;
                self.admit(again)?;
                self.hold(again);
            }
        }
        Ok(())
    }

    fn commit_exactly(&mut self, found: LogIndex) -> Result<(), Unfit> {
        let expected = self.last();
        if !(expected..=self.held().index).contains(&found) {
            return Err(Unfit::Order { expected, found });
        }
        self.commit(found, &mut Work::default());
        Ok(())
    }
}
