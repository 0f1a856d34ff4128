//! Node leases. The leader keeps them in memory only; they are never written to the log. An
//! *incarnation* is one run of a node's process.
//!
//! A node counts as alive until it has been silent for a whole lease. A new leader does not know
//! which leases its predecessor granted, so it gives every node a full lease before declaring it
//! dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_proto::control::{DiskReport, PoolReport};
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::schema::TierChoice;

use crate::limits::{FAILURE_BYTES_MAX, NODE_LEASE, PROMOTED_HEARD_WITHIN};
use crate::placement::{Target, free_bytes};
use crate::service::counts::Counts;
use crate::service::mover::MoveReports;
use crate::service::sickness::HealthReports;
use crate::service::tenants::Quotas;
use crate::state::State;
use crate::state::record::NodeRecord;

#[derive(Debug)]
struct LastHeartbeat {
    incarnation: Incarnation,
    at: Duration,
    pools: Vec<PoolReport>,
    disk: Option<DiskReport>,
}

/// When each node was last heard from in the current term. All times come from one injected clock.
#[derive(Debug)]
pub struct Leases {
    term: u64,
    since: Duration,
    heard: BTreeMap<NodeId, LastHeartbeat>,
    /// When the lease of each replaced incarnation expires.
    replaced: BTreeMap<Incarnation, Duration>,
    /// Nodes that are being declared dead.
    condemned: BTreeSet<NodeId>,
    pub(super) counts: Counts,
    pub(super) moves: MoveReports,
    pub(super) quotas: Quotas,
    pub(super) health: HealthReports,
    /// Whether this leader has written its id into the catalogue's history in this term.
    pub(super) is_recorded: bool,
}

impl Leases {
    /// Creates the leases with no node heard from yet.
    #[must_use]
    pub fn new(now: Duration) -> Self {
        Self {
            term: 0,
            since: now,
            heard: BTreeMap::new(),
            replaced: BTreeMap::new(),
            condemned: BTreeSet::new(),
            counts: Counts::default(),
            moves: MoveReports::default(),
            quotas: Quotas::default(),
            health: HealthReports::default(),
            is_recorded: false,
        }
    }

    /// Records that this member leads in `term`. A new term discards everything, because other
    /// members may have led in between.
    pub fn lead(&mut self, term: u64, now: Duration) {
        if term != self.term {
            *self = Self::new(now);
            self.term = term;
        }
    }

    /// Records a sign that the node is alive, with the current usage of its pools.
    pub fn record_heartbeat(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        now: Duration,
        pools: Vec<PoolReport>,
    ) {
        let heard = LastHeartbeat {
            incarnation,
            at: now,
            pools,
            disk: None,
        };
        let last = self.heard.insert(node, heard);
        if let Some(last) = last.filter(|last| last.incarnation != incarnation) {
            self.replaced.retain(|_, end| *end > now);
            self.replaced.insert(last.incarnation, last.at + NODE_LEASE);
        }
    }

    /// The node's last heartbeat, if this incarnation has sent it.
    fn last_heartbeat(&self, node: NodeId, incarnation: Incarnation) -> Option<&LastHeartbeat> {
        let heard = self.heard.get(&node);
        heard.filter(|heard| heard.incarnation == incarnation)
    }

    /// Whether the lease of an incarnation that can no longer renew it has expired. A new
    /// registration does not end the lease: clients may still read the old process's memory (I-3).
    #[must_use]
    pub fn has_ended(&self, node: NodeId, incarnation: Incarnation, now: Duration) -> bool {
        let heard = self.last_heartbeat(node, incarnation);
        let end = heard.map(|heard| heard.at + NODE_LEASE);
        let end = end.or_else(|| self.replaced.get(&incarnation).copied());
        now >= end.unwrap_or(self.since + NODE_LEASE)
    }

    /// Whether this incarnation of the node has sent a heartbeat within `PROMOTED_HEARD_WITHIN`.
    #[must_use]
    pub fn is_responsive(&self, node: NodeId, incarnation: Incarnation, now: Duration) -> bool {
        let heard = self.last_heartbeat(node, incarnation);
        heard.is_some_and(|heard| now < heard.at + PROMOTED_HEARD_WITHIN)
    }

