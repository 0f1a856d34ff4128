//! The *waiting* entries: those that are ordered or received but not committed. This module tracks
//! their sequences, the row values that the next part must build on, and the memory reserved for
//! them.

use std::collections::VecDeque;
use std::ops::Add;
use std::sync::OnceLock;

use bytes::Bytes;
use mneme_proto::ids::{LogIndex, SessionId};
use rustc_hash::FxHashMap;

use super::entry::{Body, Entry};
use super::rows::Capacity;

/// The effect of the uncommitted entries on one row.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PendingEffect {
    /// No waiting entry changes the row.
    Untouched,
    /// The last waiting entry that changes the row sets it.
    Set {
        /// The entry's index.
        index: u64,
        /// The index of the effect within the entry.
        effect: u32,
    },
    /// The last waiting entry that changes the row removes it.
    Removed,
}

#[derive(Debug)]
struct Held {
    entry: Entry,
    /// The number of new rows for which memory was reserved.
    inserts: u64,
    /// The entry's bytes, once the log or a backup has needed them.
    encoded: OnceLock<Bytes>,
}

/// The uncommitted tail of a shard's log. Its indexes are consecutive.
#[derive(Debug, Default)]
pub(super) struct Waiting {
    held: VecDeque<Held>,
    /// How many entries from the front are indexed in the maps below. Only ordering needs the maps.
    mapped: usize,
    /// For each row, the last entry that changes it and the index of the effect in that entry.
    rows: FxHashMap<u64, (u64, u32)>,
    /// The entry that settles each (session, sequence). Sequence 0 stands for the session's
    /// opening.
    in_flight: FxHashMap<(u64, u64), LogIndex>,
    /// A waiting entry expires the sessions last used at or before this time.
    expires_ms: Option<u64>,
    promised: u64,
    promised_id_bytes: u64,
    removals: u64,
    seals: usize,
}

impl Waiting {
    /// Whether no entry is waiting.
    #[inline(always)]
    pub(super) fn is_empty(&self) -> bool {
        self.held.is_empty()
    }

    /// The oldest waiting entry.
    pub(super) fn first(&self) -> Option<&Entry> {
        self.held.front().map(|held| &held.entry)
    }

    /// The newest waiting entry.
    pub(super) fn last(&self) -> Option<&Entry> {
        self.held.back().map(|held| &held.entry)
    }

    /// New rows that memory was reserved for.
    pub(super) fn promised(&self) -> u64 {
        self.promised
    }

    /// Rows that the entries remove.
    pub(super) fn removals(&self) -> u64 {
        self.removals
    }

    /// Bytes that were reserved for the string ids of new rows.
    pub(super) fn promised_id_bytes(&self) -> u64 {
        self.promised_id_bytes
    }

    /// Whether a waiting entry begins or ends a seal.
    pub(super) fn has_seal(&self) -> bool {
        self.seals > 0
    }

    /// Adds the next entry, which reserved memory for `inserts` new rows.
    pub(super) fn push(&mut self, entry: Entry, inserts: u64, encoded: OnceLock<Bytes>) {
        self.promised += inserts;
        self.removals += removals(&entry);
        self.promised_id_bytes += entry.effects.new_id_bytes();
        self.seals += usize::from(entry.body.is_seal());
        self.held.push_back(Held {
            entry,
            inserts,
            encoded,
        });
    }

    /// Gives `state` to each row of the entries, which have none.
    pub(super) fn add_state(&mut self, state: &[u8]) {
        for held in &mut self.held {
            held.entry.effects.add_state(state);
            held.encoded.take();
        }
    }

    /// Takes the first entry out, if it is not above `to`.
    pub(super) fn pop(&mut self, to: LogIndex) -> Option<Entry> {
        self.first().filter(|entry| entry.index <= to)?;
        let Held { entry, inserts, .. } = self.held.pop_front()?;
        self.forget(&entry, inserts);
        self.mapped = self.mapped.saturating_sub(1);
        if let Some(key) = in_flight(&entry) {
            self.in_flight.remove(&key);
        }
        if self.held.is_empty() {
            self.unmap();
        } else if !self.rows.is_empty() {
            // A busy shard always has a waiting entry, so the map must shrink entry by entry.
            for local_key in &entry.effects.local_keys {
                let last_change = self.rows.get(local_key);
                if last_change.is_some_and(|(index, _)| *index == entry.index.0) {
                    self.rows.remove(local_key);
                }
            }
        }
        Some(entry)
    }

