//! The state of the simulated cards, and the execution of their work requests.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use mneme_proto::mix64::mix64;

use super::calls::{Completion, Element, Handle, Kind, PairAttributes, PairSpec, Region, Request};
use super::host::{Record, Slot};

/// The virtual time of one READ.
pub const ROUND_TRIP: Duration = Duration::from_micros(3);

// The states of a queue pair.
pub(super) const RESET: u32 = 0;
pub(super) const INIT: u32 = 1;
pub(super) const READY_TO_RECEIVE: u32 = 2;
pub(super) const READY_TO_SEND: u32 = 3;
pub(super) const ERROR: u32 = 6;

// Rights of access.
const LOCAL_WRITE: u32 = 1;
pub(super) const REMOTE_READ: u32 = 1 << 2;

// Asynchronous events.
pub(super) const CQ_ERR: u32 = 0;
const QP_ACCESS_ERR: u32 = 3;
pub(super) const DEVICE_FATAL: u32 = 8;
const PORT_ACTIVE: u32 = 9;
const PORT_ERR: u32 = 10;
pub(super) const SRQ_ERR: u32 = 14;
const QP_LAST_WQE_REACHED: u32 = 16;

// The statuses of completions.
const LOCAL_PROTECTION: u32 = 4;
const FLUSHED: u32 = 5;
const INVALID_REQUEST: u32 = 9;
const REMOTE_ACCESS: u32 = 10;
const NO_ANSWER: u32 = 12;

/// The faults to inject. Numbers are probabilities, from 0 to 1.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// A READ of bytes that have changed is torn: it returns old bytes before or after a random
    /// offset.
    pub tear: f64,
    /// The card delivers other bytes than it has read.
    pub corrupt: bool,
    /// A post ends with ENOMEM anywhere in its chain.
    pub cut: f64,
    /// A queue pair fails on a chain, before, while or after executing it.
    pub die: f64,
    /// READs are held back and do not complete.
    pub hold_reads: bool,
    /// SENDs are held back and do not complete.
    pub hold_sends: bool,
    /// Ports are down: all work fails, and no pair is made.
    pub down: bool,
    /// Registering device memory, or memory for remote access, fails.
    pub refuse_registration: bool,
    /// Deregistering remotely accessible memory fails.
    pub refuse_deregistration: bool,
}

/// The resources that the cards of a fabric hold.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Queue pairs.
    pub pairs: usize,
    /// Memory regions.
    pub regions: usize,
    /// Memory regions that peers may read.
    pub windows: usize,
    /// Work requests that were posted and not done.
    pub waiting: usize,
}

