//! Simulated hosts: their cards, modelled on real ones, and what can happen to a card.

use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;

use super::LIMITS;
use super::card::{Card, Hardware};
use crate::rdma::choice::DeviceChoice;
use crate::rdma::device::Device;
use crate::rdma::nic::DeviceLimits;
use crate::rdma::open::{Opener, Rdma};
use crate::rdma::survey::{Gid, GidKind, PortFacts};

/// A kind of card, and where it is plugged in.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The card's port.
    pub port: PortFacts,
    /// The card's network. Only cards on the same network reach each other; `None` is unplugged.
    pub network: Option<u32>,
    /// The keys of the port's partitions. Queue pairs reach each other only within a partition.
    pub partitions: Vec<u16>,
}

impl Profile {
    /// A card for RoCE v2 with these limits.
    pub(super) fn with(limits: DeviceLimits, gbits: u32, address: &str) -> Self {
        let (address, bits): (Ipv6Addr, _) = match address.parse().expect("an IP address") {
            IpAddr::V4(v4) => (v4.to_ipv6_mapped(), 120),
            IpAddr::V6(v6) => (v6, 64),
        };
        let gid = Gid {
            index: 0,
            address,
            kind: GidKind::RoceV2,
            subnet_bits: Some(bits),
        };
        let port = PortFacts {
            port: 1,
            gids: vec![gid],
            limits,
            gbits,
            ..PortFacts::default()
        };
        Self {
            port,
            network: Some(0),
            partitions: vec![0xffff],
        }
    }

    /// A ConnectX card, which keeps 16 READs of a pair under way.
    #[must_use]
    pub fn connectx(address: &str) -> Self {
        Self::with(
            DeviceLimits {
                reads_max: 16,
                ..LIMITS
            },
            400,
            address,
        )
    }

    /// An Intel E810, which has no shared receive queue.
    #[must_use]
    pub fn e810(address: &str) -> Self {
        Self::with(
            DeviceLimits {
                receives_max: 0,
                ..LIMITS
            },
            100,
            address,
        )
    }

    /// An InfiniBand port that is up and reaches no other host, as those to an NVSwitch.
    #[must_use]
    pub fn nowhere() -> Self {
        Self {
            network: None,
            ..Self::with(LIMITS, 100, "fe80::1").infiniband()
        }
    }

    /// The same card on an InfiniBand network.
    #[must_use]
    pub fn infiniband(mut self) -> Self {
        (self.port.gids[0].kind, self.port.lid) = (GidKind::InfiniBand, 1);
        Self {
            network: Some(1),
            ..self
        }
    }

    /// The same card on the NUMA node of one processor.
    #[must_use]
    pub fn near(mut self, cpu: u32) -> Self {
        self.port.near_cpus = vec![cpu..=cpu];
        self
    }
}

/// A card's state in the fabric.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) profile: Profile,
    /// How often the card was removed. Objects from before the last removal are invalid.
    pub(super) life: u32,
    pub(super) is_removed: bool,
    pub(super) is_down: bool,
    /// The work requests that it has sent or served.
    pub(super) carried: u64,
}

/// The cards of one host.
#[derive(Debug, Clone)]
pub struct Host {
    hardware: Arc<Hardware>,
    first: usize,
    cards: usize,
    choice: DeviceChoice,
}

impl Host {
    pub(super) fn new(hardware: &Arc<Hardware>, cards: &[Profile]) -> Self {
        let slots = &mut hardware.wire().slots;
        let first = slots.len();
        for (number, mut profile) in cards.iter().cloned().enumerate() {
            profile.port.device = format!("fake{number}");
            slots.push(Slot {
                profile,
                life: 0,
                is_removed: false,
                is_down: false,
                carried: 0,
            });
        }
        Self {
            hardware: Arc::clone(hardware),
            first,
            cards: cards.len(),
            choice: DeviceChoice::default(),
        }
    }

    /// The setting `auto` of a process on this host.
    #[must_use]
    pub fn rdma(&self) -> Rdma {
        let host = self.clone();
        Rdma::Simulated(Opener(Arc::new(move |wanted| host.open(wanted))))
    }

    /// The same host for a process that chooses among its cards.
    #[must_use]
    pub fn choosing(&self, choice: DeviceChoice) -> Self {
        Self {
            choice,
            ..self.clone()
        }
    }

    pub(super) fn open(&self, wanted: &dyn Fn(&str) -> bool) -> Vec<Device> {
        let wire = self.hardware.wire();
        let slots = wire
            .slots
            .iter()
            .enumerate()
            .skip(self.first)
            .take(self.cards);
        let open = |(
            slot,
            Slot {
                profile,
                life,
                is_removed,
                ..
            },
        ): (usize, &Slot)| {
            let port = &profile.port;
            let hardware = Arc::clone(&self.hardware);
            let card = Card {
                hardware,
                limits: port.limits,
                slot,
                life: *life,
            };
            (!is_removed && self.choice.allows(port) && wanted(&port.device))
                .then(|| Device::new(format!("{},port=1", port.device), card, &self.choice))
        };
        slots.filter_map(open).collect()
    }

    fn change(&self, card: usize, change: impl FnOnce(&mut Slot)) {
        self.hardware.change(|wire| {
            change(&mut wire.slots[self.first + card]);
            wire.events += 1;
        });
    }

    /// Takes a card's link down, or brings it up.
    pub fn set_down(&self, card: usize, is_down: bool) {
        self.change(card, |slot| slot.is_down = is_down);
    }

    /// Unloads a card's driver, or loads it again. Unloading is a fatal event: the card's work
    /// never completes, and calls that destroy its objects fail with EIO.
    pub fn set_removed(&self, card: usize, is_removed: bool) {
        self.change(card, |slot| {
            slot.life += u32::from(is_removed);
            slot.is_removed = is_removed;
        });
    }

    /// The work requests that each card has sent or served.
    #[must_use]
    pub fn carried(&self) -> Vec<u64> {
        let wire = self.hardware.wire();
        wire.slots[self.first..][..self.cards]
            .iter()
            .map(|slot| slot.carried)
            .collect()
    }
}
