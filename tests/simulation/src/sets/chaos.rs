//! The faults of a history. Several may overlap, but one copy that can serve the shard always
//! survives.

use rand::Rng;

use super::network::Host;
use super::{History, STORM_MS};

impl History {
    /// Perhaps injects a fault.
    pub(super) fn disturb(&mut self) {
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
        if repeats {
            network.repeat_to(other);
        }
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

    /// Kills a node's process, and starts another after `down_ms`.
    fn kill(&mut self, at: usize, down_ms: u64, loses_disk: bool) {
        let (world, id) = (&mut self.world, self.nodes[at].id);
        let destroys = loses_disk || self.nodes[at].files.is_none();
        let mut others = self.nodes.iter().filter(|node| node.id != id);
        if destroys && !others.any(|node| world.rules.can_rely_on(node.id)) {
            return;
        }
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
            world.rules.destroyed.insert(id);
        }
        if loses_disk {
            node.recorded = None;
        }
        node.starts_ms = (world.now_ms() + down_ms).min(STORM_MS);
    }
}
