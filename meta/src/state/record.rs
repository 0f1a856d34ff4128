//! The catalogue's records: nodes, tables, shards, replicas and their contents.
//!
//! The methods for one subject are in its module, beside its commands: `nodes`, `tables`,
//! `replica_set`, `fail_over`, `moves`, `report` and `publish`.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::PoolReport;
use mneme_proto::grant::{Grant, Level};
use mneme_proto::health::Sickness;
use mneme_proto::ids::{
    CopyId, Epoch, Generation, Incarnation, NodeId, ShardId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::maintenance::Versions;
use mneme_proto::map::{Descriptor, NodeEntry, TableState};
use mneme_proto::recovery::LogPosition;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::table_options::TableOptions;
use serde::{Deserialize, Serialize, Serializer};

use crate::state::compact::FewMap;
use crate::state::moves::SetChanges;
use crate::state::stored_spec;

/// The generation number that denotes a table's mutable contents.
pub(super) const MUTABLE: TableGeneration = TableGeneration(0);

/// A storage node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Id, incarnation, name (which is also its principal), address, domain.
    pub entry: NodeEntry,
    /// The node's memory pools at its registration.
    pub pools: Vec<PoolReport>,
    /// The lowest region generation that can belong to this incarnation. Lower ones were given to
    /// other nodes or earlier incarnations (I-6).
    pub generations_from: Generation,
    /// The number of replicas on the node, over all tables.
    pub shards: u32,
    /// An operator removed it. Its record stays for as long as maps name it.
    #[serde(deserialize_with = "mneme_proto::since::version::<3, _, _>")]
    pub removed: bool,
    /// Its copies are moved to other nodes, and it gets no new ones.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub is_draining: bool,
    /// The node's process has announced its shutdown, and never counts as alive again.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub has_stopped: bool,
    /// The versions that its process speaks.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub versions: Versions,
    /// The fault that keeps the node from working although its process runs.
    #[serde(
        deserialize_with = "mneme_proto::since::version::<5, _, _>",
        skip_serializing_if = "mneme_proto::since::omits::<5, _>"
    )]
    pub sickness: Option<Sickness>,
}

/// What one replica holds of one table generation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Contents {
    /// The region as its node last reported it; none between a node's restart and its report.
    pub region: Option<Descriptor>,
    /// The digest that was published; 0 for mutable contents.
    pub digest: u64,
}

/// A shard's copy on one node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ReplicaRecord {
    /// The node.
    pub node: NodeId,
    /// The node's running process, or its last one.
    pub incarnation: Incarnation,
    /// Whether the node has lost the contents. Such a replica is not served and cannot become the
    /// primary. Sealed rows and copies on disk come back when the node holds them again.
    pub gone: bool,
    /// Why the node could not make the shard of a table being created.
    pub failed: Option<Box<str>>,
    /// By table generation: 0 for mutable rows, the published one, the one before, and loads.
    pub contents: FewMap<TableGeneration, Contents>,
    /// The id that distinguishes these mutable rows from any earlier or later copy on the node.
    #[serde(deserialize_with = "mneme_proto::since::version::<3, _, _>")]
    pub copy: CopyId,
    /// Whether this is a stand-in: a replica that only receives loads in place of a copy on a dead
    /// node.
    #[serde(deserialize_with = "mneme_proto::since::version::<3, _, _>")]
    pub stand_in: bool,
    /// The log position of the mutable rows in the node's last report. It never decreases.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub position: LogPosition,
    /// The table's newest version number when the node last restarted or returned from being dead.
    /// The node may have missed the loads of all versions up to this number.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub loads_missed: TableGeneration,
    /// Whether a sealed copy is known to lack the mutable rows that the first version replaced.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub lacks_mutable: bool,
}

/// The state of a replica set between the end of a primary and the promotion of the next.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vacancy {
    /// The last primary, if its lease may still be running. No copy is promoted until that lease
    /// ends, because clients may still read the old primary's memory (I-3).
    pub leased_to: Option<(NodeId, Incarnation)>,
}

/// A shard with its replica set.
#[derive(Debug, Clone, PartialEq, Deserialize)]
#[serde(from = "Stored<Vec<ReplicaRecord>>")]
pub struct ShardRecord {
    /// Epoch of the set (I-3).
    pub epoch: Epoch,
    /// The primary first. During a vacancy the last primary is first.
    pub replicas: Vec<ReplicaRecord>,
    /// Present while the shard has no primary.
    pub vacancy: Option<Vacancy>,
}

