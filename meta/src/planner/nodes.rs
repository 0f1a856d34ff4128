//! The load of each node once the planned moves are done, and the choice of a node for a new copy.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{NodeId, TableId};
use mneme_proto::readable::bytes;

use super::{NodeFacts, Observed, Shard};
use crate::limits::{JOINER_RESERVE_BYTES, SAME_TABLE_PREFERENCE};
use crate::placement::free_bytes;
use crate::state::State;
use crate::state::moves::MovePlan;
use crate::state::record::NodeRecord;

/// Where a node keeps the copies that it serves. Each store is filled and balanced separately.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Store {
    Memory,
    Disk,
}

/// The use of a node's memory, or of its disk by the tables of that tier.
#[derive(Clone, Copy, Default)]
pub(super) struct Usage {
    /// The size of the node's pools; for the disk, the size of its copies plus the free space.
    pub(super) capacity: u64,
    /// The bytes of the node's copies.
    pub(super) bytes: u64,
    /// The bytes reserved for copies that are moving to the node.
    promised: u64,
}

/// One node.
pub(super) struct Node<'a> {
    pub(super) record: &'a NodeRecord,
    pub(super) facts: &'a NodeFacts,
    /// The usage of memory and disk, indexed by [`Store`].
    usage: [Usage; 2],
    /// The number of mutable shards whose primary is on this node.
    pub(super) primaries: u64,
    tables: BTreeSet<TableId>,
    /// The room for the files of caches, less that of the shards that are moving to the node.
    free_cache_dir_bytes: u64,
}

impl Node<'_> {
    pub(super) const fn usage(&self, store: Store) -> Usage {
        self.usage[store as usize]
    }

    /// The fraction of `store` that the node's copies fill.
    pub(super) fn load(&self, store: Store) -> f64 {
        self.usage(store).bytes as f64 / self.usage(store).capacity as f64
    }

    /// The node's load if it also held a copy of `shard`.
    pub(super) fn load_with(&self, shard: Shard<'_>) -> f64 {
        let usage = self.usage(shard.store());
        usage.bytes.saturating_add(shard.stored_bytes()) as f64 / usage.capacity as f64
    }

    /// Whether the node is alive, responsive and not draining.
    pub(super) const fn is_open(&self) -> bool {
        !self.record.entry.dead && !self.record.is_draining && self.facts.is_responsive
    }

    /// Whether the node `is_open`, and is neither sick nor has a disk fault.
    pub(super) const fn is_fit(&self) -> bool {
        self.is_open() && self.facts.fault.is_none() && self.facts.sickness.is_none()
    }

    /// Whether the node `is_fit`, has no copy of the shard, and has space for one.
    pub(super) fn takes(&self, shard: Shard<'_>) -> bool {
        self.is_fit() && !self.facts.has_failed_joiner && !self.holds(shard) && self.has_room(shard)
    }

    pub(super) fn has_room(&self, shard: Shard<'_>) -> bool {
        let bytes = shard.stored_bytes();
        // A tenth more, because the shard may grow while it is copied.
        let needed = bytes + bytes / 10 + JOINER_RESERVE_BYTES;
        // A removed copy catches up in its own memory, or frees that for a whole one.
        let has_room = |free: u64| {
            if self.keeps(shard) {
                !shard.is_retried || free.saturating_add(bytes) >= needed
            } else {
                free >= needed
            }
        };
        (bytes == shard.bytes || self.facts.free_disk_bytes >= shard.bytes)
            && self.free_cache_dir_bytes >= shard.table.cache_file_bytes()
            && self.free(shard).is_some_and(has_room)
    }

    /// Whether the node has a removed copy of the shard that could catch up.
    pub(super) fn keeps(&self, shard: Shard<'_>) -> bool {
        let mut nodes = shard.table.removed_from(shard.id.shard);
        shard.is_logged && nodes.any(|node| node == self.record.entry.node)
    }

    pub(super) fn holds(&self, shard: Shard<'_>) -> bool {
        let mut copies = shard.set.members();
        copies.any(|copy| copy.node == self.record.entry.node && !copy.gone)
    }

    /// The node's unreserved free bytes in the shard's tier, or `None` if it lacks that tier.
    fn free(&self, shard: Shard<'_>) -> Option<u64> {
        let free = match shard.store() {
            Store::Memory => free_bytes(&self.facts.pools, shard.table.spec.tier)?,
            Store::Disk => self.facts.free_disk_bytes,
        };
        Some(free.saturating_sub(self.usage(shard.store()).promised))
    }
}

/// The nodes that are not removed.
pub(super) struct Nodes<'a>(pub(super) BTreeMap<NodeId, Node<'a>>);

