//! Detects maps that would delete rows on disk which may be the last good copy.
//!
//! A map explains why a copy or a version is gone if the catalogue has known it, and the shard has
//! a live copy. A catalogue that was rebuilt without this node has not known it. If a shard has no
//! live copy, an old copy may be the best one left.

use mneme_proto::ids::ShardIndex;
use mneme_proto::map::TableMap;

use super::follow::is_wanted;
use crate::node::storage::HeldTable;
use crate::tables::{LocalShard, Table};

/// Whether following `map` would delete rows that it does not explain. `table` is made from it.
pub(super) fn loses_rows(map: &TableMap, table: &Table, held: &HeldTable) -> bool {
    let record = held.record.as_ref();
    let is_rebuilt = record.is_some_and(|record| record.revision.term() < map.revision.term());
    // Whether the map drops a shard's rows (`is_kept` is false) without explaining why.
    let is_lost = |shard: &ShardIndex, is_kept: &dyn Fn(&LocalShard) -> bool| {
        let at = shard.0 as usize;
        let (Some(set), Some(local)) = (map.shards.get(at), table.places.get(at)) else {
            return true;
        };
        (is_rebuilt || map.live_copies(set).next().is_none()) && !is_kept(local)
    };
    let has_mutable = table.is_mutable() || map.options.replaced.is_some();
    let kept = map.options.kept.as_ref();
    let copies = &held.copies;
    let journals = copies.records().iter().filter(|(_, r)| r.journal.is_some());
    let journals = journals.map(|(shard, record)| (shard, record.began));
    let files = copies.files().iter().map(|(shard, f)| (shard, f.began));
    let loses_mutable = journals.chain(files).any(|(shard, began)| {
        is_lost(shard, &|local| {
            local.mine && has_mutable && local.began == began
                || local.mine && kept.is_some_and(|kept| kept.has(*shard, began))
                || local
                    .kept
                    .is_some_and(|kept| kept == began || copies.succeeds(*shard, kept))
                || local.joins() && local.epoch == began
        })
    });
    let loses_sealed =
        |(generation, shard, _)| is_lost(&shard, &|local| local.mine && is_wanted(map, generation));
    loses_mutable || held.versions.shards().any(loses_sealed)
}