#[derive(Debug, Default)]
pub(super) struct Wire {
    pub(super) faults: Faults,
    pub(super) random: u64,
    pub(super) now: Duration,
    pub(super) inline_sends: u64,
    pub(super) is_over: bool,
    pub(super) misuse: BTreeSet<&'static str>,
    pub(super) slots: Vec<Slot>,
    pub(super) processes: Vec<Process>,
    /// What all objects have in common. The maps below have the rest, by number.
    pub(super) objects: BTreeMap<Handle, Object>,
    pub(super) freed: BTreeSet<Handle>,
    pub(super) contexts: BTreeMap<u32, Context>,
    pub(super) regions: BTreeMap<u32, Region>,
    pub(super) channels: BTreeMap<u32, UnixStream>,
    pub(super) completions: BTreeMap<u32, CompletionQueue>,
    pub(super) receives: BTreeMap<u32, ReceiveQueue>,
    pub(super) pairs: BTreeMap<u32, QueuePair>,
    /// The pairs that have work.
    pub(super) busy: BTreeSet<u32>,
    /// The bytes that the last READ of each address returned, for simulating torn READs.
    seen: HashMap<u64, Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct Process {
    pub(super) host: usize,
    pub(super) memory: File,
    pub(super) stream: UnixStream,
}

#[derive(Debug, Default)]
pub(super) struct Object {
    pub(super) context: u32,
    pub(super) needs: Vec<Handle>,
    pub(super) unacknowledged: i64,
    /// Whether a queue has had an error event, after which it and its pairs do nothing.
    pub(super) has_failed: bool,
}

#[derive(Debug)]
pub(super) struct Context {
    pub(super) process: usize,
    pub(super) slot: usize,
    /// The card's count of removals when it was opened.
    pub(super) life: u32,
    pub(super) events: VecDeque<(u32, Handle)>,
}

#[derive(Debug, Default)]
pub(super) struct CompletionQueue {
    pub(super) flag: u64,
    pub(super) channel: u32,
    pub(super) entries: usize,
    /// Completions, each with the number of send queue entries that it frees. `None` takes room,
    /// but a poll does not return it.
    pub(super) done: VecDeque<Option<(Completion, usize)>>,
    pub(super) is_armed: bool,
}

#[derive(Debug)]
pub(super) struct ReceiveQueue {
    pub(super) domain: u32,
    pub(super) entries: usize,
    pub(super) slots: VecDeque<(u64, Element)>,
}

#[derive(Debug)]
pub(super) struct QueuePair {
    pub(super) spec: PairSpec,
    pub(super) slot: usize,
    pub(super) set: PairAttributes,
    /// Each request with the time of its post.
    pub(super) work: VecDeque<(Request, Duration)>,
    /// Send queue entries in use. They are freed when a later completion has been polled.
    pub(super) taken: usize,
    /// The completion times of the latest READs, up to the pair's limit of READs in flight.
    under_way: VecDeque<Duration>,
}

impl QueuePair {
    pub(super) fn new(spec: PairSpec, slot: usize) -> Self {
        Self {
            spec,
            slot,
            set: PairAttributes::default(),
            work: VecDeque::new(),
            taken: 0,
            under_way: VecDeque::new(),
        }
    }
}

impl Wire {
    pub(super) fn usage(&self) -> Usage {
        let is_remote = |region: &&Region| region.access & REMOTE_READ != 0;
        Usage {
            pairs: self.pairs.len(),
            regions: self.regions.len(),
            windows: self.regions.values().filter(is_remote).count(),
            waiting: self.pairs.values().map(|pair| pair.work.len()).sum(),
        }
    }

    pub(super) fn set(&mut self, faults: Faults) {
        if std::mem::replace(&mut self.faults, faults).down != faults.down {
            (0..self.slots.len()).for_each(|slot| self.report_port(slot));
        }
    }

    pub(super) fn below(&mut self, bound: usize) -> usize {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix64(self.random) as usize % bound
    }

    pub(super) fn happens(&mut self, chance: f64) -> bool {
        (self.below(1 << 20) as f64) < chance * f64::from(1 << 20)
    }

    pub(super) fn forbid(&mut self, happened: bool, what: &'static str) {
        self.misuse.extend(happened.then_some(what));
    }

    pub(super) fn pair(&mut self, number: u32) -> &mut QueuePair {
        self.pairs.get_mut(&number).expect("the pair exists")
    }

    pub(super) fn context_of(&self, handle: Handle) -> &Context {
        &self.contexts[&self.objects[&handle].context]
    }

    pub(super) fn slot_of(&self, handle: Handle) -> &Slot {
        &self.slots[self.context_of(handle).slot]
    }

    pub(super) fn record(&mut self, handle: Handle) -> &mut Record {
        let slot = self.context_of(handle).slot;
        &mut self.slots[slot].record
    }

    pub(super) fn is_live(&self, handle: Handle) -> bool {
        self.context_of(handle).life == self.slot_of(handle).life
    }

    /// Queues an asynchronous event of an object.
    fn report(&mut self, handle: Handle, event: u32) {
        let object = self.objects.get_mut(&handle).expect("it exists");
        object.has_failed |= [CQ_ERR, SRQ_ERR].contains(&event);
        let context = self.contexts.get_mut(&object.context).expect("it exists");
        context.events.push_back((event, handle));
    }

