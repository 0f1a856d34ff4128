//! What one shard needs: a repair, fewer copies, or a copy on another node or in another region.

use std::time::Duration;

use mneme_proto::health::Sickness;
use mneme_proto::ids::NodeId;
use mneme_proto::maintenance::MoveCause;
use mneme_proto::moves::is_outdated;

use super::{Planner, Shard, TaskState};
use crate::limits::SPREAD_LOAD_MAX;
use crate::placement::free_bytes;
use crate::state::copy_health::Condition;
use crate::state::moves::MovePlan;
use crate::state::record::ReplicaRecord;

impl<'a> Planner<'a> {
    /// Adds the tasks of a shard that has no move.
    pub(super) fn plan_shard(&mut self, shard: Shard<'a>) {
        let live = shard.live(self.state).count();
        let copies = shard.table.options.copies() as usize;
        let mut failed = shard.set.members().filter(|copy| !self.state.is_live(copy));
        if shard.table.is_cache() && live == 0 {
            self.repair_cache(shard);
        } else if live > copies {
            self.trim(shard, None);
        } else if let Some(failed) = failed.next().filter(|_| live == copies) {
            self.trim(shard, Some(failed.node));
        } else if live == copies || live == 0 || !self.repair(shard, live) {
            self.move_misplaced(shard);
        }
    }

    /// Adds a task that is ready unless there is an obstacle.
    fn add_unless(&mut self, shard: Shard<'a>, plan: MovePlan, obstacle: Option<String>) {
        let state = obstacle.map_or(TaskState::Ready, TaskState::Waits);
        self.add(shard, plan, state);
    }

    /// Plans the removal of a surplus copy from a replica set: the copy on node `failed` if given,
    /// or else the least needed copy.
    fn trim(&mut self, shard: Shard<'a>, failed: Option<NodeId>) {
        let worth = |copy: &&ReplicaRecord| {
            let is_placed = !self.nodes.is_draining(copy.node)
                && self.state.node_registry().sickness(copy.node).is_none()
                && self.is_in_tier(shard, copy);
            let has_previous = copy.contents.contains_key(&shard.table.previous);
            let holds = (has_previous, !copy.lacks_mutable);
            let is_alone = self.nodes.beside(shard, copy.node, Some(copy.node)) == 0;
            let conditions = [shard.table.generation, shard.table.previous]
                .map(|version| (version.0 > 0).then(|| self.condition(shard, copy, version)));
            let is_primary = shard.is_led_by(copy.node);
            (conditions, is_placed, holds, is_alone, is_primary)
        };
        // Among equally needed copies, remove the one on the fullest node.
        let load = |copy: &ReplicaRecord| {
            let node = self.nodes.0.get(&copy.node);
            node.map_or(0.0, |node| node.load(shard.store()))
        };
        let order = |a: &&ReplicaRecord, b: &&ReplicaRecord| {
            worth(a).cmp(&worth(b)).then(load(b).total_cmp(&load(a)))
        };
        let least = || shard.live(self.state).min_by(order).map(|copy| copy.node);
        let Some(leaver) = failed.or_else(least) else {
            return;
        };
        let mut others = shard.live(self.state).filter(|copy| copy.node != leaver);
        let successor = others.next().filter(|_| shard.is_led_by(leaver));
        let plan = MovePlan {
            successor: successor.map(|copy| copy.node),
            ..shard.moving(MoveCause::Trim, leaver, None)
        };
        // A remaining copy counts only if it serves. It is not enough that its node is alive.
        let is_served = |copy: &ReplicaRecord| {
            shard.table.loading || copy.region(shard.table.generation).is_some()
        };
        let is_starting = shard.live(self.state).any(|copy| !is_served(copy));
        let starting = is_starting.then(|| "a node is still loading its copy".into());
        let obstacle = starting.or_else(|| self.obstacle(shard));
        let state = obstacle
            .map(TaskState::Waits)
            .or_else(|| self.why_needed(shard, leaver));
        self.add(shard, plan, state.unwrap_or(TaskState::Ready));
    }

