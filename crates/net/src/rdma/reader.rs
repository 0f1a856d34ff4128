//! One-sided READs. They are posted in chains, with one doorbell and one completion per chain.
//!
//! A READ outlives a call that is cancelled. A chain therefore owns its destination memory until it
//! has completed. If the destination is the caller's own buffer, the call does not return until the
//! chain has completed or its queue pair is destroyed. Otherwise a late row could overwrite a row
//! of the next call (I-5).

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use mneme_host::sync::lock;
use rustc_hash::FxHashMap;
use tokio::runtime::Handle;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use super::completions::{Completions, Polled, spawn_poller};
use super::device::Domain;
use super::error::RdmaError;
use super::memory::{Landing, Registration};
use super::nic::{Buffer, Completion, Work};
use super::pair::{Health, Pair, QueuePair, Unconnected, pair_spec};
use super::staging::{Block, Blocks};
use crate::limits::{
    RDMA_BULK_READS, RDMA_CALL_CHAINS, RDMA_CHAIN_MAX, RDMA_LARGE_BLOCKS, RDMA_LATE_READ_WAIT,
    RDMA_PAIR_CHAINS, RDMA_PAIR_LARGE_BLOCKS, RDMA_SMALL_BLOCKS,
};

/// One slot to be read: a head, which may be empty, and a row.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Read {
    /// The remote address of the slot's first byte.
    pub address: u64,
    /// The remote key.
    pub rkey: u32,
    /// The index of the destination row. It must be unique among the READs of a call.
    pub position: u32,
}

/// Where the rows of a call go.
#[derive(Debug)]
pub struct Destination<'a> {
    /// `row_bytes` for each position.
    pub rows: &'a mut [u8],
    /// Bytes of a slot before its row.
    pub head_bytes: usize,
    /// Bytes of a row.
    pub row_bytes: usize,
    /// A registered buffer. If it contains `rows`, the device writes there without a copy.
    pub landing: Option<&'a Arc<Landing>>,
}

/// The layout that the chains of a call on one pair have in common.
#[derive(Clone, Default)]
struct ReadLayout {
    /// Bytes of a slot that land in the staging block.
    staged_bytes: usize,
    row_bytes: usize,
    /// The registered buffer that rows are written to directly, if any, and the offset of row 0.
    direct: Option<(Arc<Registration>, usize)>,
    /// Whether the call is so large that it must leave room for small ones.
    is_bulk: bool,
}

/// Makes pairs that READ. They share one completion queue and the staging memory.
#[derive(Debug)]
pub struct Reader {
    port: Arc<Port>,
    _poller: JoinSet<()>,
}

#[derive(Debug)]
struct Port {
    domain: Domain,
    runtime: Handle,
    completions: Arc<Completions>,
    small: Arc<Blocks>,
    large: Arc<Blocks>,
    /// Bounds the number of READs that large calls have posted.
    bulk: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    pairs: FxHashMap<u64, PairState>,
    /// Chains in flight on all pairs together.
    chains: usize,
    polled: Vec<Completion>,
}

/// A pair and its chains, the oldest first.
#[derive(Debug)]
struct PairState {
    queue: QueuePair,
    chains: VecDeque<Chain>,
}

#[derive(Debug)]
struct Chain {
    block: Block,
    landing: Option<Arc<Registration>>,
    /// Permits for send queue entries, and for the per-node limits of chains and large blocks.
    _permits: [Option<OwnedSemaphorePermit>; 3],
    /// Sent on or dropped only after the device has finished with the chain.
    done: oneshot::Sender<Block>,
}

impl Reader {
    /// Creates a reader. A task on `runtime` handles completions, and polls for up to `busy_poll`.
    ///
    /// # Errors
    /// `RdmaError` if the staging memory cannot be registered or the completion queue be created.
    pub fn new(domain: &Domain, runtime: &Handle, busy_poll: Duration) -> Result<Self, RdmaError> {
        let small = Blocks::new(domain, RDMA_SMALL_BLOCKS)?;
        let large = Blocks::new(domain, RDMA_LARGE_BLOCKS)?;
        // A failed pair generates a completion for every request, and these may outlive the pair.
        let entries = 2 * (RDMA_SMALL_BLOCKS.0 + RDMA_LARGE_BLOCKS.0) * RDMA_CHAIN_MAX;
        let (queue, file) = Completions::new(domain.device(), entries)?;
        let port = Arc::new(Port {
            domain: domain.clone(),
            runtime: runtime.clone(),
            completions: queue.clone(),
            small,
            large,
            bulk: Semaphore::new(RDMA_BULK_READS),
            state: Mutex::default(),
        });
        Ok(Self {
            port: port.clone(),
            _poller: spawn_poller(runtime, queue, file, busy_poll, move || {
                port.poll_completions()
            }),
        })
    }