    /// Queues an event for each object of a kind on a card.
    pub(super) fn report_to_all(&mut self, slot: usize, kind: Kind, event: u32) {
        let is_wanted = |own: &Handle| own.0 == kind && self.context_of(*own).slot == slot;
        for handle in Vec::from_iter(self.objects.keys().copied().filter(is_wanted)) {
            self.report(handle, event);
        }
    }

    pub(super) fn report_port(&mut self, slot: usize) {
        let is_down = self.faults.down || self.slots[slot].is_down;
        let event = if is_down { PORT_ERR } else { PORT_ACTIVE };
        self.report_to_all(slot, Kind::Context, event);
    }

    /// Puts a pair into the error state.
    pub(super) fn fail(&mut self, number: u32) {
        if std::mem::replace(&mut self.pair(number).set.state, ERROR) == ERROR {
            return;
        }
        let QueuePair { spec, slot, .. } = self.pairs[&number];
        if self.slots[slot].card.provider.writes_terminal_entry {
            self.write_entry(spec.completions, None);
        }
        if spec.receives.is_some() {
            self.report((Kind::Pair, number), QP_LAST_WQE_REACHED);
        }
    }

    /// Executes one chain of a random pair. Returns false if no pair can make progress.
    pub(super) fn step(&mut self) -> bool {
        let has_work = |pair: &QueuePair| !pair.work.is_empty();
        self.busy
            .retain(|number| self.pairs.get(number).is_some_and(has_work));
        let mut busy = Vec::from_iter(self.busy.iter().copied());
        let first = self.below(busy.len().max(1));
        busy.rotate_left(first);
        busy.into_iter().any(|number| self.step_pair(number))
    }

    /// Whether a pair's card is there, and none of its queues has failed.
    fn works(&self, number: u32) -> bool {
        let mut needs = self.objects[&(Kind::Pair, number)].needs.iter();
        self.is_live((Kind::Pair, number)) && needs.all(|queue| !self.objects[queue].has_failed)
    }

    fn step_pair(&mut self, number: u32) -> bool {
        if !self.works(number) {
            return false;
        }
        if self.pairs[&number].set.state == ERROR {
            for (work, _) in std::mem::take(&mut self.pair(number).work) {
                self.complete(number, work.id, Err(FLUSHED), 1);
            }
            return true;
        }
        let pair = &self.pairs[&number];
        let peer = self.peer_of(number);
        let Some(last) = pair.work.iter().position(|(work, _)| work.is_signalled) else {
            return false;
        };
        let receives = peer.and_then(|peer| self.pairs[&peer].spec.receives);
        let is_full = receives.is_some_and(|queue| self.receives[&queue].slots.is_empty());
        let waits = match pair.work[0].0.remote {
            Some(_) => self.faults.hold_reads,
            None => self.faults.hold_sends || is_full,
        };
        if waits {
            return false;
        }
        let id = pair.work[last].0.id;
        let is_rare = last >= pair.spec.depth as usize / 2;
        self.forbid(is_rare, "more than half a queue without a signal");
        let mut chain = self.take_chain(number, last);
        let dies_at = self.happens(self.faults.die).then(|| self.below(last + 2));
        let mut result = peer.ok_or(NO_ANSWER);
        while let Ok(peer) = result
            && chain.len() > dies_at.unwrap_or(0)
        {
            let work = chain.swap_remove(self.below(chain.len()));
            result = self.execute(number, peer, work).map(|()| peer);
        }
        match dies_at.map_or(result, |_| result.and(Err(NO_ANSWER))) {
            Ok(peer) => {
                for end in [number, peer] {
                    self.record((Kind::Pair, end)).carried += last as u64 + 1;
                }
                self.complete(number, id, Ok(0), last + 1);
            }
            // Every request of a failed chain completes, even one that is not signalled.
            Err(status) => {
                self.complete(number, id, Err(status), 1);
                (0..last).for_each(|_| self.complete(number, id, Err(FLUSHED), 1));
                self.fail(number);
                if let Some(peer) = peer.filter(|_| status == REMOTE_ACCESS) {
                    self.fail(peer);
                    self.report((Kind::Pair, peer), QP_ACCESS_ERR);
                }
            }
        }
        true
    }

