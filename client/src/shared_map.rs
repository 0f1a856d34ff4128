//! A map that all threads of a client share.

use std::hash::Hash;
use std::ops::Deref;

use dashmap::DashMap;
use mneme_host::blocking::cores;
use rustc_hash::FxBuildHasher;

/// A `DashMap` for ids that the catalogue assigns. Unlike a default `DashMap`, it iterates in the
/// same order in every simulation run.
#[derive(Debug)]
pub(crate) struct SharedMap<K: Eq + Hash, V>(DashMap<K, V, FxBuildHasher>);

impl<K: Eq + Hash, V> Default for SharedMap<K, V> {
    fn default() -> Self {
        // The same number of lock shards as in a default `DashMap`.
        let shards = (4 * cores()).next_power_of_two();
        Self(DashMap::with_hasher_and_shard_amount(FxBuildHasher, shards))
    }
}

impl<K: Eq + Hash, V> Deref for SharedMap<K, V> {
    type Target = DashMap<K, V, FxBuildHasher>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}
