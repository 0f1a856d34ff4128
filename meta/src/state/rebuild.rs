//! Rebuilding a catalogue that lost all its disks from the records that nodes keep.
//!
//! A pure function turns the nodes' records into a plan and a new state, and one command installs
//! that state in a catalogue that has never had a table. The last ids given out may be unknown to
//! every node, so each rebuild starts a new term, whose ids lie above those of all earlier terms
//! (I-6). Clients and nodes then see that their epochs and revisions are stale, and reload.
//!
//! Replica sets are those of a table's newest record, which has the highest epochs. A primary
//! stores that record before it acknowledges a push without a removed copy, so a removed copy stays
//! removed. Of the listed copies, the one with the highest log index becomes the primary. All
//! records must be of one history, because revisions of two cannot be compared.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use mneme_host::sort::SharedSort;
use mneme_proto::backup::CatalogueBackup;
use mneme_proto::control::Held;
use mneme_proto::ids::{
    ClusterId, CopyId, Epoch, Generation, Incarnation, NodeId, Revision, ShardIndex,
    TableGeneration, TableId,
};
use mneme_proto::map::{NodeEntry, TableState};
use mneme_proto::records::{self, Fate, NodeRecords, PlannedNode, PlannedTable, RebuildPlan};
use mneme_proto::recovery::CopyPosition;
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::{Revocation, Revocations};
use mneme_proto::tenant::ADMIN_PREFIX;
use serde::{Deserialize, Serialize};

use crate::limits::TERM_NUMBERS_BITS;
use crate::state::command::Outcome;
use crate::state::events::Events;
use crate::state::feeds::Feeds;
use crate::state::moves::SetChanges;
use crate::state::node_registry::NodeRegistry;
use crate::state::nodes::mutable_copy;
use crate::state::record::{
    MUTABLE, NodeRecord, ReplicaRecord, ShardRecord, TableRecord, Tally, Vacancy,
};
use crate::state::revocations::merged;
use crate::state::{LastIds, State};

/// What a rebuild puts into the catalogue.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Rebuilt {
    /// The cluster that the nodes belong to.
    pub cluster: ClusterId,
    /// The new term, higher than any that a node has recorded.
    pub term: u64,
    /// All nodes in the records.
    pub nodes: Vec<NodeRecord>,
    /// All tables that are restored.
    pub tables: Vec<TableRecord>,
    /// All revocations in the records.
    #[serde(deserialize_with = "mneme_proto::since::version::<2, _, _>")]
    pub revocations: Vec<Revocation>,
}

/// The base of a term's ids: every id given out in the term is greater.
const fn below(term: u64) -> u64 {
    term << TERM_NUMBERS_BITS
}

impl State {
    pub(super) fn check_young(&self) -> Result<(), Refusal> {
        self.is_young().then_some(()).ok_or(Refusal::conflict(
            "the catalogue",
            "it has had tables of its own, and only a new one can be rebuilt",
        ))
    }

    pub(super) fn rebuild(&mut self, rebuilt: Rebuilt) -> Result<Outcome, Refusal> {
        self.check_young()?;
        let base = below(rebuilt.term);
        let revision = Revision(base + 1);
        let mut nodes = NodeRegistry::new(rebuilt.nodes);
        for table in &rebuilt.tables {
            nodes.count_replicas(table, 1);
        }
        self.tables.replace_all(rebuilt.tables);
        *self = Self {
            snapshot_times: Default::default(),
            bundles: Default::default(),
            dropped_erasures: Default::default(),
            cluster: Some(rebuilt.cluster),
            revision,
            given: LastIds {
                node: NodeId(base),
                incarnation: Incarnation(base),
                table: TableId(base),
                generation: Generation(base),
            },
            nodes,
            tables: std::mem::take(&mut self.tables),
            answered: std::mem::take(&mut self.answered),
            repositories: std::mem::take(&mut self.repositories),
            read_only: std::mem::take(&mut self.read_only),
            events: Events::from(revision),
            upkeep: std::mem::take(&mut self.upkeep),
            tenants: std::mem::take(&mut self.tenants),
            history: Default::default(),
            awaited_grants: Default::default(),
            feeds: Feeds::default(),
            term: rebuilt.term,
            revocations: Revocations {
                changed: revision,
                list: rebuilt.revocations,
            },
        };
        Ok(self.done())
    }
}

