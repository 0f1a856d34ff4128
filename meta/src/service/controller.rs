//! The controller: the decisions that the leader takes without a request. Each decision is a
//! command in the log, conditional on the state that the leader saw. The controller keeps no other
//! state.
//!
//! [`died`] and [`promotions`] do no I/O: they take the state, the leases and the time, and return
//! the nodes to declare dead and the copies to promote.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mneme_net::background::boxed;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::map::TableState;
use mneme_proto::schema::Durability;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use crate::limits::{
    CONTROL_INTERVAL, CONTROL_INTERVAL_MIN, NODE_LEASE, PROMOTION_INTERVAL, PROMOTIONS_MAX,
};
use crate::service::leader::LeaderView;
use crate::service::leases::Leases;
use crate::service::member::Member;
use crate::service::sickness::diagnose;
use crate::state::State;
use crate::state::command::Command;
use crate::state::fail_over::Promotion;
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};
use crate::state::sickness::Diagnosis;

/// Returns the nodes whose leases have expired, each with its incarnation. They get no new lease
/// until the outcome of declaring them dead is known.
pub fn died(state: &State, leases: &mut Leases, now: Duration) -> Vec<(NodeId, Incarnation)> {
    let nodes = state.nodes().map(|node| &node.entry);
    nodes
        .filter(|node| !node.dead && leases.condemn(node.node, node.incarnation, now))
        .map(|node| (node.node, node.incarnation))
        .collect()
}

/// The mutable tables that have a shard without a primary.
fn vacant(state: &State) -> impl Iterator<Item = &TableRecord> {
    state
        .tables()
        .filter(|table| table.tally.vacant > 0 && table.takes_pushes())
}

/// Chooses a primary for each shard that has none and whose last primary's lease is over (I-3). Any
/// copy in the replica set holds all acknowledged pushes (I-1), but only recovered copies on
/// responsive nodes are candidates. The choice prefers, in this order, a node with a writable disk
/// (if the table needs its log), one that is not sick, one that is not draining, and the one with
/// the fewest of the table's primaries.
#[must_use]
pub fn promotions(state: &State, leases: &Leases, now: Duration) -> Vec<Promotion> {
    let nodes = state.node_registry();
    let mut chosen = Vec::new();
    for table in vacant(state) {
        let mut led = BTreeMap::<NodeId, u32>::new();
        for primary in table.shards.iter().filter_map(ShardRecord::primary) {
            *led.entry(primary.node).or_default() += 1;
        }
        let needs_log = table.spec.durability == Durability::Disk;
        let is_fit = |copy: &&ReplicaRecord| {
            state.is_promotable(copy) && leases.is_responsive(copy.node, copy.incarnation, now)
        };
        // A copy on a full disk can serve only pulls, so it is the last choice. A copy whose log
        // has failed is marked gone, and is no candidate.
        let has_fault = |copy: &ReplicaRecord| needs_log && leases.fault(copy.node).is_some();
        for (id, shard) in table.replica_sets() {
            let has_ended = |(node, incarnation)| {
                leases.has_ended(node, incarnation, now)
                    || leases.has_released(id, shard.epoch, node, incarnation, now)
            };
            let is_open = shard
                .vacancy
                .is_some_and(|v| v.leased_to.is_none_or(has_ended));
            if !is_open || state.history().is_disputed(shard, nodes) {
                continue;
            }
            let fit = shard.members().filter(is_fit);
            let rank = |copy: &&ReplicaRecord| {
                let is_draining = state.node(copy.node).is_some_and(|node| node.is_draining);
                let is_sick = nodes.sickness(copy.node).is_some();
                let was_deposed = is_sick && copy.node == shard.replicas[0].node;
                let health = (nodes.has_sick_disk(copy.node), was_deposed, is_sick);
                let primaries = led.get(&copy.node).copied();
                (has_fault(copy), health, is_draining, primaries)
            };
            if let Some(copy) = fit.min_by_key(rank) {
                *led.entry(copy.node).or_default() += 1;
                chosen.push(Promotion {
                    shard: id,
                    epoch: shard.epoch,
                    node: copy.node,
                    incarnation: copy.incarnation,
                });
            }
        }
    }
    chosen.truncate(PROMOTIONS_MAX);
    chosen
}

