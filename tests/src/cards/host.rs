//! Simulated hosts: their cards, their sysfs, and what can happen to a card.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use mneme_net::rdma::{DeviceChoice, Rdma};

use super::Hardware;
use super::calls::Kind;
use super::providers::{MLX5, Provider};
use super::wire::{CQ_ERR, DEVICE_FATAL, SRQ_ERR};
use crate::process::binary;

const LIBRARY: &str = "libibverbs.so.1";

/// A card, and where it is plugged in.
#[derive(Debug, Clone)]
pub struct Card {
    /// Its rules and limits.
    pub provider: Provider,
    /// Its only GID. No packet is ever sent to that address.
    pub gid: Ipv6Addr,
    /// Whether its link layer is InfiniBand and not Ethernet.
    pub is_infiniband: bool,
    /// The speed of its link.
    pub gbits: u32,
    /// Only cards on the same network reach each other; `None` is unplugged.
    pub network: Option<u32>,
    /// The keys of the port's partitions. Queue pairs reach each other only within a partition.
    pub partitions: Vec<u16>,
    /// The processors near it, as sysfs lists them.
    pub cpus: String,
    /// Its path below `/sys/devices`, without its own address.
    pub bridges: &'static str,
    /// Whether it can write a GPU's memory.
    pub writes_gpus: bool,
}

impl Card {
    /// A card for RoCE v2.
    #[must_use]
    pub fn new(provider: Provider, address: &str) -> Self {
        Self {
            provider,
            gid: match address.parse().expect("an IP address") {
                IpAddr::V4(v4) => v4.to_ipv6_mapped(),
                IpAddr::V6(v6) => v6,
            },
            is_infiniband: false,
            gbits: 400,
            network: Some(0),
            partitions: vec![0xffff],
            cpus: String::new(),
            bridges: "pci0000:00",
            writes_gpus: true,
        }
    }

    /// A card on an InfiniBand network.
    #[must_use]
    pub fn infiniband() -> Self {
        Self {
            is_infiniband: true,
            network: Some(1),
            ..Self::new(MLX5, "fe80::1")
        }
    }

    /// An InfiniBand port that is up and reaches no other host, as those to an NVSwitch.
    #[must_use]
    pub fn nowhere() -> Self {
        Self {
            network: None,
            gbits: 100,
            ..Self::infiniband()
        }
    }
}

/// What a card has done so far.
#[derive(Debug, Clone, Default)]
pub struct Record {
    /// The work requests that it has sent or served.
    pub carried: u64,
    /// The queue pairs that were created on it.
    pub pairs: usize,
    /// The traffic classes and service levels of its connections.
    pub classes: BTreeSet<(u8, u8)>,
    /// The regions that were registered without relaxed ordering.
    pub ordered_regions: usize,
    /// How often a process has listed it.
    pub listings: usize,
}

/// A card's state in the fabric.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) card: Card,
    pub(super) host: usize,
    /// Its name, its sysfs folder, and the sysfs folder of its verbs.
    pub(super) listed: [String; 3],
    /// How often the card was removed. Objects from before the last removal are invalid.
    pub(super) life: u32,
    pub(super) is_removed: bool,
    pub(super) is_down: bool,
    pub(super) record: Record,
}

/// The cards of one host.
#[derive(Debug, Clone)]
pub struct Host {
    hardware: Hardware,
    folder: PathBuf,
    /// The index of its first card in the fabric, which is also the host's number.
    first: usize,
    cards: usize,
}

fn write(file: PathBuf, text: &str) {
    fs::create_dir_all(file.parent().expect("a folder")).expect("a folder");
    fs::write(file, text).expect("a file");
}

