//! The memory of one lookup that may be under way, on the GPU and on the host, and its launches.

use std::iter::once;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::{Duration, Instant};

use memmap2::{Advice, MmapMut, MmapRaw};
use mneme_client::{ClientError, Vocabulary};
use zerocopy::{FromZeros, IntoBytes};

use crate::abi::{self, ASK, Call, GATHER, STATE_BYTES};
use crate::arrays::{Count, Ids, Out};
use crate::device::{Buffer, Device, Launch, OwnStream, Registration, Stream};
use crate::error::{GpuError, require};
use crate::limits::{
    BLOCK_THREADS, BUSY_POLL, GATHER_THREADS, IDLE_POLL, ONE_BLOCK_WORDS, SOURCES_MAX, TICK,
};
use crate::mailbox::Mailbox;
use crate::source::Plan;

/// Host memory that begins with a mailbox. It is not the driver's, which an exit would unmap while
/// a thread polls it.
#[derive(Debug)]
pub(crate) struct Pinned(MmapRaw);

impl Pinned {
    fn new(bytes: usize) -> Result<Self, GpuError> {
        let too_large = |_| {
            GpuError::Invalid(
                ClientError::OutOfMemory {
                    bytes: bytes as u64,
                }
                .to_string(),
            )
        };
        let memory = MmapMut::map_anon(bytes).map_err(too_large)?;
        // After a fork, the host's next write could otherwise go to a copy that the GPU never sees.
        memory.advise(Advice::DontFork).map_err(too_large)?;
        let _ = memory.advise(Advice::HugePage);
        Ok(Self(memory.into()))
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        // SAFETY: the memory is large enough, begins as zeros, and a mailbox has only atomics.
        unsafe { &*self.0.as_ptr().cast() }
    }
}

/// Its owner drops it only after its kernels have run.
#[derive(Debug)]
pub(crate) struct Slot {
    pub(crate) device: &'static Device,
    pub(crate) plans: Vec<Plan>,
    pub(crate) pinned: Arc<Pinned>,
    /// The offsets of each source's keys and rows in `pinned`.
    places: Vec<[usize; 2]>,
    /// What all calls have in common.
    template: Call,
    _state: Buffer,
    _registration: Registration,
}

/// Reserves `bytes` at `end`, in cache lines of their own.
const fn reserve(end: &mut usize, bytes: usize) -> usize {
    let at = end.next_multiple_of(128);
    *end = at + bytes;
    at
}

