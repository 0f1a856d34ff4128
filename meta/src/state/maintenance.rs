//! What operators have asked of the whole cluster, and the versions that its processes speak.

use std::collections::BTreeMap;

use mneme_proto::grantee::Grantee;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::maintenance::{ClusterSettings, Maintenance, StopObstacle, Versions};
use mneme_proto::readable::bytes;
use mneme_proto::refusal::Refusal;
use mneme_proto::version::{CLUSTER_VERSION_FIRST, CLUSTER_VERSION_FOURTH, CLUSTER_VERSION_SECOND};
use serde::{Deserialize, Serialize};

use super::copy_health::CopyReports;
use crate::limits::TEXT_BYTES_MAX;
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::node_registry::NodeRegistry;

/// The cluster's settings and version, and the maintenance that operators have asked for.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Upkeep {
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// Whether the controller evens out memory and primaries.
    pub is_rebalancing: bool,
    /// The cluster version. It never falls.
    pub version: u32,
    /// What the members of the catalogue have announced, by id.
    members: BTreeMap<u64, Versions>,
    /// Whether the primaries stay where they are after a node has returned.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<7, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<7, _>"
    )]
    pub(super) keeps_primaries: bool,
}

impl Default for Upkeep {
    fn default() -> Self {
        Self {
            settings: ClusterSettings::default(),
            is_rebalancing: false,
            version: CLUSTER_VERSION_FIRST,
            members: BTreeMap::new(),
            keeps_primaries: false,
        }
    }
}

/// A process that announces its versions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Announcer {
    /// A node's process.
    Node(NodeId, Incarnation),
    /// A member of the catalogue.
    Member(u64),
}

impl Upkeep {
    /// The versions that a member speaks.
    #[must_use]
    pub fn member(&self, id: u64) -> Versions {
        self.members.get(&id).cloned().unwrap_or_default()
    }

    /// Whether the primaries are evened out after a node has returned. An older node would not put
    /// its scans and snapshots first.
    pub(crate) const fn evens_primaries(&self) -> bool {
        !self.keeps_primaries && self.version >= CLUSTER_VERSION_FOURTH
    }

    /// Whether the cluster has version 2 or a later one.
    pub(crate) const fn has_second_version(&self) -> bool {
        self.version >= CLUSTER_VERSION_SECOND
    }

    /// Refuses `what` in a cluster of version 1.
    ///
    /// # Errors
    /// [`Refusal::Schema`] with the remedy.
    pub(crate) fn check_second_version(&self, what: &str) -> Result<(), Refusal> {
        self.check_version(what, CLUSTER_VERSION_SECOND)
    }

    /// Refuses `what` until the cluster has `version`.
    pub(crate) fn check_version(&self, what: &str, version: u32) -> Result<(), Refusal> {
        if self.version < version {
            return Err(Refusal::needs_cluster_version(what, version));
        }
        Ok(())
    }

    /// Refuses a `TENANT/NAME` grantee before cluster version 2: older servers cannot interpret it.
    ///
    /// # Errors
    /// [`Refusal::Schema`] with the remedy.
    pub(crate) fn check_form(&self, grantee: Grantee<'_>) -> Result<(), Refusal> {
        match grantee {
            Grantee::InTenant { .. } => {
                self.check_second_version(&format!("the name within a tenant '{grantee}'"))
            }
            Grantee::Name(_) | Grantee::Tenant(_) => Ok(()),
        }
    }

    /// Whether starting a move removes a stand-in (a load's substitute for a dead node's copy) that
    /// a failed load left behind. Before cluster version 2 the stand-in blocks the move instead, as
    /// in release 0.3.0, because all catalogue members must decide alike.
    pub(crate) const fn moves_drop_stand_ins(&self) -> bool {
        self.has_second_version()
    }

    /// Whether a full replica set forgets its removed copies even if no listed copy is live.
    /// Release 0.3.0 does that, and all catalogue members must decide alike.
    pub(super) const fn forgets_removed_early(&self) -> bool {
        !self.has_second_version()
    }

