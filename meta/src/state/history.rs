//! The catalogue's *history*, the sequence of its leaders' random ids. A node *refuses* the
//! catalogue if it has followed another history, as when the catalogue starts from old files.
//!
//! A node that refuses the catalogue may hold newer rows than the other copies of its replica sets,
//! or older ones. Nothing tells which, so these sets have no primary until the right catalogue is
//! back or an operator has taken the node back (I-1, I-4).

use std::collections::BTreeMap;

use mneme_proto::ids::{ClusterId, NodeId, ShardIndex};
use mneme_proto::lineage::{self, Leader, Lineage, Position};
use mneme_proto::refusal::Refusal;
use serde::{Deserialize, Serialize};

use crate::state::State;
use crate::state::command::Outcome;
use crate::state::node_registry::{NodeRegistry, refused};
use crate::state::record::{ReplicaRecord, ShardRecord, TableRecord};

/// All leaders so far, and the nodes that refuse this history. Empty in cluster version 1.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct History {
    leaders: Vec<Leader>,
    /// The nodes that have followed another history and so refuse this catalogue. They are listed
    /// by name, because the catalogue may not know the node.
    refusing: BTreeMap<String, Refusing>,
}

/// A node that has followed another history.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusing {
    /// How far it has followed that history.
    pub position: Position,
    /// Whether an operator has run `mneme node rejoin` for it.
    pub is_taken_back: bool,
}

/// A change of the history.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum HistoryChange {
    /// Sets the id and the version of a new cluster. It has no effect if the cluster has an id.
    Found(ClusterId, u32),
    /// The leader of this random id makes the changes from here on.
    Leads(u64),
    /// The node of this name has followed another history up to this position.
    Refuses(String, Position),
    /// An operator takes the node of this name back.
    TakeBack(String),
    /// The node of this name follows this history.
    Obeys(String),
}

impl History {
    pub(super) fn new(leaders: Vec<Leader>) -> Self {
        let refusing = BTreeMap::new();
        Self { leaders, refusing }
    }

    /// The leaders so far, oldest first.
    pub(crate) fn leaders(&self) -> &[Leader] {
        &self.leaders
    }

    /// The nodes that have followed another history, by name.
    pub(crate) const fn refusing(&self) -> &BTreeMap<String, Refusing> {
        &self.refusing
    }

    /// Whether a node of the set refuses the catalogue.
    pub(crate) fn is_disputed(&self, set: &ShardRecord, nodes: &NodeRegistry) -> bool {
        let mut copies = set.members();
        !self.refusing.is_empty() && copies.any(|copy| self.is_refused_by(copy.node, nodes))
    }

    fn is_refused_by(&self, node: NodeId, nodes: &NodeRegistry) -> bool {
        let name = nodes.get(node).map(|node| &node.entry.name);
        let refusing = name.and_then(|name| self.refusing.get(name));
        refusing.is_some_and(|refusing| !refusing.is_taken_back)
    }

    /// Checks that a client may have the table's map. A node that refuses the catalogue still
    /// serves sealed rows, and this map may name a version that has been replaced.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] if only such nodes can serve one of its shards.
    pub(crate) fn check_undisputed(
        &self,
        table: &TableRecord,
        nodes: &NodeRegistry,
    ) -> Result<(), Refusal> {
        let is_obeyed =
            |copy: &ReplicaRecord| nodes.is_live(copy) && !self.is_refused_by(copy.node, nodes);
        let is_refused =
            |set: &ShardRecord| self.is_disputed(set, nodes) && !set.members().any(is_obeyed);
        if self.refusing.is_empty() || !table.shards.iter().any(is_refused) {
            return Ok(());
        }
        let why = format!(
            "nodes of table '{}' refuse this catalogue, which may be an old copy: see \
             `mneme status`",
            table.spec.full_name()
        );
        Err(Refusal::unavailable(why))
    }

    /// Records that a node has followed another history. Returns whether that is news.
    fn record_refusal(&mut self, name: String, position: Position) -> bool {
        let is_new = self.refusing.get(&name).map(|r| r.position) != Some(position);
        if is_new {
            let refusing = Refusing {
                position,
                is_taken_back: false,
            };
            self.refusing.insert(name, refusing);
        }
        is_new
    }