impl Slot {
    pub(crate) fn new(
        device: &'static Device,
        plans: Vec<Plan>,
        deadline: Duration,
        traps: bool,
    ) -> Result<Self, GpuError> {
        let mut bytes = size_of::<Mailbox>();
        let place =
            |plan: &Plan| [8, plan.stride()].map(|each| reserve(&mut bytes, plan.keys_max * each));
        let places = Vec::from_iter(plans.iter().map(place));
        let bytes = bytes.next_multiple_of(rustix::param::page_size());
        let pinned = Arc::new(Pinned::new(bytes)?);
        let range = std::ptr::slice_from_raw_parts(pinned.0.as_ptr(), bytes);
        // SAFETY: the range is all of `pinned`.
        let registration = unsafe { Registration::new(device, pinned.clone(), range, false)? };

        let lay_out = |address| image(&plans, &places, address, registration.address);
        let state = Buffer::new(device, lay_out(0).1)?;
        state.write(&lay_out(state.address).0, &OwnStream::new(device)?)?;
        let mut template = Call::new_zeroed();
        template.state = state.address;
        template.sources = state.address + STATE_BYTES as u64;
        template.mailbox = registration.address;
        template.deadline_ns = u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX);
        template.traps = traps.into();
        template.table_count = plans
            .iter()
            .map(|own| own.source.table + 1)
            .max()
            .unwrap_or(0);
        template.source_count = plans.len() as u32;
        Ok(Self {
            device,
            plans,
            pinned,
            places,
            template,
            _state: state,
            _registration: registration,
        })
    }

    pub(crate) fn mailbox(&self) -> &Mailbox {
        self.pinned.mailbox()
    }

    /// The keys of a source in the last request. A later lookup may be overwriting them.
    pub(crate) fn keys(&self, source: usize) -> &[AtomicU64] {
        let count = (self.mailbox().count(source) as usize).min(self.plans[source].keys_max);
        // SAFETY: the range is within the mapping, and aligned.
        unsafe {
            std::slice::from_raw_parts(
                self.pinned.0.as_ptr().add(self.places[source][0]).cast(),
                count,
            )
        }
    }

    /// The room for a source's rows in an answer.
    ///
    /// # Safety
    /// Only one thread calls this, once for each source of a request that has no answer yet.
    #[allow(clippy::mut_from_ref, reason = "the GPU shares this memory")]
    pub(crate) unsafe fn rows(&self, source: usize) -> &mut [u8] {
        let plan = &self.plans[source];
        // SAFETY: the range is within the mapping, and the GPU reads it only after the answer.
        unsafe {
            let first = self.pinned.0.as_mut_ptr().add(self.places[source][1]);
            std::slice::from_raw_parts_mut(first, plan.keys_max * plan.stride())
        }
    }

    /// The arguments of a lookup, without its outputs.
    pub(crate) fn call(&self, ids: &[Ids], count: Option<Count>) -> Result<Call, GpuError> {
        let (given, sources) = (ids.len(), self.plans.len());
        require!(
            given == sources,
            "the lookup has {sources} sources, and got ids for {given}"
        );
        let mut call = self.template.clone();
        for ((ids, plan), input) in ids.iter().zip(&self.plans).zip(&mut call.inputs) {
            *input = ids.input(plan)?;
        }
        (call.count, call.count_bytes) = count.map_or(Ok((0, 0)), Count::checked)?;
        Ok(call)
    }

    /// Sets the outputs of a call.
    pub(crate) fn set_outputs(&self, call: &mut Call, outs: &[Out]) -> Result<(), GpuError> {
        require!(
            outs.len() <= SOURCES_MAX,
            "a lookup has {SOURCES_MAX} outputs at most"
        );
        let mut count = 0;
        for out in outs {
            let source = out.source;
            require!(
                source < self.plans.len(),
                "the lookup has no source {source}"
            );
            if let Some(output) = out.output(&self.plans[source], &call.inputs[source])? {
                call.outputs[count] = output;
                count += 1;
            }
        }
        call.output_count = count as u32;
        Ok(())
    }

    /// Puts `stages` on a stream.
    ///
    /// # Safety
    /// The stream exists, and the call's arrays and this slot last until the kernels have run.
    pub(crate) unsafe fn launch(
        &self,
        stream: Stream,
        call: &mut Call,
        stages: u32,
    ) -> Result<(), GpuError> {
        // SAFETY: the caller's.
        (self.launches(call, stages))
            .try_for_each(|own| unsafe { self.device.launch(stream, call, own) })
    }

    /// One launch of these stages, or a second one for a large gather.
    pub(crate) fn launches(
        &self,
        call: &Call,
        stages: u32,
    ) -> impl Iterator<Item = Launch> + use<> {
        let keys = |input: &abi::Input| u64::from(input.keys);
        let words =
            |out: &abi::Output| keys(&call.inputs[usize::from(out.source)]) * u64::from(out.words);
        let outputs = &call.outputs[..call.output_count as usize];
        let words: u64 = if stages & GATHER == 0 {
            0
        } else {
            outputs.iter().map(words).sum()
        };
        let keys: u64 = if stages & ASK == 0 {
            0
        } else {
            call.inputs.iter().map(keys).sum()
        };
        let one_block = |stages, items: u64| Launch {
            stages,
            blocks: 1,
            threads: (items.clamp(1, BLOCK_THREADS.into()) as u32).next_multiple_of(32),
        };
        if words <= ONE_BLOCK_WORDS {
            return once(one_block(stages, keys.max(words))).chain(None);
        }
        let most = self.device.report.multiprocessors.div_ceil(2);
        let gather = Launch {
            stages: GATHER,
            blocks: words.div_ceil(GATHER_THREADS.into()).min(most.into()) as u32,
            threads: GATHER_THREADS,
        };
        once(one_block(stages & !GATHER, keys)).chain(Some(gather))
    }

    /// Waits on the host until the stream's request has its answer, or the deadline has passed.
    /// Returns false if it was interrupted.
    ///
    /// # Safety
    /// The stream exists.
    pub(crate) unsafe fn wait_on_host(
        &self,
        stream: Stream,
        is_interrupted: impl Fn() -> bool,
    ) -> Result<bool, GpuError> {
        // SAFETY: the caller's.
        unsafe { self.device.synchronize(stream)? };
        let begun = Instant::now();
        let deadline = Duration::from_nanos(self.template.deadline_ns);
        while self.mailbox().request().is_some() && begun.elapsed() < deadline {
            // Asking takes Python's GIL, so a short wait does not.
            if begun.elapsed() > TICK && is_interrupted() {
                return Ok(false);
            }
            std::thread::sleep(if begun.elapsed() > TICK {
                IDLE_POLL
            } else {
                BUSY_POLL
            });
        }
        Ok(true)
    }
}

/// The first contents of a slot's device memory at `address`, and its size with the room for keys.
fn image(plans: &[Plan], places: &[[usize; 2]], address: u64, pinned: u64) -> (Vec<u8>, usize) {
    let mut image = vec![0; STATE_BYTES + plans.len() * size_of::<abi::Source>()];
    let mut append = |bytes: &[u8]| {
        image.extend_from_slice(bytes);
        address + (image.len() - bytes.len()) as u64
    };
    let mut sources = Vec::from_iter(plans.iter().map(|plan| plan.source));
    for (source, plan) in sources.iter_mut().zip(plans) {
        let Some(own) = &plan.hash else { continue };
        let mut hash = own.hash;
        if let Vocabulary::Map(map) = &own.vocabulary {
            hash.vocabulary = append(map.as_bytes());
        }
        hash.multipliers = append(own.multipliers.as_bytes());
        hash.heads = append(own.heads.as_bytes());
        source.hash = append(hash.as_bytes());
    }
    let mut bytes = image.len();
    for ((source, plan), [keys, rows]) in sources.iter_mut().zip(plans).zip(places) {
        source.keys = address + reserve(&mut bytes, plan.keys_max * 8) as u64;
        source.host_keys = pinned + *keys as u64;
        source.host_rows = pinned + *rows as u64;
    }
    image[STATE_BYTES..][..sources.as_bytes().len()].copy_from_slice(sources.as_bytes());
    (image, bytes)
}
