//! Finds keys in a version that no pull reads.

use std::collections::BTreeMap;
use std::path::Path;

use mneme_memory::SealedShard;
use mneme_proto::mix64::shard_of_key;

use crate::log::Log;
use crate::tables::Table;

/// The keys to find in one shard, by local key. In a dense table that is the row number there.
pub type Wanted = BTreeMap<u64, u64>;

/// Groups keys by their shards.
#[must_use]
pub fn by_shard(table: &Table, keys: &[u64]) -> Vec<Wanted> {
    // Another version of a dense table may have more rows.
    let dense = table.spec.dense_layout().map(|own| own.with_rows(u64::MAX));
    let mut wanted = vec![Wanted::new(); table.spec.shards as usize];
    for &key in keys {
        let hashed = || Some((shard_of_key(key, table.spec.shards), key));
        if let Some((shard, local)) = dense.map_or_else(hashed, |dense| dense.locate(key)) {
            wanted[shard as usize].insert(local, key);
        }
    }
    wanted
}

/// The slot of a key in a hashed shard, whether that is in memory or on disk.
pub(super) fn slot_of(rows: &SealedShard, key: u64) -> Option<u64> {
    (rows.disk()).map_or_else(|| rows.locate(key), |disk| disk.locate(key))
}

/// The wanted keys for which a shard has rows, or `None` if the shard cannot be read.
#[must_use]
pub fn search(table: &Table, rows: &SealedShard, wanted: &Wanted) -> Option<Vec<u64>> {
    let default_row = table.spec.default_row();
    let mut found = Vec::new();
    for (&local, &key) in wanted {
        if rows.keyed() {
            found.extend(slot_of(rows, key).map(|_| key));
        } else if local < rows.rows() {
            let take = |_, row: &[u8]| found.extend((row != default_row).then_some(key));
            rows.each_from(local, 1, take).ok()?;
        }
    }
    Some(found)
}

/// Like [`search`], for the file of a mutable shard that a version has replaced.
#[must_use]
pub fn search_file(log: &Log, path: &Path, wanted: &Wanted) -> Option<Vec<u64>> {
    let mut found = Vec::new();
    let take = |keys: &[u64]| found.extend(keys.iter().filter_map(|key| wanted.get(key)));
    log.keys_of_standalone(path, take).ok()?;
    Some(found)
}
