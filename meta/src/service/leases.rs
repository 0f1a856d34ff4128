//! Node leases (DESIGN 10), as the leader counts them: its memory, never the log's.
//!
//! A node is alive until it was silent for its lease. What an earlier leader promised is not
//! known, so whoever begins to lead gives every node a full lease before it thinks it dead.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_proto::control::{DiskReport, PoolReport};
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::schema::TierChoice;

use crate::limits::{FAILURE_BYTES_MAX, NODE_LEASE};
use crate::placement::{Target, free_bytes};
use crate::service::counts::Counts;
use crate::state::State;
use crate::state::record::NodeRecord;

#[derive(Debug)]
struct Heard {
    incarnation: Incarnation,
    at: Duration,
    pools: Vec<PoolReport>,
    disk: Option<DiskReport>,
}

/// The last sign of life of each node, within one term. Times are of one injected clock.
#[derive(Debug)]
pub struct Leases {
    term: u64,
    since: Duration,
    heard: BTreeMap<NodeId, Heard>,
    /// Nodes that are being declared dead.
    condemned: BTreeSet<NodeId>,
    pub(super) counts: Counts,
}

impl Leases {
    /// Nobody was heard yet.
    #[must_use]
    pub fn new(now: Duration) -> Self {
        Self {
            term: 0,
            since: now,
            heard: BTreeMap::new(),
            condemned: BTreeSet::new(),
            counts: Counts::default(),
        }
    }

    /// This member leads in `term`. What it knew of another term is void: others led meanwhile.
    pub fn lead(&mut self, term: u64, now: Duration) {
        if term != self.term {
            *self = Self {
                term,
                ..Self::new(now)
            };
        }
    }

    /// A sign of life, with the node's memory as it is now.
    pub fn hear(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        now: Duration,
        pools: Vec<PoolReport>,
    ) {
        let heard = Heard {
            incarnation,
            at: now,
            pools,
            disk: None,
        };
        self.heard.insert(node, heard);
    }

    /// What a node that was just heard says of its disk.
    pub fn hear_disk(&mut self, node: NodeId, mut disk: DiskReport) {
        if let Some(fault) = &mut disk.fault {
            *fault = fault.chars().take(FAILURE_BYTES_MAX).collect();
        }
        self.heard.entry(node).and_modify(|h| h.disk = Some(disk));
    }

    /// A node's disk as it last said.
    #[must_use]
    pub fn disk(&self, node: NodeId) -> Option<&DiskReport> {
        self.heard.get(&node)?.disk.as_ref()
    }

    /// Why a node takes no new shards.
    pub(super) fn fault(&self, node: NodeId) -> Option<&str> {
        self.disk(node)
            .filter(|disk| disk.unwritable)?
            .fault
            .as_deref()
    }

    /// Whether a node is to be declared dead: its lease is over. From then on it gets no other
    /// until it is acquitted, so that no lease is given beside the declaration (I-3).
    pub fn condemn(&mut self, node: NodeId, incarnation: Incarnation, now: Duration) -> bool {
        match self.heard.get_mut(&node) {
            // A newer life is known here a moment before it is in the state, or a moment after:
            // then it has a lease's time from now on.
            Some(heard) if heard.incarnation != incarnation => {
                if heard.incarnation < incarnation {
                    (heard.incarnation, heard.at) = (incarnation, now);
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

    /// A declaration of `term` is over, whatever came of it.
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

    /// How long a lease that another leader gave may go on yet.
    #[must_use]
    pub fn others_left(&self, now: Duration) -> Duration {
        (self.since + NODE_LEASE).saturating_sub(now)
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

    /// A node's memory as it last said.
    #[must_use]
    pub fn pools<'a>(&'a self, node: &'a NodeRecord) -> &'a [PoolReport] {
        let heard = self.heard.get(&node.entry.node);
        heard.map_or(&node.pools, |h| &h.pools)
    }

    /// The nodes that may take shards of a tier: those alive and without a fault.
    pub(super) fn targets<'a>(
        &self,
        state: &'a State,
        tier: TierChoice,
        now: Duration,
    ) -> Vec<Target<'a>> {
        let is_fit = |node| self.is_alive(node, now) && self.fault(node).is_none();
        let fit = state
            .nodes()
            .filter(|n| !n.entry.dead && is_fit(n.entry.node));
        fit.filter_map(|node| {
            Some(Target {
                node: node.entry.node,
                domain: &node.entry.domain,
                shards: node.shards,
                free_bytes: free_bytes(self.pools(node), tier)?,
            })
        })
        .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Duration = Duration::from_secs(100);
    const NODE: NodeId = NodeId(1);

    #[test]
    fn a_node_is_alive_for_a_lease_after_its_last_sign() {
        let mut leases = Leases::new(START);
        // A new leader gives everybody a lease.
        assert!(leases.is_alive(NODE, START));
        assert!(!leases.is_alive(NODE, START + NODE_LEASE));
        let later = START + Duration::from_secs(50);
        leases.hear(NODE, Incarnation(1), later, vec![]);
        assert!(leases.is_alive(NODE, later + NODE_LEASE / 2));
        assert!(!leases.is_alive(NODE, later + NODE_LEASE));
        assert_eq!(leases.silent(NODE, later), Duration::ZERO);
        // The same in the next term, though this member led before.
        let again = later + 2 * NODE_LEASE;
        leases.lead(1, again);
        assert!(leases.is_alive(NODE, again + NODE_LEASE / 2));
        leases.lead(1, again + NODE_LEASE);
        assert!(!leases.is_alive(NODE, again + NODE_LEASE));
    }

    /// A life that registered is heard of here before the state shows it, or after.
    #[test]
    fn a_new_life_is_not_condemned_for_the_silence_of_the_old_one() {
        let mut leases = Leases::new(START);
        leases.hear(NODE, Incarnation(2), START, vec![]);
        let later = START + 2 * NODE_LEASE;
        assert!(!leases.condemn(NODE, Incarnation(1), later));
        assert!(!leases.condemn(NODE, Incarnation(3), later));
        assert!(!leases.condemn(NODE, Incarnation(3), later + NODE_LEASE / 2));
        assert!(leases.condemn(NODE, Incarnation(3), later + NODE_LEASE));
        assert!(leases.is_condemned(NODE));
    }
}
