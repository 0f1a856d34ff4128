//! The verbs of a fake card.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use mneme_host::sync::lock;
use mneme_proto::rdma::PairAddress;

use super::gpu::Mapping;
use super::wire::{CompletionQueue, QueuePair, Region, Wire};
use crate::rdma::error::RdmaError;
use crate::rdma::nic::{
    Access, Buffer, Completion, DeviceLimits, Handle, Kind, Nic, PairSpec, Work,
};
use crate::rdma::survey::PortFacts;

/// The state that the cards of a fabric share with the fabric's thread.
#[derive(Debug, Default)]
pub(super) struct Hardware {
    wire: Mutex<Wire>,
    changed: Condvar,
}

impl Hardware {
    pub(super) fn wire(&self) -> MutexGuard<'_, Wire> {
        lock(&self.wire)
    }

    /// Applies a change and wakes the fabric's thread, because waiting work may have become ready.
    pub(super) fn change<T>(&self, change: impl FnOnce(&mut Wire) -> T) -> T {
        let result = change(&mut self.wire());
        self.changed.notify_one();
        result
    }

    pub(super) fn run(&self) {
        loop {
            let mut wire = self.wire();
            if wire.is_over {
                return;
            }
            if !wire.step() {
                drop(self.changed.wait(wire));
            }
        }
    }
}

#[derive(Debug)]
pub(super) struct Card {
    pub(super) hardware: Arc<Hardware>,
    pub(super) limits: DeviceLimits,
    pub(super) slot: usize,
    pub(super) life: u32,
}

/// The inline bytes of a SEND.
const INLINE_BYTES: u32 = 220;

impl Card {
    /// Locks the fabric's state. Fails with EIO if the card has been removed.
    fn live(&self) -> io::Result<MutexGuard<'_, Wire>> {
        let wire = self.hardware.wire();
        if wire.slots[self.slot].life == self.life {
            Ok(wire)
        } else {
            Err(rustix::io::Errno::IO.into())
        }
    }
}

/// Inserts `new` under the lowest free number, and returns its handle.
fn insert<T>(kind: Kind, all: &mut BTreeMap<usize, T>, new: T) -> Handle {
    let number = 1 + all
        .keys()
        .zip(1..)
        .take_while(|(taken, n)| *taken == n)
        .count();
    all.insert(number, new);
    Handle(kind, number)
}

/// Whether a region has an unmapped page or, if peers may read it, a page that is not resident.
fn has_holes(region: &Region) -> bool {
    // SAFETY: `sysconf` has no preconditions.
    let page = unsafe { libc::sysconf(libc::_SC_PAGESIZE) } as usize;
    let first = region.base / page * page;
    let bytes = region.base + region.bytes - first;
    let mut resident = vec![0; bytes.div_ceil(page)];
    // SAFETY: the vector has a byte for each page; the range itself is not touched.
    let code = unsafe { libc::mincore(first as *mut _, bytes, resident.as_mut_ptr()) };
    code != 0 || region.is_remote && resident.iter().any(|page| page & 1 == 0)
}

impl Nic for Card {
    fn limits(&self) -> DeviceLimits {
        self.limits
    }

    fn port(&self) -> Result<PortFacts, RdmaError> {
        let wire = self.live().map_err(RdmaError::of("describe its port"))?;
        let slot = &wire.slots[self.slot];
        Ok(PortFacts {
            is_active: !wire.faults.down && !slot.is_down,
            ..slot.profile.port.clone()
        })
    }

    fn events(&self) -> Option<u64> {
        Some(self.live().ok()?.events)
    }

    fn wait_for_removal(&self) -> bool {
        self.live().is_err()
    }

    fn partition(&self, key: u16) -> Option<u16> {
        let wire = self.hardware.wire();
        let mut keys = wire.slots[self.slot].profile.partitions.iter();
        keys.position(|own| own << 1 == key << 1)
            .map(|index| index as u16)
    }

    fn inline_bytes(&self) -> u32 {
        INLINE_BYTES
    }

    fn create_domain(&self) -> io::Result<Handle> {
        Ok(insert(Kind::Domain, &mut self.live()?.domains, ()))
    }

    fn create_completions(&self, entries: u32) -> io::Result<(Handle, OwnedFd)> {
        let interrupts = UnixStream::pair()?;
        interrupts.1.set_nonblocking(true)?;
        let file = interrupts.1.try_clone()?.into();
        let queue = CompletionQueue {
            entries: entries as usize,
            done: VecDeque::new(),
            is_armed: false,
            interrupts,
        };
        Ok((
            insert(
                Kind::Completions,
                &mut self.hardware.wire().completions,
                queue,
            ),
            file,
        ))
    }

    unsafe fn create_receive_queue(&self, _: Handle, entries: u32) -> io::Result<Handle> {
        if entries > self.limits.receives_max {
            return Err(io::ErrorKind::Unsupported.into());
        }
        Ok(insert(
            Kind::ReceiveQueue,
            &mut self.hardware.wire().receives,
            VecDeque::new(),
        ))
    }

