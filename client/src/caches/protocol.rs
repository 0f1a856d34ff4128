//! The client's side of the cache protocol, for the values of one node. It does no I/O and reads no
//! clock: a [`Peer`] carries its requests, so the simulation runs this code as it is. A value is
//! stored in *pieces*, the fixed-size rows of the cache's table. A *ticket* identifies one
//! reservation of pieces, and ends when its value is evicted or deleted.

use futures::StreamExt;
use mneme_proto::cache::{
    CacheGeometry, CacheRequest, CacheResponse, Digest, Fetched, FillPart, Filled, Located,
    Reservation, Reserved, ShardAt, Ticket,
};
use mneme_proto::ids::{Generation, ShardIndex};
use mneme_proto::limits::{CACHE_LOCATED_PIECES_MAX, CACHE_NAMES_MAX, CACHE_VALUES_PER_SHARD_MIN};
use mneme_proto::refusal::Refusal;

use super::buffers::{Read, Reads, append_range, scatter};
use crate::error::Unavailable;
use crate::limits::{
    CACHE_GET_SLICE_BYTES, CACHE_GET_SLICES, CACHE_GOT_PART, CACHE_RESERVED_BYTES, FRAMES_IN_FLIGHT,
};

/// Why a name was not served.
#[derive(Debug, Clone, PartialEq)]
pub enum Fault {
    /// A newer map may help.
    Stale,
    /// The node gave no usable answer. For the caller that is a miss.
    Silent,
    /// No retry helps, and the caller must be told.
    Refused(Refusal),
    /// The node rejects this client, as with a revoked certificate, so waiting does not help. The
    /// call fails unless a newer map resolves it.
    Rejected(Unavailable),
    /// The node had no room for a put, or ended it early.
    NotStored,
    /// The value is longer than the buffers of a get.
    TooLong,
}

/// One node, as one map describes it.
pub trait Peer {
    /// The sizes of the cache.
    fn geometry(&self) -> CacheGeometry;

    /// The most bytes in one `Fill` frame and in one read. Both are multiples of the piece size.
    fn batch_bytes(&self) -> (usize, usize);

    /// The generation of a shard's region. [`Peer::read`] reads no earlier region.
    fn region(&self, shard: ShardIndex) -> Option<Generation>;

    /// Sends a request.
    fn ask(&self, request: CacheRequest) -> impl Future<Output = Result<CacheResponse, Fault>>;

    /// Sends a `Fill` frame.
    fn fill(
        &self,
        parts: Vec<FillPart>,
        payload: Vec<u8>,
    ) -> impl Future<Output = Result<CacheResponse, Fault>>;

    /// Pulls rows of the cache's table.
    fn read(&self, rows: &[u64], out: &mut [u8]) -> impl Future<Output = Result<(), Fault>>;
}

/// A call's operation on one name, and its outcome.
#[derive(Debug)]
pub struct Task<T> {
    /// The name.
    pub digest: Digest,
    /// The name's shard under the peer's map.
    pub at: ShardAt,
    /// What is to be done.
    pub work: T,
    /// The length of the value that was stored or found; 0 for one that was touched or deleted.
    pub outcome: Result<Option<u64>, Fault>,
}

/// A cache operation, such as a put or a get, that runs on batches of names.
pub trait Operation: Sized {
    /// Whether the operation marks the value as recently used.
    const IS_USE: bool = true;

    /// This task's weight, and the largest total weight of a batch.
    fn weight(&self, _geometry: &CacheGeometry) -> (u64, u64) {
        (0, 0)
    }

    /// Whether these tasks run in request order, and are then touched in reverse for the LRU order.
    fn goes_forwards(_tasks: &[&mut Task<Self>], _geometry: &CacheGeometry) -> bool {
        false
    }

    /// Runs a batch and sets its outcomes, which start as `Ok(None)`. An error replaces them all.
    fn run(
        peer: &impl Peer,
        tasks: &mut [&mut Task<Self>],
    ) -> impl Future<Output = Result<(), Fault>>;
}

/// Carries out the tasks of one node, one batch after the other.
///
/// Operations that count as a use run from the last name to the first, which leaves the first as
/// the most recently used. An engine can use only the leading blocks of a prompt, so those must be
/// evicted last.
pub async fn run<T: Operation>(peer: &impl Peer, mut tasks: Vec<&mut Task<T>>) {
    let goes_forwards = T::goes_forwards(&tasks, &peer.geometry());
    if T::IS_USE && !goes_forwards {
        tasks.reverse();
    }
    run_batches(peer, &mut tasks).await;
    if goes_forwards {
        let mut touches = Vec::new();
        for task in tasks.iter().rev().filter(|task| task.outcome.is_ok()) {
            touches.push(Task {
                digest: task.digest,
                at: task.at,
                work: Touch,
                outcome: Ok(None),
            });
        }
        run_batches(peer, &mut Vec::from_iter(&mut touches)).await;
    }
}