    /// A new pair.
    ///
    /// # Errors
    /// `RdmaError` if the port is down or the queue pair cannot be created.
    pub fn pair(&self) -> Result<Unconnected<ReadPair>, RdmaError> {
        self.pair_within(Share::new())
    }

    /// Creates `count` queue pairs to one node, which share a single pair's quota of staging
    /// blocks.
    ///
    /// # Errors
    /// As [`Reader::pair`].
    pub fn pairs(&self, count: usize) -> Result<Vec<Unconnected<ReadPair>>, RdmaError> {
        let shares = std::iter::repeat_n(Share::new(), count);
        shares.map(|share| self.pair_within(share)).collect()
    }

    fn pair_within(&self, share: Share) -> Result<Unconnected<ReadPair>, RdmaError> {
        let port = self.port.clone();
        let depth = port.domain.device().depth();
        let spec = pair_spec(&port.domain, &port.completions, depth)?;
        // SAFETY: the pair holds the completion queue, which is of the domain's device.
        let queue = unsafe { QueuePair::new(&port.domain, &spec, port.completions.clone()) }?;
        Ok(queue.then(move |queue| {
            let id = queue.id;
            let health = queue.health.clone();
            let chains = VecDeque::new();
            lock(&port.state)
                .pairs
                .insert(id, PairState { queue, chains });
            let queue_slots = Arc::new(Semaphore::new(depth as usize));
            ReadPair {
                port,
                id,
                health,
                queue_slots,
                share,
            }
        }))
    }

    /// Performs the READs of all sources concurrently, until `deadline`. For each READ that
    /// completes, the row is stored in the destination and `landed` is called with its position,
    /// head and row. The rows of READs that did not complete have unspecified contents.
    ///
    /// # Panics
    /// If a position is outside the destination, or a slot larger than any table's.
    pub async fn read(
        sources: &[(&ReadPair, &[Read])],
        to: Destination<'_>,
        deadline: Instant,
        mut landed: impl FnMut(u32, &[u8], &[u8]),
    ) {
        let Destination {
            rows,
            head_bytes,
            row_bytes,
            landing,
        } = to;
        assert!(
            rows_of(sources) * row_bytes <= rows.len(),
            "a row lies in the destination"
        );
        let landing = landing.and_then(|landing| Some((&**landing, landing.offset_of(rows)?)));
        let shapes = layouts(sources, landing, head_bytes, row_bytes);
        let completed = |reads: &[Read], shape: &ReadLayout, block: Block| {
            for (at, read) in reads.iter().enumerate() {
                let staged = &block.bytes()[at * shape.staged_bytes..][..shape.staged_bytes];
                let row = &mut rows[read.position as usize * row_bytes..][..row_bytes];
                if shape.direct.is_none() {
                    row.copy_from_slice(&staged[head_bytes..]);
                }
                landed(read.position, &staged[..head_bytes], row);
            }
        };
        run_chains(sources, &shapes, deadline, completed).await;
    }

    /// Like [`Reader::read`] for slots without a head, but only the cards touch the destination,
    /// whose row 0 is at the given offset. The READs of a card that lacks its registration are not
    /// reported as landed.
    ///
    /// # Panics
    /// If a position is outside the destination.
    pub async fn read_to_device(
        sources: &[(&ReadPair, &[Read])],
        (landing, first): (&Landing, usize),
        row_bytes: usize,
        deadline: Instant,
        mut landed: impl FnMut(u32),
    ) {
        assert!(
            first + rows_of(sources) * row_bytes <= landing.bytes(),
            "a row lies in the destination"
        );
        let shapes = layouts(sources, Some((landing, first)), 0, row_bytes);
        let completed = |reads: &[Read], shape: &ReadLayout, _| {
            if shape.direct.is_some() {
                reads.iter().for_each(|read| landed(read.position));
            }
        };
        run_chains(sources, &shapes, deadline, completed).await;
    }
}

/// The number of rows that the destination of these READs must have.
fn rows_of(sources: &[(&ReadPair, &[Read])]) -> usize {
    let all = sources.iter().flat_map(|(_, reads)| *reads);
    let end = all.map(|read| read.position as usize + 1).max();
    end.unwrap_or(0)
}