    unsafe fn create_pair(&self, spec: &PairSpec) -> io::Result<(Handle, u32)> {
        if spec.depth > self.limits.depth_max {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        let pair = QueuePair {
            spec: *spec,
            addresses: None,
            has_failed: false,
            id: 0,
            work: VecDeque::new(),
            taken: 0,
            card: (self.slot, self.life),
            under_way: VecDeque::new(),
        };
        let handle = insert(Kind::Pair, &mut self.live()?.pairs, pair);
        Ok((handle, handle.1 as u32))
    }

    unsafe fn connect(
        &self,
        pair: Handle,
        _: u8,
        own: &PairAddress,
        peer: &PairAddress,
    ) -> io::Result<()> {
        let mut wire = self.hardware.wire();
        wire.forbid(
            own.reads_max > self.limits.reads_max.min(peer.reads_max),
            "over max_rd_atomic",
        );
        wire.pair(pair.1).addresses = Some((*own, *peer));
        Ok(())
    }

    unsafe fn register(
        &self,
        domain: Handle,
        memory: *mut [u8],
        access: Access,
    ) -> io::Result<(Handle, u32)> {
        let mut wire = self.live()?;
        if wire.faults.refuse_registration && access != Access::Local {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        let first = memory.cast::<u8>().expose_provenance();
        let (address, pinned) = match access {
            Access::Local => (first as u64, None),
            Access::Device => (first as u64, Some(Mapping::of_shared(first, memory.len())?)),
            Access::DmaBuf(file) => {
                // SAFETY: the memory's owner keeps the descriptor open.
                let file = unsafe { BorrowedFd::borrow_raw(file) };
                (
                    first as u64,
                    Some(Mapping::of_file(file, first, memory.len())?),
                )
            }
            Access::RemoteRead(address) => (address, None),
        };
        let region = Region {
            domain: domain.1,
            address,
            base: pinned.as_ref().map_or(first, Mapping::first),
            bytes: memory.len(),
            is_remote: matches!(access, Access::RemoteRead(_)),
            _pinned: pinned,
        };
        wire.forbid(has_holes(&region), "a hole was registered");
        wire.forbid(
            region.bytes as u64 > self.limits.region_bytes_max,
            "over max_mr_size",
        );
        let handle = insert(Kind::Region, &mut wire.regions, region);
        Ok((handle, handle.1 as u32))
    }

    unsafe fn post(&self, pair: Handle, id: u64, chain: &[Work]) -> io::Result<usize> {
        self.hardware.change(|wire| {
            let posted = if wire.happens(wire.faults.cut) {
                wire.below(chain.len())
            } else {
                chain.len()
            };
            wire.busy.insert(pair.1);
            let is_too_long = |work: &Work| work.is_inline && work.local[0].bytes > INLINE_BYTES;
            wire.forbid(chain.iter().any(is_too_long), "over max_inline_data");
            let now = wire.now;
            let pair = wire.pair(pair.1);
            let overruns = pair.taken + chain.len() > pair.spec.depth as usize;
            pair.id = id;
            pair.taken += posted;
            pair.work
                .extend(chain[..posted].iter().map(|work| (*work, now)));
            wire.forbid(overruns, "more work than the send queue has room for");
            Ok(posted)
        })
    }

    unsafe fn post_receive(&self, queue: Handle, id: u64, buffer: Buffer) -> io::Result<()> {
        self.hardware.change(|wire| {
            wire.receives
                .get_mut(&queue.1)
                .ok_or(io::ErrorKind::NotFound)?
                .push_back((id, buffer));
            Ok(())
        })
    }

    unsafe fn poll(&self, queue: Handle, into: &mut Vec<Completion>) {
        let Wire {
            completions, pairs, ..
        } = &mut *self.hardware.wire();
        let queue = completions
            .get_mut(&queue.1)
            .expect("the queue is not destroyed");
        for (completion, frees) in queue.done.drain(..) {
            if let Some(pair) = pairs.get_mut(&(completion.pair as usize))
                && pair.id == completion.id
            {
                pair.taken -= frees;
            }
            into.push(completion);
        }
    }

    unsafe fn arm(&self, queue: Handle) -> io::Result<()> {
        let mut wire = self.hardware.wire();
        let queue = wire
            .completions
            .get_mut(&queue.1)
            .ok_or(io::ErrorKind::NotFound)?;
        while let Ok(1) = queue.interrupts.1.read(&mut [0]) {}
        queue.is_armed = true;
        Ok(())
    }

    unsafe fn stop(&self, pair: Handle) -> io::Result<()> {
        self.hardware
            .change(|wire| wire.pair(pair.1).has_failed = true);
        Ok(())
    }

    unsafe fn destroy(&self, handle: Handle) -> io::Result<()> {
        let mut wire = self.hardware.wire();
        let Handle(kind, number) = handle;
        let uses = |spec: PairSpec| {
            [Some(spec.domain), Some(spec.completions), spec.receives].contains(&Some(handle))
        };
        let is_used = wire.pairs.values().any(|pair| uses(pair.spec))
            || kind == Kind::Domain && wire.regions.values().any(|region| region.domain == number);
        wire.forbid(is_used, "something was destroyed while it was in use");
        let existed = match kind {
            Kind::Domain => wire.domains.remove(&number).is_some(),
            Kind::Completions => wire.completions.remove(&number).is_some(),
            Kind::ReceiveQueue => wire.receives.remove(&number).is_some(),
            Kind::Pair => wire.pairs.remove(&number).is_some(),
            Kind::Region => {
                let is_gone = has_holes(&wire.regions[&number]);
                wire.forbid(is_gone, "registered memory was given back");
                if wire.faults.refuse_deregistration && wire.regions[&number].is_remote {
                    return Err(io::ErrorKind::ResourceBusy.into());
                }
                wire.regions.remove(&number).is_some()
            }
        };
        wire.forbid(!existed, "something was destroyed twice");
        drop(wire);
        self.live().map(drop)
    }
}
