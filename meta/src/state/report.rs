//! Applies the reports that nodes send about their own regions.
//!
//! A report about a table, epoch or generation that is no longer current is not an error: the node
//! will learn of the change and report again. It is simply not recorded. In a replicated table,
//! epochs change while copies stay, so any epoch since the copy was created is accepted.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::control::{Change, ShardReport, ShardStatus};
use mneme_proto::ids::{Generation, Incarnation, NodeId, TableGeneration};
use mneme_proto::map::{Descriptor, RegionState};
use mneme_proto::refusal::Refusal;

use crate::limits::FAILURE_BYTES_MAX;
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::node_registry::NodeRegistry;
use crate::state::record::{
    Contents, MUTABLE, NodeRecord, ReplicaRecord, ShardRecord, TableRecord, Tally, Vacancy,
};

/// What a report changed in a table, in ascending order of impact.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    /// Nothing.
    None,
    /// Only data that triggers no action: row and byte counts, or a part of an open load.
    Figures,
    /// The regions in which readers find rows. Nodes need not react.
    Regions,
    /// The table's map, to which nodes must react.
    Map,
}

impl State {
    pub(super) fn report(
        &mut self,
        node: NodeId,
        incarnation: Incarnation,
        shards: Vec<ShardReport>,
    ) -> Result<Outcome, Refusal> {
        let record = self.check_incarnation(node, incarnation)?;
        for report in &shards {
            if let ShardStatus::Serving(region) = &report.status {
                check_region(record, region, self.given.generation.0)?;
            }
        }
        let mut effects = BTreeMap::new();
        for report in shards {
            let id = report.shard.table;
            if let Some(table) = self.tables.contents_mut(id) {
                let effect = table.accept(node, report, &self.nodes);
                let total = effects.entry(id).or_insert(effect);
                *total = effect.max(*total);
            }
        }
        for table in effects.keys() {
            if let Some(table) = self.tables.contents_mut(*table) {
                table.note_made();
            }
        }
        if effects.values().any(|e| *e != Effect::None) {
            self.advance();
        }
        for (table, effect) in effects {
            match effect {
                Effect::None | Effect::Figures => {}
                Effect::Regions => self.note_to(BTreeSet::new(), Change::Table(table)),
                // `reshape` also removes stand-in replicas once the last load has ended.
                Effect::Map => self.reshape(table, |_| {}),
            }
            self.release_removed(table);
        }
        Ok(self.done())
    }
}

impl TableRecord {
    fn note_made(&mut self) {
        if !self.made && self.generation == MUTABLE {
            let gone = if self.is_replicated() && self.tally.lost == 0 {
                self.replicas().filter(|replica| replica.gone).count() as u32
            } else {
                0
            };
            self.made = self.tally.serving + gone == self.tally.replicas;
        }
    }

    fn accept(&mut self, node: NodeId, report: ShardReport, nodes: &NodeRegistry) -> Effect {
        let shard = report.shard.shard;
        let tally = |table: &Self| Some(Tally::of(table.replica_set(shard)?, table.generation));
        let before = tally(self).unwrap_or_default();
        let effect = self.record(node, report, nodes);
        let after = tally(self).unwrap_or_default();
        self.tally.replace(before, after);
        effect
    }

    fn record(&mut self, node: NodeId, report: ShardReport, nodes: &NodeRegistry) -> Effect {
        let generation = report.generation;
        let is_load = self.loads.contains(&generation);
        let current = self.generation;
        let previous = self.previous;
        let being_made = !self.made && current == MUTABLE;
        let is_replicated = self.is_replicated();
        let Some(shard) = self.shards.get_mut(report.shard.shard.0 as usize) else {
            return Effect::None;
        };
        let epoch = shard.epoch;
        let is_about = |copy: &ReplicaRecord| {
            let life = copy.copy.0..=epoch.0;
            report.epoch == epoch || is_replicated && life.contains(&report.epoch.0)
        };
        let is_late = !is_load && report.status == ShardStatus::Abandoned(());
        if is_late
            || !shard.replica(node).is_some_and(is_about)
            || (self.loading && generation == MUTABLE)
        {
            return Effect::None;
        }
        if is_replicated
            && !matches!(report.status, ShardStatus::Serving(_))
            && let Some(effect) = match generation {
                MUTABLE if being_made => None,
                MUTABLE if current == MUTABLE => Some(shard.lose_rows(node)),
                _ if generation == current => None,
                _ if is_load => shard
                    .loads_without(node, generation, nodes)
                    .then_some(Effect::None),
                _ => shard.lose_previous(node, generation),
            }
        {
            return effect;
        }
        let replica = shard.replica_mut(node).expect("it was found above");
        match report.status {
            ShardStatus::Serving(region) if is_load => replica.hold(generation, region),
            ShardStatus::Serving(region) if generation == current => {
                replica.serve(generation, region)
            }
            ShardStatus::Serving(region) if generation == previous => {
                match replica.contents.get(&generation) {
                    Some(kept) if kept.digest == region.digest => replica.hold(generation, region),
                    None if is_replicated => Effect::None,
                    _ => {
                        self.forget_previous();
                        Effect::Map
                    }
                }
            }
            // The load now lacks a shard, so publishing it must fail (I-8).
            ShardStatus::Failed(_) | ShardStatus::Abandoned(()) if is_load => {
                self.forget_load(generation);
                // The other nodes must free their shards of the load.
                Effect::Map
            }
            ShardStatus::Failed(why) if generation == current => {
                replica.fail(generation, why, being_made)
            }
            ShardStatus::Failed(_) if generation == previous => {
                self.forget_previous();
                Effect::Map
            }
            // The generation is neither current, nor previous, nor being loaded.
            _ => Effect::None,
        }
    }
}

