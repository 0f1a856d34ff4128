//! The string ids of a shard's rows. They are private to the node: in no region, and never read by
//! a pull. Their memory counts against the shard's pool (I-12).

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_proto::string_ids::{self, IdList, string_key};

use crate::limits::ID_OVERHEAD_BYTES;
use crate::pool::{Pool, PoolError, Reservation};

/// Maps keys to their string ids. It is a tree, so that no insert has to move all entries. The
/// `Default` value counts against no pool.
#[derive(Debug, Default)]
pub struct StringIds {
    ids: BTreeMap<u64, Box<str>>,
    used_bytes: u64,
    pool: Option<Arc<Pool>>,
    /// The pool memory reserved for ids. Removing an id does not return it: later ids reuse it.
    taken: Option<Reservation>,
}

impl StringIds {
    pub(crate) fn new(pool: &Arc<Pool>) -> Self {
        Self {
            pool: Some(Arc::clone(pool)),
            ..Self::default()
        }
    }

    /// The bytes that an id counts against the pool.
    #[must_use]
    pub const fn cost(id: &str) -> u64 {
        id.len() as u64 + ID_OVERHEAD_BYTES
    }

    /// The total cost of the stored ids, in bytes.
    #[must_use]
    pub const fn used_bytes(&self) -> u64 {
        self.used_bytes
    }

    /// Bytes taken from the pool.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.taken.as_ref().map_or(0, Reservation::bytes)
    }

    /// The id of a key.
    #[must_use]
    pub fn get(&self, key: u64) -> Option<&str> {
        self.ids.get(&key).map(|id| &**id)
    }

    /// Appends the id of each key to the encoded `list`. Keys without an id are skipped.
    pub fn list(&self, keys: &[u64], list: &mut Vec<u8>) {
        for id in keys.iter().filter_map(|key| self.get(*key)) {
            string_ids::append(list, id);
        }
    }

    /// Whether every id still hashes to its key.
    pub(crate) fn are_intact(&self) -> bool {
        self.ids.iter().all(|(key, id)| string_key(id) == *key)
    }

    /// The length of the list of all ids, in which two bytes precede each.
    pub(crate) fn list_bytes(&self) -> u64 {
        self.used_bytes - self.ids.len() as u64 * (ID_OVERHEAD_BYTES - 2)
    }

    /// The keys from `first` on, in order, with their ids.
    pub(crate) fn iter_from(&self, first: u64) -> impl Iterator<Item = (u64, &str)> {
        self.ids.range(first..).map(|(key, id)| (*key, &**id))
    }

    /// Reserves pool memory for further ids whose total cost is `bytes`.
    ///
    /// # Errors
    /// [`PoolError::Full`]; nothing is taken.
    pub fn reserve(&mut self, bytes: u64) -> Result<(), PoolError> {
        let lacking = (self.used_bytes + bytes).saturating_sub(self.bytes());
        if let Some(pool) = self.pool.as_ref().filter(|_| lacking > 0) {
            let more = pool.take(lacking)?;
            match &mut self.taken {
                Some(taken) => taken.join(more),
                None => self.taken = Some(more),
            }
        }
        Ok(())
    }

    /// Sets the id of a key. The caller must have reserved memory for it.
    pub fn set(&mut self, key: u64, id: &str) {
        if self.get(key) != Some(id) {
            let before = self.ids.insert(key, id.into());
            self.used_bytes += Self::cost(id);
            self.used_bytes -= before.as_deref().map_or(0, Self::cost);
        }
    }

    /// An upper bound of the bytes that adding `ids` takes, or 0 if all are stored already. The
    /// lookups stop at the first id that is not stored, so a new list needs only one.
    #[must_use]
    pub fn cost_of_adding(&self, ids: IdList<'_>) -> u64 {
        let new = ids.skip_while(|id| self.get(string_key(id)) == Some(*id));
        new.map(Self::cost).sum()
    }

    /// Reserves room for ids and sets them.
    ///
    /// # Errors
    /// As [`StringIds::reserve`].
    pub fn add(&mut self, ids: IdList<'_>) -> Result<(), PoolError> {
        self.reserve(self.cost_of_adding(ids))?;
        ids.for_each(|id| self.set(string_key(id), id));
        Ok(())
    }

    /// Forgets the id of a key.
    pub fn remove(&mut self, key: u64) {
        self.used_bytes -= self.ids.remove(&key).as_deref().map_or(0, Self::cost);
    }
}
