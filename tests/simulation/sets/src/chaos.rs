//! The faults of a *history* (one simulated run). Several may overlap, but one copy that can serve
//! the shard always survives.

use mneme_proto::schema::Durability;
use rand::RngExt;

use super::network::Host;
use super::node::Node;
use super::{History, STORM_MS};

/// How long the prepared faults of [`History::play_scene`] take, in virtual milliseconds.
const SCENE_MS: u64 = 8000;

impl History {
    /// Perhaps injects a fault.
    pub(super) fn disturb(&mut self) {
        if self.world.has_scene && self.world.now_ms() < SCENE_MS {
            return self.play_scene();
        }
        let network = &mut self.world.network;
        if network.now_ms >= STORM_MS {
            return;
        }
        let (rng, count) = (&mut network.rng, self.nodes.len());
        let (repeats, is_due) = (rng.random_bool(0.2), rng.random_bool(0.04));
        let (any, other) = (rng.random_range(0..count), rng.random_range(0..count));
        // Half of the faults hit the primary.
        let primary = self.catalogue.set().primary().filter(|_| rng.random());
        let at = primary.map_or(any, |primary| primary.node.0 as usize - 1);
        let (kind, for_ms) = (rng.random_range(0..10), rng.random_range(0..4000));
        let [host, other] = [at, other].map(|at| Host::Node(self.nodes[at].id));
        // Until its opening entry commits, a new primary has entries that only some copies hold.
        let is_opening = self.nodes[at]
            .copy()
            .is_some_and(|c| c.is_primary() && !c.is_serving());
        let is_due = is_due || is_opening && network.rng.random_bool(0.05);
        let is_mixed =
            |node: &Node| node.files.is_some() && node.copy().is_some_and(|c| c.is_mixed());
        let is_due = is_due || self.nodes.iter().any(is_mixed) && network.rng.random_bool(0.2);
        if repeats {
            network.repeat_to(other);
        }
        if self.world.heals && self.world.network.rng.random_bool(0.04) {
            return self.operate(any, for_ms);
        }
        let network = &mut self.world.network;
        match kind {
            _ if !is_due => {}
            0..=2 => self.kill(at, for_ms * u64::from(kind > 0), false),
            3 => self.kill(at, for_ms, true),
            4 => network.pause(host, for_ms),
            5 | 6 => network.cut(host, other, for_ms),
            7 | 8 => network.cut(host, Host::Catalogue, 2 * for_ms),
            _ => {
                network.pause(Host::Catalogue, for_ms);
                self.catalogue.change_leader(&self.world);
            }
        }
    }

    /// Does one of the things that an operator does.
    fn operate(&mut self, at: usize, for_ms: u64) {
        let id = self.nodes[at].id;
        match self.world.network.rng.random_range(0..4) {
            0 | 1 => self.catalogue.drain_only(Some(id)),
            2 => self.catalogue.hand_over_to(id),
            _ if self.may_end(at, false) => {
                self.nodes[at].stop(&mut self.world);
                self.kill(at, for_ms, false);
            }
            _ => {}
        }
    }

    /// Whether a node's process may end: a copy that can serve the shard must be left.
    fn may_end(&self, at: usize, loses_disk: bool) -> bool {
        let (node, leaver) = (&self.nodes[at], self.catalogue.leaver());
        let mut others = self
            .nodes
            .iter()
            .filter(|n| n.id != node.id && Some(n.id) != leaver);
        let destroys = loses_disk || node.files.is_none();
        !destroys || others.any(|other| self.world.rules.can_rely_on(other.id))
    }

    /// Plays a sequence that random faults rarely produce: the first primary has entries that its
    /// successor lacks, the successor dies before it serves, and the first one is promoted again.
    fn play_scene(&mut self) {
        let [first, second] = [0, 1].map(|at| Host::Node(self.nodes[at].id));
        let network = &mut self.world.network;
        match network.now_ms {
            500 => network.cut(first, second, SCENE_MS - 500),
            600 => network.cut(second, first, SCENE_MS - 600),
            700 => network.pause(first, 3500),
            4000 => self.kill(1, SCENE_MS - 4000, false),
            _ => {}
        }
    }

    /// Restarts a backup that has just confirmed a part of a new primary's uncommitted entries.
    /// Faults at random times would hardly ever meet that moment.
    pub(super) fn interrupt_catching_up(&mut self, at: usize) {
        let is_catching_up = self.nodes[at].copy().is_some_and(|copy| {
            !copy.is_primary() && copy.has_uncommitted() && copy.held().epoch < copy.epoch()
        });
        let is_wanted = self.world.is_patient && !self.world.is_calm();
        if is_catching_up && is_wanted {
            self.kill(at, 0, false);
        }
    }

    /// Kills a node's process, and starts another after `down_ms`.
    fn kill(&mut self, at: usize, down_ms: u64, loses_disk: bool) {
        if !self.may_end(at, loses_disk) {
            return;
        }
        let (world, id) = (&mut self.world, self.nodes[at].id);
        let destroys = loses_disk || self.nodes[at].files.is_none();
        let node = &mut self.nodes[at];
        let Some(process) = node.process.take() else {
            return;
        };
        if let Some(copy) = process.copy.as_ref().filter(|_| process.is_readable(world)) {
            let (now_ms, until_ms) = (world.now_ms(), process.lease_ms.1);
            world.rules.outlives(copy.last(), now_ms, until_ms);
        }
        if let Some(files) = &node.files {
            let kept = files.synced()..=files.records();
            files.crash(world.network.rng.random_range(kept));
        }
        if destroys {
            node.files = None;
            // For a durable table only a lost disk excuses a lost copy. A new copy that has no
            // files yet must not have been proposed for the replica set.
            if loses_disk || world.durability == Durability::Memory {
                world.rules.destroyed.insert((id, node.began));
            }
        }
        if loses_disk {
            node.recorded = None;
        }
        node.starts_ms = (world.now_ms() + down_ms).min(STORM_MS);
    }
}
