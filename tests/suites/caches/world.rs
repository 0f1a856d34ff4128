//! A simulated cache: the real directory and the real protocol of the client, with a seeded
//! scheduler between them. Anything may happen between two steps, and a step is as small as half a
//! piece of a read.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use mneme_client::cache_protocol::{Fault, Peer};
use mneme_proto::cache::{
    CacheGeometry, CacheRequest, CacheResponse, Digest, FillPart, Filled, ShardAt,
};
use mneme_proto::dense::DenseLayout;
use mneme_proto::ids::{Epoch, Generation, ShardIndex};
use mneme_proto::refusal::Refusal;
use mneme_server::caches::Directory;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

pub const PIECE: usize = 8;
/// The longest value that comes with an answer.
pub const INLINE: usize = PIECE + 3;
const SHARDS: u32 = 2;
const SHARD_PIECES: usize = 32;
const ROWS: DenseLayout = DenseLayout::new(SHARDS as u64 * SHARD_PIECES as u64, 1 << 16, SHARDS);
pub const GEOMETRY: CacheGeometry = CacheGeometry::new(ROWS, SHARDS, PIECE as u32);

/// A guard that is taken out, to show that the simulation notices.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mistake {
    /// A get trusts what it has read.
    NoConfirm,
    /// A get reads a mapping of another region than its ticket's.
    AnyRegion,
    /// A late `Fill` is written although its ticket has ended.
    LateFillWrites,
    /// A restarted shard has its earlier generation, so its tickets repeat.
    SameGeneration,
}

/// What a map says of a shard, and the memory that a client has mapped by it.
#[derive(Clone)]
struct Region {
    generation: Generation,
    epoch: Epoch,
    memory: Rc<RefCell<Vec<u8>>>,
}

type Process = Pin<Box<dyn Future<Output = ()>>>;

pub struct World {
    rng: RefCell<StdRng>,
    mistake: Option<Mistake>,
    shards: RefCell<Vec<(Region, Directory)>>,
    /// Where each piece of each ticket was written, for [`Mistake::LateFillWrites`].
    written: RefCell<HashMap<(u32, u64, u64, u64), u32>>,
    spawned: RefCell<Vec<Process>>,
    now_ms: Cell<u64>,
    /// Whether messages are lost or late, and shards restart.
    pub has_faults: Cell<bool>,
    /// Whether the node speaks wire 3.
    is_released: bool,
    /// The messages and reads so far.
    pub round_trips: Cell<u64>,
    /// The node answers no request after so many round trips.
    pub silent_after: Cell<u64>,
}

/// Lets the scheduler run something else.
async fn pause() {
    let mut has_paused = false;
    let once = |context: &mut Context<'_>| {
        if std::mem::replace(&mut has_paused, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    };
    std::future::poll_fn(once).await;
}

impl World {
    pub fn new(seed: u64, mistake: Option<Mistake>) -> Rc<Self> {
        let shard = |_| {
            let region = Region {
                generation: Generation(1),
                epoch: Epoch(1),
                memory: Rc::new(RefCell::new(vec![0; SHARD_PIECES * PIECE])),
            };
            (region, Directory::new(GEOMETRY, Generation(1)))
        };
        Rc::new(Self {
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            mistake,
            shards: RefCell::new((0..SHARDS).map(shard).collect()),
            written: RefCell::default(),
            spawned: RefCell::default(),
            now_ms: Cell::new(0),
            has_faults: Cell::new(true),
            is_released: seed % 2 == 1,
            round_trips: Cell::new(0),
            silent_after: Cell::new(u64::MAX),
        })
    }

    pub fn below(&self, end: usize) -> usize {
        self.rng.borrow_mut().random_range(0..end)
    }

    fn fault(&self, one_in: usize) -> bool {
        self.has_faults.get() && self.below(one_in) == 0
    }

    pub fn spawn(&self, process: impl Future<Output = ()> + 'static) {
        self.spawned.borrow_mut().push(Box::pin(process));
    }

