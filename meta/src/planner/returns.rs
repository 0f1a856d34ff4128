//! Finds the copies that a returning node is about to get back. The other nodes of these shards
//! should not stop yet: the shards would lose another copy, and a stopped primary forgets which
//! changes the returning copy has missed.

use std::collections::BTreeSet;

use mneme_proto::ids::NodeId;

use super::{Observed, Planner, Shard, shards};
use crate::state::State;
use crate::state::copy_health::Condition;
use crate::state::record::ReplicaRecord;

/// The tables (as `TENANT/TABLE`) in which a shard of the node `name` waits for such a copy.
pub(crate) fn awaiting_copies(state: &State, observed: &Observed, name: &str) -> BTreeSet<String> {
    let planner = Planner::new(state, observed);
    let named = state.nodes().find(|node| node.entry.name == name);
    let awaits = |shard: &Shard<'_>| named.is_some_and(|n| planner.awaits(*shard, n.entry.node));
    let awaiting = shards(state, observed).filter(awaits);
    awaiting.map(|shard| shard.table.spec.full_name()).collect()
}

impl<'a> Planner<'a> {
    fn awaits(&self, shard: Shard<'a>, stopping: NodeId) -> bool {
        let table = shard.table;
        let is_good = |copy: &&ReplicaRecord| {
            self.condition(shard, copy, table.generation) > Condition::Absent
        };
        let good = Vec::from_iter(shard.set.members().filter(is_good).map(|copy| copy.node));
        let mut away = shard.nodes();
        table.takes_pushes()
            && good.contains(&stopping)
            && good.len() < table.options.copies() as usize
            && away.any(|node| !good.contains(&node) && self.is_returning(shard, node))
    }

    /// Whether the shard gets its copy on `node` back without an operator, and in bounded time.
    fn is_returning(&self, shard: Shard<'a>, id: NodeId) -> bool {
        let node = self.nodes.0.get(&id).filter(|n| !n.record.is_draining);
        let Some(node) = node.filter(|_| !self.observed.relapsing.contains(&id)) else {
            return false;
        };
        let running = shard.table.move_of(shard.id.shard);
        if running.is_some_and(|running| running.plan.joiner == Some(id)) {
            true
        } else if shard.is_retried {
            false
        } else if !node.is_open() || node.facts.sickness.is_some() {
            self.awaited_for(id).is_some()
        } else {
            // No copy is made beside a stand-in until its version is published or released.
            let is_blocked = shard.set.replicas.iter().any(|copy| copy.stand_in);
            // A listed copy is being recovered.
            node.is_fit() && (node.holds(shard) || node.has_room(shard) && !is_blocked)
        }
    }
}