/// Builds the new state and the plan from `records`, which has one entry per node that answered.
///
/// # Errors
/// [`Refusal::Schema`]: `records` is empty, or the nodes belong to different clusters.
pub fn plan(records: &[NodeRecords]) -> Result<(Rebuilt, RebuildPlan), Refusal> {
    plan_from(records, None)
}

/// Why a rebuild is refused.
pub(crate) fn refused(why: String) -> Refusal {
    Refusal::schema("catalogue rebuild", why)
}

/// Like [`plan`], without the tables that `backup` knows to be dropped.
///
/// # Errors
/// [`Refusal::Schema`]: `records` is empty, or the nodes and the backup are not of one cluster.
pub fn plan_from(
    records: &[NodeRecords],
    backup: Option<&CatalogueBackup>,
) -> Result<(Rebuilt, RebuildPlan), Refusal> {
    let Some(first) = records.first() else {
        let why = "no node remembers a lost catalogue: check that the nodes run, and that their \
                   --catalogue names this one";
        return Err(refused(why.into()));
    };
    if let Some(other) = records.iter().find(|r| r.cluster != first.cluster) {
        return Err(refused(format!(
            "nodes '{}' and '{}' belong to different clusters: stop the nodes of one of them",
            first.entry.name, other.entry.name
        )));
    }
    if let Some(backup) = backup.filter(|backup| backup.cluster != first.cluster) {
        return Err(refused(format!(
            "the backup is of cluster {:016x}, and the nodes are of {:016x}: give a backup of \
             their cluster",
            backup.cluster.0, first.cluster.0
        )));
    }
    let terms = records.iter().map(|node| node.term);
    let term = 1 + terms.fold(backup.map_or(0, |b| b.lineage.revision.term()), u64::max);
    let mut sources = Sources::new(records, term);
    let mut tables = Vec::new();
    let mut planned = Vec::new();
    let mut names = BTreeSet::new();
    // The newest of several tables of one name keeps it: the others were dropped before.
    for record in sources.newest_tables().into_iter().rev() {
        let tenant = record.spec.tenant.clone();
        let name = record.spec.name.clone();
        let mut line = PlannedTable {
            tenant: tenant.clone(),
            name: name.clone(),
            fate: Fate::Dropped,
            missing: Vec::new(),
        };
        let is_dropped = backup.is_some_and(|backup| backup.has_dropped(record.table));
        if !is_dropped && sources.is_there(record) && names.insert((tenant, name)) {
            let table = sources.table(record);
            line.missing = sources.missing(&table);
            line.fate = match table.state() {
                TableState::Lost => Fate::Lost,
                _ if table.shards.iter().all(|s| sources.has_answered(s)) => Fate::Whole,
                _ => Fate::Partly,
            };
            tables.push(table);
        }
        planned.push(line);
    }
    planned.shared_sort_by(|a, b| (&a.tenant, &a.name).cmp(&(&b.tenant, &b.name)));
    let (nodes, planned_nodes) = sources.nodes();
    let cluster = first.cluster;
    let plan = RebuildPlan {
        cluster,
        term,
        nodes: planned_nodes,
        tables: planned,
        done: None,
    };
    let rebuilt = Rebuilt {
        cluster,
        term,
        nodes,
        tables,
        revocations: merged(records.iter().flat_map(|node| &node.revoked)),
    };
    Ok((rebuilt, plan))
}

/// Whether `holds` is true for enough nodes of every shard: one if the table is replicated, and
/// otherwise all.
fn is_whole(table: &records::TableRecord, holds: impl Fn(ShardIndex, NodeId) -> bool) -> bool {
    table.shards.iter().zip(0..).all(|(shard, index)| {
        let mut nodes = shard.replicas.iter().map(|r| &table.nodes[r.node as usize]);
        let holds = |entry: &NodeEntry| holds(ShardIndex(index), entry.node);
        if table.options.is_replicated() {
            nodes.any(holds)
        } else {
            nodes.all(holds)
        }
    })
}

