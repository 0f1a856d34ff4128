//! The verbs of a simulated card. Rules without a provider are from the manual pages of libibverbs.

use std::collections::VecDeque;
use std::fs::File;
use std::io;
use std::os::unix::net::UnixStream;

use rustix::io::Errno;

use super::calls::{
    Call, Completion, Described, Element, Handle, Kind, PairAttributes, PairSpec, Region, Request,
    encode,
};
use super::providers::Provider;
use super::wire::{
    CompletionQueue, Context, ERROR, INIT, Object, Process, QueuePair, READY_TO_RECEIVE,
    READY_TO_SEND, REMOTE_READ, RESET, ReceiveQueue, Wire,
};

/// The result of a verb.
type Verb<T> = Result<T, Errno>;

const RELAXED_ORDERING: u32 = 1 << 20;

/// The transitions of a reliable connection, with the attributes that ibv_modify_qp(3) requires.
const TRANSITIONS: [(u32, u32, u32); 3] = [
    (RESET, INIT, 0x39),
    (INIT, READY_TO_RECEIVE, 0x12_9181),
    (READY_TO_RECEIVE, READY_TO_SEND, 0x1_2e01),
];

fn answer(result: Verb<impl serde::Serialize>) -> Vec<u8> {
    encode(&result.map_err(Errno::raw_os_error))
}

fn require(holds: bool, error: Errno) -> Verb<()> {
    holds.then_some(()).ok_or(error)
}

impl Wire {
    pub(super) fn add_process(
        &mut self,
        host: usize,
        process: u32,
        stream: &UnixStream,
    ) -> io::Result<usize> {
        let memory = format!("/proc/{process}/mem");
        self.processes.push(Process {
            host,
            memory: File::options().read(true).write(true).open(memory)?,
            stream: stream.try_clone()?,
        });
        Ok(self.processes.len() - 1)
    }

    pub(super) fn end_process(&mut self, process: usize) {
        let handles = self.objects.keys().rev().copied();
        let own = handles.filter(|handle| self.context_of(*handle).process == process);
        Vec::from_iter(own)
            .into_iter()
            .for_each(|own| self.remove(own));
    }

    pub(super) fn answer(&mut self, process: usize, call: Call) -> Vec<u8> {
        match call {
            Call::Hello { .. } | Call::CreateChannel { .. } => panic!("{call:?} is a first call"),
            Call::List => answer(Ok(self.list(process))),
            Call::Open(name) => answer(self.open(process, &name)),
            Call::Describe { context } => answer(self.describe(context)),
            Call::Partition { context, key } => answer(self.partition(context, key)),
            Call::Event { context } => answer(self.event(context)),
            Call::Interrupted(queue) => answer(self.count((Kind::Completions, queue), 1)),
            Call::Acknowledge(handle, count) => answer(self.count(handle, -i64::from(count))),
            Call::CreateDomain { context } => {
                answer(self.create(Kind::Domain, &[(Kind::Context, context)]))
            }
            Call::Register(region) => answer(self.register(region)),
            Call::CreateCompletions {
                flag,
                channel,
                entries,
            } => answer(self.create_completions(flag, channel, entries)),
            Call::CreateReceives { domain, entries } => {
                answer(self.create_receives(domain, entries))
            }
            Call::CreatePair(spec) => answer(self.create_pair(spec)),
            Call::Modify { pair, mask, to } => answer(self.modify(pair, mask, to)),
            Call::Post { pair, chain } => answer(self.post(pair, chain)),
            Call::PostReceive { queue, id, slot } => answer(self.post_receive(queue, id, slot)),
            Call::Poll { queue, most } => answer(self.poll(queue, most)),
            Call::Arm { queue } => answer(self.queue(queue).map(|queue| queue.is_armed = true)),
            Call::Destroy { handle, has_holes } => answer(self.destroy(handle, has_holes)),
        }
    }

    /// Like `require`, for what no program may do.
    fn rule(&mut self, holds: bool, misuse: &'static str) -> Verb<()> {
        self.forbid(!holds, misuse);
        require(holds, Errno::INVAL)
    }

    fn exists(&mut self, handle: Handle) -> Verb<()> {
        let exists = self.objects.contains_key(&handle);
        self.rule(exists, "an object was used after its end")
    }

    /// The provider of an object's card. Fails with EIO if the card has been removed.
    fn live(&mut self, handle: Handle) -> Verb<Provider> {
        self.exists(handle)?;
        require(self.is_live(handle), Errno::IO)?;
        Ok(self.slot_of(handle).card.provider)
    }

