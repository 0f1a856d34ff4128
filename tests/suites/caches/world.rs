//! A simulated cache: the real directory and the real protocol of the client, with a seeded
//! scheduler between them. Anything may happen between two steps, and a step is as small as half a
//! piece of a read. In half of the histories the cache has a disk, which is late, fails and damages
//! bytes.

use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use mneme_client::cache_protocol::{Fault, Peer};
use mneme_proto::cache::{
    CacheGeometry, CacheRequest, CacheResponse, CacheUsage, Digest, FillPart, Filled, ShardAt,
};
use mneme_proto::dense::DenseLayout;
use mneme_proto::ids::{Epoch, Generation, ShardIndex};
use mneme_server::caches::{Directory, Transfer};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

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
    /// A load trusts what it has read from disk.
    NoChecksum,
}

/// What a map says of a shard, and the memory that a client has mapped by it.
#[derive(Clone)]
struct Region {
    generation: Generation,
    epoch: Epoch,
    memory: Rc<RefCell<Vec<u8>>>,
}

/// The file of a shard, until the shard restarts.
struct File {
    shard: usize,
    bytes: RefCell<Vec<u8>>,
    has_writer: Cell<bool>,
}

type Process = Pin<Box<dyn Future<Output = ()>>>;

pub struct World {
    rng: RefCell<StdRng>,
    mistake: Option<Mistake>,
    geometry: CacheGeometry,
    shards: RefCell<Vec<(Region, Directory, Rc<File>)>>,
    /// Where each piece of each ticket was written, for [`Mistake::LateFillWrites`].
    written: RefCell<HashMap<(u32, u64, u64, u64), u32>>,
    spawned: RefCell<Vec<Process>>,
    now_ms: Cell<u64>,
    /// Whether messages are lost or late, and shards restart.
    pub has_faults: Cell<bool>,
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

fn empty(shard: usize, geometry: CacheGeometry, generation: Generation) -> (Directory, Rc<File>) {
    let mut directory = Directory::new(geometry, generation);
    directory.set_file_usable(geometry.has_disk());
    let file = File {
        shard,
        bytes: vec![0; geometry.shard_blocks() as usize * PIECE].into(),
        has_writer: false.into(),
    };
    (directory, file.into())
}

impl World {
    pub fn new(seed: u64, has_disk: bool, mistake: Option<Mistake>) -> Rc<Self> {
        let geometry = GEOMETRY.with_disk(u64::from(has_disk) * GEOMETRY.bytes() * 5 / 4);
        let shard = |shard| {
            let region = Region {
                generation: Generation(1),
                epoch: Epoch(1),
                memory: Rc::new(RefCell::new(vec![0; SHARD_PIECES * PIECE])),
            };
            let (directory, file) = empty(shard, geometry, region.generation);
            (region, directory, file)
        };
        Rc::new(Self {
            rng: RefCell::new(StdRng::seed_from_u64(seed)),
            mistake,
            geometry,
            shards: RefCell::new((0..SHARDS as usize).map(shard).collect()),
            written: RefCell::default(),
            spawned: RefCell::default(),
            now_ms: Cell::new(0),
            has_faults: Cell::new(true),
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
    pub fn run(self: &Rc<Self>) {
        let (mut running, mut context) = (Vec::new(), Context::from_waker(Waker::noop()));
        loop {
            self.start_writers();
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
            if self.geometry.has_disk() && self.fault(150) {
                let (_, directory, file) = &mut self.shards.borrow_mut()[self.below(2)];
                directory.set_file_usable(self.below(4) > 0);
                let bytes = &mut *file.bytes.borrow_mut();
                let at = self.below(bytes.len());
                bytes[at] ^= 1;
            }
        }
    }

    pub fn pass(&self, ms: u64) {
        self.now_ms.set(self.now_ms.get() + ms);
    }

    /// Adds the counters of all shards to `sum`.
    pub fn count(&self, sum: &mut CacheUsage) {
        for (_, directory, _) in &mut *self.shards.borrow_mut() {
            *sum += directory.usage(self.now_ms.get());
        }
    }

    /// Ends all faults. The files keep their damage.
    pub fn heal(&self) {
        self.has_faults.set(false);
        self.pass(10_000);
        for (_, directory, _) in &mut *self.shards.borrow_mut() {
            directory.set_file_usable(self.geometry.has_disk());
        }
    }

    /// A shard comes back empty: in new memory or in its earlier extent, and perhaps elsewhere.
    fn restart(&self) {
        let (region, directory, file) = &mut self.shards.borrow_mut()[self.below(SHARDS as usize)];
        if self.mistake != Some(Mistake::SameGeneration) {
            region.generation.0 += 1;
        }
        region.epoch.0 += self.below(2) as u64;
        if self.below(2) == 0 {
            region.memory = Rc::new(RefCell::new(vec![0; SHARD_PIECES * PIECE]));
        }
        (*directory, *file) = empty(file.shard, self.geometry, region.generation);
    }

    /// Works on the directory and the memory of a file's shard, unless that has restarted.
    fn beside<T>(
        &self,
        file: &Rc<File>,
        work: impl FnOnce(&mut Directory, &mut [u8]) -> T,
    ) -> Option<T> {
        let (region, directory, own) = &mut self.shards.borrow_mut()[file.shard];
        Rc::ptr_eq(own, file).then(|| work(directory, &mut region.memory.borrow_mut()))
    }

    fn checksum(&self, value: &[u8]) -> u32 {
        let sum = |sum: u32, byte: &u8| (sum ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
        match self.mistake {
            Some(Mistake::NoChecksum) => 0,
            _ => value.iter().fold(1, sum),
        }
    }

    fn start_writers(self: &Rc<Self>) {
        for (_, directory, file) in &mut *self.shards.borrow_mut() {
            if directory.wants_spill() && !file.has_writer.replace(true) {
                let (world, file) = (Rc::clone(self), Rc::clone(file));
                self.spawn(async move {
                    while let Some(spill) = world.beside(&file, |d, _| d.begin_spill()).flatten() {
                        let checksum = world.spill(&file, &spill).await;
                        world.beside(&file, |d, _| d.end_spill(spill, checksum));
                    }
                    file.has_writer.set(false);
                });
            }
        }
    }

    async fn spill(&self, file: &Rc<File>, spill: &Transfer) -> Option<u32> {
        let mut value = Vec::new();
        for extent in spill.extents(2 * PIECE) {
            let start = value.len();
            for (position, done) in (extent.first..).zip((0..extent.bytes).step_by(PIECE)) {
                self.step().await;
                self.beside(file, |directory, memory| {
                    let piece = &memory[directory.piece_of(spill, position)? as usize * PIECE..];
                    value.extend_from_slice(&piece[..PIECE.min(extent.bytes - done)]);
                    Some(())
                })??;
            }
            self.step().await;
            file.bytes.borrow_mut()[extent.offset as usize..][..extent.bytes]
                .copy_from_slice(&value[start..]);
        }
        (!self.fault(30)).then(|| self.checksum(&value))
    }

    async fn load(&self, file: &Rc<File>, at: ShardAt, load: &Transfer) -> Option<u32> {
        let mut value = Vec::new();
        for extent in load.extents(2 * PIECE) {
            self.step().await;
            let bytes = file.bytes.borrow()[extent.offset as usize..][..extent.bytes].to_vec();
            let part = FillPart::new(at, load.ticket, extent.first, bytes.len() as u64);
            for (position, piece) in part.pieces(&bytes, PIECE) {
                self.step().await;
                let filled = self.beside(file, |directory, memory| {
                    let write = |slot: u32| {
                        memory[slot as usize * PIECE..][..piece.len()].copy_from_slice(piece);
                    };
                    directory.fill(
                        load.ticket,
                        (position, piece.len()),
                        self.now_ms.get(),
                        write,
                    )
                })?;
                (filled == Ok(Filled::Partly)).then_some(())?;
            }
            value.extend(bytes);
        }
        (!self.fault(30)).then(|| self.checksum(&value))
    }

    /// Loads the values that a lookup wants, and waits for them.
    async fn load_all(self: &Rc<Self>, items: &[(ShardAt, Digest, u64)]) -> Result<(), Fault> {
        for &(at, name, room) in items {
            let begin = |d: &mut Directory| {
                d.pieces_to_load(&name, room)?;
                d.begin_load(&name, self.now_ms.get())
            };
            if let Some(load) = self.with(at, begin)? {
                let file = Rc::clone(&self.shards.borrow()[at.shard.0 as usize].2);
                let world = Rc::clone(self);
                self.spawn(async move {
                    let checksum = world.load(&file, at, &load).await;
                    world.beside(&file, |d, _| d.end_load(&load, checksum));
                });
            }
        }
        for (at, name, _) in items.iter().filter(|item| item.2 > 0) {
            while self.with(*at, |d| d.is_loading(name, self.now_ms.get()))? {
                pause().await;
            }
        }
        Ok(())
    }

    /// One step of a process, which now and then stalls for long.
    async fn step(&self) {
        let steps = if self.fault(60) { self.below(200) } else { 0 };
        for _ in 0..=steps {
            pause().await;
        }
    }

    fn with<T>(&self, at: ShardAt, work: impl FnOnce(&mut Directory) -> T) -> Result<T, Fault> {
        let (region, directory, _) = &mut self.shards.borrow_mut()[at.shard.0 as usize];
        if region.epoch == at.epoch {
            Ok(work(directory))
        } else {
            Err(Fault::Stale)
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
        if let CacheRequest::Fetch(all) | CacheRequest::Locate(all) = &request {
            self.load_all(all).await?;
        }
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
        if self.fault(40) {
            Err(Fault::Silent)
        } else {
            answer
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
        self.world.geometry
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
        if self.world.fault(100) {
            Err(Fault::Silent)
        } else {
            Ok(())
        }
    }
}