/// The layout of each source's chains. `landing` has the offset of row 0.
fn layouts(
    sources: &[(&ReadPair, &[Read])],
    landing: Option<(&Landing, usize)>,
    head_bytes: usize,
    row_bytes: usize,
) -> Vec<ReadLayout> {
    let count: usize = sources.iter().map(|(_, reads)| reads.len()).sum();
    let shape_on = |(pair, _): &(&ReadPair, _)| {
        let device = pair.port.domain.device();
        let direct = landing.and_then(|(landing, first)| Some((landing.on(device)?, first)));
        let staged_bytes = head_bytes + if direct.is_some() { 0 } else { row_bytes };
        ReadLayout {
            staged_bytes,
            row_bytes,
            direct,
            is_bulk: count > RDMA_BULK_READS,
        }
    };
    sources.iter().map(shape_on).collect()
}

/// Posts the sources' READs in turns, and calls `completed` for each chain that succeeds in time.
async fn run_chains(
    sources: &[(&ReadPair, &[Read])],
    shapes: &[ReadLayout],
    deadline: Instant,
    mut completed: impl FnMut(&[Read], &ReadLayout, Block),
) {
    let reading = async {
        let mut turns = VecDeque::from_iter(sources.iter().copied().zip(shapes));
        let mut chains = FuturesUnordered::new();
        loop {
            while chains.len() < RDMA_CALL_CHAINS
                && let Some(((pair, reads), shape)) = turns.pop_front()
            {
                if !reads.is_empty() && pair.health.broken().is_none() {
                    let (reads, later) = reads.split_at(reads.len().min(pair.chain_max(shape)));
                    chains.push(async move { (reads, shape, pair.chain(reads, shape).await) });
                    turns.push_back(((pair, later), shape));
                }
            }
            match chains.next().await {
                Some((reads, shape, Some(block))) => completed(reads, shape, block),
                Some((.., None)) => {}
                None => return,
            }
        }
    };
    if timeout_at(deadline.into(), reading).await.is_err() {
        sources.iter().for_each(|(pair, _)| pair.timed_out());
    }
}

impl Port {
    /// Hands completed chains to their calls.
    fn poll_completions(&self) -> Polled {
        let mut state = lock(&self.state);
        let State {
            pairs,
            chains,
            polled,
        } = &mut *state;
        self.completions.poll(polled);
        if polled.is_empty() {
            return if *chains > 0 {
                Polled::Waiting
            } else {
                Polled::Idle
            };
        }
        let mut failed = Vec::new();
        for Completion { id, result, .. } in polled.drain(..) {
            let Some(pair) = pairs.get_mut(&id) else {
                continue;
            };
            if let Err(why) = result
                .map_err(String::from)
                .and_then(|_| pair.queue.completed())
            {
                failed.push((id, why));
            }
            if result.is_ok()
                && let Some(chain) = pair.chains.pop_front()
            {
                *chains -= 1;
                pair.queue.health.set_stalled(false);
                // Drop this before waking the caller, so that the caller is the last owner of its
                // registered buffer when the call returns.
                drop(chain.landing);
                // The send fails if the call was cancelled, which frees the block.
                let _ = chain.done.send(chain.block);
            }
        }
        drop(state);
        failed.iter().for_each(|(id, why)| self.fail(*id, why));
        Polled::Completions
    }

    /// Takes a pair out of use.
    fn remove(&self, id: u64, why: &str) -> Option<PairState> {
        let mut state = lock(&self.state);
        let pair = state.pairs.remove(&id)?;
        state.chains -= pair.chains.len();
        pair.queue.health.set_broken(why);
        Some(pair)
    }

    /// Destroys a pair. Blocks.
    fn end(&self, id: u64, why: &str) {
        if let Some(pair) = self.remove(id, why) {
            pair.destroy();
        }
    }

    /// Takes a queue pair out of use and destroys it on a blocking thread. Destroying takes seconds
    /// if the device is being removed, and the calling thread must serve the fallback transport.
    fn fail(&self, id: u64, why: &str) {
        if let Some(pair) = self.remove(id, why) {
            self.runtime.spawn_blocking(|| pair.destroy());
        }
    }
}

impl PairState {
    /// Destroys the pair, and only then releases the buffers that its chains write to.
    fn destroy(self) {
        if !self.queue.destroy() {
            let leak = |chain: Chain| std::mem::forget((chain.block, chain.landing));
            self.chains.into_iter().for_each(leak);
        }
    }
}

/// A client's end of a pair for READs.
#[derive(Debug)]
pub struct ReadPair {
    port: Arc<Port>,
    id: u64,
    health: Arc<Health>,
    /// Permits for the entries of the send queue.
    queue_slots: Arc<Semaphore>,
    share: Share,
}

/// Permits for the staging blocks that the pairs to one node may hold.
#[derive(Debug, Clone)]
struct Share {
    chains: Arc<Semaphore>,
    large: Arc<Semaphore>,
}

impl Share {
    fn new() -> Self {
        Self {
            chains: Arc::new(Semaphore::new(RDMA_PAIR_CHAINS)),
            large: Arc::new(Semaphore::new(RDMA_PAIR_LARGE_BLOCKS)),
        }
    }
}