/// The stored form of a shard.
#[derive(Serialize, Deserialize)]
struct Stored<R> {
    epoch: Epoch,
    replicas: R,
    /// The epoch in which its rows were created. Formats before 3 identify a copy by that epoch;
    /// later formats use the copy's id.
    began: Epoch,
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    vacancy: Option<Vacancy>,
}

impl From<Stored<Vec<ReplicaRecord>>> for ShardRecord {
    fn from(mut stored: Stored<Vec<ReplicaRecord>>) -> Self {
        for replica in &mut stored.replicas {
            if replica.copy == CopyId::default() {
                replica.copy = CopyId(stored.began.0);
            }
        }
        Self {
            epoch: stored.epoch,
            replicas: stored.replicas,
            vacancy: stored.vacancy,
        }
    }
}

impl Serialize for ShardRecord {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let stored = Stored {
            epoch: self.epoch,
            replicas: &self.replicas,
            began: self.began(None),
            vacancy: self.vacancy,
        };
        stored.serialize(to)
    }
}

/// Sums over a table's replicas. They are updated incrementally, so that one report does not cause
/// a scan of thousands of replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tally {
    /// Replicas.
    pub replicas: u32,
    /// Replicas whose current region is reported.
    pub serving: u32,
    /// Shards of which every replica is gone.
    pub lost: u32,
    /// Replicas that their nodes could not create.
    pub failed: u32,
    /// Rows as last reported, of one copy of each shard.
    pub rows: u64,
    /// The bytes of those rows.
    pub bytes: u64,
    /// Shards that have no primary.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub vacant: u32,
}

/// A table.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TableRecord {
    /// The table's id.
    pub id: TableId,
    /// The table's specification, with all defaults resolved.
    #[serde(with = "stored_spec")]
    pub spec: TableSpec,
    /// Every shard of the mutable table has served once since creation or reset.
    pub made: bool,
    /// Made without rows: it serves nothing until a generation is published, or it is reset.
    pub loading: bool,
    /// The published generation; 0 while mutable.
    pub generation: TableGeneration,
    /// The generation before, if all of it is still held; else 0.
    pub previous: TableGeneration,
    /// The last table generation allocated; never goes back (I-6).
    pub allocated: TableGeneration,
    /// The table generations of open loads: allocated, but neither published nor abandoned.
    pub loads: BTreeSet<TableGeneration>,
    /// The shards, by index.
    pub shards: Vec<ShardRecord>,
    /// Sums over the shards' replicas.
    pub tally: Tally,
    /// The clients' access levels, by name. They are dropped with the table.
    pub grants: BTreeMap<String, Level>,
    /// The table's settings beside the spec.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub options: TableOptions,
    /// The changes that are under way in its replica sets.
    #[serde(deserialize_with = "mneme_proto::since::version::<4, _, _>")]
    pub changes: SetChanges,
}

impl NodeRecord {
    /// A node that holds no shards yet.
    #[must_use]
    pub fn new(entry: NodeEntry, pools: Vec<PoolReport>, generations_from: Generation) -> Self {
        Self {
            entry,
            pools,
            generations_from,
            shards: 0,
            removed: false,
            is_draining: false,
            has_stopped: false,
            versions: Versions::default(),
            sickness: None,
        }
    }
}

impl Contents {
    /// The contents of a region that its node has reported.
    pub(super) fn reported(digest: u64, region: Descriptor) -> Self {
        let region = Some(region);
        Self { region, digest }
    }
}

impl ReplicaRecord {
    pub(super) fn new(node: NodeId, incarnation: Incarnation, copy: CopyId) -> Self {
        Self {
            node,
            incarnation,
            gone: false,
            failed: None,
            contents: FewMap::default(),
            copy,
            stand_in: false,
            position: LogPosition::default(),
            loads_missed: MUTABLE,
            lacks_mutable: false,
        }
    }

    /// A copy that has mutable rows, which its node has not reported yet.
    pub(super) fn with_rows(node: NodeId, incarnation: Incarnation, copy: CopyId) -> Self {
        let mut replica = Self::new(node, incarnation, copy);
        replica.note_unreported(MUTABLE, 0);
        replica
    }

