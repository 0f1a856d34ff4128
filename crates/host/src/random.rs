//! Random numbers, and hash maps whose order is random.

use rand::distr::{Distribution, StandardUniform};

/// A value from the thread's generator, which is cryptographically secure. A forked child repeats
/// the numbers of its parent.
#[inline]
#[must_use]
pub fn random<T>() -> T
where
    StandardUniform: Distribution<T>,
{
    if_simulated!(|host| rand::RngExt::random(&mut *host.generator()));
    rand::random()
}

/// The hasher for keys that a peer may choose. Use `FxHashMap` for all others.
#[cfg(not(mneme_simulation))]
pub type KeyedHasher = std::hash::RandomState;
/// The same hash function with a fixed key.
#[cfg(mneme_simulation)]
pub type KeyedHasher = std::hash::BuildHasherDefault<std::hash::DefaultHasher>;

/// A hash map for keys that a peer may choose.
pub type HashMap<K, V> = std::collections::HashMap<K, V, KeyedHasher>;