    fn insert(&mut self, kind: Kind, context: Option<u32>, needs: &[Handle]) -> u32 {
        let freed = self
            .freed
            .range((kind, 0)..=(kind, u32::MAX))
            .next()
            .copied();
        let last = self.objects.range(..=(kind, u32::MAX)).next_back();
        let last = last
            .filter(|(last, _)| last.0 == kind)
            .map_or(0, |(last, _)| last.1);
        let number = freed.map_or(last + 1, |freed| freed.1);
        self.freed.remove(&(kind, number));
        let object = Object {
            context: context.unwrap_or(number),
            needs: needs.to_vec(),
            ..Object::default()
        };
        self.objects.insert((kind, number), object);
        number
    }

    /// Creates an object with the lowest free number.
    fn create(&mut self, kind: Kind, needs: &[Handle]) -> Verb<u32> {
        needs
            .iter()
            .try_for_each(|handle| self.live(*handle).map(drop))?;
        let context = self.objects[&needs[0]].context;
        let is_one = needs.iter().all(|own| self.objects[own].context == context);
        self.rule(is_one, "objects of different contexts were combined")?;
        Ok(self.insert(kind, Some(context), needs))
    }

    fn list(&mut self, process: usize) -> Vec<[String; 3]> {
        let host = self.processes[process].host;
        let own = self
            .slots
            .iter_mut()
            .filter(|slot| slot.host == host && !slot.is_removed);
        Vec::from_iter(own.map(|slot| {
            slot.record.listings += 1;
            slot.listed.clone()
        }))
    }

    fn open(&mut self, process: usize, name: &str) -> Verb<u32> {
        let host = self.processes[process].host;
        let mut slots = self.slots.iter();
        let slot =
            slots.position(|own| own.host == host && own.listed[0] == name && !own.is_removed);
        let slot = slot.ok_or(Errno::NODEV)?;
        let number = self.insert(Kind::Context, None, &[]);
        let context = Context {
            process,
            slot,
            life: self.slots[slot].life,
            events: VecDeque::new(),
        };
        self.contexts.insert(number, context);
        Ok(number)
    }

    fn describe(&mut self, context: u32) -> Verb<Described> {
        let limits = self.live((Kind::Context, context))?.limits;
        let slot = self.slot_of((Kind::Context, context));
        Ok(Described {
            limits,
            is_active: !self.faults.down && !slot.is_down,
            is_infiniband: slot.card.is_infiniband,
            gid: slot.card.gid.octets(),
        })
    }

    fn partition(&mut self, context: u32, key: u16) -> Verb<i32> {
        self.live((Kind::Context, context))?;
        let keys = &self.slot_of((Kind::Context, context)).card.partitions;
        let index = keys.iter().position(|own| *own == key);
        index.map(|index| index as i32).ok_or(Errno::NOENT)
    }

    fn event(&mut self, context: u32) -> Verb<(u32, Handle)> {
        let context = self.contexts.get_mut(&context).ok_or(Errno::IO)?;
        let (event, handle) = context.events.pop_front().ok_or(Errno::AGAIN)?;
        self.count(handle, 1).map(|()| (event, handle))
    }

    /// Counts the events of an object that were read and not acknowledged.
    fn count(&mut self, handle: Handle, events: i64) -> Verb<()> {
        let Some(object) = self.objects.get_mut(&handle) else {
            return Ok(());
        };
        object.unacknowledged += events;
        Ok(())
    }

    fn register(&mut self, region: Region) -> Verb<u32> {
        let domain = (Kind::Domain, region.domain);
        let limits = self.live(domain)?.limits;
        let is_remote = region.access & REMOTE_READ != 0;
        let is_refused = self.faults.refuse_registration && (is_remote || region.is_of_gpu);
        require(!is_refused, Errno::NOMEM)?;
        require(
            !region.is_of_gpu || self.slot_of(domain).card.writes_gpus,
            Errno::FAULT,
        )?;
        require(region.bytes > 0, Errno::INVAL)?;
        self.rule(!region.has_holes, "a hole was registered")?;
        self.rule(region.bytes <= limits.region_bytes, "over max_mr_size")?;
        let is_aligned = (region.base ^ region.address).is_multiple_of(4096);
        self.rule(is_aligned, "an iova has another offset in its page")?;
        let number = self.create(Kind::Region, &[domain])?;
        self.record(domain).ordered_regions += usize::from(region.access & RELAXED_ORDERING == 0);
        self.regions.insert(number, region);
        Ok(number)
    }