impl ReadPair {
    /// The maximum chain length: two chains must fit the send queue, and one must fit a block.
    fn chain_max(&self, shape: &ReadLayout) -> usize {
        let in_queue = self.port.domain.device().depth() as usize / 2;
        let in_block = self.port.large.block_bytes / shape.staged_bytes.max(1);
        in_queue.min(in_block).clamp(1, RDMA_CHAIN_MAX)
    }

    /// Waits for permits, posts one chain, and awaits its completion. `None` if the pair failed.
    async fn chain(&self, reads: &[Read], shape: &ReadLayout) -> Option<Block> {
        let port = &*self.port;
        let count = reads.len() as u32;
        let (blocks, large) = if reads.len() * shape.staged_bytes <= port.small.block_bytes {
            (&port.small, None)
        } else {
            (
                &port.large,
                self.share.large.clone().acquire_owned().await.ok(),
            )
        };
        let _bulk = if shape.is_bulk {
            port.bulk.acquire_many(count).await.ok()
        } else {
            None
        };
        let turn = self.share.chains.clone().acquire_owned().await.ok();
        let queue_slots = self
            .queue_slots
            .clone()
            .acquire_many_owned(count)
            .await
            .ok();
        let block = blocks.take().await;
        let (done, ended) = oneshot::channel();
        let landing = shape.direct.as_ref().map(|(landing, _)| landing.clone());
        let mut flight = ChainGuard {
            ended,
            fence: landing.is_some().then_some(self),
        };
        match self.post(
            reads,
            shape,
            Chain {
                block,
                landing,
                _permits: [queue_slots, turn, large],
                done,
            },
        ) {
            Ok(()) => port.completions.expect(),
            Err(why) => port.fail(self.id, &why),
        }
        (&mut flight.ended).await.ok()
    }

    fn post(&self, reads: &[Read], shape: &ReadLayout, chain: Chain) -> Result<(), String> {
        let work = |(at, read): (usize, &Read)| {
            let staged = chain
                .block
                .buffer(at * shape.staged_bytes, shape.staged_bytes);
            let row = shape
                .direct
                .as_ref()
                .map_or_else(Buffer::default, |(landing, first)| {
                    landing.buffer(
                        first + read.position as usize * shape.row_bytes,
                        shape.row_bytes,
                    )
                });
            Work {
                local: [staged, row],
                remote: Some((read.address, read.rkey)),
                signalled: at + 1 == reads.len(),
                is_inline: false,
            }
        };
        let mut state = lock(&self.port.state);
        let pair = state.pairs.get_mut(&self.id).ok_or("it has ended")?;
        // SAFETY: the pair keeps the chain, and with it block and landing, until it has completed
        // or the pair is destroyed. The caller's rows are borrowed until then: see `ChainGuard`.
        let posted = unsafe { pair.queue.post(reads.iter().enumerate().map(work)) };
        pair.chains.push_back(chain);
        state.chains += 1;
        posted
    }

    fn timed_out(&self) {
        // Mark the pair as stalled only under the lock, and only if a pending completion will clear
        // the mark again.
        if let Some(pair) = lock(&self.port.state).pairs.get(&self.id) {
            self.health.set_stalled(!pair.chains.is_empty());
        }
    }
}

impl Pair for ReadPair {
    fn health(&self) -> &Health {
        &self.health
    }

    async fn probe(&self) -> Result<(), RdmaError> {
        // A READ of no bytes needs no key.
        let read = self.chain(&[Read::default()], &ReadLayout::default()).await;
        read.map(drop).ok_or_else(|| self.health.error())
    }

    fn close(&self) {
        self.port.end(self.id, "it was closed");
    }
}

impl Drop for ReadPair {
    fn drop(&mut self) {
        self.close();
    }
}

/// A call's wait for one chain.
struct ChainGuard<'a> {
    ended: oneshot::Receiver<Block>,
    /// Set if the chain writes to the caller's buffer. Dropping the `ChainGuard` then blocks until
    /// the chain has completed or this pair is destroyed.
    fence: Option<&'a ReadPair>,
}

impl Drop for ChainGuard<'_> {
    fn drop(&mut self) {
        let Some(pair) = self.fence else {
            return;
        };
        let mut since = None;
        while matches!(self.ended.try_recv(), Err(TryRecvError::Empty)) {
            if since.get_or_insert_with(Instant::now).elapsed() > RDMA_LATE_READ_WAIT {
                pair.port
                    .end(pair.id, "READs into a caller's buffer were late");
            }
            pair.port.poll_completions();
            std::thread::yield_now();
        }
    }
}
