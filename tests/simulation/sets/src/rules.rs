//! What must hold in every simulated run. A copy is *listed* while it is in the catalogue's replica
//! set. A *joiner* is a new copy that is not listed yet.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::ids::{Epoch, Incarnation, LogIndex, NodeId};
use mneme_proto::retention::Usage;
use mneme_server::limits::CLIENT_LEASE;
use mneme_server::replica::Stage;
use mneme_server::shard::entry::EntryId;

use super::History;
use super::client::SHARED_KEY;
use super::loose::holds;
use super::node::SimulatedCopy;

/// What has happened so far, as far as the rules need it.
#[derive(Default)]
pub(super) struct Rules {
    /// The first rule that an actor has seen broken.
    broken: Option<String>,
    /// For each log index that a copy has applied: the entry's id, and a checksum of the shard's
    /// keys and their usage counters at that index.
    committed: BTreeMap<LogIndex, (EntryId, u64)>,
    /// The last entry that a client may have seen.
    seen: LogIndex,
    /// Dead primaries whose memory clients may still read: its last entry, and until when.
    dead_primaries: Vec<(LogIndex, u64)>,
    /// The keys of the acknowledged pushes.
    pub(super) acknowledged: Vec<u64>,
    /// The process that has joined in each epoch.
    pub(super) joiners: BTreeMap<Epoch, (NodeId, Incarnation)>,
    /// The id of the last copy that was listed on each node.
    pub(super) listed: BTreeMap<NodeId, Epoch>,
    /// The copies that a fault has destroyed.
    pub(super) destroyed: BTreeSet<(NodeId, Epoch)>,
    /// The copies that a primary has asked to remove, or that a move has ended.
    pub(super) given_up: BTreeSet<(NodeId, Epoch)>,
}

impl Rules {
    pub(super) fn broken(&mut self, rule: String) {
        self.broken.get_or_insert(rule);
    }

    /// Whether the node's copy must still be able to serve the shard.
    pub(super) fn can_rely_on(&self, node: NodeId) -> bool {
        let listed = self.listed.get(&node);
        let is_lost = |copy| self.destroyed.contains(&copy) || self.given_up.contains(&copy);
        listed.is_some_and(|copy| !is_lost((node, *copy)))
    }

    /// Notes that a primary has died whose lease lasts until `until_ms`.
    pub(super) fn outlives(&mut self, last: LogIndex, now_ms: u64, until_ms: u64) {
        let until_ms = until_ms.min(now_ms + CLIENT_LEASE.as_millis() as u64);
        self.dead_primaries.push((last, until_ms));
    }

    /// I-4, I-10: all copies apply the same entries, to the same effect.
    fn check_applied(&mut self, node: NodeId, copy: &SimulatedCopy) -> Result<(), String> {
        let usages = copy.rows().usages().values().map(|usage| usage.0);
        let keys = usages.fold(copy.rows().all().keys().sum(), u64::wrapping_add);
        let applied = copy.applied();
        match *self
            .committed
            .entry(applied.index)
            .or_insert((applied, keys))
        {
            first if first == (applied, keys) => Ok(()),
            first => Err(format!(
                "I-4: {node} has applied {applied:?}, another copy {first:?}"
            )),
        }
    }
}

impl History {
    pub(super) fn check_step(&mut self) -> Result<(), String> {
        let world = &mut self.world;
        world.rules.broken.take().map_or(Ok(()), Err)?;
        let mut readable = Vec::new();
        for node in &self.nodes {
            let (Some(process), Some(copy)) = (&node.process, node.copy()) else {
                continue;
            };
            // Skip a former joiner that restarted from disk: it may apply entries that its primary
            // has lost. It was never listed, and cannot catch up.
            let counts = process.is_joiner || world.rules.listed.get(&node.id) == Some(&node.began);
            // A removed copy must have the rows of its last entry, also after an interrupted
            // catch-up.
            let known = world.rules.committed.get(&copy.last());
            let counts = counts || known.is_some_and(|(entry, _)| *entry == copy.applied());
            if counts && copy.stage() >= Stage::Filled {
                world.rules.check_applied(node.id, copy)?;
            }
            readable.extend(process.is_readable(world).then(|| copy.last()));
        }
        if readable.len() > 1 {
            return Err("I-3: two primaries serve".into());
        }
        let (now_ms, rules) = (world.now_ms(), &mut world.rules);
        rules.dead_primaries.retain(|dead| now_ms < dead.1);
        rules.seen = readable.iter().copied().fold(rules.seen, LogIndex::max);
        let dead = rules.dead_primaries.iter().map(|dead| dead.0);
        if let Some(last) = readable.into_iter().chain(dead).find(|l| *l < rules.seen) {
            return Err(format!(
                "I-4: reads go back from entry {} to {last}",
                rules.seen
            ));
        }
        for member in self.catalogue.set().replicas.iter().filter(|r| !r.gone) {
            let (node, id) = (
                &self.nodes[member.node.0 as usize - 1],
                Epoch(member.copy.0),
            );
            let is_whole = node
                .copy()
                .map_or(node.files.is_some(), |c| c.stage() == Stage::Complete);
            let is_held = node.began == id && is_whole;
            if world.heals && !is_held && !rules.destroyed.contains(&(node.id, id)) {
                return Err(format!("I-1: {} is listed without its copy", node.id));
            }
        }
        let newest = rules.committed.values().next_back();
        let newest = newest.map_or(EntryId::default(), |(entry, _)| *entry);
        match self.listed().find(|(_, copy)| !holds(copy, newest)) {
            Some((node, _)) => Err(format!("I-1: {node} is listed and lacks {newest:?}")),
            None => Ok(()),
        }
    }

