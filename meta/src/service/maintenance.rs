//! Requests about moves, the cluster's settings and the versions of its processes.

use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_host::clock;
use mneme_net::catalogue::CatalogueLink;
use mneme_net::{Endpoint, Role, cluster_versions};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, SealedReplica, TableRef};
use mneme_proto::ids::{NodeId, ShardId, TableGeneration, TableId};
use mneme_proto::maintenance::{Maintenance, MaintenanceStatus, MoveGroup, StopObstacle};
use mneme_proto::moves::{FinishedMove, MoveEnd};
use mneme_proto::publish::EraseStep;
use mneme_proto::refusal::Refusal;
use tokio::time::sleep;

use crate::limits::{MOVES_INTERVAL, PROMOTED_HEARD_WITHIN, WRITE_WAIT};
use crate::planner::{self, Task, TaskState};
use crate::service::access;
use crate::service::answer::{Answer, RequestOrigin, done};
use crate::service::caller::Caller;
use crate::service::leader::LeaderView;
use crate::service::member::Member;
use crate::service::old_cluster::is_current;
use crate::state::State;
use crate::state::command::Command;
use crate::state::maintenance::Announcer;

/// What the nodes have reported about the moves that run.
#[derive(Default)]
struct Progress {
    /// The thousandths of each shard that are copied.
    copied: BTreeMap<ShardId, u16>,
    /// Why a node cannot give a table's rows new regions.
    problems: BTreeMap<(NodeId, TableId), String>,
    bytes_per_s: u64,
}

/// The copies that a request makes a table rely on.
#[derive(Clone, Copy)]
enum Reliance<'a> {
    Version(TableGeneration, &'a Vec<SealedReplica>),
    Load,
    Mutable,
}

impl LeaderView<'_> {
    /// Whether fresh heartbeats are needed. A death matters only if the request relies on some of
    /// the copies, and a new leader may not have heard of damage yet.
    fn needs_fresh_heartbeats(
        &self,
        table: &TableRef,
        reliance: Reliance<'_>,
    ) -> Result<bool, Refusal> {
        let table = self.state.table(table)?;
        let reports = self.leases.copy_reports();
        let mut damaged = reports.damaged.iter();
        let is_in_doubt = self.leases.led_for(self.now) < PROMOTED_HEARD_WITHIN
            || !reports.failing.is_empty()
            || damaged.any(|(_, id, _)| id.table == table.id);
        let nodes = self.state.node_registry();
        Ok(match reliance {
            Reliance::Version(_, replicas) => {
                is_in_doubt || replicas.len() < table.tally.replicas as usize
            }
            Reliance::Load => !table.spare_sick_copies(nodes).is_empty(),
            Reliance::Mutable => is_in_doubt || table.replicas().any(|copy| copy.lacks_mutable),
        })
    }
}

impl Member {
    /// Applies an operator's change, such as a drain, and returns the moves that follow from it.
    pub(super) async fn maintain(&self, origin: &RequestOrigin<'_>, change: Maintenance) -> Answer {
        tracing::info!(by = %origin.peer, ?change, "an operator's change");
        let members = self.group.members().into_iter().map(|(id, _)| id).collect();
        self.write(origin.once(Command::Maintain { change, members }))
            .await?;
        self.mover.notify_one();
        Ok(self.moves_status(origin.peer, false))
    }

    pub(super) async fn set_even_primaries(
        &self,
        origin: &RequestOrigin<'_>,
        evens: bool,
    ) -> Answer {
        self.write(origin.once(Command::EvenPrimaries(evens)))
            .await?;
        Ok(self.moves_status(origin.peer, false))
    }

    pub(super) async fn stop_obstacles(&self, node: &str) -> Answer {
        let reports = self.leader.fresh_copy_reports().await;
        let (state, mut observed) = self.observe();
        observed.copies.silent.extend(&reports.silent);
        let mut obstacles = reports.stop_obstacles(&state, node)?;
        for table in planner::awaiting_copies(&state, &observed, node) {
            if obstacles.iter().all(|obstacle| obstacle.table != table) {
                obstacles.push(StopObstacle {
                    table,
                    unserved_shards: 0,
                    shards_below_min_replicas: 0,
                });
            }
        }
        Ok(CatalogueResponse::StopObstacles(obstacles))
    }