    /// Records that the node holds a generation, whose region it has yet to report.
    pub(super) fn note_unreported(&mut self, generation: TableGeneration, digest: u64) {
        let region = None;
        let contents = Contents { region, digest };
        self.contents.insert(generation, contents);
    }

    /// The region of a generation, if its node reported it.
    #[must_use]
    pub fn region(&self, generation: TableGeneration) -> Option<&Descriptor> {
        self.contents.get(&generation)?.region.as_ref()
    }
}

impl ShardRecord {
    /// Whether no copy of it is left.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.replicas.iter().all(|replica| replica.gone)
    }

    /// The copy that is the primary. A shard's only copy is its primary even while it is gone.
    #[must_use]
    pub fn primary(&self) -> Option<&ReplicaRecord> {
        self.replicas.first().filter(|_| self.vacancy.is_none())
    }

    /// Whether the node's copy is the primary.
    pub(super) fn is_led_by(&self, node: NodeId) -> bool {
        self.primary().is_some_and(|r| r.node == node)
    }

    /// The members of the set, which are all replicas but a stand-in.
    pub fn members(&self) -> impl Iterator<Item = &ReplicaRecord> {
        self.replicas.iter().filter(|replica| !replica.stand_in)
    }

    pub(super) fn has_several_copies(&self) -> bool {
        self.members().nth(1).is_some()
    }

    /// Whether the replica set has a copy that is not gone on a node other than `node`.
    pub(super) fn has_copy_beside(&self, node: NodeId) -> bool {
        self.members().any(|r| r.node != node && !r.gone)
    }

    pub(super) fn replica(&self, node: NodeId) -> Option<&ReplicaRecord> {
        self.replicas.iter().find(|r| r.node == node)
    }

    pub(super) fn replica_mut(&mut self, node: NodeId) -> Option<&mut ReplicaRecord> {
        self.replicas.iter_mut().find(|r| r.node == node)
    }

    /// Returns the copy id to put in a map or record: the id of the copy on node `reader`, or else
    /// of the first copy. A node drops its copy if the map shows a different id.
    pub(super) fn began(&self, reader: Option<NodeId>) -> Epoch {
        let own = reader.and_then(|node| self.replica(node));
        let copy = own.or(self.replicas.first()).map(|replica| replica.copy);
        Epoch(copy.unwrap_or_default().0)
    }
}

impl Tally {
    /// The tally of one shard of a table whose current generation is `generation`.
    pub(super) fn of(shard: &ShardRecord, generation: TableGeneration) -> Self {
        let mut tally = Self {
            lost: u32::from(shard.is_lost()),
            vacant: u32::from(shard.vacancy.is_some()),
            ..Self::default()
        };
        for replica in &shard.replicas {
            let region = replica.region(generation);
            tally.replicas += 1;
            tally.serving += u32::from(!replica.gone && region.is_some());
            tally.failed += u32::from(replica.failed.is_some());
        }
        if let Some(region) = shard.members().find_map(|r| r.region(generation)) {
            tally.rows = region.rows;
            tally.bytes = region.bytes;
        }
        tally
    }

    /// Updates the sums for a shard whose tally has changed from `before` to `now`.
    pub(super) fn replace(&mut self, before: Self, now: Self) {
        self.replicas = self.replicas - before.replicas + now.replicas;
        self.serving = self.serving - before.serving + now.serving;
        self.lost = self.lost - before.lost + now.lost;
        self.failed = self.failed - before.failed + now.failed;
        self.vacant = self.vacant - before.vacant + now.vacant;
        // Wrapping arithmetic, because a node may report any number of rows.
        self.rows = self.rows.wrapping_sub(before.rows).wrapping_add(now.rows);
        let others = self.bytes.wrapping_sub(before.bytes);
        self.bytes = others.wrapping_add(now.bytes);
    }
}

impl TableRecord {
    /// The table's state. A table is lost if any of its shards is.
    #[must_use]
    pub fn state(&self) -> TableState {
        if self.tally.lost > 0 {
            TableState::Lost
        } else if self.generation != MUTABLE {
            TableState::Sealed
        } else if self.loading {
            TableState::Loading
        } else if self.made {
            TableState::Mutable
        } else {
            TableState::Creating
        }
    }

