//! Finds the shards of small pulls, and prefetches their rows. Such pulls have few keys in each
//! shard, so reading shard by shard would wait for one cache miss after the other.

use mneme_memory::Prefetch;
use zerocopy::little_endian::U64;

use super::pull::{PullContext, source_of};
use crate::limits::{
    PREFETCHED_DENSE_KEYS_MAX, PREFETCHED_HASHED_KEYS_MAX, PREFETCHED_PULL_BYTES_MAX,
};
use crate::shard::rules::TableRules;
use crate::tables::Source;

/// One group of a pull.
pub(super) struct Prefetched<'t> {
    /// Its shard, unless it is refused.
    pub(super) source: Option<Source<'t>>,
    rules: &'t TableRules,
    keys: &'t [U64],
}

/// Returns the groups of all `pulls` in their order, or none if prefetching would gain nothing.
/// The caller must read them before it awaits anything, because a shard may stop serving.
pub(super) fn prefetch<'t>(
    pulls: impl IntoIterator<Item = PullContext<'t>> + Clone,
) -> Vec<Prefetched<'t>> {
    let add = |(groups, bytes), ask: PullContext<'_>| {
        (groups + ask.view.groups.len(), bytes + ask.layout.bytes)
    };
    let (groups, bytes) = pulls.clone().into_iter().fold((0, 0), add);
    if groups < 2 || bytes > PREFETCHED_PULL_BYTES_MAX {
        return Vec::new();
    }
    let mut all = Vec::with_capacity(groups);
    for ask in pulls {
        let mut rest = ask.view.keys;
        for group in ask.view.groups {
            let keys;
            (keys, rest) = rest.split_at(group.keys.get() as usize);
            let own = Prefetched {
                source: source_of(ask, group).ok(),
                rules: &ask.table.rules,
                keys,
            };
            own.prefetch(match own.rules.dense {
                Some(_) => Prefetch::Rows,
                None => Prefetch::Index,
            });
            all.push(own);
        }
    }
    let hashed = all.iter().filter(|own| own.rules.dense.is_none());
    hashed.for_each(|own| own.prefetch(Prefetch::Rows));
    all
}

impl Prefetched<'_> {
    #[inline(always)]
    fn prefetch(&self, what: Prefetch) {
        let keys_max = match self.rules.dense {
            Some(_) => PREFETCHED_DENSE_KEYS_MAX,
            None => PREFETCHED_HASHED_KEYS_MAX,
        };
        if self.keys.len() > keys_max {
            return;
        }
        let keys = self.keys.iter().filter_map(|key| match &self.rules.dense {
            Some(layout) => Some(layout.locate(key.get())?.1),
            None => Some(key.get()),
        });
        match self.source {
            Some(Source::Sealed(shard)) => shard.prefetch_for(keys, what),
            Some(Source::Mutable(shard)) => shard.reader.prefetch_for(keys, what),
            None => {}
        }
    }
}
