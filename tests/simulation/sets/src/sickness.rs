//! Nodes that renew their leases and cannot do their work: disks that hang, fill or fail, and
//! primaries that are cut off from their backups.

use mneme_proto::health::{NodeHealth, Sickness};
use mneme_proto::ids::NodeId;
use rand::RngExt;

use super::network::Host;
use super::node::{Node, SimulatedCopy};
use super::{History, STORM_MS, World};

/// How long a node takes to notice a fault of its disk: at least, and at most.
const NOTICED_MS: std::ops::Range<u64> = 500..1500;

/// When a prepared fault begins.
const BEGINS_MS: u64 = 1000;

/// The sick nodes of a history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plague {
    /// Nodes fall sick at random, among the other faults.
    Random,
    /// The only fault: the first primary is sick until the storm ends. A backup must take over.
    Primary(Sickness),
    /// The only fault: all disks hang, and recover at about the same time. No primary may change.
    Shared,
}

impl Plague {
    /// A fifth of the seeds have sick nodes.
    pub(super) fn of(seed: u64) -> Option<Self> {
        (seed % 5 == 4).then(|| match seed / 10 % 10 {
            kind @ 0..4 => Self::Primary(Sickness::ALL[kind as usize]),
            4 => Self::Shared,
            _ => Self::Random,
        })
    }

    pub(super) fn is_prepared(self) -> bool {
        self != Self::Random
    }
}

/// A fault of a disk. Nothing is synced meanwhile, and on a disk that hangs no map is followed.
#[derive(Debug, Clone, Copy)]
pub(super) struct DiskFault {
    pub(super) sickness: Sickness,
    noticed_ms: u64,
    pub(super) until_ms: u64,
}

impl Node {
    pub(super) fn disk_fault(&self, world: &World) -> Option<DiskFault> {
        self.fault.filter(|fault| world.now_ms() < fault.until_ms)
    }

    /// The health for a heartbeat. A probe succeeds unless a link is cut or a node is paused.
    pub(super) fn health(&self, world: &World) -> NodeHealth {
        let (own, network) = (Host::Node(self.id), &world.network);
        let answers = |node: &&NodeId| {
            let other = Host::Node(**node);
            !network.is_cut(own, other) && !network.is_cut(other, own) && !network.is_paused(other)
        };
        let fault = self.disk_fault(world);
        let noticed = fault.filter(|fault| world.now_ms() >= fault.noticed_ms);
        NodeHealth {
            disk: noticed.map(|fault| fault.sickness),
            unreached: self
                .copy()
                .map_or(Vec::new(), SimulatedCopy::unreached_backups),
            reached: self.probes.iter().filter(answers).copied().collect(),
            ..NodeHealth::default()
        }
    }
}

impl History {
    /// Perhaps makes nodes sick.
    pub(super) fn infect(&mut self, plague: Plague) {
        let (now_ms, rng) = (self.world.now_ms(), &mut self.world.network.rng);
        match plague {
            Plague::Random if now_ms < STORM_MS && rng.random_bool(0.015) => {
                let sickness = Sickness::ALL[rng.random_range(0..4)];
                let any = rng.random_range(0..self.nodes.len());
                let for_ms = rng.random_range(0..9000);
                let primary = self
                    .catalogue
                    .set()
                    .primary()
                    .filter(|_| rng.random_bool(0.7));
                self.sicken(
                    primary.map_or(any, |p| p.node.0 as usize - 1),
                    sickness,
                    for_ms,
                );
            }
            Plague::Primary(sickness) if now_ms == BEGINS_MS => self.sicken(0, sickness, STORM_MS),
            Plague::Shared if now_ms == BEGINS_MS => {
                for at in 0..self.nodes.len() {
                    let for_ms = self.world.network.rng.random_range(8000..9000);
                    self.sicken(at, Sickness::DiskHung, for_ms);
                }
            }
            _ if now_ms == STORM_MS - 2000 => self.pushes_before = self.world.summary.pushes,
            _ => {}
        }
    }

    fn sicken(&mut self, at: usize, sickness: Sickness, for_ms: u64) {
        let (network, own) = (&mut self.world.network, Host::Node(self.nodes[at].id));
        if sickness == Sickness::CutOff {
            let others = self.nodes.iter().map(|node| Host::Node(node.id));
            return others.filter(|other| *other != own).for_each(|other| {
                network.cut(own, other, for_ms);
                network.cut(other, own, for_ms);
            });
        }
        self.nodes[at].fault = Some(DiskFault {
            sickness,
            noticed_ms: network.now_ms + network.rng.random_range(NOTICED_MS),
            until_ms: (network.now_ms + for_ms).min(STORM_MS),
        });
    }

    /// Checks the outcome of a prepared fault at the end of the storm.
    pub(super) fn check_plague(&self) -> Result<(), String> {
        let primary = self.catalogue.set().primary().map(|copy| copy.node);
        let (is_first, summary) = (primary == Some(NodeId(1)), &self.world.summary);
        match self
            .world
            .plague
            .filter(|_| self.world.now_ms() == STORM_MS)
        {
            Some(Plague::Primary(sickness)) if is_first || summary.pushes == self.pushes_before => {
                Err(format!(
                    "no copy has taken over from a primary with {sickness:?}"
                ))
            }
            Some(Plague::Shared) if summary.depositions > 0 => {
                Err("a fault that all copies share has moved the primary".into())
            }
            _ => Ok(()),
        }
    }
}