    /// Runs all processes to their ends.
    pub fn run(&self) {
        let (mut running, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        loop {
            running.append(&mut self.spawned.borrow_mut());
            if running.is_empty() {
                return;
            }
            let index = self.below(running.len());
            if running[index].as_mut().poll(&mut context).is_ready() {
                drop(running.swap_remove(index));
            }
            if self.fault(400) {
                self.pass(self.below(12_000) as u64);
            }
            if self.fault(1500) {
                self.restart();
            }
        }
    }

    pub fn pass(&self, ms: u64) {
        self.now_ms.set(self.now_ms.get() + ms);
    }

    pub fn evictions(&self) -> u64 {
        let (mut shards, now_ms) = (self.shards.borrow_mut(), self.now_ms.get());
        shards.iter_mut().map(|s| s.1.usage(now_ms).evictions).sum()
    }

    /// A shard comes back empty: in new memory or in its earlier extent, and perhaps elsewhere.
    fn restart(&self) {
        let (region, directory) = &mut self.shards.borrow_mut()[self.below(SHARDS as usize)];
        if self.mistake != Some(Mistake::SameGeneration) {
            region.generation.0 += 1;
        }
        region.epoch.0 += self.below(2) as u64;
        if self.below(2) == 0 {
            region.memory = Rc::new(RefCell::new(vec![0; SHARD_PIECES * PIECE]));
        }
        *directory = Directory::new(GEOMETRY, region.generation);
    }

    /// One step of a process, which now and then stalls for long.
    async fn step(&self) {
        let steps = if self.fault(60) { self.below(200) } else { 0 };
        for _ in 0..=steps {
            pause().await;
        }
    }

    fn with<T>(&self, at: ShardAt, work: impl FnOnce(&mut Directory) -> T) -> Result<T, Fault> {
        let (region, directory) = &mut self.shards.borrow_mut()[at.shard.0 as usize];
        match region.epoch == at.epoch {
            true => Ok(work(directory)),
            false => Err(Fault::Stale),
        }
    }

    async fn each<I, T>(
        &self,
        items: Vec<I>,
        at: impl Fn(&I) -> ShardAt,
        answer: impl Fn(&mut Directory, &I) -> T,
    ) -> Result<Vec<T>, Fault> {
        let mut answers = Vec::new();
        for item in items {
            self.step().await;
            answers.push(self.with(at(&item), |directory| answer(directory, &item))?);
        }
        Ok(answers)
    }

    async fn answer(self: Rc<Self>, request: CacheRequest) -> Result<CacheResponse, Fault> {
        let trusts = self.mistake == Some(Mistake::NoConfirm);
        Ok(match request {
            CacheRequest::Reserve(all) => {
                let each = self.each(all, |i| i.0, |d, i| d.reserve(&i.1, self.now_ms.get()));
                CacheResponse::Reserved(each.await?)
            }
            CacheRequest::Locate(all) => {
                CacheResponse::Located(self.each(all, |i| i.0, |d, i| d.locate(&i.1, i.2)).await?)
            }
            CacheRequest::Confirm(all) => {
                let each = self.each(all, |i| i.0, |d, i| trusts || d.confirm(i.1));
                CacheResponse::Existed(each.await?)
            }
            CacheRequest::Forget(all) => {
                CacheResponse::Existed(self.each(all, |i| i.0, |d, i| d.forget(&i.1)).await?)
            }
            CacheRequest::Touch(all) => {
                CacheResponse::Existed(self.each(all, |i| i.0, |d, i| d.touch(&i.1)).await?)
            }
            CacheRequest::Fetch(all) => {
                let mut found = Vec::new();
                for (at, name, room) in all {
                    self.step().await;
                    let memory = Rc::clone(&self.shards.borrow()[at.shard.0 as usize].0.memory);
                    let memory = memory.borrow();
                    let piece = |place: u32| &memory[place as usize * PIECE..][..PIECE];
                    found.push(self.with(at, |d| d.fetch(&name, room, INLINE as u64, piece))?);
                }
                CacheResponse::Fetched(found)
            }
            CacheRequest::Usage(_) => return Err(Fault::Silent),
        })
    }

    fn fill_piece(&self, part: &FillPart, position: u64, bytes: &[u8]) -> Result<Filled, Fault> {
        let (at, ticket, mut place) = (part.at(), part.ticket(), None);
        let (piece, now_ms) = ((position, bytes.len()), self.now_ms.get());
        let filled = self.with(at, |d| d.fill(ticket, piece, now_ms, |p| place = Some(p)))?;
        if self.mistake == Some(Mistake::LateFillWrites) {
            let key = (at.shard.0, ticket.generation.0, ticket.number, position);
            let mut written = self.written.borrow_mut();
            written.extend(place.map(|place| (key, place)));
            place = written.get(&key).copied();
        }
        if let Some(place) = place {
            let shards = self.shards.borrow();
            let mut memory = shards[at.shard.0 as usize].0.memory.borrow_mut();
            memory[place as usize * PIECE..][..bytes.len()].copy_from_slice(bytes);
        }
        filled.map_err(Fault::Refused)
    }

    async fn fill(
        self: Rc<Self>,
        (parts, payload): (Vec<FillPart>, Vec<u8>),
    ) -> Result<CacheResponse, Fault> {
        let (mut rest, mut answers) = (&payload[..], Vec::new());
        for part in parts {
            let (bytes, mut filled);
            (bytes, rest) = rest.split_at(part.bytes.get() as usize);
            filled = Filled::Gone;
            for (position, piece) in part.pieces(bytes, PIECE) {
                self.step().await;
                filled = self.fill_piece(&part, position, piece)?;
            }
            answers.push(filled);
        }
        Ok(CacheResponse::Filled(answers))
    }

    /// Carries a message. It may be lost or lose its answer, and a copy may arrive much later.
    async fn carry<M: Clone + 'static, F>(
        self: &Rc<Self>,
        message: M,
        serve: fn(Rc<Self>, M) -> F,
    ) -> Result<CacheResponse, Fault>
    where
        F: Future<Output = Result<CacheResponse, Fault>> + 'static,
    {
        self.round_trips.update(|count| count + 1);
        if self.fault(12) {
            let (late, steps) = (serve(Rc::clone(self), message.clone()), self.below(150));
            self.spawn(async move {
                for _ in 0..steps {
                    pause().await;
                }
                drop(late.await);
            });
        }
        if self.fault(40) {
            return Err(Fault::Silent);
        }
        let answer = serve(Rc::clone(self), message).await;
        self.step().await;
        match self.fault(40) {
            true => Err(Fault::Silent),
            false => answer,
        }
    }
}

