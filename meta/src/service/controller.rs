//! The controller: the decisions that the leader takes without a request. Each decision is a
//! command in the log, conditional on the state that the leader saw. The controller keeps no other
//! state.
//!
//! [`died`] does no I/O: it takes the state, the leases and the time, and returns the nodes to
//! declare dead.

use std::sync::{Arc, Weak};
use std::time::Duration;

use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::map::TableState;
use tokio::time::sleep;

use crate::limits::CONTROL_INTERVAL;
use crate::service::leases::Leases;
use crate::service::member::Member;
use crate::state::State;
use crate::state::command::Command;

/// Returns the nodes whose leases have expired, each with its incarnation. They get no new lease
/// until the outcome of declaring them dead is known.
fn died(state: &State, leases: &mut Leases, now: Duration) -> Vec<(NodeId, Incarnation)> {
    let nodes = state.nodes().map(|node| &node.entry);
    nodes
        .filter(|node| !node.dead && leases.condemn(node.node, node.incarnation, now))
        .map(|node| (node.node, node.incarnation))
        .collect()
}

/// Spawns the control loop. It acts while the member leads and ends when the member is dropped.
pub(super) fn control(member: Weak<Member>) {
    tokio::spawn(async move {
        loop {
            sleep(CONTROL_INTERVAL).await;
            let Some(member) = member.upgrade() else {
                return;
            };
            if member.leads() {
                member.control_once().await;
            }
        }
    });
}

impl Member {
    async fn control_once(self: &Arc<Self>) {
        // Leases are valid only in a term in which a quorum has confirmed this leader.
        if self.linearizable().await.is_err() {
            return;
        }
        let (over, term) = {
            let (mut leases, now) = self.leases();
            let over = self.view.read(|state| died(state, &mut leases, now));
            (over, leases.term())
        };
        for (node, incarnation) in over {
            tokio::spawn(self.clone().declare_dead(node, incarnation, term));
        }
        // Finish placing tables that are being created: their creators may have stopped waiting.
        let unmade: Vec<_> = self.view.read(|state| {
            let unmade = state
                .tables()
                .filter(|table| table.state() == TableState::Creating);
            unmade.map(|table| table.id).collect()
        });
        for table in unmade {
            if let Err(declined) = self.move_off_dead_nodes(table).await {
                tracing::debug!(%table, ?declined, "shards stay on a dead node");
            }
        }
    }

    /// Declares a node dead. The node gets no lease until the outcome is known, however long that
    /// takes: a lease granted meanwhile could overlap with its successor's (I-3).
    async fn declare_dead(self: Arc<Self>, node: NodeId, incarnation: Incarnation, term: u64) {
        match self.commit(Command::NodeDied { node, incarnation }).await {
            Ok(_) => tracing::warn!(%node, %incarnation, "a node is dead: its lease is over"),
            // The node has registered again, or another member has become leader.
            Err(declined) => tracing::debug!(%node, ?declined, "not declared dead"),
        }
        self.leases().0.acquit(term, node);
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::control::NodeRegistration;

    use super::*;
    use crate::limits::NODE_LEASE;

    const START: Duration = Duration::from_secs(100);
    const NODE: NodeId = NodeId(1);

    fn register(state: &mut State) {
        state.apply(Command::Register(NodeRegistration {
            name: "n1".into(),
            address: "h:1".into(),
            domain: String::new(),
            pools: vec![],
            media: vec![],
            held: vec![],
            succeeds: None,
        }));
    }

    /// A new leader waits a full lease, and declares a node dead only once.
    #[test]
    fn a_node_is_dead_when_its_lease_is_over() {
        let (mut state, mut leases) = (State::default(), Leases::new(START));
        register(&mut state);
        let almost = START + NODE_LEASE - Duration::from_millis(1);
        assert_eq!(died(&state, &mut leases, almost), []);
        let over = START + NODE_LEASE;
        let life = (NODE, Incarnation(1));
        assert_eq!(died(&state, &mut leases, over), [life]);
        // While the declaration is in flight, the node gets no lease and is not reported again.
        assert!(leases.is_condemned(NODE));
        assert_eq!(died(&state, &mut leases, over), []);
        let (node, incarnation) = life;
        state.apply(Command::NodeDied { node, incarnation });
        leases.acquit(leases.term(), NODE);
        assert_eq!(died(&state, &mut leases, over), []);
    }

    /// The leader hears from a newer incarnation before the state shows it.
    #[test]
    fn a_newer_life_is_not_taken_for_the_old_one() {
        let (mut state, mut leases) = (State::default(), Leases::new(START));
        register(&mut state);
        leases.hear(NODE, Incarnation(2), START, vec![]);
        let over = START + 2 * NODE_LEASE;
        assert_eq!(died(&state, &mut leases, over), []);
    }
}