    /// Whether the table is changed by pushes rather than by published versions, even if its rows
    /// are lost.
    #[must_use]
    pub fn takes_pushes(&self) -> bool {
        self.generation == MUTABLE && !self.loading
    }

    /// Whether a replica set of the table may have several copies.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.options.is_replicated()
    }

    /// The refusal of a request that the table's current state does not allow.
    pub(super) fn wrong_state(&self, remedy: &str) -> Refusal {
        Refusal::table_state(&self.spec.name, self.state().word(), remedy)
    }

    /// See [`TableOptions::check_unprotected`].
    pub(super) fn check_unprotected(&self, what: &str, is_routine: bool) -> Result<(), Refusal> {
        self.options.check_unprotected(&self.spec, what, is_routine)
    }

    /// Refuses another version of a protected table. A table without rows may get its first one.
    pub(super) fn check_replaceable(&self) -> Result<(), Refusal> {
        if self.options.kept.is_some() {
            return Err(self.wrong_state(
                "an import has left it incomplete: get its earlier rows back with `mneme table \
                 rollback`, or give them up with `mneme table reset`",
            ));
        }
        if self.loading {
            return Ok(());
        }
        let is_sealed = self.generation != MUTABLE;
        self.check_unprotected("replaced by another version", is_sealed)
    }

    /// The table's grants, by principal.
    #[must_use]
    pub fn grants(&self) -> Vec<Grant> {
        let grant = |(principal, level): (&String, &Level)| Grant {
            principal: principal.clone(),
            level: *level,
        };
        self.grants.iter().map(grant).collect()
    }

    /// A shard's replica set, if the table has that shard.
    pub(crate) fn replica_set(&self, shard: ShardIndex) -> Option<&ShardRecord> {
        self.shards.get(shard.0 as usize)
    }

    /// The replica sets, each with its shard's id.
    pub(crate) fn replica_sets(&self) -> impl Iterator<Item = (ShardId, &ShardRecord)> {
        let ids = (0..).map(|index| self.shard_id(ShardIndex(index)));
        ids.zip(&self.shards)
    }

    pub(super) const fn shard_id(&self, shard: ShardIndex) -> ShardId {
        let table = self.id;
        ShardId { table, shard }
    }

    /// All replicas of all shards.
    pub fn replicas(&self) -> impl Iterator<Item = &ReplicaRecord> {
        self.shards.iter().flat_map(|s| &s.replicas)
    }

    pub(super) fn replicas_mut(&mut self) -> impl Iterator<Item = &mut ReplicaRecord> {
        self.shards.iter_mut().flat_map(|s| &mut s.replicas)
    }

    /// Whether a replica of it is on `node`.
    #[must_use]
    pub fn is_on(&self, node: NodeId) -> bool {
        self.replicas().any(|r| r.node == node)
    }

    /// The nodes that have a replica of it.
    #[must_use]
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        self.replicas().map(|replica| replica.node).collect()
    }

    /// Recomputes the tally from all shards, after a change to many of them.
    pub fn count(&mut self) {
        self.tally = Tally::default();
        for shard in &self.shards {
            let of_shard = Tally::of(shard, self.generation);
            self.tally.replace(Tally::default(), of_shard);
        }
    }

    /// The first shard that its node could not make: index, node, reason.
    #[must_use]
    pub fn failure(&self) -> Option<(u32, NodeId, &str)> {
        if self.tally.failed == 0 {
            return None;
        }
        self.shards.iter().zip(0..).find_map(|(shard, index)| {
            shard.replicas.iter().find_map(|replica| {
                let why = replica.failed.as_deref()?;
                Some((index, replica.node, why))
            })
        })
    }

    /// Forgets the generation that `rollback` would go back to.
    pub(super) fn forget_previous(&mut self) {
        let previous = std::mem::take(&mut self.previous);
        if previous != MUTABLE {
            self.replicas_mut().for_each(|r| {
                r.contents.remove(&previous);
            });
        }
    }

    /// Abandons a load: it can no longer be published.
    pub(super) fn forget_load(&mut self, generation: TableGeneration) {
        self.loads.remove(&generation);
        self.replicas_mut().for_each(|r| {
            r.contents.remove(&generation);
        });
    }
}