    pub(super) fn create_channel(&mut self, context: u32, stream: UnixStream) -> Result<u32, i32> {
        let made = self.create(Kind::Channel, &[(Kind::Context, context)]);
        let number = made.map_err(Errno::raw_os_error)?;
        self.channels.insert(number, stream);
        Ok(number)
    }

    fn create_completions(&mut self, flag: u64, channel: u32, entries: u32) -> Verb<u32> {
        let most = self.live((Kind::Channel, channel))?.completions;
        require((1..=most).contains(&entries), Errno::INVAL)?;
        let number = self.create(Kind::Completions, &[(Kind::Channel, channel)])?;
        let queue = CompletionQueue {
            flag,
            channel,
            entries: entries as usize,
            ..CompletionQueue::default()
        };
        self.completions.insert(number, queue);
        Ok(number)
    }

    fn create_receives(&mut self, domain: u32, entries: u32) -> Verb<u32> {
        let most = self.live((Kind::Domain, domain))?.limits.receives;
        require(most > 0, Errno::OPNOTSUPP)?;
        require(entries <= most, Errno::INVAL)?;
        let number = self.create(Kind::Receives, &[(Kind::Domain, domain)])?;
        let queue = ReceiveQueue {
            domain,
            entries: entries as usize,
            slots: VecDeque::new(),
        };
        self.receives.insert(number, queue);
        Ok(number)
    }

    fn create_pair(&mut self, spec: PairSpec) -> Verb<u32> {
        let domain = (Kind::Domain, spec.domain);
        let provider = self.live(domain)?;
        let fits =
            spec.depth <= provider.limits.depth && spec.inline_bytes <= provider.inline_bytes;
        require(fits, Errno::INVAL)?;
        // mlx5 would have the CPU copy small READs out of their completions, even to a GPU.
        self.rule(!spec.signals_all, "sq_sig_all is set")?;
        let slot = self.context_of(domain).slot;
        let most = provider.limits.pairs as usize;
        let own = self.pairs.values().filter(|pair| pair.slot == slot);
        require(self.pairs.len() < most || own.count() < most, Errno::NOMEM)?;
        let mut needs = vec![domain, (Kind::Completions, spec.completions)];
        needs.extend(spec.receives.map(|queue| (Kind::Receives, queue)));
        let number = self.create(Kind::Pair, &needs)?;
        self.record(domain).pairs += 1;
        self.pairs.insert(number, QueuePair::new(spec, slot));
        Ok(number)
    }

    fn modify(&mut self, number: u32, mask: u32, to: PairAttributes) -> Verb<()> {
        let handle = (Kind::Pair, number);
        let reads = self.live(handle)?.limits.reads;
        if to.state == ERROR {
            self.fail(number);
            return Ok(());
        }
        let set = self.pairs[&number].set;
        let is_known = TRANSITIONS.contains(&(set.state, to.state, mask));
        self.rule(is_known, "a transition has the wrong state or attributes")?;
        let partitions = self.slot_of(handle).card.partitions.len();
        let (is_valid, set) = match to.state {
            INIT => (to.port == 1 && usize::from(to.partition) < partitions, to),
            READY_TO_RECEIVE => {
                let class = (to.traffic_class, to.service_level);
                self.record(handle).classes.insert(class);
                let has_route = to.is_global && to.gid_index == 0 && to.service_level < 16;
                let is_valid = has_route && (1..=5).contains(&to.mtu) && to.reads_served <= reads;
                let PairAttributes {
                    partition, access, ..
                } = set;
                (
                    is_valid,
                    PairAttributes {
                        partition,
                        access,
                        ..to
                    },
                )
            }
            _ => {
                let PairAttributes {
                    state,
                    first_sent,
                    reads_sent,
                    ..
                } = to;
                let set = PairAttributes {
                    state,
                    first_sent,
                    reads_sent,
                    ..set
                };
                (reads_sent <= reads && first_sent < 1 << 24, set)
            }
        };
        self.rule(is_valid, "an attribute of a queue pair is out of range")?;
        self.pair(number).set = set;
        Ok(())
    }

