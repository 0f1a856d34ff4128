//! What the leader concludes from the health that nodes report. It does no I/O. A *vacancy* is the
//! time in which a replica set has no primary. To *depose* a primary is to start a vacancy while
//! its node runs.
//!
//! A fault must last a while before it counts, and a node must stay well for a while before it is
//! used again. A fault that all copies share thus moves no primary, although the nodes notice its
//! beginning and its end at different times.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mneme_net::retry::exponential;
use mneme_proto::control::{CopyRemoval, TableRef};
use mneme_proto::health::{NodeHealth, Sickness};
use mneme_proto::ids::{Epoch, Incarnation, NodeId, Revision, ShardId, TableId};
use mneme_proto::map::NodeEntry;
use mneme_proto::schema::Durability;

use crate::limits::{
    FAILURE_BYTES_MAX, NODE_LEASE, NODE_PROBLEMS_MAX, NODES_MAX, RECOVERED_AFTER,
    RELAPSES_FORGOTTEN, SICK_AFTER,
};
use crate::service::leases::Leases;
use crate::state::State;
use crate::state::command::Command;
use crate::state::copy_health::{CopyReports, stops_reads};
use crate::state::record::{ReplicaRecord, ShardRecord};
use crate::state::sickness::Diagnosis;

/// What the leader has heard of the nodes' health in its term.
#[derive(Debug, Default)]
pub(super) struct HealthReports {
    nodes: BTreeMap<NodeId, HealthHistory>,
    /// The nodes that each node is to probe.
    probes: BTreeMap<NodeId, BTreeSet<NodeId>>,
    /// When (revision and time) the leader first saw each vacancy that awaits the end of a lease.
    vacancies: BTreeMap<(ShardId, Epoch), (Revision, Duration)>,
}

/// One node's latest health report, and the times of its faults.
#[derive(Debug, Default)]
struct HealthHistory {
    incarnation: Incarnation,
    health: NodeHealth,
    /// The revision up to which the node has stopped serving the shards that were reassigned.
    assigned: Revision,
    /// When it last reported a fault of its disk.
    disk_fault_at: Option<Duration>,
    /// Since when the node has been unhealthy.
    unhealthy_since: Option<Duration>,
    /// Since when the node has been healthy.
    healthy_since: Duration,
    /// How often it has fallen sick lately.
    relapses: u32,
}

impl HealthHistory {
    /// The sickness to store, given the current `fault` and the stored one (`recorded`).
    fn next_sickness(
        &mut self,
        fault: Option<Sickness>,
        recorded: Option<Sickness>,
        now: Duration,
    ) -> Option<Sickness> {
        let Some(sickness) = fault else {
            self.unhealthy_since = None;
            let healthy_for = now.saturating_sub(self.healthy_since);
            self.relapses *= u32::from(healthy_for < RELAPSES_FORGOTTEN);
            let recovered_after = exponential(RECOVERED_AFTER, self.relapses.saturating_sub(1));
            return recorded.filter(|_| healthy_for < recovered_after);
        };
        self.healthy_since = now;
        let has_lasted = now >= *self.unhealthy_since.get_or_insert(now) + SICK_AFTER;
        // `CutOff` counts at once, because other nodes have already confirmed it.
        if !has_lasted && sickness != Sickness::CutOff {
            return recorded;
        }
        self.relapses += u32::from(recorded.is_none());
        Some(sickness)
    }
}

/// All replica sets of mutable shards that have several copies and a primary.
fn led_sets(state: &State) -> impl Iterator<Item = (ShardId, &ShardRecord, NodeId)> {
    let tables = state.tables();
    let tables = tables.filter(|table| table.is_replicated() && table.takes_pushes());
    let sets = tables.flat_map(|table| table.replica_sets());
    sets.filter_map(|(id, set)| Some((id, set, set.primary()?.node)))
}

/// Returns the commands that mark nodes as sick or well, and that depose sick primaries. Call it
/// before [`promotions`](super::promotions), which relies on the vacancies that it notes.
pub fn diagnose(state: &State, leases: &mut Leases, now: Duration) -> Vec<Command> {
    leases.note_vacancies(state, now);
    let mut deposed = leases.cut_off_primaries(state, now);
    let cut_off: BTreeSet<_> = deposed.iter().map(|(_, _, node)| *node).collect();
    let mut found = Vec::new();
    let mut failing = BTreeSet::new();
    for record in state.nodes().filter(|node| !node.entry.dead) {
        let node = record.entry.node;
        let recorded = record.sickness;
        let watched = leases.health.nodes.get_mut(&node);
        let Some(watched) = watched.filter(|w| w.incarnation == record.entry.incarnation) else {
            continue;
        };
        let stays_cut_off =
            recorded == Some(Sickness::CutOff) && !watched.health.unreached.is_empty();
        let is_cut_off = stays_cut_off || cut_off.contains(&node);
        let disk = watched.health.disk;
        let fault = disk.or(is_cut_off.then_some(Sickness::CutOff));
        let sickness = watched.next_sickness(fault, recorded, now);
        if sickness != recorded {
            found.push(Diagnosis::Node(node, record.entry.incarnation, sickness));
        }
        failing.extend((disk.is_some() && sickness == disk).then_some(node));
    }
    if !failing.is_empty() {
        let can_leave = |set| leases.successors(state, set, now).next().is_some();
        let sets =
            led_sets(state).filter(|(_, set, node)| failing.contains(node) && can_leave(set));
        deposed.extend(sets.map(|(id, set, node)| (id, set.epoch, node)));
    }
    if !deposed.is_empty() {
        let shards = deposed.into_iter().map(|(id, epoch, _)| (id, epoch));
        found.push(Diagnosis::Depose(shards.collect()));
    }
    found.into_iter().map(Command::Diagnose).collect()
}