async fn run_batches<T: Operation>(peer: &impl Peer, mut left: &mut [&mut Task<T>]) {
    let geometry = peer.geometry();
    while !left.is_empty() {
        let mut count = 0;
        let mut sum = 0;
        for task in left.iter_mut().take(CACHE_NAMES_MAX) {
            let (weight, most) = task.work.weight(&geometry);
            sum += weight;
            if count > 0 && sum > most {
                break;
            }
            task.outcome = Ok(None);
            count += 1;
        }
        if let Err(fault) = T::run(peer, &mut left[..count]).await {
            for task in left {
                task.outcome = Err(fault.clone());
            }
            return;
        }
        left = &mut left[count..];
    }
}

/// Runs transfers, a few at a time, and returns their results in any order.
async fn transfer<F: Future>(transfers: Vec<F>) -> Vec<F::Output> {
    let running = futures::stream::iter(transfers).buffer_unordered(FRAMES_IN_FLIGHT);
    running.collect().await
}

/// Stores the concatenation of some buffers.
#[derive(Debug)]
pub struct Put<'a> {
    id: u64,
    length: u64,
    buffers: &'a [&'a [u8]],
}

/// Bytes of one value in a `Fill` frame.
struct Part {
    task: usize,
    ticket: Ticket,
    offset: usize,
    bytes: usize,
}

impl<'a> Put<'a> {
    /// `id` must be random, and differ for each value of a call.
    #[must_use]
    pub fn new(id: u64, buffers: &'a [&'a [u8]]) -> Self {
        let length = buffers.iter().map(|buffer| buffer.len() as u64).sum();
        Self {
            id,
            length,
            buffers,
        }
    }

    pub(super) const fn length(&self) -> u64 {
        self.length
    }

    /// Cuts the values that have tickets into frames of whole pieces.
    fn frames(peer: &impl Peer, tickets: &[(usize, Ticket, u64)]) -> Vec<Vec<Part>> {
        let piece = peer.geometry().piece_bytes();
        let (frame_bytes, _) = peer.batch_bytes();
        let mut frames = Vec::new();
        let mut frame = Vec::new();
        let mut free_bytes = frame_bytes;
        for &(task, ticket, length) in tickets {
            let mut offset = 0;
            loop {
                let bytes = free_bytes.min(length as usize - offset);
                frame.push(Part {
                    task,
                    ticket,
                    offset,
                    bytes,
                });
                offset += bytes;
                free_bytes -= bytes.max(1).next_multiple_of(piece);
                if free_bytes == 0 {
                    frames.push(std::mem::take(&mut frame));
                    free_bytes = frame_bytes;
                }
                if offset as u64 == length {
                    break;
                }
            }
        }
        frames.extend((!frame.is_empty()).then_some(frame));
        frames
    }

    /// Copies a frame's bytes out of the caller's buffers, and sends it.
    async fn send(
        peer: &impl Peer,
        tasks: &[&mut Task<Self>],
        frame: Vec<Part>,
    ) -> (Vec<Part>, Result<Vec<Filled>, Fault>) {
        let mut payload = Vec::with_capacity(frame.iter().map(|part| part.bytes).sum());
        let piece = peer.geometry().piece_bytes();
        let mut parts = Vec::new();
        for part in &frame {
            let task = &tasks[part.task];
            let first = (part.offset / piece) as u32;
            let bytes = part.bytes as u64;
            append_range(task.work.buffers, part.offset, part.bytes, &mut payload);
            parts.push(FillPart::new(task.at, part.ticket, first, bytes));
        }
        let filled = match peer.fill(parts, payload).await {
            Ok(CacheResponse::Filled(all)) if all.len() == frame.len() => Ok(all),
            other => Err(fault_of(other)),
        };
        (frame, filled)
    }
}