/// The nodes' records, indexed for lookup.
struct Sources<'a> {
    base: u64,
    answered: BTreeMap<NodeId, &'a NodeRecords>,
    /// What answering nodes hold of each shard.
    held: BTreeMap<(NodeId, TableId, ShardIndex), Vec<&'a Held>>,
    /// The log positions of the mutable copies on running nodes.
    positions: BTreeMap<(NodeId, TableId, ShardIndex), &'a CopyPosition>,
    /// Each answering node's record of each of its tables.
    records: BTreeMap<(TableId, NodeId), &'a records::TableRecord>,
    /// Nodes that did not answer, as a table's newest record names them.
    missing: BTreeMap<NodeId, NodeEntry>,
}

impl<'a> Sources<'a> {
    fn new(records: &'a [NodeRecords], term: u64) -> Self {
        let mut held = BTreeMap::<_, Vec<_>>::new();
        let mut positions = BTreeMap::new();
        let mut by_table = BTreeMap::new();
        for node in records {
            for table in &node.tables {
                by_table.insert((table.record.table, node.entry.node), &table.record);
                for copy in &table.positions {
                    positions.insert((node.entry.node, copy.shard.table, copy.shard.shard), copy);
                }
                for (shard, what) in &table.held {
                    let key = (node.entry.node, table.record.table, *shard);
                    held.entry(key).or_default().push(what);
                }
            }
        }
        Self {
            base: below(term),
            answered: records.iter().map(|r| (r.entry.node, r)).collect(),
            held,
            positions,
            records: by_table,
            missing: BTreeMap::new(),
        }
    }

