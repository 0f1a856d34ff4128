//! The state of the fake cards, and the execution of their work requests.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::ptr::{with_exposed_provenance, with_exposed_provenance_mut};
use std::time::Duration;

use mneme_proto::mix64::mix64;
use mneme_proto::rdma::PairAddress;

use super::gpu::Mapping;
use super::host::Slot;
use crate::rdma::nic::{Buffer, Completion, PairSpec, Work};

/// The virtual time of one READ.
pub const ROUND_TRIP: Duration = Duration::from_micros(3);

/// The faults to inject. Numbers are probabilities, from 0 to 1.
#[derive(Debug, Clone, Copy, Default)]
pub struct Faults {
    /// A READ of bytes that have changed is torn: it returns old bytes before or after a random
    /// offset.
    pub tear: f64,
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
    pub(super) slots: Vec<Slot>,
    /// Counts the changes of ports.
    pub(super) events: u64,
    pub(super) now: Duration,
    pub(super) inline_sends: u64,
    pub(super) is_over: bool,
    pub(super) misuse: BTreeSet<&'static str>,
    pub(super) domains: BTreeMap<usize, ()>,
    pub(super) regions: BTreeMap<usize, Region>,
    pub(super) completions: BTreeMap<usize, CompletionQueue>,
    pub(super) receives: BTreeMap<usize, VecDeque<(u64, Buffer)>>,
    pub(super) pairs: BTreeMap<usize, QueuePair>,
    /// The pairs that have work.
    pub(super) busy: BTreeSet<usize>,
    /// The bytes that the last READ of each address returned, for simulating torn READs.
    seen: HashMap<u64, Vec<u8>>,
}

#[derive(Debug)]
pub(super) struct Region {
    pub(super) domain: usize,
    /// The address of its first byte in work requests.
    pub(super) address: u64,
    /// Where the fabric's thread finds that byte.
    pub(super) base: usize,
    pub(super) bytes: usize,
    pub(super) is_remote: bool,
    /// The card's own mapping of device memory.
    pub(super) _pinned: Option<Mapping>,
}

#[derive(Debug)]
pub(super) struct CompletionQueue {
    pub(super) entries: usize,
    /// Completions, each with the number of send queue entries that it frees.
    pub(super) done: VecDeque<(Completion, usize)>,
    pub(super) is_armed: bool,
    /// The write end and the read end of the socket that simulates interrupts.
    pub(super) interrupts: (UnixStream, UnixStream),
}

#[derive(Debug)]
pub(super) struct QueuePair {
    pub(super) spec: PairSpec,
    /// The addresses of this pair and of its peer, once connected.
    pub(super) addresses: Option<(PairAddress, PairAddress)>,
    pub(super) has_failed: bool,
    pub(super) id: u64,
    /// Each request with the time of its post.
    pub(super) work: VecDeque<(Work, Duration)>,
    /// Send queue entries in use. They are freed when a later completion has been polled.
    pub(super) taken: usize,
    /// The index of the pair's card, and the card's removal count when the pair was created.
    pub(super) card: (usize, u32),
    /// The completion times of the latest READs, up to the pair's limit of READs in flight.
    pub(super) under_way: VecDeque<Duration>,
}

const NO_ANSWER: &str = "transport retry counter exceeded";