impl<'a> Nodes<'a> {
    pub(super) fn new(
        state: &'a State,
        observed: &'a Observed,
        shards: impl Iterator<Item = Shard<'a>>,
    ) -> Self {
        let node = |record: &'a NodeRecord| {
            let facts = observed.nodes.get(&record.entry.node)?;
            let limits = facts.pools.iter().map(|pool| pool.limit_bytes);
            let memory_bytes = limits.fold(1, u64::saturating_add);
            let capacities = [memory_bytes, facts.free_disk_bytes.max(1)];
            let node = Node {
                record,
                facts,
                usage: capacities.map(|capacity| Usage {
                    capacity,
                    ..Usage::default()
                }),
                primaries: 0,
                tables: BTreeSet::new(),
                free_cache_dir_bytes: facts.free_cache_dir_bytes,
            };
            Some((record.entry.node, node))
        };
        let mut nodes = Self(state.nodes().filter_map(node).collect());
        for shard in shards {
            for copy in shard.set.members().filter(|copy| !copy.gone) {
                if let Some(node) = nodes.0.get_mut(&copy.node) {
                    let usage = &mut node.usage[shard.store() as usize];
                    usage.bytes = usage.bytes.saturating_add(shard.stored_bytes());
                    if shard.store() == Store::Disk {
                        usage.capacity = usage.capacity.saturating_add(shard.bytes);
                    }
                    node.primaries += u64::from(shard.is_led_by(copy.node));
                    node.tables.insert(shard.table.id);
                }
            }
        }
        nodes
    }

    pub(super) fn is_responsive(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|n| n.facts.is_responsive)
    }

    pub(super) fn is_draining(&self, node: NodeId) -> bool {
        self.0.get(&node).is_some_and(|n| n.record.is_draining)
    }

    /// Updates the nodes' usage as if the move had finished.
    pub(super) fn account(&mut self, shard: Shard<'_>, plan: MovePlan) {
        if let Some(node) = plan.leaver.and_then(|node| self.0.get_mut(&node)) {
            let usage = &mut node.usage[shard.store() as usize];
            usage.bytes = usage.bytes.saturating_sub(shard.stored_bytes());
        }
        if let Some(node) = plan.joiner.and_then(|node| self.0.get_mut(&node)) {
            let usage = &mut node.usage[shard.store() as usize];
            usage.bytes = usage.bytes.saturating_add(shard.stored_bytes());
            let reserved = shard.stored_bytes() + JOINER_RESERVE_BYTES;
            usage.promised = usage.promised.saturating_add(reserved);
            node.free_cache_dir_bytes =
                (node.free_cache_dir_bytes).saturating_sub(shard.table.cache_file_bytes());
            node.tables.insert(shard.table.id);
        }
        if let (Some(successor), Some(primary)) = (plan.successor, shard.set.primary()) {
            self.0.entry(successor).and_modify(|n| n.primaries += 1);
            let primary = self.0.entry(primary.node);
            primary.and_modify(|n| n.primaries = n.primaries.saturating_sub(1));
        }
    }

    /// Counts the shard's copies in the failure domain of `node`, ignoring the copy on `without`.
    pub(super) fn beside(&self, shard: Shard<'_>, node: NodeId, without: Option<NodeId>) -> usize {
        let domain = |node| self.0.get(&node).map(|n| n.record.entry.domain.as_str());
        let others = shard.set.members().filter(|copy| !copy.gone);
        let others = others.filter(|copy| Some(copy.node) != without);
        others
            .filter(|copy| domain(copy.node) == domain(node))
            .count()
    }

    /// Chooses the node for a new copy, which replaces the copy on `leaver` if given. A node that
    /// held the shard before is preferred, so that a restart leaves the placement as it was. After
    /// repeated failures it comes last.
    ///
    /// # Errors
    /// Why no node can take it.
    pub(super) fn choose(
        &self,
        shard: Shard<'_>,
        leaver: Option<NodeId>,
    ) -> Result<NodeId, String> {
        let rank = |(id, node): (&NodeId, &Node<'_>)| {
            let returns = shard.nodes().any(|own| own == *id);
            let has_table = f64::from(u8::from(node.tables.contains(&shard.table.id)));
            let load = node.load_with(shard);
            let preference = (returns == shard.is_retried, self.beside(shard, *id, leaver));
            (preference, load - has_table * SAME_TABLE_PREFERENCE, *id)
        };
        let fit = self.0.iter().filter(|(_, node)| node.takes(shard));
        let best = fit
            .map(rank)
            .min_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)));
        best.map(|best| best.2).ok_or_else(|| self.why_none(shard))
    }

    fn why_none(&self, shard: Shard<'_>) -> String {
        let others = || self.0.values().filter(|n| n.is_open() && !n.holds(shard));
        let fault = |n: &Node<'_>| Some((n.record.entry.name.clone(), n.facts.fault.clone()?));
        if let Some((name, fault)) = others().find_map(fault) {
            return format!("node '{name}' takes no copy: {fault}");
        }
        if let Some(node) = others().find(|node| node.facts.sickness.is_some()) {
            let name = &node.record.entry.name;
            return format!("node '{name}' takes no copy until it is well: see `mneme status`");
        }
        // The reason is not given, because it may be about another tenant's table (I-13).
        if let Some(node) = others().find(|node| node.facts.has_failed_joiner) {
            let name = &node.record.entry.name;
            return format!("a copy to node '{name}' has just failed: see the catalogue's log");
        }
        let tier = shard.table.spec.tier;
        let needed = bytes(shard.bytes);
        let file_bytes = shard.table.cache_file_bytes();
        match (others().next(), others().find_map(|node| node.free(shard))) {
            (None, _) => "no other node can take a copy: add a node, or undrain one".into(),
            (Some(_), None) => format!("no other node has memory of tier {tier}: add one"),
            _ if others().all(|node| node.free_cache_dir_bytes < file_bytes) => {
                let needed = bytes(file_bytes);
                format!("no other node has a --cache-dir with {needed} free: add one")
            }
            (Some(_), Some(_)) if shard.store() == Store::Disk => {
                format!("no other node has disk space for a shard of {needed}: add some, or a node")
            }
            (Some(_), Some(_)) => {
                format!("no other node has room for a shard of {needed}: add a node or memory")
            }
        }
    }
}
