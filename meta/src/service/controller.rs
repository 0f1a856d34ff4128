//! The controller: what the leader decides by itself (DESIGN 9). Its decisions are commands in the
//! log, each conditional on what it saw; it keeps no other state.
//!
//! [`died`] is sans-io: the state, the leases and the time come in, what to declare goes out.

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

/// The nodes to declare dead now, in the lives that are over. They get no lease until that is
/// settled.
fn died(state: &State, leases: &mut Leases, now: Duration) -> Vec<(NodeId, Incarnation)> {
    let nodes = state.nodes().map(|node| &node.entry);
    nodes
        .filter(|node| !node.dead && leases.condemn(node.node, node.incarnation, now))
        .map(|node| (node.node, node.incarnation))
        .collect()
}

/// Decides again and again while the member is there and leads.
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
        // Leases are of the term in which this member leads for sure.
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
        // Whoever asked for these tables may have stopped waiting.
        let unmade: Vec<_> = self.view.read(|state| {
            let unmade = state
                .tables()
                .filter(|table| table.state() == TableState::Creating);
            unmade.map(|table| table.id).collect()
        });
        for table in unmade {
            if let Err(declined) = self.move_stranded(table).await {
                tracing::debug!(%table, ?declined, "shards stay on a dead node");
            }
        }
    }

    /// Declares a node dead. Until it is known what came of that, however long it takes, the node
    /// gets no lease: one given meanwhile would go on beside its successor's (I-3).
    async fn declare_dead(self: Arc<Self>, node: NodeId, incarnation: Incarnation, term: u64) {
        match self.commit(Command::NodeDied { node, incarnation }).await {
            Ok(_) => tracing::warn!(%node, %incarnation, "a node is dead: its lease is over"),
            // It registered again meanwhile, or another member leads and decides.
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

    /// B069: a new leader waits a full lease, and says it of a node once.
    #[test]
    fn a_node_is_dead_when_its_lease_is_over() {
        let (mut state, mut leases) = (State::default(), Leases::new(START));
        register(&mut state);
        let almost = START + NODE_LEASE - Duration::from_millis(1);
        assert_eq!(died(&state, &mut leases, almost), []);
        let over = START + NODE_LEASE;
        let life = (NODE, Incarnation(1));
        assert_eq!(died(&state, &mut leases, over), [life]);
        // No lease is given while that is on its way, and it is not said again.
        assert!(leases.is_condemned(NODE));
        assert_eq!(died(&state, &mut leases, over), []);
        let (node, incarnation) = life;
        state.apply(Command::NodeDied { node, incarnation });
        leases.acquit(leases.term(), NODE);
        assert_eq!(died(&state, &mut leases, over), []);
    }

    /// A newer life is heard of before the state that was read shows it.
    #[test]
    fn a_newer_life_is_not_taken_for_the_old_one() {
        let (mut state, mut leases) = (State::default(), Leases::new(START));
        register(&mut state);
        leases.hear(NODE, Incarnation(2), START, vec![]);
        let over = START + 2 * NODE_LEASE;
        assert_eq!(died(&state, &mut leases, over), []);
    }
}