    fn post(&mut self, number: u32, mut chain: Vec<Request>) -> Verb<(usize, i32)> {
        self.exists((Kind::Pair, number))?;
        let provider = self.slot_of((Kind::Pair, number)).card.provider;
        let QueuePair {
            spec, set, taken, ..
        } = self.pairs[&number];
        self.rule(
            set.state >= READY_TO_SEND,
            "work was posted before the state RTS",
        )?;
        let has_room = taken + chain.len() <= spec.depth as usize;
        self.rule(has_room, "more work than the send queue has room for")?;
        for work in &chain {
            let count = work.elements.as_ref().map(Vec::len);
            self.rule(count <= Some(spec.elements as usize), "over max_send_sge")?;
            let is_junk = provider.reads_first_element && work.remote.is_some() && count == Some(0);
            self.rule(!is_junk, "a READ without elements has a list")?;
            let inline_max = work.remote.is_none().then_some(spec.inline_bytes as usize);
            self.rule(
                work.inline.as_ref().map(Vec::len) <= inline_max,
                "over max_inline_data",
            )?;
        }
        let is_cut = self.happens(self.faults.cut);
        if is_cut {
            chain.truncate(self.below(chain.len()));
        }
        let posted = chain.len();
        let now = self.now;
        self.busy.insert(number);
        let pair = self.pair(number);
        pair.taken += posted;
        pair.work.extend(chain.into_iter().map(|work| (work, now)));
        Ok((posted, Errno::NOMEM.raw_os_error() * i32::from(is_cut)))
    }

    fn post_receive(&mut self, number: u32, id: u64, slot: Element) -> Verb<()> {
        self.exists((Kind::Receives, number))?;
        let queue = self.receives.get_mut(&number).ok_or(Errno::INVAL)?;
        queue.slots.push_back((id, slot));
        let has_room = queue.slots.len() <= queue.entries;
        self.rule(has_room, "more work than the receive queue has room for")
    }

    fn queue(&mut self, number: u32) -> Verb<&mut CompletionQueue> {
        self.exists((Kind::Completions, number))?;
        require(
            !self.objects[&(Kind::Completions, number)].has_failed,
            Errno::IO,
        )?;
        self.completions.get_mut(&number).ok_or(Errno::INVAL)
    }

    fn poll(&mut self, number: u32, most: usize) -> Verb<Vec<Completion>> {
        let mut polled = Vec::new();
        while polled.len() < most
            && let Some(entry) = self.queue(number)?.done.pop_front()
        {
            if let Some((completion, frees)) = entry {
                self.pair(completion.pair).taken -= frees;
                polled.push(completion);
            }
        }
        if polled.len() == most {
            self.set_flag(number);
        }
        Ok(polled)
    }

    fn destroy(&mut self, handle: Handle, has_holes: bool) -> Verb<()> {
        self.exists(handle)?;
        self.forbid(has_holes, "registered memory was given back");
        let is_live = self.is_live(handle);
        let is_needed = ![Kind::Pair, Kind::Region].contains(&handle.0);
        let users = self.objects.iter().take_while(|_| is_needed);
        let users = users.filter(|(_, own)| own.needs.contains(&handle));
        // A removed card refuses to destroy a queue, and the library then keeps its channel.
        let (left, users): (Vec<_>, Vec<_>) = users
            .map(|(user, _)| *user)
            .partition(|user| !is_live && user.0 == Kind::Channel);
        self.rule(
            users.is_empty(),
            "something was destroyed while it was in use",
        )?;
        let is_remote = |region: &Region| region.access & REMOTE_READ != 0;
        let is_window = handle.0 == Kind::Region && is_remote(&self.regions[&handle.1]);
        require(
            !(is_window && self.faults.refuse_deregistration),
            Errno::BUSY,
        )?;
        // The library would wait for the acknowledgement, which another thread may be sending.
        let is_awaited = self.objects[&handle].unacknowledged > 1;
        self.forbid(is_awaited, "events were not acknowledged");
        left.into_iter()
            .chain([handle])
            .for_each(|own| self.remove(own));
        require(is_live, Errno::IO)
    }

    fn remove(&mut self, handle: Handle) {
        let (kind, number) = handle;
        self.freed.insert(handle);
        let keeps = self.slot_of(handle).card.provider.keeps_stale_entries;
        let object = self.objects.remove(&handle).expect("it exists");
        if let Some(context) = self.contexts.get_mut(&object.context) {
            context.events.retain(|(_, of)| *of != handle);
        }
        match kind {
            Kind::Context => drop(self.contexts.remove(&number)),
            Kind::Domain => {}
            Kind::Region => drop(self.regions.remove(&number)),
            Kind::Channel => drop(self.channels.remove(&number)),
            Kind::Completions => drop(self.completions.remove(&number)),
            Kind::Receives => drop(self.receives.remove(&number)),
            Kind::Pair => {
                let queue = self
                    .pairs
                    .remove(&number)
                    .expect("it exists")
                    .spec
                    .completions;
                let done = &mut self.completions.get_mut(&queue).expect("it is needed").done;
                for entry in done.iter_mut() {
                    entry.take_if(|(completion, _)| completion.pair == number);
                }
                done.retain(|entry| keeps || entry.is_some());
            }
        }
    }
}
