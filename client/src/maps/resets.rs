//! Notices that a table was reset, as a restore also does. No map says so, but two that follow each
//! other show it. A trainer learns in this way, without a request, that its rows are gone.

use std::sync::atomic::{AtomicU64, Ordering};

use mneme_proto::map::{ReplicaEntry, ShardEntry, TableMap, TableState};

use crate::router::Router;

/// The resets of a table since this client opened it. Each is known by the epoch in which it made
/// the first shard anew, which is the same for all clients. 0 stands for none.
#[derive(Debug, Default)]
pub(crate) struct Resets {
    last: AtomicU64,
    /// The last one that this client has asked for.
    own: AtomicU64,
}

impl Resets {
    /// The map `after` replaces `before`. `heard` counts the resets of all tables.
    pub(super) fn follow(&self, before: &Router, after: &Router, heard: &AtomicU64) {
        if before.epoch(0) != after.epoch(0) && after.generation.0 == 0 {
            let after = after.map();
            if was_reset(&before.map(), &after) {
                self.last.store(after.shards[0].began.0, Ordering::Relaxed);
                heard.fetch_add(1, Ordering::Release);
            }
        }
    }

    /// This client has asked for the last reset.
    pub(crate) fn note_own(&self) {
        self.own.store(self.get()[0], Ordering::Relaxed);
    }

    /// The last reset, and this client's last.
    pub(crate) fn get(&self) -> [u64; 2] {
        [&self.last, &self.own].map(|epoch| epoch.load(Ordering::Relaxed))
    }
}

/// A reset replaces all copies, in the processes that held them. A fail-over keeps a copy, a move
/// makes the new one on another node, and a restart of an empty copy makes it in another process.
fn was_reset(before: &TableMap, after: &TableMap) -> bool {
    let process =
        |map: &TableMap, own: &ReplicaEntry| (map.nodes[own.node as usize].node, own.incarnation);
    let shares = |is_same: &dyn Fn(&ReplicaEntry, &ReplicaEntry) -> bool| {
        let has_pair = |(old, new): (&ShardEntry, &ShardEntry)| {
            (old.replicas.iter()).any(|a| new.replicas.iter().any(|b| is_same(a, b)))
        };
        before.shards.iter().zip(&after.shards).any(has_pair)
    };
    after.state == TableState::Creating && before.state != after.state
        || !shares(&|a, b| a.copy == b.copy)
            && shares(&|a, b| process(before, a) == process(after, b))
}

#[cfg(test)]
mod tests {
    use mneme_proto::schema::TableKind;

    use super::*;
    use crate::testing::{replicated_map, spec};

    #[test]
    fn only_a_reset_counts() {
        let after = |copies, change: fn(&mut Vec<ReplicaEntry>)| {
            let before = replicated_map(spec(TableKind::Hashed, 1, 2), 3, copies);
            let mut after = before.clone();
            for shard in &mut after.shards {
                change(&mut shard.replicas);
            }
            was_reset(&before, &after)
        };
        assert!(after(1, |set| set[0].copy.0 += 1));
        assert!(after(2, |set| set.iter_mut().for_each(|r| r.copy.0 += 1)));
        // A backup that has rejoined, a fail-over, a move, and a restart of an empty copy.
        assert!(!after(2, |set| set[1].copy.0 += 1));
        assert!(!after(2, |set| drop(set.remove(0))));
        assert!(!after(1, |set| (set[0].copy.0, set[0].node) = (9, 2)));
        assert!(!after(1, |set| (set[0].copy.0, set[0].incarnation.0) = (9, 99)));
    }
}