impl Wire {
    pub(super) fn usage(&self) -> Usage {
        Usage {
            pairs: self.pairs.len(),
            regions: self.regions.len(),
            windows: self.regions.values().filter(|r| r.is_remote).count(),
            waiting: self.pairs.values().map(|pair| pair.work.len()).sum(),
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

    pub(super) fn pair(&mut self, number: usize) -> &mut QueuePair {
        self.pairs
            .get_mut(&number)
            .expect("the pair is not destroyed")
    }

    /// Executes one chain of a random pair. Returns false if no pair can make progress.
    pub(super) fn step(&mut self) -> bool {
        self.busy.retain(|number| {
            self.pairs
                .get(number)
                .is_some_and(|pair| !pair.work.is_empty())
        });
        let mut busy = Vec::from_iter(self.busy.iter().copied());
        let first = self.below(busy.len().max(1));
        busy.rotate_left(first);
        busy.into_iter().any(|number| self.step_pair(number))
    }

    fn step_pair(&mut self, number: usize) -> bool {
        let pair = &self.pairs[&number];
        let peer = self.peer_of(number);
        let spec = pair.spec;
        let id = pair.id;
        let last = pair.work.iter().position(|(work, _)| work.signalled);
        let Some(last) = last.filter(|_| self.slots[pair.card.0].life == pair.card.1) else {
            return false;
        };
        let receives = peer.and_then(|peer| self.pairs[&peer].spec.receives);
        let waits = match pair.work[0].0.remote {
            Some(_) => self.faults.hold_reads,
            None => {
                self.faults.hold_sends
                    || receives.is_some_and(|queue| self.receives[&queue.1].is_empty())
            }
        };
        if waits && !pair.has_failed {
            return false;
        }
        self.forbid(
            last >= spec.depth as usize / 2,
            "more than half a queue without a signal",
        );
        let mut chain = self.take_chain(number, last);
        let dies_at = self.happens(self.faults.die).then(|| self.below(last + 2));
        let mut result = peer.ok_or(NO_ANSWER);
        while let Ok(peer) = result
            && chain.len() > dies_at.unwrap_or(0)
        {
            let work = chain.swap_remove(self.below(chain.len()));
            result = self.execute(spec.domain.1, peer, work).map(|()| peer);
        }
        let result = result.and(dies_at.map_or(Ok(0), |_| Err(NO_ANSWER)));
        self.pair(number).has_failed = result.is_err();
        for end in peer
            .filter(|_| result.is_ok())
            .into_iter()
            .flat_map(|peer| [number, peer])
        {
            self.slots[self.pairs[&end].card.0].carried += last as u64 + 1;
        }
        self.complete(number, id, result, last + 1);
        true
    }

    /// Dequeues a pair's requests up to `last`, and advances virtual time for their READs.
    fn take_chain(&mut self, number: usize, last: usize) -> Vec<Work> {
        let pair = self
            .pairs
            .get_mut(&number)
            .expect("the pair is not destroyed");
        let reads_max: usize = pair
            .addresses
            .map_or(1, |(own, _)| own.reads_max.max(1))
            .into();
        let chain = Vec::from_iter(pair.work.drain(..=last));
        for (work, posted) in &chain {
            self.inline_sends += u64::from(work.is_inline);
            if work.remote.is_some() {
                let is_full = pair.under_way.len() == reads_max;
                let room = is_full.then(|| pair.under_way.pop_front()).flatten();
                let end = room.unwrap_or_default().max(*posted) + ROUND_TRIP;
                pair.under_way.push_back(end);
                self.now = self.now.max(end);
            }
        }
        chain.into_iter().map(|(work, _)| work).collect()
    }

    /// The network and partition of a pair, if its card works and is connected.
    fn network_of(&self, pair: &QueuePair) -> Option<(u32, u16)> {
        let slot = Some(&self.slots[pair.card.0])
            .filter(|slot| slot.life == pair.card.1 && !slot.is_down)?;
        Some((
            slot.profile.network?,
            slot.profile.partitions[usize::from(pair.spec.partition)],
        ))
    }

    /// The number of the pair that `number` is connected to, if both ends work and match.
    fn peer_of(&self, number: usize) -> Option<usize> {
        let live = |number| {
            let pair = self.pairs.get(&number).filter(|pair| !pair.has_failed)?;
            pair.addresses.zip(self.network_of(pair))
        };
        let ((own, wanted), network) = live(number).filter(|_| !self.faults.down)?;
        let ((found, its_peer), _) =
            live(wanted.number as usize).filter(|peer| peer.1 == network)?;
        let end = |address: PairAddress| (address.number, address.first_packet);
        (end(found) == end(wanted) && end(its_peer) == end(own)).then_some(wanted.number as usize)
    }

    fn execute(&mut self, domain: usize, peer: usize, work: Work) -> Result<(), &'static str> {
        let theirs = self.pairs[&peer].spec;
        let [first, second] = work.local;
        let Some((address, key)) = work.remote else {
            let bytes = self.load(domain, first, false)?;
            let queue = theirs
                .receives
                .and_then(|queue| self.receives.get_mut(&queue.1));
            let (id, slot) = queue
                .and_then(VecDeque::pop_front)
                .ok_or("receiver not ready")?;
            self.store(theirs.domain.1, slot, &bytes)?;
            self.complete(peer, id, Ok(first.bytes), 0);
            return Ok(());
        };
        if !theirs.is_target {
            return Err("remote invalid request error");
        }
        let remote = Buffer {
            address,
            bytes: first.bytes + second.bytes,
            key,
        };
        let bytes = self.load(theirs.domain.1, remote, true)?;
        let bytes = self.torn(address, bytes);
        let (head, rest) = bytes.split_at(first.bytes as usize);
        self.store(domain, first, head)?;
        self.store(domain, second, rest)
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

    /// Translates a buffer to an address in this process, if its key grants access.
    fn resolve(
        &mut self,
        domain: usize,
        buffer: Buffer,
        is_remote: bool,
    ) -> Result<usize, &'static str> {
        let region = self
            .regions
            .get(&(buffer.key as usize))
            .filter(|r| r.domain == domain && r.is_remote == is_remote);
        let found = region.and_then(|region| {
            let offset = buffer.address.checked_sub(region.address)? as usize;
            (offset + buffer.bytes as usize <= region.bytes).then(|| region.base + offset)
        });
        let found = found.or((buffer.bytes == 0).then_some(1));
        self.forbid(
            found.is_none() && !is_remote,
            "work on memory that is not registered",
        );
        found.ok_or("remote access error")
    }

    fn load(
        &mut self,
        domain: usize,
        buffer: Buffer,
        is_remote: bool,
    ) -> Result<Vec<u8>, &'static str> {
        let from = with_exposed_provenance::<u8>(self.resolve(domain, buffer, is_remote)?);
        // SAFETY: registered memory is mapped. Its owner may write it meanwhile, as with a real
        // card.
        let byte = |at| unsafe { from.add(at).read_volatile() };
        Ok((0..buffer.bytes as usize).map(byte).collect())
    }

    fn store(&mut self, domain: usize, buffer: Buffer, bytes: &[u8]) -> Result<(), &'static str> {
        let to = with_exposed_provenance_mut::<u8>(self.resolve(domain, buffer, false)?);
        assert!(bytes.len() <= buffer.bytes as usize);
        // SAFETY: registered memory is mapped, and the card owns the buffers of posted work.
        unsafe { to.copy_from(bytes.as_ptr(), bytes.len()) };
        Ok(())
    }

    fn complete(
        &mut self,
        number: usize,
        id: u64,
        result: Result<u32, &'static str>,
        frees: usize,
    ) {
        let queue = self.pairs[&number].spec.completions.1;
        let queue = self
            .completions
            .get_mut(&queue)
            .expect("a pair holds its queue");
        queue.done.push_back((
            Completion {
                id,
                pair: number as u32,
                result,
            },
            frees,
        ));
        if std::mem::take(&mut queue.is_armed) {
            queue
                .interrupts
                .0
                .write_all(&[1])
                .expect("arming empties the socket");
        }
        let overflows = queue.done.len() > queue.entries;
        self.forbid(overflows, "a completion queue overflowed");
    }
}