impl Operation for Put<'_> {
    /// Returns the bytes that this value reserves, and the limit for a batch. A batch is reserved
    /// all at once, so it is kept small: reservations expire, and evict other values early.
    fn weight(&self, geometry: &CacheGeometry) -> (u64, u64) {
        let bytes = geometry.pieces_of(self.length) * geometry.piece_bytes() as u64;
        (bytes, CACHE_RESERVED_BYTES.min(geometry.value_bytes_max()))
    }

    /// Returns true if the put needs several batches but fits one shard. Sending it in request
    /// order stores the first values even if it times out. A larger put could evict those values
    /// itself.
    fn goes_forwards(tasks: &[&mut Task<Self>], geometry: &CacheGeometry) -> bool {
        let weights = tasks.iter().map(|task| task.work.weight(geometry));
        let (bytes, batch) = weights.fold((0, 0), |(sum, _), (own, most)| (sum + own, most));
        (batch + 1..=geometry.value_bytes_max() * CACHE_VALUES_PER_SHARD_MIN).contains(&bytes)
    }

    async fn run(peer: &impl Peer, tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let mut wanted = Vec::new();
        for task in tasks.iter() {
            let reservation = Reservation {
                digest: task.digest,
                length: task.work.length,
                put: task.work.id,
            };
            wanted.push((task.at, reservation));
        }
        let reserved = match peer.ask(CacheRequest::Reserve(wanted)).await {
            Ok(CacheResponse::Reserved(all)) if all.len() == tasks.len() => all,
            other => return Err(fault_of(other)),
        };
        let mut tickets = Vec::new();
        for (index, (task, reserved)) in tasks.iter_mut().zip(reserved).enumerate() {
            match reserved {
                Reserved::Present | Reserved::Busy => task.outcome = Ok(Some(task.work.length)),
                Reserved::Ticket(ticket) => tickets.push((index, ticket, task.work.length)),
                Reserved::Full => {}
            }
        }
        let send = |frame| Self::send(peer, tasks, frame);
        let sending = Vec::from_iter(Self::frames(peer, &tickets).into_iter().map(send));
        for (frame, filled) in transfer(sending).await {
            for (position, part) in frame.iter().enumerate() {
                let task = &mut tasks[part.task];
                match filled.as_ref().map(|all| all[position]) {
                    Ok(Filled::Published) => task.outcome = Ok(Some(task.work.length)),
                    // A frame whose answer was lost may have arrived.
                    Err(fault) if task.outcome == Ok(None) => task.outcome = Err(fault.clone()),
                    _ => {}
                }
            }
        }
        for task in tasks.iter_mut().filter(|task| task.outcome == Ok(None)) {
            task.outcome = Err(Fault::NotStored);
        }
        Ok(())
    }
}

/// Reads a value into the concatenation of some buffers.
#[derive(Debug)]
pub struct Get<'a, 'b>(pub &'a mut [&'b mut [u8]]);

impl Get<'_, '_> {
    fn capacity(&self) -> u64 {
        self.0.iter().map(|buffer| buffer.len() as u64).sum()
    }

    /// Returns a value whose pieces must be pulled, or else sets the task's outcome.
    fn accept(peer: &impl Peer, task: &mut Task<Self>, value: Fetched) -> Option<Located> {
        let length = value.length();
        task.outcome = match value {
            _ if length > task.work.capacity() => Err(Fault::TooLong),
            Fetched::Inline(bytes) => {
                scatter(&bytes, task.work.0);
                Ok(Some(length))
            }
            Fetched::Located(value) => {
                // The shard's former region may still be mapped, and hold unrelated bytes (I-14).
                if peer.region(task.at.shard) != Some(value.ticket.generation) {
                    Err(Fault::Stale)
                } else if value.pieces.len() as u64 != peer.geometry().pieces_of(length) {
                    Err(Fault::Silent)
                } else {
                    return Some(value);
                }
            }
        };
        None
    }

    /// Pulls the pieces of the found values. Returns each pull's task indices and result.
    async fn read(
        peer: &impl Peer,
        tasks: &mut [&mut Task<Self>],
        found: &[Option<Located>],
    ) -> Vec<(Vec<usize>, Result<(), Fault>)> {
        let geometry = peer.geometry();
        let (_, read_bytes) = peer.batch_bytes();
        let mut reads = Reads::new(geometry.piece_bytes(), read_bytes);
        for (index, (task, value)) in tasks.iter_mut().zip(found).enumerate() {
            if let Some(value) = value {
                let shard = task.at.shard;
                let rows = Vec::from_iter(value.pieces.iter().map(|p| geometry.row_of(shard, *p)));
                reads.add(index, &rows, value.length as usize, task.work.0);
            }
        }
        let read = |read| Self::read_one(peer, read);
        transfer(reads.finish().into_iter().map(read).collect()).await
    }

    async fn read_one(peer: &impl Peer, mut read: Read<'_>) -> (Vec<usize>, Result<(), Fault>) {
        let (rows, out) = read.begin(peer.geometry().piece_bytes());
        let result = peer.read(rows, out).await;
        (read.end(), result)
    }
}