    /// Why the copy on `leaver` must stay: another copy must be good for each of its versions, and
    /// have been read and checked if it is on disk.
    fn why_needed(&self, shard: Shard<'a>, leaver: NodeId) -> Option<TaskState> {
        let table = shard.table;
        let mut copies = shard.set.members();
        let leaving = copies.find(|copy| copy.node == leaver && !copy.gone && !table.loading)?;
        let previous = Some(table.previous).filter(|g| g.0 > 0 && leaving.contents.contains_key(g));
        let checked = &self.observed.copies.checked;
        for version in [table.generation].into_iter().chain(previous) {
            let is_good = |copy: &&ReplicaRecord| {
                copy.node != leaver && self.condition(shard, copy, version) == Condition::Good
            };
            let is_checked = |copy: &ReplicaRecord| {
                let node = self.state.node(copy.node);
                node.zip(copy.region(version))
                    .is_none_or(|(node, region)| !node.entry.has_on_disk(region))
                    || checked.contains(&(copy.node, shard.id, version))
            };
            let good = || shard.set.members().filter(is_good);
            let why = match good().map(is_checked).max() {
                Some(true) => continue,
                Some(false) => return Some(TaskState::Local),
                None if version == table.generation => {
                    "no other copy is good: see `mneme status`".into()
                }
                None => format!(
                    "no other copy of the previous version is good: `mneme table release {} \
                     --previous` gives it up",
                    table.spec.full_name()
                ),
            };
            return Some(TaskState::Waits(why));
        }
        None
    }

    /// How much longer repairs wait for an absent or sick node to recover.
    pub(super) fn awaited_for(&self, node: NodeId) -> Option<Duration> {
        let node = self.nodes.0.get(&node)?;
        let patience = Duration::from_millis(self.state.upkeep().settings.repair_after_ms);
        let is_away = node.record.entry.dead || !node.facts.is_responsive;
        let away_for = match node.facts.sickness {
            Some((Sickness::DiskFailed, _)) => return None,
            _ if is_away => node.facts.silent,
            sickness => sickness?.1,
        };
        let left = patience.checked_sub(away_for);
        left.filter(|_| !node.record.is_draining)
    }

    /// Whether a running node's copies are to be recreated elsewhere because its disk is faulty.
    fn is_given_up(&self, node: NodeId) -> bool {
        let facts = self.nodes.0.get(&node).map(|node| node.facts);
        let is_faulty = facts.is_some_and(|facts| facts.fault.is_some());
        is_faulty
            && self.state.node_registry().has_sick_disk(node)
            && self.awaited_for(node).is_none()
    }

    fn wait_line(&self, node: NodeId, left: Duration) -> String {
        let name = &self.nodes.0[&node].record.entry.name;
        let left_s = left.as_secs() + 1;
        format!(
            "node '{name}' may come back for {left_s} s more; `mneme node drain {name}` ends the \
             wait"
        )
    }

    /// Plans an empty shard in place of the one that a cache has on a dead node.
    fn repair_cache(&mut self, shard: Shard<'a>) {
        let Some(from) = shard.set.members().next().map(|copy| copy.node) else {
            return;
        };
        let chosen = match self.awaited_for(from) {
            Some(left) => Err(self.wait_line(from, left)),
            None => self.nodes.choose(shard, Some(from)),
        };
        let plan = shard.moving(MoveCause::Repair, from, chosen.as_ref().ok().copied());
        self.add_unless(shard, plan, chosen.err());
    }

    /// Plans a new copy of a shard that has too few. Returns whether it can begin.
    fn repair(&mut self, shard: Shard<'a>, live: usize) -> bool {
        let failed = || shard.set.members().filter(|copy| !self.state.is_live(copy));
        let away = failed().map(|copy| copy.node);
        let away = away.chain(shard.table.removed_from(shard.id.shard));
        let awaited = away.filter_map(|node| Some((self.awaited_for(node)?, node)));
        let awaited: Vec<_> = awaited.collect();
        let given_up = failed().find(|copy| self.awaited_for(copy.node).is_none());
        let mut plan = MovePlan {
            cause: MoveCause::Repair,
            joiner: None,
            leaver: given_up.map(|copy| copy.node),
            successor: None,
        };
        let copies = shard.table.options.copies() as usize;
        let paused = self.nodes.0.values().filter(|node| {
            let returns =
                shard.nodes().any(|own| own == node.record.entry.node) && !node.holds(shard);
            node.facts.has_failed_joiner && node.is_fit() && returns && !shard.is_retried
        });
        let paused = Vec::from_iter(paused);
        let obstacle = match awaited.iter().min() {
            Some((left, node)) if live + awaited.len() >= copies => {
                Some(self.wait_line(*node, *left))
            }
            _ if live + awaited.len() + paused.len() >= copies && !paused.is_empty() => {
                let name = &paused[0].record.entry.name;
                Some(format!(
                    "a copy to node '{name}' has just failed and will be retried"
                ))
            }
            _ => {
                let chosen = self.nodes.choose(shard, plan.leaver);
                plan.joiner = chosen.as_ref().ok().copied();
                self.lacks_source(shard).or(chosen.err())
            }
        };
        let is_ready = obstacle.is_none();
        self.add_unless(shard, plan, obstacle);
        is_ready
    }