impl Leases {
    /// Records the health in a node's heartbeat, and the revision up to which the node has applied
    /// its assignments.
    pub fn record_health(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        assigned: Revision,
        mut health: NodeHealth,
        now: Duration,
    ) {
        health.unreached.truncate(NODES_MAX);
        health.reached.truncate(NODES_MAX);
        health.problems.truncate(NODE_PROBLEMS_MAX);
        for (cause, what) in &mut health.problems {
            *cause = cause.chars().take(FAILURE_BYTES_MAX).collect();
            *what = what.chars().take(FAILURE_BYTES_MAX).collect();
        }
        let nodes = &mut self.health.nodes;
        let watched = nodes.entry(node).or_insert_with(|| HealthHistory {
            healthy_since: now,
            ..HealthHistory::default()
        });
        watched.disk_fault_at = health.disk.map(|_| now).or(watched.disk_fault_at);
        watched.incarnation = incarnation;
        watched.health = health;
        watched.assigned = assigned;
    }

    /// What the nodes have last said of their disks and files.
    pub(super) fn copy_reports(&self) -> CopyReports {
        let mut reports = CopyReports::default();
        for (&node, HealthHistory { health, .. }) in &self.health.nodes {
            let own = |&(shard, version): &_| (node, shard, version);
            let versions = &health.versions;
            if stops_reads(health.disk) {
                reports.failing.insert(node);
            }
            reports.damaged.extend(versions.damaged.iter().map(own));
            reports.checked.extend(versions.checked.iter().map(own));
        }
        reports
    }

    /// What a node has last said of its health.
    pub(super) fn health_of(&self, node: NodeId) -> Option<&NodeHealth> {
        self.health.nodes.get(&node).map(|watched| &watched.health)
    }

    /// A node's current or just-ended sickness, and how long it has lasted.
    pub(super) fn sickness(
        &self,
        state: &State,
        node: NodeId,
        now: Duration,
    ) -> Option<(Sickness, Duration)> {
        let watched = self.health.nodes.get(&node);
        let sickness = watched
            .and_then(|w| w.health.disk)
            .or(state.node_registry().sickness(node))?;
        let since = watched.and_then(|watched| watched.unhealthy_since);
        Some((sickness, now.saturating_sub(since.unwrap_or(now))))
    }

    /// Returns the nodes that `node` should probe: the peers that it failed to reach, and those
    /// that show whether a primary of its shards is cut off.
    #[must_use]
    pub fn probes(&self, state: &State, node: NodeId) -> Vec<NodeEntry> {
        let unreached = self.health_of(node).into_iter().flat_map(|h| &h.unreached);
        let asked = self.health.probes.get(&node).into_iter().flatten();
        let nodes = BTreeSet::from_iter(unreached.chain(asked)).into_iter();
        let nodes = nodes.filter(|other| !state.is_dead(**other));
        nodes
            .filter_map(|other| Some(state.node(*other)?.entry.clone()))
            .collect()
    }

    /// Whether `primary` may have `copy` removed from its replica set. If the primary's disk is
    /// sick, a live copy must stay so that it can take over. Removal is then allowed only if the
    /// primary can probably keep working and the copy could not take over.
    #[must_use]
    pub fn may_remove(
        &self,
        state: &State,
        primary: NodeId,
        table: TableId,
        copy: &CopyRemoval,
        now: Duration,
    ) -> bool {
        let is_sick = match self.health.nodes.get(&primary) {
            Some(watched) => (watched.disk_fault_at).is_some_and(|at| now < at + SICK_AFTER),
            // This leader has no health report from the primary yet.
            None => state.node_registry().has_sick_disk(primary),
        };
        let table = state.table(&TableRef::Id(table)).ok();
        let set = table.and_then(|table| table.replica_set(copy.shard));
        let mut members = set.into_iter().flat_map(ShardRecord::members);
        let member = members.find(|member| member.node == copy.node && state.is_live(member));
        let Some(member) = member.filter(|_| is_sick) else {
            return true;
        };
        let disk = |node| self.health_of(node).and_then(|health| health.disk);
        // A disk is reported as full before the log runs out of space, so pushes may still work.
        let may_go_on = disk(primary) == Some(Sickness::DiskFull)
            || table.is_some_and(|table| table.spec.durability == Durability::Memory);
        let is_worse = disk(copy.node).is_some_and(|other| Some(other) != disk(primary));
        may_go_on && (is_worse || !state.is_promotable(member))
    }