    /// Forgets a node's refusal. Returns whether there was one.
    pub(super) fn forget_refusal(&mut self, name: &str) -> bool {
        self.refusing.remove(name).is_some()
    }
}

impl State {
    pub(crate) const fn history(&self) -> &History {
        &self.history
    }

    /// Whether the history went through `position`.
    #[must_use]
    pub fn went_through(&self, position: Position) -> bool {
        lineage::contains(self.history.leaders(), self.revision, position)
    }

    /// The history to send to a node: only the newest leader if that is `known`, otherwise all.
    #[must_use]
    pub fn lineage(&self, known: Option<u64>) -> Lineage {
        let leaders = match self.history.leaders() {
            [.., last] if Some(last.id) == known => vec![*last],
            all => all.to_vec(),
        };
        let revision = self.revision;
        Lineage { leaders, revision }
    }

    pub(super) fn change_history(&mut self, change: HistoryChange) -> Result<Outcome, Refusal> {
        match change {
            HistoryChange::Found(cluster, version) => {
                if self.cluster.is_none() {
                    self.upkeep.version = version;
                }
                return Ok(self.found(cluster));
            }
            _ if !self.upkeep.has_second_version() => {}
            HistoryChange::Leads(id) => {
                let from = self.revision;
                let term = self.term;
                lineage::append(&mut self.history.leaders, Leader { id, from, term });
            }
            HistoryChange::Refuses(name, position) => self.note_refusal(name, position),
            HistoryChange::TakeBack(name) => self.take_back(&name)?,
            HistoryChange::Obeys(name) => {
                if self.history.forget_refusal(&name) {
                    self.advance();
                }
            }
        }
        Ok(self.done())
    }

    /// Records a refusal. Deposes the primaries of the node's replica sets, whose rows may be old.
    fn note_refusal(&mut self, name: String, position: Position) {
        let node = self.node_named(&name).map(|n| n.entry.node);
        if !self.history.record_refusal(name, position) {
            return;
        }
        self.advance();
        if let Some(node) = node {
            self.change_shared_sets(node, |table, index| {
                table.shards[index.0 as usize].depose();
            });
        }
    }

    /// Readmits a node that refused the catalogue. Its mutable copies leave every replica set that
    /// has another copy, because they may hold pushes of the other history.
    fn take_back(&mut self, name: &str) -> Result<(), Refusal> {
        if !self.history.refusing.contains_key(name) {
            let why = match self.node_named(name) {
                Some(node) if node.entry.dead => "it has not refused this catalogue: start it once",
                Some(_) => "it has not refused this catalogue, and is in use",
                None => "no node of this name is known, or has refused this catalogue",
            };
            return Err(refused(name, format!("{why}; see `mneme status`")));
        }
        let known = self.node_named(name).map(|_| self.nodes.dead_named(name));
        let node = known.transpose()?;
        self.advance();
        let refusing = self.history.refusing.entry(name.into());
        refusing.and_modify(|refusing| refusing.is_taken_back = true);
        let Some(node) = node else {
            return Ok(());
        };
        self.change_shared_sets(node, |table, index| {
            table.remove_copies(index, |other| other == node);
        });
        Ok(())
    }

    /// Changes each set of mutable rows that has a copy on `node` and an intact one elsewhere.
    fn change_shared_sets(&mut self, node: NodeId, change: impl Fn(&mut TableRecord, ShardIndex)) {
        let is_shared =
            |set: &ShardRecord| set.replica(node).is_some() && set.has_copy_beside(node);
        let tables = self.tables().filter(|table| table.takes_pushes());
        let tables = tables.filter(|table| table.shards.iter().any(is_shared));
        for id in Vec::from_iter(tables.map(|table| table.id)) {
            self.reshape(id, |table| {
                for index in 0..table.shards.len() {
                    if is_shared(&table.shards[index]) {
                        change(table, ShardIndex(index as u32));
                    }
                }
            });
        }
    }
}