impl Operation for Get<'_, '_> {
    fn weight(&self, geometry: &CacheGeometry) -> (u64, u64) {
        let longest = self.capacity().min(geometry.value_bytes_max());
        let most = if geometry.has_disk() {
            CACHE_LOCATED_PIECES_MAX.min(geometry.shard_pieces() / CACHE_GOT_PART)
        } else {
            CACHE_LOCATED_PIECES_MAX
        };
        (geometry.pieces_of(longest), most)
    }

    /// Returns true if the get needs several requests that may wait for a disk. In request order it
    /// has the first values even if it times out.
    fn goes_forwards(tasks: &[&mut Task<Self>], geometry: &CacheGeometry) -> bool {
        Self::slice_length(tasks, geometry) < tasks.len()
    }

    /// With a disk, a batch runs as several slices at once. The client then copies the first values
    /// while the node reads later ones.
    async fn run(peer: &impl Peer, mut tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let geometry = peer.geometry();
        if !Self::goes_forwards(tasks, &geometry) {
            return Self::run_slice(peer, tasks).await;
        }
        let mut slices = Vec::new();
        while let length @ 1.. = Self::slice_length(tasks, &geometry) {
            let (slice, rest) = tasks.split_at_mut(length);
            slices.push(async move {
                if let Err(fault) = Self::run_slice(peer, slice).await {
                    (slice.iter_mut()).for_each(|task| task.outcome = Err(fault.clone()));
                }
            });
            tasks = rest;
        }
        let running = futures::stream::iter(slices).buffer_unordered(CACHE_GET_SLICES);
        running.collect::<()>().await;
        Ok(())
    }
}

impl Get<'_, '_> {
    /// How many of the first tasks share a request.
    fn slice_length(tasks: &[&mut Task<Self>], geometry: &CacheGeometry) -> usize {
        if !geometry.has_disk() {
            return tasks.len();
        }
        let mut sum = 0;
        let fits = |task: &&&mut Task<Self>| {
            let (pieces, batch) = task.work.weight(geometry);
            let is_first = sum == 0;
            sum += pieces;
            is_first || sum <= geometry.pieces_of(CACHE_GET_SLICE_BYTES).min(batch / 2)
        };
        tasks.iter().take_while(fits).count()
    }

    async fn run_slice(peer: &impl Peer, tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let wanted = Vec::from_iter(tasks.iter().map(|t| (t.at, t.digest, t.work.capacity())));
        let fetched = fetch(peer, wanted).await?;
        let mut found = Vec::with_capacity(tasks.len());
        for (task, value) in tasks.iter_mut().zip(fetched) {
            found.push(value.and_then(|value| Self::accept(peer, task, value)));
        }
        for (owners, result) in Self::read(peer, tasks, &found).await {
            let Err(fault) = result else { continue };
            for index in owners {
                tasks[index].outcome = Err(fault.clone());
                found[index] = None;
            }
        }
        // The bytes are valid only if their tickets are still valid after the reads (I-14).
        let mut tickets = Vec::new();
        let mut read = Vec::new();
        for (task, value) in tasks.iter_mut().zip(found) {
            if let Some(value) = value {
                tickets.push((task.at, value.ticket));
                read.push((task, value.length));
            }
        }
        if !read.is_empty() {
            let confirmed = existed(peer, CacheRequest::Confirm(tickets), read.len()).await?;
            for ((task, length), exists) in read.into_iter().zip(confirmed) {
                task.outcome = Ok(exists.then_some(length));
            }
        }
        Ok(())
    }
}

/// Finds the length of a value, and notes whether it is only on disk.
#[derive(Debug)]
pub struct Find<'a>(pub Option<&'a mut bool>);

impl Operation for Find<'_> {
    async fn run(peer: &impl Peer, tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let wanted = Vec::from_iter(tasks.iter().map(|task| (task.at, task.digest, 0)));
        let found = locate(peer, wanted).await?;
        for (task, value) in tasks.iter_mut().zip(found) {
            if let Some((is_on_disk, value)) = task.work.0.as_deref_mut().zip(value.as_ref()) {
                *is_on_disk = value.is_on_disk;
            }
            task.outcome = Ok(value.map(|value| value.length));
        }
        Ok(())
    }
}

/// Marks a value as recently used.
#[derive(Debug)]
pub struct Touch;

impl Operation for Touch {
    async fn run(peer: &impl Peer, tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let names = Vec::from_iter(tasks.iter().map(|task| (task.at, task.digest)));
        let found = existed(peer, CacheRequest::Touch(names), tasks.len()).await?;
        for (task, exists) in tasks.iter_mut().zip(found) {
            task.outcome = Ok(exists.then_some(0));
        }
        Ok(())
    }
}