    /// Refuses a request that would give up the last good copy of a shard.
    pub(super) async fn check_copies(&self, request: &CatalogueRequest) -> Result<(), Refusal> {
        use CatalogueRequest as Ask;
        let publish =
            |table, version, replicas| (TableRef::Id(table), Reliance::Version(version, replicas));
        let relied_on = match request {
            Ask::Publish {
                table,
                generation,
                replicas,
            } => vec![publish(*table, *generation, replicas)],
            Ask::PublishAll(all) => {
                Vec::from_iter(all.iter().map(|s| publish(s.table, s.to, &s.replicas)))
            }
            Ask::BeginLoad { table, .. } => vec![(table.clone(), Reliance::Load)],
            Ask::Erase(erase) => match &erase.1 {
                EraseStep::BeginLoad => vec![(erase.0.clone(), Reliance::Load)],
                EraseStep::Replace(own) | EraseStep::ReplacePrevious(own) => {
                    vec![(erase.0.clone(), Reliance::Version(own.to, &own.replicas))]
                }
                _ => return Ok(()),
            },
            Ask::RestoreMutable { table } => vec![(table.clone(), Reliance::Mutable)],
            _ => return Ok(()),
        };
        let mut needs_heartbeats = false;
        for (table, reliance) in &relied_on {
            let is_in_doubt = |view: &LeaderView<'_>| view.needs_fresh_heartbeats(table, *reliance);
            needs_heartbeats |= self.leader.read(is_in_doubt)?;
        }
        let reports = if needs_heartbeats {
            self.leader.fresh_copy_reports().await
        } else {
            self.leader.read(|view| view.leases.copy_reports())
        };
        self.view.read(|state| {
            relied_on.iter().try_for_each(|(table, reliance)| {
                let health = reports.of(state, state.table(table)?);
                match *reliance {
                    Reliance::Version(version, replicas) => health.check_publish(version, replicas),
                    Reliance::Load => health.check_load(),
                    Reliance::Mutable => health.check_restore_mutable(),
                }
            })
        })
    }

    pub(super) fn removed_copies(&self, table: &TableRef) -> Answer {
        let list = |state: &State| state.table(table).map(|t| state.removed_copies(t));
        Ok(CatalogueResponse::RemovedCopies(self.view.read(list)?))
    }

    /// Commits a command after which other promotions or moves may be possible.
    pub(super) async fn write_and_replan(&self, command: Command) -> Answer {
        let outcome = self.write(command).await?;
        self.wake_for_promotions();
        self.mover.notify_one();
        done(outcome)
    }

    pub(super) fn note_outcomes(&self, table: TableId, moves: &[FinishedMove]) {
        let (mut leases, now) = self.leader.leases();
        for FinishedMove { shard, epoch, end } in moves {
            let joiner = self.view.read(|state| {
                let running = state.table(&TableRef::Id(table)).ok()?.move_of(*shard)?;
                (running.epoch == *epoch).then_some(running.plan.joiner)
            });
            let shard = *shard;
            match (end, joiner) {
                (MoveEnd::Failed(_), Some(None)) => leases.moves.note_declined(table, now),
                (_, None | Some(None)) => {}
                (MoveEnd::Failed(why), Some(Some(node))) => {
                    tracing::warn!(%table, %shard, %node, %why, "a copy was not made");
                    (leases.moves).note_failure(ShardId { table, shard }, node, why, now);
                }
                _ => leases.moves.note_success(ShardId { table, shard }),
            }
        }
    }

    pub(super) fn moves_status(&self, peer: &Caller, with_rebalance: bool) -> CatalogueResponse {
        let (state, observed) = self.observe();
        let progress = self.leader.read(|view| view.progress());
        let members = self.group.members();
        let upkeep = state.upkeep();
        let mut status = MaintenanceStatus::default();
        let tasks = planner::plan(&state, &observed, with_rebalance || upkeep.is_rebalancing);
        status.moves = groups(&state, peer, tasks, &progress);
        if peer.role != Role::Client || !status.moves.is_empty() {
            status.copied_bytes_per_s = progress.bytes_per_s;
        }
        status.settings = upkeep.settings;
        status.version = upkeep.version;
        status.is_rebalancing = upkeep.is_rebalancing;
        status.evens_primaries = upkeep.evens_primaries();
        for node in state.nodes() {
            let name = &node.entry.name;
            status
                .draining
                .extend(node.is_draining.then(|| name.clone()));
            status.nodes.push((name.clone(), node.versions.clone()));
        }
        let member = |(id, _): &(u64, String)| (*id, upkeep.member(*id));
        status.members = members.iter().map(member).collect();
        CatalogueResponse::Maintenance(status)
    }