    /// Dequeues a pair's requests up to `last`, and advances virtual time for their READs.
    fn take_chain(&mut self, number: u32, last: usize) -> Vec<Request> {
        let pair = self.pairs.get_mut(&number).expect("the pair exists");
        let chain = Vec::from_iter(pair.work.drain(..=last));
        for (work, posted) in &chain {
            self.inline_sends += u64::from(work.inline.is_some());
            if work.remote.is_some() {
                let is_full = pair.under_way.len() >= pair.set.reads_sent.into();
                let room = is_full.then(|| pair.under_way.pop_front()).flatten();
                let end = room.unwrap_or_default().max(*posted) + ROUND_TRIP;
                pair.under_way.push_back(end);
                self.now = self.now.max(end);
            }
        }
        chain.into_iter().map(|(work, _)| work).collect()
    }

    /// The number of the pair that `number` is connected to, if both ends work and match.
    fn peer_of(&self, number: u32) -> Option<u32> {
        let end = |number| {
            let QueuePair { set, slot, .. } = self.pairs.get(&number)?;
            let Slot { card, is_down, .. } = &self.slots[*slot];
            let is_up = !is_down && !self.faults.down && self.works(number);
            let partition = card.partitions[usize::from(set.partition)] << 1;
            let network = (card.network?, partition);
            (is_up && set.state == READY_TO_SEND).then_some((set, card.gid.octets(), network))
        };
        let (own, own_gid, network) = end(number)?;
        let (theirs, their_gid, _) = end(own.peer).filter(|theirs| theirs.2 == network)?;
        let is_found = (own.peer_gid, own.first_received) == (their_gid, theirs.first_sent);
        let answers = (theirs.peer_gid, theirs.first_received) == (own_gid, own.first_sent);
        (is_found && answers && theirs.peer == number).then_some(own.peer)
    }

    fn execute(&mut self, number: u32, peer: u32, work: Request) -> Result<(), u32> {
        let QueuePair { spec: own, set, .. } = self.pairs[&number];
        let QueuePair {
            spec: theirs,
            set: served,
            ..
        } = self.pairs[&peer];
        let elements = work.elements.unwrap_or_default();
        let Some((address, key)) = work.remote else {
            let parts = elements.iter().map(|part| self.load(own.domain, *part, 0));
            let bytes = match work.inline {
                Some(bytes) => bytes,
                None => parts.collect::<Result<Vec<_>, _>>()?.concat(),
            };
            let queue = theirs
                .receives
                .and_then(|queue| self.receives.get_mut(&queue));
            let queue = queue.ok_or(INVALID_REQUEST)?;
            let domain = queue.domain;
            let (id, slot) = queue.slots.pop_front().ok_or(INVALID_REQUEST)?;
            self.store(domain, slot, &bytes)?;
            self.complete(peer, id, Ok(bytes.len() as u32), 0);
            return Ok(());
        };
        self.forbid(
            set.reads_sent > served.reads_served,
            "over max_dest_rd_atomic",
        );
        if served.access & REMOTE_READ == 0 {
            return Err(INVALID_REQUEST);
        }
        let bytes = elements.iter().map(|part| part.bytes).sum();
        let bytes = self.load(
            theirs.domain,
            Element {
                address,
                bytes,
                key,
            },
            REMOTE_READ,
        )?;
        let bytes = self.torn(address, bytes);
        let mut rest = &bytes[..];
        for part in elements {
            let own_bytes = rest.split_off(..part.bytes as usize).expect("they add up");
            self.store(own.domain, part, own_bytes)?;
        }
        Ok(())
    }