    /// Records the disk report of a node that was just heard from.
    pub fn record_disk(&mut self, node: NodeId, mut disk: DiskReport) {
        if let Some(fault) = &mut disk.fault {
            *fault = fault.chars().take(FAILURE_BYTES_MAX).collect();
        }
        self.heard.entry(node).and_modify(|h| h.disk = Some(disk));
    }

    /// The node's latest disk report.
    #[must_use]
    pub fn disk(&self, node: NodeId) -> Option<&DiskReport> {
        self.heard.get(&node)?.disk.as_ref()
    }

    /// The disk fault that keeps a node from taking new shards, if any.
    pub(super) fn fault(&self, node: NodeId) -> Option<&str> {
        let disk = self.disk(node).filter(|disk| disk.unwritable)?;
        disk.fault.as_deref()
    }

    /// Returns true, once, when the node's lease has expired and it must be declared dead. The node
    /// then gets no lease until `acquit` is called, so that no lease races with the declaration
    /// (I-3).
    pub fn condemn(&mut self, node: NodeId, incarnation: Incarnation, now: Duration) -> bool {
        match self.heard.get_mut(&node) {
            // A new incarnation reaches the leases slightly before or after it reaches the state.
            // If the state is ahead, the new incarnation's lease starts now.
            Some(heard) if heard.incarnation != incarnation => {
                if heard.incarnation < incarnation {
                    self.replaced
                        .insert(heard.incarnation, heard.at + NODE_LEASE);
                    heard.incarnation = incarnation;
                    heard.at = now;
                }
                false
            }
            _ => !self.is_alive(node, now) && self.condemned.insert(node),
        }
    }

    /// The term in which this member leads.
    #[must_use]
    pub const fn term(&self) -> u64 {
        self.term
    }

    /// Allows leases for `node` again after an attempt in `term` to declare it dead has ended,
    /// whatever its outcome.
    pub fn acquit(&mut self, term: u64, node: NodeId) {
        if term == self.term {
            self.condemned.remove(&node);
        }
    }

    /// Whether a node is being declared dead.
    #[must_use]
    pub fn is_condemned(&self, node: NodeId) -> bool {
        self.condemned.contains(&node)
    }

    /// The longest time for which a lease granted by an earlier leader may still be valid.
    #[must_use]
    pub fn others_left(&self, now: Duration) -> Duration {
        (self.since + NODE_LEASE).saturating_sub(now)
    }

    /// How long this member has led.
    pub(super) fn led_for(&self, now: Duration) -> Duration {
        now.saturating_sub(self.since)
    }

    /// How long a node has been silent.
    #[must_use]
    pub fn silent(&self, node: NodeId, now: Duration) -> Duration {
        let last = self.heard.get(&node).map_or(self.since, |h| h.at);
        now.saturating_sub(last)
    }

    /// Whether a node was heard from within its lease.
    #[must_use]
    pub fn is_alive(&self, node: NodeId, now: Duration) -> bool {
        self.silent(node, now) < NODE_LEASE
    }

    /// The node's latest pool reports.
    #[must_use]
    pub fn pools<'a>(&'a self, node: &'a NodeRecord) -> &'a [PoolReport] {
        let heard = self.heard.get(&node.entry.node);
        heard.map_or(&node.pools, |h| &h.pools)
    }

    /// A node's free bytes in `tier`, or `None` if it lacks that tier.
    pub(super) fn free_bytes(&self, node: &NodeRecord, tier: TierChoice) -> Option<u64> {
        match tier {
            TierChoice::Disk => Some(self.disk(node.entry.node).map_or(0, |disk| disk.free_bytes)),
            _ => free_bytes(self.pools(node), tier),
        }
    }

