//! The digest of a copy that takes pushes while it is read. It is the sum of the rows' hashes,
//! which ignores their order. An entry corrects it for the rows that were summed already, so
//! afterwards the digest of each log position is known, and copies can be compared at one that they
//! have in common.

use std::collections::VecDeque;

use crc32c::{crc32c, crc32c_append};
use mneme_proto::ids::LogIndex;
use mneme_proto::mix64::mix64;

use super::Shard;
use super::rows::Rows;
use crate::limits::{CAPTURED_BYTES_AT_ONCE, ROWS_PER_COPY};

#[derive(Debug, Default)]
pub(super) struct RunningDigest {
    /// The first slot that is not summed yet; `None` after the last.
    cursor: Option<u64>,
    sum: u64,
    /// The latest log positions, each with its number of rows and its digest.
    points: VecDeque<(LogIndex, u64, u64)>,
    points_max: usize,
    /// When the digest is dropped; `None` while its request is at work.
    until_ms: Option<u64>,
}

impl<R: Rows> Shard<R> {
    /// Starts a new digest, unless one is being computed, or a recent one has been updated by
    /// pushes. Up to `points_max` positions are kept.
    pub fn begin_digest(&mut self, points_max: usize) {
        let current = self.digest.as_ref();
        if current.is_none_or(|digest| digest.points.len() == 1) {
            self.digest = Some(Box::new(RunningDigest {
                cursor: Some(0),
                points_max,
                ..RunningDigest::default()
            }));
        }
    }

    /// Sums the next rows. Returns false if none were left.
    pub fn advance_digest(&mut self) -> bool {
        let most = self.rows_in(CAPTURED_BYTES_AT_ONCE).min(ROWS_PER_COPY);
        let Some(digest) = &mut self.digest else {
            return false;
        };
        let Some(cursor) = digest.cursor else {
            return false;
        };
        let mut keys = Vec::new();
        digest.cursor = (self.rows).each_from(cursor, most, &mut |key, _, _| keys.push(key));
        self.correct_digest(&keys, 0);
        true
    }

    /// The digests that are known, oldest first.
    pub fn digests(&self) -> impl Iterator<Item = (LogIndex, u64, u64)> {
        self.digest
            .iter()
            .flat_map(|digest| digest.points.iter().copied())
    }

    /// Sets when a finished digest expires, unless that is set. A later request reads all rows.
    pub fn keep_digest(&mut self, until_ms: u64) {
        if let Some(digest) = &mut self.digest
            && digest.cursor.is_none()
        {
            digest.until_ms.get_or_insert(until_ms);
        }
    }

    /// Drops a digest that nobody has fetched in time.
    pub fn expire_digest(&mut self, now_ms: u64) {
        self.digest
            .take_if(|digest| digest.until_ms.is_some_and(|until_ms| until_ms <= now_ms));
    }

    /// What the rows of `local_keys` contribute to the digest.
    #[cold]
    pub(super) fn digest_of(&self, local_keys: &[u64]) -> u64 {
        let digest = self.digest.as_ref();
        let end = digest.map_or(0, |digest| digest.cursor.unwrap_or(u64::MAX));
        let slots = self.slots_of(local_keys);
        let mut row = vec![0; self.rules.row_bytes];
        let mut state = vec![0; self.rules.state_bytes];
        let hashes = local_keys.iter().zip(slots).filter_map(|(key, slot)| {
            let slot = slot.filter(|slot| slot.number() < end)?;
            self.rows.read(slot, &mut row, &mut state);
            let id = self.rows.ids().get(*key).unwrap_or_default();
            let crc = crc32c_append(crc32c_append(crc32c(&row), &state), id.as_bytes());
            let usage = self.rows.usage(slot).0;
            Some(mix64(mix64(*key).wrapping_add(usage) ^ u64::from(crc)))
        });
        hashes.fold(0, u64::wrapping_add)
    }

    /// Replaces the contribution `before` of some rows by their present one.
    pub(super) fn correct_digest(&mut self, local_keys: &[u64], before: u64) {
        let change = self.digest_of(local_keys).wrapping_sub(before);
        let Some(digest) = &mut self.digest else {
            return;
        };
        digest.sum = digest.sum.wrapping_add(change);
        if digest.cursor.is_none() {
            if digest.points.len() == digest.points_max {
                digest.points.pop_front();
            }
            let point = (self.applied.index, self.rows.len(), digest.sum);
            digest.points.push_back(point);
        }
    }
}