    /// Returns the highest cluster version that all members and nodes support, even dead nodes.
    ///
    /// # Errors
    /// Some processes speak a higher version, and the others keep the cluster where it is.
    fn common_version(&self, members: &[u64], nodes: &NodeRegistry) -> Result<u32, Refusal> {
        let nodes = nodes.all();
        let nodes = nodes.map(|n| (n.versions.max, format!("node '{}'", n.entry.name)));
        let member = |id: &u64| (self.member(*id).max, format!("member {id}"));
        let all: Vec<_> = nodes.chain(members.iter().map(member)).collect();
        let current = self.version;
        match (all.iter().min(), all.iter().max()) {
            (Some((lowest, who)), Some((highest, _)))
                if *lowest <= current && *highest > current =>
            {
                Err(Refusal::conflict(
                    format!("the upgrade to version {highest}"),
                    format!(
                        "{who} supports only versions up to {lowest}: upgrade it, or remove it"
                    ),
                ))
            }
            (lowest, _) => Ok(lowest.map_or(current, |(lowest, _)| current.max(*lowest))),
        }
    }
}

impl State {
    /// The cluster's settings and version, and the maintenance that operators have asked for.
    #[must_use]
    pub const fn upkeep(&self) -> &Upkeep {
        &self.upkeep
    }

    /// Carries out an operator's change. `members` are the catalogue members' ids. Moves that are
    /// no longer wanted are cancelled by the controller.
    pub(super) fn maintain(
        &mut self,
        change: Maintenance,
        members: &[u64],
    ) -> Result<Outcome, Refusal> {
        let mut upkeep = self.upkeep.clone();
        match change {
            Maintenance::Drain { node, drains } => return self.drain(&node, drains),
            Maintenance::Rebalance { runs } => upkeep.is_rebalancing = runs,
            Maintenance::Set {
                repair_after_ms,
                copy_bytes_per_s,
            } => {
                let settings = &mut upkeep.settings;
                let least = ClusterSettings::COPY_BYTES_PER_S_MIN;
                if copy_bytes_per_s.is_some_and(|rate| rate < least) {
                    let why = format!("give at least {} a second", bytes(least));
                    return Err(Refusal::schema("copy-bandwidth", why));
                }
                settings.repair_after_ms = repair_after_ms.unwrap_or(settings.repair_after_ms);
                settings.copy_bytes_per_s = copy_bytes_per_s.unwrap_or(settings.copy_bytes_per_s);
            }
            Maintenance::Finalize => {
                upkeep.version = upkeep.common_version(members, &self.nodes)?;
            }
        }
        if upkeep != self.upkeep {
            self.advance();
            self.upkeep = upkeep;
        }
        Ok(self.done())
    }

    pub(super) fn set_even_primaries(&mut self, evens: bool) -> Outcome {
        if self.upkeep.keeps_primaries == evens {
            self.advance();
            self.upkeep.keeps_primaries = !evens;
        }
        self.done()
    }

    fn drain(&mut self, name: &str, drains: bool) -> Result<Outcome, Refusal> {
        let record = self.nodes.existing(name)?;
        if record.is_draining != drains {
            let node = record.entry.node;
            self.advance();
            self.nodes[node].is_draining = drains;
        }
        Ok(self.done())
    }

    /// Records the cluster versions that a process supports, without raising the revision, since no
    /// table map shows them.
    ///
    /// # Errors
    /// [`Refusal::Conflict`] if it does not speak the cluster version.
    pub(super) fn announce(
        &mut self,
        who: Announcer,
        mut versions: Versions,
    ) -> Result<Outcome, Refusal> {
        versions.release = versions.release.chars().take(TEXT_BYTES_MAX).collect();
        let checked = versions.check("this process", self.upkeep.version);
        checked.map_err(|why| Refusal::conflict("the cluster version", why))?;
        match who {
            Announcer::Node(node, incarnation) => {
                self.check_incarnation(node, incarnation)?;
                self.nodes[node].versions = versions;
            }
            Announcer::Member(id) => drop(self.upkeep.members.insert(id, versions)),
        }
        Ok(self.done())
    }

    /// Returns the tables (as `TENANT/TABLE`) in which a shard would become unavailable if the node
    /// stopped. Copies on `silent` nodes and mutable copies on sick disks do not count as
    /// substitutes.
    ///
    /// # Errors
    /// [`Refusal::Schema`] if there is no such node.
    pub fn stop_obstacles(
        &self,
        name: &str,
        silent: &[NodeId],
    ) -> Result<Vec<StopObstacle>, Refusal> {
        let reports = CopyReports {
            silent: silent.iter().copied().collect(),
            ..CopyReports::default()
        };
        reports.stop_obstacles(self, name)
    }
}