/// The time until the next lease of a live node ends. Zero if one has ended.
fn next_expiry(state: &State, leases: &Leases, now: Duration) -> Duration {
    let nodes = state.nodes().map(|node| &node.entry);
    let leased = nodes.filter(|node| !node.dead && !leases.is_condemned(node.node));
    let left = leased.map(|node| NODE_LEASE.saturating_sub(leases.silent(node.node, now)));
    left.min().unwrap_or(NODE_LEASE)
}

/// Spawns the control loop. It acts while the member leads and ends when the member is dropped.
/// It runs when a lease ends or a copy can be promoted, and otherwise every [`CONTROL_INTERVAL`].
pub(super) fn control(member: Weak<Member>, woken: Arc<Notify>) {
    tokio::spawn(boxed(async move {
        let mut pause = CONTROL_INTERVAL;
        let mut ran = Instant::now();
        loop {
            let _ = timeout(pause, woken.notified()).await;
            let Some(member) = member.upgrade() else {
                return;
            };
            pause = CONTROL_INTERVAL;
            if !member.group.leads() {
                continue;
            }
            if ran.elapsed() >= CONTROL_INTERVAL || member.leader.read(|view| view.has_work()) {
                ran = Instant::now();
                member.control_once().await;
            }
            pause = member.leader.read(|view| view.control_pause());
        }
    }));
}

impl Member {
    /// Wakes the controller to check at once whether a copy can be promoted.
    pub(super) fn wake_for_promotions(&self) {
        self.controller.notify_one();
    }

    async fn control_once(self: &Arc<Self>) {
        // Leases are valid only in a term in which a quorum has confirmed this leader.
        if self.linearizable().await.is_err() {
            return;
        }
        let (over, diagnoses, chosen, term) = {
            let (mut leases, now) = self.leader.leases();
            let over = self.view.read(|state| died(state, &mut leases, now));
            let diagnoses = self.view.read(|state| diagnose(state, &mut leases, now));
            let chosen = self.view.read(|state| promotions(state, &leases, now));
            (over, diagnoses, chosen, leases.term())
        };
        for (node, incarnation) in over {
            tokio::spawn(boxed(self.clone().declare_dead(node, incarnation, term)));
        }
        if !chosen.is_empty() {
            let shards = chosen.len();
            match self.write(Command::Promote(chosen)).await {
                Ok(_) => tracing::info!(shards, "copies were promoted to primaries"),
                Err(declined) => tracing::debug!(?declined, "no copy was promoted"),
            }
        }
        for command in diagnoses {
            self.record_diagnosis(command).await;
        }
        // Finish placing tables that are being created: their creators may have stopped waiting.
        let is_unmade = |table: &&TableRecord| table.state() == TableState::Creating;
        let unmade = |state: &State| Vec::from_iter(state.tables().filter(is_unmade).map(|t| t.id));
        for table in self.view.read(unmade) {
            if let Err(declined) = self.move_off_dead_nodes(table).await {
                tracing::debug!(%table, ?declined, "shards stay on a dead node");
            }
        }
    }

    /// Writes one of the commands of [`diagnose`]. The next round repeats one that fails.
    async fn record_diagnosis(&self, command: Command) {
        let written = self.write(command.clone()).await;
        match (written, command) {
            (Ok(_), Command::Diagnose(Diagnosis::Node(node, _, None))) => {
                tracing::info!(%node, "a node has recovered");
            }
            (Ok(_), Command::Diagnose(Diagnosis::Node(node, _, Some(sickness)))) => {
                tracing::warn!(%node, cause = sickness.word(), "a node is sick");
            }
            (Ok(_), _) => {
                tracing::warn!("primaries on sick nodes are handed over to other copies");
                mneme_host::reached("a primary was deposed");
                self.leader
                    .update(|state, leases, now| leases.note_vacancies(state, now));
            }
            (Err(declined), _) => tracing::debug!(?declined, "a diagnosis was not recorded"),
        }
    }