    /// The listed copies that are in a process's memory.
    fn listed(&self) -> impl Iterator<Item = (NodeId, &SimulatedCopy)> {
        let listed = self.catalogue.set().replicas.iter().filter(|r| !r.gone);
        listed.filter_map(|r| Some((r.node, self.nodes[r.node.0 as usize - 1].copy()?)))
    }

    /// I-10: all copies have admitted and removed the same rows, and no row is unaccounted for.
    fn check_removals(&self, copies: &[&SimulatedCopy]) -> Result<(), String> {
        let (rows, counts) = (copies[0].rows(), copies[0].retention_report().counts);
        let differs = |copy: &&SimulatedCopy| {
            copy.rows().usages() != rows.usages() || copy.retention_report().counts != counts
        };
        if copies.iter().any(differs) {
            return Err("I-10: the usages or the counts of the copies differ".into());
        }
        if counts.admitted != rows.all().len() as u64 + counts.expired + counts.evicted {
            return Err(format!(
                "I-10: {} rows are left after {counts:?}",
                rows.all().len()
            ));
        }
        // A row's first push was dropped, and each later one has added 1.
        let is_off = |(key, usage): &(&u64, &Usage)| {
            rows.get(**key).map(|(row, _)| row[0]) != Some(usage.count() as f32 - 1.0)
        };
        match rows.usages().iter().find(is_off) {
            Some((key, _)) => Err(format!("I-2: the row of {key} does not match its count")),
            None => Ok(()),
        }
    }

    /// Adds the rows that the shard has removed to the summary.
    pub(super) fn count_removals(&mut self) {
        let counts = self
            .listed()
            .next()
            .map(|(_, copy)| copy.retention_report().counts);
        let (counts, summary) = (counts.unwrap_or_default(), &mut self.world.summary);
        (summary.expired, summary.evicted) = (counts.expired, counts.evicted);
    }

    /// Whether the faults are over, every client has pushed again, and all copies agree. The rows
    /// must then show each acknowledged push once (I-1, I-2).
    pub(super) fn has_ended(&self) -> Result<bool, String> {
        let rules = &self.world.rules;
        if !self.nodes.iter().any(|node| rules.can_rely_on(node.id)) {
            // A primary had the other copies removed and was then destroyed: the shard may be lost.
            return Ok(self.world.is_calm());
        }
        let copies: Vec<_> = self.listed().map(|(_, copy)| copy).collect();
        let is_settled = |copy: &&SimulatedCopy| copy.applied() == copies[0].held();
        if !self.clients.iter().all(|client| client.is_done)
            || copies.len() < self.catalogue.set().replicas.len()
            || !copies.iter().all(is_settled)
            || self.world.heals && !self.catalogue.is_healed()
        {
            return Ok(false);
        }
        let rows = copies[0].rows();
        if copies.iter().any(|copy| copy.rows().all() != rows.all()) {
            return Err("I-10: the copies differ".into());
        }
        if self.world.table.retention.keeps_usage() {
            return self.check_removals(&copies).map(|()| true);
        }
        let value = |key| rows.get(key).map(|(row, _)| row[0]);
        if let Some(key) = rules.acknowledged.iter().find(|k| value(**k) != Some(1.0)) {
            return Err(format!("I-2: the push to {key} left {:?}", value(*key)));
        }
        if value(SHARED_KEY) == Some((rows.all().len() - 1) as f32) {
            Ok(true)
        } else {
            Err("I-2: the shared key does not count each push once".into())
        }
    }
}
