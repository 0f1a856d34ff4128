//! Rebalancing. Copies move from the fullest nodes to the emptiest. Then nodes with many primaries
//! hand some over to backups. Every move makes the cluster more even, so rebalancing terminates.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{NodeId, ShardId};
use mneme_proto::maintenance::MoveCause;

use super::nodes::{Node, Store, Usage};
use super::{Planner, Shard, TaskState};
use crate::limits::{BALANCE_TOLERANCE, REBALANCE_MOVES_MAX};
use crate::state::moves::MovePlan;

impl<'a> Planner<'a> {
    /// Plans moves of the shards in `settled`, which have no other task.
    pub(super) fn balance(&mut self, settled: &[Shard<'a>]) {
        let moved = self.balance_store(settled, Store::Memory);
        self.balance_store(settled, Store::Disk);
        let staying = settled.iter().filter(|shard| !moved.contains(&shard.id));
        for &shard in staying.filter(|shard| shard.table.takes_pushes()) {
            self.balance_primary(shard);
        }
    }

    /// Plans the hand-overs that follow a node's return. It skips shards that lack a copy, because
    /// only their primaries know which changes that copy has missed. It also skips shards whose
    /// primaries count admissions or are being restored.
    pub(super) fn even_primaries(&mut self, settled: &[Shard<'a>]) {
        for &shard in settled.iter().filter(|shard| shard.table.takes_pushes()) {
            let options = &shard.table.options;
            let is_whole = (shard.set.members()).all(|copy| self.state.is_promotable(copy));
            if is_whole && !options.retention.filters_keys() && !options.restoring {
                self.balance_primary(shard);
            }
        }
    }

    /// Plans moves that even out the nodes' use of `store`, and returns the shards that move.
    fn balance_store(&mut self, settled: &[Shard<'a>], store: Store) -> BTreeSet<ShardId> {
        let mut held = BTreeMap::<NodeId, Vec<Shard<'a>>>::new();
        for shard in settled.iter().filter(|shard| shard.store() == store) {
            for copy in shard.live(self.state) {
                held.entry(copy.node).or_default().push(*shard);
            }
        }
        held.retain(|node, _| self.nodes.0.get(node).is_some_and(Node::is_open));
        // Large shards first: fewer moves, and the small ones even out what remains.
        for shards in held.values_mut() {
            shards.sort_by_key(|shard| std::cmp::Reverse(shard.stored_bytes()));
        }
        let open = || self.nodes.0.values().filter(|node| node.is_open());
        let sum =
            |of: fn(Usage) -> u64| open().map(|node| of(node.usage(store)) as f64).sum::<f64>();
        let mean = sum(|n| n.bytes) / sum(|n| n.capacity);
        let mut moved = BTreeSet::new();
        while moved.len() < REBALANCE_MOVES_MAX {
            let load = |node: &NodeId| self.nodes.0[node].load(store);
            let by_load = |a: &NodeId, b: &NodeId| load(a).total_cmp(&load(b));
            let Some(from) = held.keys().copied().max_by(by_load) else {
                break;
            };
            match self.best_move(from, &held[&from], &moved, mean) {
                Some((shard, to)) => {
                    moved.insert(shard.id);
                    let plan = shard.moving(MoveCause::Rebalance, from, Some(to));
                    self.add(shard, plan, TaskState::Ready);
                }
                None => drop(held.remove(&from)),
            }
        }
        moved
    }

    /// Picks a shard to move off `from`, and its destination: the emptiest node to which a move
    /// clearly improves the balance, and the largest shard not yet `moved` that does so.
    fn best_move(
        &self,
        from: NodeId,
        shards: &[Shard<'a>],
        moved: &BTreeSet<ShardId>,
        mean: f64,
    ) -> Option<(Shard<'a>, NodeId)> {
        let full = &self.nodes.0[&from];
        let smallest = shards.last()?.stored_bytes();
        let store = shards[0].store();
        let is_even = |node: &Node<'_>| (node.load(store) - mean).abs() <= BALANCE_TOLERANCE * mean;
        // The margin keeps a shard from going back and forth while its table grows.
        let helps = |bytes: u64, empty: &Node<'_>| {
            let capacity = full.usage(store).capacity.min(empty.usage(store).capacity);
            full.load(store) - empty.load(store) > 1.25 * bytes as f64 / capacity as f64
        };
        let others = self.nodes.0.values().filter(|node| node.is_open());
        let others = others.filter(|n| helps(smallest, n) && !(is_even(full) && is_even(n)));
        let mut others: Vec<_> = others.collect();
        others.sort_by(|a, b| a.load(store).total_cmp(&b.load(store)));
        others.into_iter().find_map(|empty| {
            let to = empty.record.entry.node;
            let keeps_domains = |shard: Shard<'_>| {
                let beside = |node| self.nodes.beside(shard, node, Some(from));
                beside(to) <= beside(from)
            };
            let fits = |s: &&Shard<'a>| {
                helps(s.stored_bytes(), empty)
                    && !moved.contains(&s.id)
                    && empty.takes(**s)
                    && keeps_domains(**s)
            };
            Some((*shards.iter().find(fits)?, to))
        })
    }

    fn balance_primary(&mut self, shard: Shard<'a>) {
        let led = |node: NodeId| {
            let node = self.nodes.0.get(&node).filter(|node| node.is_fit())?;
            Some((node.primaries, node.record.entry.node))
        };
        let backups = shard.set.members().filter(|c| self.state.is_promotable(c));
        let fewest = backups.filter_map(|copy| led(copy.node)).min();
        let primary = shard.set.primary().and_then(|copy| led(copy.node));
        if let (Some((most, _)), Some((fewest, node))) = (primary, fewest)
            && most > fewest + 1
            && !self.observed.declined.contains_key(&shard.table.id)
        {
            let plan = MovePlan {
                cause: MoveCause::Rebalance,
                joiner: None,
                leaver: None,
                successor: Some(node),
            };
            self.add(shard, plan, TaskState::Ready);
        }
    }
}