    /// Announces the versions that this member supports, and again after a rebuild. Never returns.
    pub(super) async fn announce_versions(self: Arc<Self>, endpoint: Endpoint) {
        let member = self.id;
        let versions = cluster_versions();
        loop {
            let is_due = |s: &State| is_current(s) && s.upkeep().member(member) != versions;
            if self.view.read(is_due) {
                let versions = versions.clone();
                // A failed attempt is repeated in the next round.
                if self.group.leads() {
                    let who = Announcer::Member(member);
                    let _ = self.write(Command::Announce { who, versions }).await;
                } else if let Some(leader) = self.group.leader().and_then(|(_, at)| at.parse().ok())
                {
                    let catalogue = CatalogueLink::new(endpoint.clone(), vec![leader]);
                    let request = CatalogueRequest::AnnounceMember { member, versions };
                    let _ = catalogue.ask(request, clock::now() + WRITE_WAIT).await;
                }
            }
            sleep(MOVES_INTERVAL).await;
        }
    }
}

/// Checks that the cluster has not outgrown this process. A version that is too low is raised.
pub(super) fn check_version(state: &State) -> Result<(), String> {
    let own = cluster_versions();
    own.check("this member", state.upkeep().version.max(own.min))
}

/// Sums up the tasks of the tables that `peer` may read (I-13).
fn groups(state: &State, peer: &Caller, tasks: Vec<Task>, progress: &Progress) -> Vec<MoveGroup> {
    let name = |node: Option<NodeId>| Some(state.node(node?)?.entry.name.clone());
    let mut groups = BTreeMap::new();
    for task in tasks {
        let plan = task.plan;
        let id = task.shard.table;
        let table = state.table(&TableRef::Id(id)).ok();
        let Some(table) = table.filter(|table| access::may_read(peer, table, state)) else {
            continue;
        };
        let from = plan.leaver.or(plan.successor.and(task.source));
        let (is_running, waits_for) = match task.state {
            TaskState::Running => (true, None),
            TaskState::Ready => (false, None),
            TaskState::Waits(why) => (false, Some(why)),
            TaskState::Local => {
                let problem = from.and_then(|node| progress.problems.get(&(node, id)));
                (problem.is_none(), problem.cloned())
            }
        };
        let key = (plan.cause, id, from, waits_for.clone());
        let group = groups.entry(key).or_insert_with(|| {
            let mut group = MoveGroup::new(table.spec.full_name(), plan.cause);
            group.from = name(from);
            group.waits_for = waits_for;
            group
        });
        let copied = progress.copied.get(&task.shard).filter(|_| is_running);
        let left = 1000_u64.saturating_sub(copied.copied().unwrap_or(0).into());
        group.shards += 1;
        group.running += u32::from(is_running);
        group.bytes_left = group.bytes_left.saturating_add(task.bytes / 1000 * left);
        if let Some(to) = name(plan.joiner.or(plan.successor))
            && let Err(at) = group.to.binary_search(&to)
        {
            group.to.insert(at, to);
        }
    }
    groups.into_values().collect()
}

impl LeaderView<'_> {
    fn progress(&self) -> Progress {
        let Self { leases, now, .. } = *self;
        let mut progress = Progress::default();
        let reports = leases.moves.activity.iter();
        for (node, activity) in reports.filter(|(node, _)| leases.is_alive(**node, now)) {
            progress.copied.extend(activity.copying.iter().copied());
            let problems = activity.problems.iter().cloned();
            let problems = problems.map(|(table, why)| ((*node, table), why));
            progress.problems.extend(problems);
            let rate = activity.copied_bytes_per_s;
            progress.bytes_per_s = progress.bytes_per_s.saturating_add(rate);
        }
        progress
    }
}