    /// For each node with a `--cache-dir`, the room there that no shard on the node has claimed.
    pub(super) fn free_cache_dirs(&self, state: &State) -> BTreeMap<NodeId, u64> {
        let room = |node: &NodeRecord| {
            let bytes = self.health_of(node.entry.node)?.cache_dir_bytes;
            (bytes > 0).then_some((node.entry.node, bytes))
        };
        let mut free = BTreeMap::from_iter(state.nodes().filter_map(room));
        for table in state.tables().filter(|table| table.cache_file_bytes() > 0) {
            for copy in table.shards.iter().flat_map(|set| set.members()) {
                let claim = |free: &mut u64| *free = free.saturating_sub(table.cache_file_bytes());
                free.entry(copy.node).and_modify(claim);
            }
        }
        free
    }

    /// The nodes that may take shards of a tier: those alive, well and not drained.
    pub(super) fn targets<'a>(
        &self,
        state: &'a State,
        tier: TierChoice,
        now: Duration,
    ) -> Vec<Target<'a>> {
        let is_well =
            |node| self.fault(node).is_none() && state.node_registry().sickness(node).is_none();
        let is_fit = |node| self.is_alive(node, now) && is_well(node);
        let open = state.nodes().filter(|n| !n.entry.dead && !n.is_draining);
        let target = |node: &'a NodeRecord| {
            Some(Target {
                node: node.entry.node,
                domain: &node.entry.domain,
                shards: node.shards,
                free_bytes: self.free_bytes(node, tier)?,
            })
        };
        let fit = open.filter(|node| is_fit(node.entry.node));
        fit.filter_map(target).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(100);
    const NODE: NodeId = NodeId(1);

    #[test]
    fn a_node_is_alive_for_a_lease_after_its_last_heartbeat() {
        let mut leases = Leases::new(START);
        // A new leader gives every node a full lease.
        assert!(leases.is_alive(NODE, START));
        assert!(!leases.is_alive(NODE, START + NODE_LEASE));
        let later = START + Duration::from_secs(50);
        leases.record_heartbeat(NODE, Incarnation(1), later, vec![]);
        assert!(leases.is_alive(NODE, later + NODE_LEASE / 2));
        assert!(!leases.is_alive(NODE, later + NODE_LEASE));
        assert_eq!(leases.silent(NODE, later), Duration::ZERO);
        // A new term also gives every node a full lease, although this member led before.
        let again = later + 2 * NODE_LEASE;
        leases.lead(1, again);
        assert!(leases.is_alive(NODE, again + NODE_LEASE / 2));
        leases.lead(1, again + NODE_LEASE);
        assert!(!leases.is_alive(NODE, again + NODE_LEASE));
    }

    /// I-3: neither a registration nor a change of leader ends a lease.
    #[test]
    fn a_replaced_process_keeps_its_lease() {
        let mut leases = Leases::new(START);
        let old = Incarnation(1);
        assert!(!leases.has_ended(NODE, old, START + NODE_LEASE / 2));
        let heard = START + 2 * NODE_LEASE;
        leases.record_heartbeat(NODE, old, heard, vec![]);
        for later in [2, 3] {
            leases.record_heartbeat(NODE, Incarnation(later), heard + NODE_LEASE / 2, vec![]);
            assert!(!leases.has_ended(NODE, old, heard + NODE_LEASE / 2));
            assert!(leases.has_ended(NODE, old, heard + NODE_LEASE));
        }
        leases.lead(1, heard + NODE_LEASE);
        assert!(!leases.has_ended(NODE, old, heard + NODE_LEASE));
        assert!(leases.has_ended(NODE, old, heard + 2 * NODE_LEASE));
    }

    /// A new incarnation may reach the leases before or after it reaches the state.
    #[test]
    fn a_new_incarnation_is_not_declared_dead_for_the_old_ones_silence() {
        let mut leases = Leases::new(START);
        leases.record_heartbeat(NODE, Incarnation(2), START, vec![]);
        let later = START + 2 * NODE_LEASE;
        assert!(!leases.condemn(NODE, Incarnation(1), later));
        assert!(!leases.condemn(NODE, Incarnation(3), later));
        assert!(!leases.condemn(NODE, Incarnation(3), later + NODE_LEASE / 2));
        assert!(leases.condemn(NODE, Incarnation(3), later + NODE_LEASE));
        assert!(leases.is_condemned(NODE));
    }
}