    fn torn(&mut self, address: u64, new: Vec<u8>) -> Vec<u8> {
        if self.faults.tear > 0.0
            && let Some(old) = self.seen.insert(address, new.clone())
            && old.len() == new.len()
            && self.happens(self.faults.tear)
        {
            let at = self.below(new.len() + 1);
            let (front, back) = if self.happens(0.5) {
                (&old, &new)
            } else {
                (&new, &old)
            };
            let mixed = [&front[..at], &back[at..]].concat();
            // A real card never returns the whole old value if it was overwritten before the READ.
            if mixed != old {
                return mixed;
            }
        }
        new
    }

    /// The memory of an element's process, and its address there, if its key grants `access`.
    fn resolve(&mut self, domain: u32, part: Element, access: u32) -> Result<(&File, u64), u32> {
        let region = self.regions.get(&part.key);
        let region = region.filter(|own| own.domain == domain && own.access & access == access);
        let found = region.and_then(|region| {
            let offset = part.address.checked_sub(region.address)?;
            (offset + u64::from(part.bytes) <= region.bytes).then(|| region.base + offset)
        });
        // A READ of no bytes needs no key.
        let found = found.or((part.bytes == 0).then_some(0));
        let is_remote = access == REMOTE_READ;
        self.forbid(
            found.is_none() && !is_remote,
            "work on memory that is not registered",
        );
        let found = found.ok_or(if is_remote {
            REMOTE_ACCESS
        } else {
            LOCAL_PROTECTION
        })?;
        let process = self.context_of((Kind::Domain, domain)).process;
        Ok((&self.processes[process].memory, found))
    }

    /// Reads registered memory. That fails if its process has just been killed.
    fn load(&mut self, domain: u32, part: Element, access: u32) -> Result<Vec<u8>, u32> {
        let mut bytes = vec![0; part.bytes as usize];
        let flipped = u8::from(self.faults.corrupt);
        let (memory, address) = self.resolve(domain, part, access)?;
        memory
            .read_exact_at(&mut bytes, address)
            .or(Err(NO_ANSWER))?;
        if let Some(last) = bytes.last_mut() {
            *last ^= flipped;
        }
        Ok(bytes)
    }

    fn store(&mut self, domain: u32, part: Element, bytes: &[u8]) -> Result<(), u32> {
        self.forbid(
            bytes.len() > part.bytes as usize,
            "a message is longer than its buffer",
        );
        let (memory, address) = self.resolve(domain, part, LOCAL_WRITE)?;
        memory.write_all_at(bytes, address).or(Err(NO_ANSWER))
    }

    fn complete(&mut self, pair: u32, id: u64, result: Result<u32, u32>, frees: usize) {
        let completion = Completion {
            id,
            pair,
            status: result.err().unwrap_or(0),
            bytes: result.unwrap_or(0),
        };
        self.write_entry(
            self.pairs[&pair].spec.completions,
            Some((completion, frees)),
        );
    }

    /// Tells a completion queue's process that a poll is worth a message.
    pub(super) fn set_flag(&self, number: u32) {
        let process = &self.processes[self.context_of((Kind::Completions, number)).process];
        // It fails if the process has just been killed.
        let _ = process
            .memory
            .write_at(&[1], self.completions[&number].flag);
    }

    fn write_entry(&mut self, number: u32, entry: Option<(Completion, usize)>) {
        let handle = (Kind::Completions, number);
        if self.objects[&handle].has_failed {
            return;
        }
        self.set_flag(number);
        let queue = self.completions.get_mut(&number).expect("a pair needs it");
        queue.done.push_back(entry);
        if std::mem::take(&mut queue.is_armed) {
            // It fails if the process has just been killed.
            let _ = (&self.channels[&queue.channel]).write_all(&[1]);
        }
        if queue.done.len() > queue.entries {
            self.forbid(true, "a completion queue overflowed");
            self.report(handle, CQ_ERR);
        }
    }
}