    /// Declares a node dead. The node gets no lease until the outcome is known, however long that
    /// takes: a lease granted meanwhile could overlap with its successor's (I-3).
    async fn declare_dead(self: Arc<Self>, node: NodeId, incarnation: Incarnation, term: u64) {
        match self.commit(Command::NodeDied { node, incarnation }).await {
            Ok(_) => tracing::warn!(%node, %incarnation, "a node is dead: its lease is over"),
            // The node has registered again, another member leads, or no quorum answers.
            Err(declined) => tracing::debug!(%node, ?declined, "a node could not be declared dead"),
        }
        self.leader.leases().0.acquit(term, node);
        self.wake_for_promotions();
    }
}

impl LeaderView<'_> {
    /// Whether a lease has ended or a copy can be promoted. It takes no quorum round, so the
    /// answer is only a hint.
    fn has_work(&self) -> bool {
        let Self { state, leases, now } = *self;
        next_expiry(state, leases, now).is_zero() || !promotions(state, leases, now).is_empty()
    }

    fn control_pause(&self) -> Duration {
        let Self { state, leases, now } = *self;
        let longest = match vacant(state).next() {
            Some(_) => PROMOTION_INTERVAL,
            None => CONTROL_INTERVAL,
        };
        next_expiry(state, leases, now).clamp(CONTROL_INTERVAL_MIN, longest)
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::control::DiskReport;

    use super::*;
    use crate::fixture::{Cluster, place_command, registration, spec, table_of};

    const START: Duration = Duration::from_secs(100);
    const NODE: NodeId = NodeId(1);

    fn register(state: &mut State) {
        state.apply(Command::Register(registration("n1", vec![])));
    }

    /// A new leader waits a full lease, and declares a node dead only once.
    #[test]
    fn a_node_is_dead_when_its_lease_is_over() {
        let mut state = State::default();
        let mut leases = Leases::new(START);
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

    /// I-3: a restart of the primary does not end its lease, and a silent backup is not promoted.
    #[test]
    fn a_promotion_waits_for_the_lease_and_for_a_node_that_is_heard() {
        let mut cluster = Cluster::new();
        let mut leases = Leases::new(START);
        let mut nodes = cluster.register_all(["n1", "n2", "n3"]);
        let create = place_command(1, spec("t"), &[&[1_u64, 2, 3][..]; 4], false);
        let table = table_of(&cluster.state.apply(create));
        for backup in &mut nodes[1..] {
            cluster.serve(table, backup);
        }
        let heard = START + 2 * NODE_LEASE;
        leases.record_heartbeat(NODE, Incarnation(1), heard, vec![]);
        cluster.register("n1", vec![]);
        leases.record_heartbeat(NODE, Incarnation(4), heard, vec![]);
        let over = heard + NODE_LEASE;
        let chosen = |leases: &Leases, now| -> Vec<u64> {
            let promotions = promotions(&cluster.state, leases, now);
            promotions
                .iter()
                .map(|promotion| promotion.node.0)
                .collect()
        };
        assert!(chosen(&leases, over).is_empty());
        let almost = over - Duration::from_millis(1);
        leases.record_heartbeat(NodeId(2), Incarnation(2), almost, vec![]);
        assert!(chosen(&leases, almost).is_empty());
        assert_eq!(chosen(&leases, over), [2; 4]);
        leases.record_heartbeat(NodeId(3), Incarnation(3), almost, vec![]);
        assert_eq!(chosen(&leases, over), [2, 3, 2, 3]);
        let full = DiskReport {
            fault: Some("full".into()),
            unwritable: true,
            ..DiskReport::default()
        };
        leases.record_disk(NodeId(2), full.clone());
        assert_eq!(chosen(&leases, over), [3; 4]);
        leases.record_disk(NodeId(3), full);
        assert_eq!(chosen(&leases, over), [2, 3, 2, 3]);
    }

    /// The leader hears from a newer incarnation before the state shows it.
    #[test]
    fn a_new_incarnation_is_not_mistaken_for_the_old_one() {
        let mut state = State::default();
        let mut leases = Leases::new(START);
        register(&mut state);
        leases.record_heartbeat(NODE, Incarnation(2), START, vec![]);
        let over = START + 2 * NODE_LEASE;
        assert_eq!(died(&state, &mut leases, over), []);
    }
}
