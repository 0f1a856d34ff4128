//! A shared receive queue. It grows in steps of `RDMA_RECEIVE_SLOTS` buffers (slots) with the
//! number of queue pairs that send to it.

use std::sync::{Arc, Mutex, OnceLock};

use mneme_host::sync::lock;

use super::device::{Domain, Object};
use super::error::RdmaError;
use super::memory::Registration;
use crate::limits::{RDMA_CREDITS, RDMA_RECEIVE_SLOTS, RDMA_RECEIVE_STEPS, RDMA_SLOT_BYTES};

/// Set in the id of a receive request. The other bits hold the number of its slot.
pub(super) const RECEIVE: u64 = 1 << 63;

#[derive(Debug)]
pub(super) struct Receives {
    pub(super) queue: Object,
    domain: Domain,
    /// The memory of each step. The queue's object keeps it alive.
    steps: Arc<[OnceLock<Arc<Registration>>]>,
    /// The number of steps allocated so far. The lock is held while the queue grows.
    made: Mutex<usize>,
}

impl Receives {
    /// Creates a queue with the slots of one step.
    pub(super) fn new(domain: &Domain) -> Result<Arc<Self>, RdmaError> {
        let device = domain.device();
        let steps = (device.limits().receives_max as usize / RDMA_RECEIVE_SLOTS)
            .clamp(1, RDMA_RECEIVE_STEPS);
        let entries = (steps * RDMA_RECEIVE_SLOTS) as u32;
        let steps: Arc<[_]> = (0..steps).map(|_| OnceLock::new()).collect();
        // SAFETY: the queue's object holds the domain.
        let made = unsafe { device.nic().create_receive_queue(domain.0.handle, entries) };
        let handle = made.map_err(RdmaError::of("make a shared receive queue"))?;
        let receives = Self {
            queue: device.own(handle, (domain.clone(), Arc::clone(&steps))),
            domain: domain.clone(),
            steps,
            made: Mutex::new(0),
        };
        receives.grow_for(1).map(|()| Arc::new(receives))
    }

    /// The number of slots when the queue has reached its largest size.
    pub(super) fn slots_max(&self) -> usize {
        self.steps.len() * RDMA_RECEIVE_SLOTS
    }

    /// Grows the queue to one slot per send credit of `pairs` pairs, or to its maximum. Blocks.
    pub(super) fn grow_for(&self, pairs: usize) -> Result<(), RdmaError> {
        let mut made = lock(&self.made);
        while *made * RDMA_RECEIVE_SLOTS < self.slots_max().min(pairs * RDMA_CREDITS) {
            let memory =
                Registration::allocate(&self.domain, RDMA_RECEIVE_SLOTS * RDMA_SLOT_BYTES)?;
            self.steps[*made].get_or_init(|| memory);
            let first = *made * RDMA_RECEIVE_SLOTS;
            *made += 1;
            (first..first + RDMA_RECEIVE_SLOTS).try_for_each(|slot| self.post(slot))?;
        }
        Ok(())
    }

    fn locate(&self, slot: usize) -> (&Registration, usize) {
        let step = self.steps[slot / RDMA_RECEIVE_SLOTS].get();
        (
            step.expect("a slot is posted after its step is made"),
            slot % RDMA_RECEIVE_SLOTS * RDMA_SLOT_BYTES,
        )
    }

    /// Returns a pointer to the first `bytes` bytes of a slot. They may be read only after the
    /// slot's receive has completed, and before [`Receives::post`] reposts it.
    pub(super) fn segment(&self, slot: usize, bytes: usize) -> *mut [u8] {
        let (memory, offset) = self.locate(slot);
        memory.part(offset, bytes)
    }

    /// Posts a slot's buffer to the device, to receive one message.
    pub(super) fn post(&self, slot: usize) -> Result<(), RdmaError> {
        let (memory, offset) = self.locate(slot);
        let id = RECEIVE | slot as u64;
        let buffer = memory.buffer(offset, RDMA_SLOT_BYTES);
        // SAFETY: the queue keeps the slots alive, and nobody reads this one until its completion.
        let posted = unsafe { self.queue.nic().post_receive(self.queue.handle, id, buffer) };
        posted.map_err(RdmaError::of("post a receive"))
    }
}