impl Host {
    pub(super) fn new(hardware: &Hardware, fabric: &Path, cards: &[Card]) -> Self {
        let mut wire = hardware.wire();
        let first = wire.slots.len();
        let folder = fabric.join(first.to_string());
        fs::create_dir_all(folder.join("bus/pci/devices")).expect("a folder");
        // A copy, because a process loads a file only once, under whatever name.
        let library = binary().with_file_name("libmneme_test_verbs.so");
        fs::copy(library, folder.join(LIBRARY)).expect("`make debug` builds the library");
        let path = |path: String| folder.join(path).display().to_string();
        wire.slots.extend((0..).zip(cards).map(|(at, card)| Slot {
            card: card.clone(),
            host: first,
            listed: [
                format!("card{at}"),
                path(format!("class/infiniband/card{at}")),
                path(format!("class/infiniband_verbs/uverbs{at}")),
            ],
            life: 0,
            is_removed: true,
            is_down: false,
            record: Record::default(),
        }));
        drop(wire);
        let host = Self {
            hardware: hardware.clone(),
            folder,
            first,
            cards: cards.len(),
        };
        for (at, card) in cards.iter().enumerate() {
            host.plug_in(card.bridges, &Self::address(at), &card.cpus);
            host.set_removed(at, false);
        }
        host
    }

    fn address(card: usize) -> String {
        format!("0000:{card:02x}:00.1")
    }

    /// Adds a PCI device, such as a GPU, to the host's sysfs.
    pub fn plug_in(&self, bridges: &str, address: &str, cpus: &str) {
        let device = self.folder.join("devices").join(bridges).join(address);
        let bus = self.folder.join("bus/pci");
        write(device.join("local_cpulist"), cpus);
        symlink(&bus, device.join("subsystem")).expect("a link");
        symlink(device, bus.join("devices").join(address)).expect("a link");
    }

    /// The setting `auto`, for a client or node of this host in the test's own process.
    #[must_use]
    pub fn rdma(&self) -> Rdma {
        self.choosing("auto")
    }

    /// The same for another setting.
    #[must_use]
    pub fn choosing(&self, setting: &str) -> Rdma {
        let mut choice: DeviceChoice = setting.parse().expect("a choice");
        choice.library = Some(self.folder.join(LIBRARY));
        Rdma::On(choice)
    }

    /// The `LD_LIBRARY_PATH` of a process on this host.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Takes a card's link down, or brings it up.
    pub fn set_down(&self, card: usize, is_down: bool) {
        self.hardware.change(|wire| {
            wire.slots[self.first + card].is_down = is_down;
            wire.report_port(self.first + card);
        });
    }

    /// Unloads a card's driver, or loads it again. Unloading is a fatal event: the card's work
    /// never completes, and calls that destroy its objects fail with EIO.
    pub fn set_removed(&self, card: usize, is_removed: bool) {
        self.hardware.change(|wire| {
            let slot = &wire.slots[self.first + card];
            let [_, folder, verbs_folder] = slot.listed.clone().map(PathBuf::from);
            if is_removed {
                wire.report_to_all(self.first + card, Kind::Context, DEVICE_FATAL);
                fs::remove_dir_all(verbs_folder).expect("a folder");
                fs::remove_dir_all(folder).expect("a folder");
            } else {
                let rate = format!("{} Gb/sec\n", slot.card.gbits);
                write(folder.join("ports/1/rate"), &rate);
                write(folder.join("uevent"), "");
                let device = self
                    .folder
                    .join("bus/pci/devices")
                    .join(Self::address(card));
                symlink(device, folder.join("device")).expect("a link");
                write(verbs_folder.join("uevent"), "");
            }
            let slot = &mut wire.slots[self.first + card];
            slot.life += u32::from(is_removed);
            slot.is_removed = is_removed;
        });
    }

    /// Puts the completion queues of a card into the error state, as an overflow does.
    pub fn fail_completion_queues(&self, card: usize) {
        self.hardware
            .change(|wire| wire.report_to_all(self.first + card, Kind::Completions, CQ_ERR));
    }

    /// Puts the shared receive queues of a card into the error state.
    pub fn fail_receive_queues(&self, card: usize) {
        self.hardware
            .change(|wire| wire.report_to_all(self.first + card, Kind::Receives, SRQ_ERR));
    }

    /// What each card has done so far.
    #[must_use]
    pub fn records(&self) -> Vec<Record> {
        let slots = &self.hardware.wire().slots[self.first..][..self.cards];
        slots.iter().map(|slot| slot.record.clone()).collect()
    }
}