/// Deletes a value.
#[derive(Debug)]
pub struct Forget;

impl Operation for Forget {
    const IS_USE: bool = false;

    async fn run(peer: &impl Peer, tasks: &mut [&mut Task<Self>]) -> Result<(), Fault> {
        let names = Vec::from_iter(tasks.iter().map(|task| (task.at, task.digest)));
        let deleted = existed(peer, CacheRequest::Forget(names), tasks.len()).await?;
        for (task, existed) in tasks.iter_mut().zip(deleted) {
            task.outcome = Ok(existed.then_some(0));
        }
        Ok(())
    }
}

async fn fetch(
    peer: &impl Peer,
    wanted: Vec<(ShardAt, Digest, u64)>,
) -> Result<Vec<Option<Fetched>>, Fault> {
    let count = wanted.len();
    match peer.ask(CacheRequest::Fetch(wanted)).await {
        Ok(CacheResponse::Fetched(all)) if all.len() == count => Ok(all),
        other => Err(fault_of(other)),
    }
}

async fn locate(
    peer: &impl Peer,
    wanted: Vec<(ShardAt, Digest, u64)>,
) -> Result<Vec<Option<Located>>, Fault> {
    let count = wanted.len();
    // Check the lengths, because callers allocate by them (I-12).
    let longest = peer.geometry().value_bytes_max();
    let fits = |all: &[Option<Located>]| all.iter().flatten().all(|value| value.length <= longest);
    match peer.ask(CacheRequest::Locate(wanted)).await {
        Ok(CacheResponse::Located(all)) if all.len() == count && fits(&all) => Ok(all),
        other => Err(fault_of(other)),
    }
}

async fn existed(
    peer: &impl Peer,
    request: CacheRequest,
    count: usize,
) -> Result<Vec<bool>, Fault> {
    match peer.ask(request).await {
        Ok(CacheResponse::Existed(all)) if all.len() == count => Ok(all),
        other => Err(fault_of(other)),
    }
}

/// The fault of a request that failed, or `Silent` if it got an unexpected answer.
fn fault_of(answer: Result<CacheResponse, Fault>) -> Fault {
    answer.err().unwrap_or(Fault::Silent)
}

#[cfg(test)]
mod tests {
    use mneme_proto::dense::DenseLayout;
    use mneme_proto::ids::Epoch;

    use super::*;

    /// A node that has the values whose names begin with 0, and is silent about others.
    struct Slow;

    impl Peer for Slow {
        fn geometry(&self) -> CacheGeometry {
            CacheGeometry::new(DenseLayout::new(8, 8, 1), 1, 8).with_disk(1 << 10)
        }

        fn batch_bytes(&self) -> (usize, usize) {
            (8, 8)
        }

        fn region(&self, _: ShardIndex) -> Option<Generation> {
            None
        }

        async fn ask(&self, request: CacheRequest) -> Result<CacheResponse, Fault> {
            match request {
                CacheRequest::Fetch(names) if names.iter().all(|name| name.1[0] == 0) => {
                    let found = names.iter().map(|_| Some(Fetched::Inline(vec![7; 8])));
                    Ok(CacheResponse::Fetched(found.collect()))
                }
                _ => Err(Fault::Silent),
            }
        }

        async fn fill(&self, _: Vec<FillPart>, _: Vec<u8>) -> Result<CacheResponse, Fault> {
            Err(Fault::Silent)
        }

        async fn read(&self, _: &[u64], _: &mut [u8]) -> Result<(), Fault> {
            Err(Fault::Silent)
        }
    }

    #[tokio::test]
    async fn a_get_keeps_its_first_values_if_later_ones_are_late() {
        let mut values = [[0; 8]; 2];
        let mut buffers = values.each_mut().map(|value| [&mut value[..]]);
        let task = |(buffers, first): (_, u8)| Task {
            digest: [first; 32],
            at: ShardAt {
                shard: ShardIndex(0),
                epoch: Epoch(1),
            },
            work: Get(buffers),
            outcome: Ok(None),
        };
        let buffers = buffers.iter_mut().map(|own| &mut own[..]);
        let mut tasks = Vec::from_iter(buffers.zip(0..).map(task));
        run(&Slow, tasks.iter_mut().collect()).await;
        let outcomes = Vec::from_iter(tasks.into_iter().map(|task| task.outcome));
        assert_eq!(outcomes, [Ok(Some(8)), Err(Fault::Silent)]);
        assert_eq!(values, [[7; 8], [0; 8]]);
    }
}