    fn is_in_tier(&self, shard: Shard<'a>, copy: &ReplicaRecord) -> bool {
        let table = shard.table;
        let medium = |generation| {
            let region = copy.region(generation)?;
            let media = &self.state.node(copy.node)?.entry.media;
            media.get(usize::from(region.medium))
        };
        let on_disk = table.options.on_disk;
        let previous_on_disk = on_disk || table.options.previous_on_disk;
        let previous = medium(table.previous).filter(|_| table.previous.0 > 0);
        medium(table.generation)
            .is_none_or(|m| m.is_disk() == on_disk && table.spec.tier.admits(m.tier))
            && previous.is_none_or(|m| m.is_disk() == previous_on_disk)
    }

    /// Plans to move a copy off a node that is draining, has a lasting disk fault or lacks the
    /// table's tier. Also adds a task for each copy that its node must relocate to a new region.
    fn move_misplaced(&mut self, shard: Shard<'a>) {
        let table = shard.table;
        let mut leaving = None;
        for copy in shard.set.members() {
            let Some(node) = self.nodes.0.get(&copy.node) else {
                continue;
            };
            let mut regions = [table.generation, table.previous].map(|g| copy.region(g));
            regions[1].take_if(|_| table.previous.0 == 0);
            let from = table.changes.regions_from;
            let mut regions = regions.into_iter().flatten();
            let is_old = regions.any(|region| is_outdated(region.generation, from));
            let has_tier = free_bytes(&node.facts.pools, table.spec.tier).is_some();
            let cause = match (node.record.is_draining, self.is_in_tier(shard, copy)) {
                (true, _) => MoveCause::Drain,
                _ if self.state.is_live(copy) && self.is_given_up(copy.node) => MoveCause::Repair,
                (false, false) => MoveCause::Tier,
                (false, true) if is_old => MoveCause::Relocate,
                (false, true) => continue,
            };
            let is_live = self.state.is_live(copy);
            let name = node.record.entry.name.as_str();
            let is_local = cause == MoveCause::Relocate || cause == MoveCause::Tier && has_tier;
            let state = match (is_live, is_local) {
                (true, true) => TaskState::Local,
                (true, false) => {
                    leaving.get_or_insert((cause, copy.node));
                    continue;
                }
                // A repair replaces this dead or lost copy, since the shard has a live one.
                (false, false) if shard.live(self.state).next().is_some() => continue,
                (false, _) => TaskState::Waits(format!(
                    "node '{name}' is dead or has lost its copy: start it, or remove it"
                )),
            };
            let plan = MovePlan {
                successor: None,
                ..shard.moving(cause, copy.node, is_local.then_some(copy.node))
            };
            self.add(shard, plan, state);
        }
        let registry = self.state.node_registry();
        if let Some((cause, from)) = leaving {
            let chosen = self.nodes.choose(shard, Some(from));
            let plan = shard.moving(cause, from, chosen.as_ref().ok().copied());
            self.add_unless(shard, plan, chosen.err().or_else(|| self.obstacle(shard)));
        } else if registry.shares_domain(shard.set, self.domains) {
            self.spread(shard);
        }
    }

    /// Moves one of the copies that share a failure domain to another, if a node there has room.
    /// Otherwise no task is added, and the table's notes report the shared domain.
    fn spread(&mut self, shard: Shard<'a>) {
        let beside = |node, from| self.nodes.beside(shard, node, Some(from));
        let copies = shard.live(self.state).map(|copy| copy.node);
        let crowded = copies.max_by_key(|node| (beside(*node, *node), !shard.is_led_by(*node)));
        let is_whole = shard.live(self.state).count() == shard.table.options.copies() as usize;
        let Some(from) = crowded.filter(|_| is_whole && self.obstacle(shard).is_none()) else {
            return;
        };
        let has_room = |to: &NodeId| self.nodes.0[to].load_with(shard) <= SPREAD_LOAD_MAX;
        let to = self.nodes.choose(shard, Some(from)).ok();
        if let Some(to) = to.filter(|to| beside(*to, from) == 0 && has_room(to)) {
            let plan = shard.moving(MoveCause::Rebalance, from, Some(to));
            self.add(shard, plan, TaskState::Ready);
        }
    }
}