    /// The newest record of each table: its epochs are the highest.
    fn newest_tables(&self) -> Vec<&'a records::TableRecord> {
        let mut newest = BTreeMap::<TableId, &records::TableRecord>::new();
        let tables = self.answered.values().flat_map(|node| &node.tables);
        for table in tables.map(|table| &table.record) {
            let known = newest.entry(table.table).or_insert(table);
            if known.revision < table.revision {
                *known = table;
            }
        }
        newest.into_values().collect()
    }

    /// Whether the table should be rebuilt. If a node answered without a record of it, the table
    /// was dropped, was never fully created, or lost its copies on that node. Only a replicated
    /// table survives that, and only if every shard may still have a copy elsewhere.
    fn is_there(&self, record: &records::TableRecord) -> bool {
        is_whole(record, |_, node| {
            !self.answered.contains_key(&node) || self.records.contains_key(&(record.table, node))
        })
    }

    /// Whether a node that has a copy of the shard has answered.
    fn has_answered(&self, shard: &ShardRecord) -> bool {
        let mut copies = shard.members().filter(|copy| !copy.gone);
        copies.any(|copy| self.answered.contains_key(&copy.node))
    }

    /// Makes the running copy with the highest log index the primary. If no copy is running, the
    /// shard has no primary until one returns and the controller promotes it.
    fn choose_primary(&self, shard: &mut ShardRecord) {
        let runs = |copy: &ReplicaRecord| {
            let node = self.answered.get(&copy.node);
            !copy.gone && node.is_some_and(|node| !node.entry.dead)
        };
        let rank = |copy: &ReplicaRecord| Reverse((runs(copy), !copy.gone, copy.position.index));
        shard.replicas.shared_sort_by_key(rank);
        if !shard.replicas.first().is_some_and(runs) {
            shard.vacancy = Some(Vacancy::default());
        }
    }

    /// Builds the catalogue's record of a table from the newest record that a node has.
    fn table(&mut self, record: &records::TableRecord) -> TableRecord {
        for node in &record.nodes {
            if !self.answered.contains_key(&node.node) {
                let known = self.missing.entry(node.node);
                let known = known.or_insert_with(|| node.clone());
                if known.incarnation < node.incarnation {
                    known.clone_from(node);
                }
            }
        }
        let previous = self.previous(record);
        let loads = self.loads(record);
        let shards = record.shards.iter().zip(0..).map(|(shard, index)| {
            let index = ShardIndex(index);
            let replicas = shard.replicas.iter().enumerate().map(|(at, replica)| {
                let node = &record.nodes[replica.node as usize];
                // Records of releases up to 0.2.0 have one id for the shard.
                let began = Some(Epoch(replica.copy.0)).filter(|id| id.0 > 0);
                let began = began.unwrap_or(shard.began);
                let mut rebuilt = self.replica(record, index, began, replica, node, previous);
                rebuilt.stand_in = !record.options.is_replicated() && at > 0 && replica.lost;
                for &load in &loads {
                    let digest = self.digest(node.node, record.table, index, load);
                    rebuilt.note_unreported(load, digest.unwrap_or_default());
                }
                rebuilt
            });
            let mut shard = ShardRecord {
                epoch: Epoch(self.base),
                replicas: replicas.collect(),
                vacancy: None,
            };
            let takes_pushes = record.generation == MUTABLE && record.state != TableState::Loading;
            if takes_pushes && shard.has_several_copies() {
                self.choose_primary(&mut shard);
            }
            shard
        });
        let shards = shards.collect();
        let mut table = TableRecord {
            id: record.table,
            spec: record.spec.clone(),
            made: record.state != TableState::Loading,
            loading: record.state == TableState::Loading,
            generation: record.generation,
            previous,
            allocated: TableGeneration(self.base),
            loads,
            shards,
            tally: Tally::default(),
            grants: record
                .grants
                .iter()
                .filter(|grant| !grant.principal.starts_with(ADMIN_PREFIX))
                .map(|grant| (grant.principal.clone(), grant.level))
                .collect(),
            options: record.options.clone(),
            changes: SetChanges::default(),
        };
        table.count();
        self.keep_removed_copies(&mut table);
        table
    }

    /// Records the mutable copies that nodes hold outside under-replicated replica sets as removed
    /// copies, so that the nodes keep them for `table recover`.
    fn keep_removed_copies(&self, table: &mut TableRecord) {
        let holders = (table.id, NodeId(0))..=(table.id, NodeId(u64::MAX));
        for &(_, node) in self.records.range(holders).map(|(key, _)| key) {
            for (shard, index) in (0..).map(ShardIndex).zip(0..table.shards.len()) {
                let set = &table.shards[index];
                let held = self.held.get(&(node, table.id, shard));
                let is_here = |c: &&ReplicaRecord| !c.gone && self.answered.contains_key(&c.node);
                if let Some(copy) = held.and_then(|held| mutable_copy(held.iter().copied()))
                    && table.is_replicated()
                    && set.replica(node).is_none()
                    && set.members().filter(is_here).count() < table.options.copies() as usize
                {
                    let copy = ReplicaRecord::new(node, Incarnation::default(), copy);
                    table.note_removed(shard, &copy);
                }
            }
        }
    }

    /// The staged generations: those of which every shard is held by a node process that is still
    /// running. A node forgets staged generations when it restarts.
    fn loads(&self, record: &records::TableRecord) -> BTreeSet<TableGeneration> {
        let shards = record.shards.iter().zip(0..);
        let replicas: Vec<_> = shards
            .flat_map(|(shard, index)| shard.replicas.iter().map(move |r| (ShardIndex(index), r)))
            .map(|(shard, replica)| (shard, record.nodes[replica.node as usize].node))
            .collect();
        let sealed = |(shard, node): &(ShardIndex, NodeId)| {
            let lives = self.answered.get(node).filter(|node| !node.entry.dead);
            let held = lives.and_then(|_| self.held.get(&(*node, record.table, *shard)));
            let generation = |held: &&Held| match held {
                Held::Sealed { generation, .. } => Some(*generation),
                _ => None,
            };
            let held = held.into_iter().flatten().filter_map(generation);
            held.collect::<BTreeSet<_>>()
        };
        let by_all = replicas.iter().map(sealed).reduce(|all, own| &all & &own);
        let mut waiting = by_all.unwrap_or_default();
        waiting.retain(|generation| ![record.generation, record.previous].contains(generation));
        waiting
    }

    /// The previous generation if nodes that answered hold all of it, otherwise `MUTABLE`.
    fn previous(&self, record: &records::TableRecord) -> TableGeneration {
        let digest = |shard, node| self.digest(node, record.table, shard, record.previous);
        let whole = is_whole(record, |shard, node| digest(shard, node).is_some());
        if whole { record.previous } else { MUTABLE }
    }

    /// Digest of what a node holds of a sealed generation.
    fn digest(
        &self,
        node: NodeId,
        table: TableId,
        shard: ShardIndex,
        wanted: TableGeneration,
    ) -> Option<u64> {
        let held = self.held.get(&(node, table, shard))?;
        held.iter().find_map(|held| match held {
            Held::Sealed { generation, digest } if *generation == wanted => Some(*digest),
            _ => None,
        })
    }

    fn replica(
        &self,
        table: &records::TableRecord,
        index: ShardIndex,
        copy: Epoch,
        replica: &records::ReplicaRecord,
        node: &NodeEntry,
        previous: TableGeneration,
    ) -> ReplicaRecord {
        let answered = self.answered.get(&node.node);
        let incarnation = answered.map(|node| node.entry.incarnation);
        let incarnation = incarnation.or_else(|| Some(self.missing.get(&node.node)?.incarnation));
        let incarnation = incarnation.unwrap_or(replica.incarnation);
        let mut rebuilt = ReplicaRecord::new(node.node, incarnation, CopyId(copy.0));
        let is_replicated = table.options.is_replicated();
        let known = self.positions.get(&(node.node, table.table, index));
        if let Some(known) = known.filter(|known| is_replicated && known.began == copy) {
            rebuilt.position = known.position;
        }
        let held = self.held.get(&(node.node, table.table, index));
        let current = table.generation;
        let digest = |generation| self.digest(node.node, table.table, index, generation);
        rebuilt.gone = if current != MUTABLE {
            // Keep the published digest, even if the node holds different contents (I-8).
            rebuilt.note_unreported(current, replica.digest);
            if let Some(digest) = digest(previous).filter(|_| previous != MUTABLE) {
                rebuilt.note_unreported(previous, digest);
            }
            answered.is_some() && digest(current) != Some(replica.digest)
        } else if table.state == TableState::Loading {
            false
        } else {
            rebuilt.note_unreported(MUTABLE, 0);
            let kept = held.into_iter().flatten().any(|held| match held {
                Held::Untouched => !is_replicated,
                Held::Rows { began } => *began == copy,
                Held::Sealed { .. } => false,
            });
            replica.lost || (answered.is_some() && !kept)
        };
        let is_mutable = |held: &&Held| matches!(held, Held::Untouched | Held::Rows { .. });
        rebuilt.lacks_mutable =
            answered.is_some() && !held.is_some_and(|h| h.iter().any(is_mutable));
        rebuilt
    }

    /// Names of the table's nodes that did not answer.
    fn missing(&self, table: &TableRecord) -> Vec<String> {
        let its = self.missing.values().filter(|node| table.is_on(node.node));
        its.map(|node| node.name.clone()).collect()
    }

    /// All nodes: those that answered, and those that only other nodes' records name.
    fn nodes(&self) -> (Vec<NodeRecord>, Vec<PlannedNode>) {
        let answered = self.answered.values();
        let answered =
            answered.map(|n| NodeRecord::new(n.entry.clone(), n.pools.clone(), n.generations_from));
        let missing = self.missing.values().map(|entry| {
            let entry = NodeEntry {
                dead: true,
                ..entry.clone()
            };
            NodeRecord::new(entry, Vec::new(), Generation(0))
        });
        let nodes: Vec<_> = answered.chain(missing).collect();
        let planned = |node: &NodeRecord| PlannedNode {
            name: node.entry.name.clone(),
            address: node.entry.address.clone(),
            answered: self.answered.contains_key(&node.entry.node),
            lives: !node.entry.dead,
        };
        let mut planned: Vec<_> = nodes.iter().map(planned).collect();
        let rosters = self.answered.values().map(|node| &node.roster);
        let newest = rosters.max_by_key(|roster| roster.revision);
        for (name, address) in newest.into_iter().flat_map(|roster| roster.nodes.clone()) {
            if planned.iter().all(|node| node.name != name) {
                planned.push(PlannedNode {
                    name,
                    address,
                    answered: false,
                    lives: false,
                });
            }
        }
        planned.shared_sort_by(|a, b| a.name.cmp(&b.name));
        (nodes, planned)
    }
}