/// A client's map, with its mappings.
pub struct Map {
    world: Rc<World>,
    regions: Vec<Region>,
}

impl Map {
    pub fn fetch(world: &Rc<World>) -> Self {
        let regions = world.shards.borrow().iter().map(|s| s.0.clone()).collect();
        let world = Rc::clone(world);
        Self { world, regions }
    }

    pub fn place(&self, digest: &Digest) -> ShardAt {
        let shard = GEOMETRY.shard_of(digest);
        let epoch = self.regions[shard.0 as usize].epoch;
        ShardAt { shard, epoch }
    }
}

impl Peer for Map {
    fn geometry(&self) -> CacheGeometry {
        GEOMETRY
    }

    fn batch_bytes(&self) -> (usize, usize) {
        (2 * PIECE, 3 * PIECE)
    }

    fn region(&self, shard: ShardIndex) -> Option<Generation> {
        Some(match self.world.mistake {
            Some(Mistake::AnyRegion) => self.world.shards.borrow()[shard.0 as usize].0.generation,
            _ => self.regions[shard.0 as usize].generation,
        })
    }

    async fn ask(&self, request: CacheRequest) -> Result<CacheResponse, Fault> {
        let is_new = matches!(request, CacheRequest::Fetch(_) | CacheRequest::Touch(_));
        if is_new && self.world.is_released {
            return Err(Fault::Refused(Refusal::Version { theirs: 4, ours: 3 }));
        }
        if self.world.round_trips.get() >= self.world.silent_after.get() {
            return Err(Fault::Silent);
        }
        self.world.carry(request, World::answer).await
    }

    async fn fill(&self, parts: Vec<FillPart>, payload: Vec<u8>) -> Result<CacheResponse, Fault> {
        self.world.carry((parts, payload), World::fill).await
    }

    /// Reads in place and checks nothing, which is less than any real path does.
    async fn read(&self, rows: &[u64], out: &mut [u8]) -> Result<(), Fault> {
        const HALF: usize = PIECE / 2;
        self.world.round_trips.update(|count| count + 1);
        for (index, half) in out.chunks_mut(HALF).enumerate() {
            self.world.step().await;
            let (shard, piece) = ROWS.locate(rows[index / 2]).unwrap();
            let first = piece as usize * PIECE + index % 2 * HALF;
            half.copy_from_slice(&self.regions[shard as usize].memory.borrow()[first..][..HALF]);
        }
        match self.world.fault(100) {
            true => Err(Fault::Silent),
            false => Ok(()),
        }
    }
}