    /// Drops the entries from `index` on, which other entries replace.
    pub(super) fn drop_from(&mut self, index: LogIndex) {
        while self.last().is_some_and(|entry| entry.index >= index) {
            if let Some(Held { entry, inserts, .. }) = self.held.pop_back() {
                self.forget(&entry, inserts);
            }
            self.unmap();
        }
    }

    fn forget(&mut self, entry: &Entry, inserts: u64) {
        self.promised -= inserts;
        self.removals -= removals(entry);
        self.promised_id_bytes -= entry.effects.new_id_bytes();
        self.seals -= usize::from(entry.body.is_seal());
    }

    fn unmap(&mut self) {
        self.mapped = 0;
        self.rows = FxHashMap::default();
        self.in_flight = FxHashMap::default();
        self.expires_ms = None;
    }

    /// Adds the entries appended since the last call to the maps. Call it before ordering an entry.
    pub(super) fn map(&mut self) {
        for Held { entry, .. } in self.held.range(self.mapped..) {
            let local_keys = entry.effects.local_keys.iter();
            let effects = local_keys.zip(0..).map(|(at, n)| (*at, (entry.index.0, n)));
            self.rows.extend(effects);
            if let Some(key) = in_flight(entry) {
                self.in_flight.insert(key, entry.index);
            }
            if let Body::Expire { until_ms } = entry.body {
                self.expires_ms = self.expires_ms.max(Some(until_ms));
            }
        }
        self.mapped = self.held.len();
    }

    /// The effect of the uncommitted entries on the row at `local_key`.
    pub(super) fn row(&self, local_key: u64) -> PendingEffect {
        match self.rows.get(&local_key) {
            Some(&(index, effect)) => match self.entry(index) {
                Some(entry) if entry.effects.removes => PendingEffect::Removed,
                Some(_) => PendingEffect::Set { index, effect },
                None => PendingEffect::Untouched,
            },
            None => PendingEffect::Untouched,
        }
    }

    /// The row and state of [`PendingEffect::Set`].
    pub(super) fn set_by(&self, index: u64, effect: u32) -> (&[u8], &[u8]) {
        let entry = self
            .entry(index)
            .expect("it waits while others are ordered");
        entry.effects.get(effect as usize)
    }

    /// The entries after `index`, oldest first.
    pub(super) fn after(&self, index: LogIndex) -> impl Iterator<Item = &Entry> {
        self.held_after(index).map(|held| &held.entry)
    }

    /// The bytes of the entries after `index`. Each entry is encoded at most once.
    pub(super) fn encoded_after(&self, index: LogIndex) -> impl Iterator<Item = Bytes> {
        let encoded = |held: &Held| held.encoded.get_or_init(|| held.entry.to_bytes()).clone();
        self.held_after(index).map(encoded)
    }

    /// The memory that was reserved for the entries after `index`.
    pub(super) fn capacity_after(&self, index: LogIndex) -> Capacity {
        let capacity = |held: &Held| Capacity {
            rows: held.inserts,
            id_bytes: held.entry.effects.new_id_bytes(),
        };
        self.held_after(index)
            .map(capacity)
            .fold(Capacity::NONE, Capacity::add)
    }

    fn held_after(&self, index: LogIndex) -> impl Iterator<Item = &Held> {
        let from = self.held.partition_point(|held| held.entry.index <= index);
        self.held.range(from..)
    }

    /// The entry of an index; none if it was applied.
    pub(super) fn entry(&self, index: u64) -> Option<&Entry> {
        let at = index.checked_sub(self.first()?.index.0)?;
        self.held.get(at as usize).map(|held| &held.entry)
    }

    /// The entry that settles a sequence.
    pub(super) fn settles(&self, session: SessionId, sequence: u64) -> Option<LogIndex> {
        self.in_flight.get(&(session.0, sequence)).copied()
    }

    /// Whether a waiting entry opens `session`.
    pub(super) fn opens(&self, session: SessionId) -> bool {
        self.in_flight.contains_key(&(session.0, 0))
    }

    /// Whether a waiting entry expires a session that was last used at `used_ms`.
    pub(super) fn ends(&self, used_ms: u64) -> bool {
        self.expires_ms.is_some_and(|until_ms| used_ms <= until_ms)
    }
}

fn removals(entry: &Entry) -> u64 {
    u64::from(entry.effects.removes) * entry.effects.len() as u64
}

fn in_flight(entry: &Entry) -> Option<(u64, u64)> {
    match &entry.body {
        Body::Settle {
            session, sequence, ..
        } => Some((session.0, *sequence)),
        Body::Open(session) => Some((session.0, 0)),
        _ => None,
    }
}