    /// Whether a deposed primary has stopped serving although its process runs: either it has
    /// confirmed so, or the last lease that it got before the vacancy has expired (I-3).
    pub(super) fn has_released(
        &self,
        shard: ShardId,
        epoch: Epoch,
        node: NodeId,
        incarnation: Incarnation,
        now: Duration,
    ) -> bool {
        let Some((revision, seen)) = self.health.vacancies.get(&(shard, epoch)) else {
            return false;
        };
        // A later incarnation's confirmation says nothing about this incarnation's readers.
        let watched = self.health.nodes.get(&node);
        let has_confirmed =
            watched.is_some_and(|w| w.incarnation == incarnation && w.assigned >= *revision);
        has_confirmed || now >= *seen + NODE_LEASE
    }

    /// Records the vacancies that await the end of a lease, and forgets those that are over.
    pub(super) fn note_vacancies(&mut self, state: &State, now: Duration) {
        let before = std::mem::take(&mut self.health.vacancies);
        for table in state.tables().filter(|table| table.tally.vacant > 0) {
            for (shard, set) in table.replica_sets() {
                if set.vacancy.is_some_and(|v| v.leased_to.is_some()) {
                    let key = (shard, set.epoch);
                    let seen = before.get(&key).copied().unwrap_or((state.revision(), now));
                    self.health.vacancies.insert(key, seen);
                }
            }
        }
    }

    /// The backups that could take over at once, and whose disks are well.
    fn successors<'a>(
        &'a self,
        state: &'a State,
        set: &'a ShardRecord,
        now: Duration,
    ) -> impl Iterator<Item = &'a ReplicaRecord> {
        set.members().skip(1).filter(move |copy| {
            state.is_promotable(copy)
                && self.is_responsive(copy.node, copy.incarnation, now)
                && !state.node_registry().has_sick_disk(copy.node)
                && self.health_of(copy.node).is_none_or(|h| h.disk.is_none())
        })
    }

    /// Whether `node` is fit for a new copy, and does not seem to be cut off.
    fn may_join(&self, state: &State, node: NodeId) -> bool {
        let is_well = |h: &NodeHealth| h.disk.is_none() && h.unreached.is_empty();
        (state.node(node)).is_some_and(|node| !node.is_draining && node.sickness.is_none())
            && self.health_of(node).is_none_or(is_well)
    }

    /// Returns the shards whose primary is cut off: it reaches no backup, yet two backups reach
    /// each other. In a set that needs a repair, a node that the primary does not reach may stand
    /// in for the second backup, if the repair could go there. Also updates the probes by which
    /// backups test these links.
    fn cut_off_primaries(&mut self, state: &State, now: Duration) -> Vec<(ShardId, Epoch, NodeId)> {
        let mut found = Vec::new();
        let mut probes = BTreeMap::<_, BTreeSet<_>>::new();
        let mut reports = self.health.nodes.iter();
        let is_any = reports.any(|(n, w)| !w.health.unreached.is_empty() && !state.is_dead(*n));
        for (id, set, primary) in led_sets(state).take_while(|_| is_any) {
            let unreached = self.health_of(primary).map_or(&[][..], |h| &h.unreached);
            let live = || set.members().skip(1).filter(|copy| state.is_live(copy));
            if !live().all(|copy| unreached.contains(&copy.node)) {
                continue;
            }
            let table = state.table(&TableRef::Id(id.table));
            // If a sick backup counted, the two halves of a network would depose each other.
            let needs_repair = live().count() == 1
                && live().all(|copy| state.node_registry().sickness(copy.node).is_none())
                && table.is_ok_and(|table| table.options.copies() > 2);
            let backups = Vec::from_iter(self.successors(state, set, now).map(|copy| copy.node));
            let mut are_linked = false;
            for (at, node) in backups.iter().enumerate() {
                let others = if needs_repair {
                    unreached
                } else {
                    &backups[at + 1..]
                };
                let counts =
                    |other| other != *node && (!needs_repair || self.may_join(state, other));
                let mut others = others.iter().filter(|other| counts(**other));
                let health = self.health_of(*node);
                probes.entry(*node).or_default().extend(others.clone());
                are_linked |= health.is_some_and(|h| others.any(|o| h.reached.contains(o)));
            }
            found.extend(are_linked.then_some((id, set.epoch, primary)));
        }
        self.health.probes = probes;
        found
    }
}
