//! In-memory network cards, for testing faults that a real card cannot be made to show.
//!
//! A thread plays the hardware and uses all the freedom that verbs allow: it serves queue pairs in
//! any order, completes the READs of a chain in any order, and reuses a key or number as soon as it
//! is free. [`Faults`] injects failures. Misuse that a real card would not report fails the test
//! when the [`Fabric`] is dropped.

mod card;
mod gpu;
mod host;
mod wire;

use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use super::device::Device;
use super::nic::DeviceLimits;
use card::Hardware;
#[doc(hidden)]
pub use gpu::StandInGpu;
pub use host::{Host, Profile};
pub use wire::{Faults, ROUND_TRIP, Usage};

/// The default limits of a fake card.
pub const LIMITS: DeviceLimits = DeviceLimits {
    region_bytes_max: u64::MAX,
    regions_max: u32::MAX,
    pairs_max: u32::MAX,
    depth_max: 1 << 14,
    reads_max: 128,
    fork_safe: true,
    receives_max: 1 << 14,
};

/// Cards and the network between them.
#[derive(Debug)]
pub struct Fabric {
    seed: u64,
    hardware: Arc<Hardware>,
    thread: Option<JoinHandle<()>>,
}

impl Fabric {
    /// Creates a fabric. `seed` drives its random faults, and is printed if the test fails.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let hardware = Arc::new(Hardware::default());
        hardware.wire().random = seed;
        Self {
            seed,
            hardware: hardware.clone(),
            thread: Some(std::thread::spawn(move || hardware.run())),
        }
    }

    /// A new card.
    #[must_use]
    pub fn device(&self, limits: DeviceLimits) -> Device {
        self.host(&[Profile::with(limits, 100, "10.0.0.1")])
            .open(&|_| true)
            .remove(0)
    }

    /// A new host with these cards, which are named `fake0`, `fake1` and so on.
    #[must_use]
    pub fn host(&self, cards: &[Profile]) -> Host {
        Host::new(&self.hardware, cards)
    }

    /// The fabric's virtual time. A READ ends one [`ROUND_TRIP`] after it was posted, or after its
    /// queue pair fell below its limit of READs in flight, if that is later. Only READs take time.
    #[must_use]
    pub fn time(&self) -> Duration {
        self.hardware.wire().now
    }

    /// The number of inline SENDs so far, and the number of free slots in receive queues.
    #[must_use]
    pub fn inline_sends_and_free_slots(&self) -> (u64, usize) {
        let wire = self.hardware.wire();
        (
            wire.inline_sends,
            wire.receives.values().map(|slots| slots.len()).sum(),
        )
    }

    /// Sets the faults to inject from here on.
    pub fn set(&self, faults: Faults) {
        self.hardware
            .change(|wire| (wire.faults, wire.events) = (faults, wire.events + 1));
    }

    /// The resources that all cards hold at this moment.
    #[must_use]
    pub fn usage(&self) -> Usage {
        self.hardware.wire().usage()
    }
}

impl Drop for Fabric {
    fn drop(&mut self) {
        self.hardware.change(|wire| wire.is_over = true);
        let ended = self
            .thread
            .take()
            .is_some_and(|thread| thread.join().is_ok());
        let seed = self.seed;
        let misuse = self.hardware.wire().misuse.clone();
        if std::thread::panicking() {
            eprintln!("the fabric's seed is {seed}; misuse: {misuse:?}");
        } else {
            assert!(ended && misuse.is_empty(), "seed {seed}: {misuse:?}");
        }
    }
}