impl ShardRecord {
    /// Marks the mutable copy on `node` as gone, after the node stopped serving it. A shard's last
    /// copy is not marked, so that clients still reach the node and get its error.
    fn lose_rows(&mut self, node: NodeId) -> Effect {
        if !self.has_copy_beside(node) {
            return Effect::None;
        }
        if self.is_led_by(node) {
            // The primary has ended its readers' leases, so a promotion need not await its lease.
            self.end_primary(true, Vacancy::default());
        }
        let replica = self.replica_mut(node);
        replica.map_or(Effect::None, |replica| replica.lose(MUTABLE))
    }

    /// Whether a load continues although this node abandons its part: true if the node was left out
    /// of the load and another live copy takes part. Otherwise the load, or seal, must end.
    fn loads_without(&self, node: NodeId, load: TableGeneration, nodes: &NodeRegistry) -> bool {
        let takes_part =
            |r: &ReplicaRecord| load > r.loads_missed || r.contents.contains_key(&load);
        let carries_on = |r: &ReplicaRecord| takes_part(r) && nodes.is_live(r);
        !self.replica(node).is_some_and(takes_part) && self.members().any(carries_on)
    }

    /// Forgets a node's copy of the previous version. If no other copy holds that version, changes
    /// nothing and returns `None`: the caller must then drop the whole version.
    fn lose_previous(&mut self, node: NodeId, generation: TableGeneration) -> Option<Effect> {
        let holds = |copy: &ReplicaRecord| copy.contents.contains_key(&generation);
        let is_spare = self
            .members()
            .any(|r| r.node != node && !r.gone && holds(r));
        let copy = self.replica_mut(node).filter(|_| is_spare)?;
        Some(match copy.contents.remove(&generation) {
            Some(_) => Effect::Figures,
            None => Effect::None,
        })
    }
}

impl ReplicaRecord {
    /// Records the region of a staged or previous generation.
    fn hold(&mut self, generation: TableGeneration, region: Descriptor) -> Effect {
        let kept = Contents::reported(region.digest, region);
        match self.contents.insert(generation, kept) {
            Some(before) if before.region == self.contents[&generation].region => Effect::None,
            _ => Effect::Figures,
        }
    }

    /// Records the region that serves readers. A sealed region is accepted only with the published
    /// digest (I-8). Mutable rows that are marked lost stay lost until a reset or an import.
    fn serve(&mut self, generation: TableGeneration, region: Descriptor) -> Effect {
        let published = self.contents.get(&generation).map(|c| c.digest);
        let digest = match generation {
            MUTABLE if self.gone => return Effect::None,
            MUTABLE => 0,
            _ if published == Some(region.digest) => region.digest,
            _ => return self.lose(generation),
        };
        let was_gone = std::mem::take(&mut self.gone);
        let had_failed = self.failed.take().is_some();
        let contents = Contents::reported(digest, region);
        let before = self.contents.insert(generation, contents);
        let now = self.region(generation).expect("it was inserted above");
        match before.and_then(|b| b.region) {
            _ if was_gone || had_failed => Effect::Map,
            Some(before) if before == *now => Effect::None,
            Some(before) if same_but_for_figures(&before, now) => Effect::Figures,
            _ => Effect::Regions,
        }
    }

    fn fail(&mut self, generation: TableGeneration, mut why: String, being_made: bool) -> Effect {
        if !being_made {
            return self.lose(generation);
        }
        why.truncate(why.floor_char_boundary(FAILURE_BYTES_MAX));
        let before = self.failed.replace(why.into());
        if before == self.failed {
            Effect::None
        } else {
            Effect::Map
        }
    }

    /// Marks the contents as lost. The published digest is kept, because a later incarnation of the
    /// node may still hold them.
    fn lose(&mut self, generation: TableGeneration) -> Effect {
        let kept = self.contents.get_mut(&generation);
        let had_region = kept.and_then(|c| c.region.take()).is_some();
        if std::mem::replace(&mut self.gone, true) && !had_region {
            Effect::None
        } else {
            Effect::Map
        }
    }
}

/// Whether two descriptors differ at most in counts of rows and bytes.
fn same_but_for_figures(a: &Descriptor, b: &Descriptor) -> bool {
    let rows = a.rows;
    let bytes = a.bytes;
    *a == Descriptor { rows, bytes, ..*b }
}

/// Checks what bytecheck cannot: that the node has the region's pool, and that the region's
/// generation can belong to the node's current incarnation (I-6). `given` is the last generation
/// that the catalogue gave out.
pub(super) fn check_region(
    node: &NodeRecord,
    region: &Descriptor,
    given: u64,
) -> Result<(), Refusal> {
    if usize::from(region.medium) >= node.entry.media.len() {
        return Err(Refusal::malformed(format!(
            "region {} is in pool {} of node '{}', which has registered only {} pools",
            region.region,
            region.medium,
            node.entry.name,
            node.entry.media.len()
        )));
    }
    let generations = node.generations_from.0..=given;
    let self_drawn =
        region.state == RegionState::Sealed && region.generation >= Generation::SELF_DRAWN;
    if !self_drawn && !generations.contains(&region.generation.0) {
        let what = format!("region {} of node '{}'", region.region, node.entry.name);
        let generation = region.generation;
        let why = format!("its generation {generation} was not given to this incarnation");
        return Err(Refusal::conflict(what, why));
    }
    Ok(())
}
