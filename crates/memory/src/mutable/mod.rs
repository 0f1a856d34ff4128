//! The mutable store of one shard: slots that are pushed to while they are read.
//!
//! A hashed shard has a slab and an index. A dense shard has only a slab, whose slot numbers are
//! its local rows. Optimizer state lives in a second, private slab with the same slot numbers,
//! which only the writer accesses. A shard has one [`MutableWriter`] and any number of
//! [`MutableReader`]s.

mod added_state;
mod batch;
mod capacity;
mod reader;
mod usage;
mod writer;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use mneme_proto::ids::{ClusterId, Epoch, Generation, RegionId, ShardId};

pub use added_state::AddedState;
pub use reader::{BatchOutcome, Gone, MutableReader, ReadError};
pub(crate) use reader::{check_buffers, status_byte};
use writer::StateSlab;
pub use writer::{MutableWriter, Rows};

use crate::index::growth::{Index, IndexWriter, SlotKeys};
use crate::layout::header::{LayoutKind, LiveHeader, PlaneLayout, RegionHeader, RegionState};
use crate::layout::plan;
use crate::layout::slot::{LIVE, SLOT_HEADER_BYTES, SlotHeader};
use crate::layout::words;
use crate::pool::{Pool, PoolError};
use crate::slab::Slab;

/// The position of a row in its slab. Rows never move, so it is valid until the key is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Slot(pub(crate) u64);

impl Slot {
    /// The slot's number, in `0..2^48`. It can be stored or sent as a hint.
    #[must_use]
    pub const fn number(self) -> u64 {
        self.0
    }

    /// Makes a slot from a stored or received number. [`MutableWriter::set`] validates such a hint.
    #[must_use]
    pub const fn hint(number: u64) -> Self {
        Self(number)
    }
}

/// Hashed or dense.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MutableKind {
    /// Any u64 key, found through an index; takes memory with its first row.
    Hashed,
    /// Local rows `0..rows`; takes all its memory at creation.
    Dense {
        /// Rows of this shard.
        rows: u64,
    },
}

/// The parameters of a mutable shard.
#[derive(Debug, Clone)]
pub struct MutableSpec {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table and the shard index.
    pub shard: ShardId,
    /// The region of rows and index.
    pub region: RegionId,
    /// The region of optimizer state; unused when there is none.
    pub state_region: RegionId,
    /// The generation of both regions, which is never reused (I-6).
    pub generation: Generation,
    /// Hashed or dense.
    pub kind: MutableKind,
    /// Bytes of a row; at least 1.
    pub row_bytes: u32,
    /// Bytes of optimizer state per row; 0 for none.
    pub state_bytes: u32,
    /// The seed of the index's hash. It must be random for each table: anyone who knows it can
    /// choose keys that collide in one bucket.
    pub seed: u64,
    /// Planes of a row.
    pub planes: Vec<PlaneLayout>,
}

/// The state that the writer and the readers share.
#[derive(Debug)]
pub(crate) struct Shared {
    header: LiveHeader,
    kind: MutableKind,
    row_bytes: usize,
    rows: Slab,
    index: Arc<Index>,
    len: AtomicU64,
}

/// Creates the store of one shard. The rows and the optimizer state of a dense shard are zeros.
///
/// # Errors
/// [`PoolError`] if the rows of a dense shard cannot be allocated. No memory is kept (I-12).
pub fn create(
    pool: &Arc<Pool>,
    spec: &MutableSpec,
) -> Result<(MutableWriter, MutableReader), PoolError> {
    create_filled(pool, spec, |_, _, _| {})
}

/// Creates the store of one shard. For a dense shard, `fill` is called with each local row number
/// and the zeroed bytes of that row and its state. For a hashed shard it is never called.
///
/// # Errors
/// [`PoolError`] if the rows of a dense shard cannot be allocated. No memory is kept (I-12).
///
/// # Panics
/// If `spec.row_bytes` is 0, which schema validation rules out.
pub fn create_filled(
    pool: &Arc<Pool>,
    spec: &MutableSpec,
    fill: impl FnMut(u64, &mut [u8], &mut [u8]),
) -> Result<(MutableWriter, MutableReader), PoolError> {
    assert!(spec.row_bytes > 0, "a row has at least one byte");
    let stride = plan::mutable_stride(spec.row_bytes);
    let (kind, fixed) = match spec.kind {
        MutableKind::Hashed => (LayoutKind::MutableHashed, None),
        MutableKind::Dense { rows } => (LayoutKind::MutableDense, Some(rows)),
    };
    let header = RegionHeader {
        cluster: spec.cluster,
        shard: spec.shard,
        region: spec.region,
        generation: spec.generation,
        state: RegionState::Mutable,
        primary_since: Epoch(0),
        kind,
        slots: 0,
        rows: 0,
        stride_bytes: stride,
        index_offset: 0,
        index_bytes: 0,
        index_seed: spec.seed,
        digest: 0,
        index_crc: 0,
        planes: spec.planes.clone(),
    };
    let state_bytes = spec.state_bytes as usize;
    let new_state = || StateSlab::new(pool, &header, spec.state_region, state_bytes, fixed);
    let state = (state_bytes > 0).then(new_state);
    let index = IndexWriter::new(spec.seed);
    let shared = Arc::new(Shared {
        header: LiveHeader::new(header),
        kind: spec.kind,
        row_bytes: spec.row_bytes as usize,
        rows: Slab::new(stride, fixed),
        index: Arc::clone(index.shared()),
        len: AtomicU64::new(0),
    });
    let mut writer = MutableWriter::new(Arc::clone(pool), shared, state, index);
    if let MutableKind::Dense { rows } = spec.kind {
        writer.fill_dense(rows, fill)?;
    }
    let reader = writer.reader();
    Ok((writer, reader))
}

impl Shared {
    /// The header of a slot, whose memory must be populated.
    #[inline(always)]
    fn slot(&self, slot: u64) -> &SlotHeader {
        let address = self.rows.address(slot).cast_const();
        // SAFETY: slots come from index entries (or, dense, are compared with `rows`), which are
        // published after their slot got memory; memory stays until `self` goes. The header is
        // aligned (strides are multiples of 8) and only ever touched as atomics.
        unsafe { &*address.cast() }
    }

    /// The address of a slot's row.
    #[inline(always)]
    fn row(&self, slot: u64) -> *mut u8 {
        self.rows.address(slot).wrapping_add(SLOT_HEADER_BYTES)
    }

    /// The size of a slot's header and row, without padding.
    #[inline(always)]
    fn slot_bytes(&self) -> usize {
        SLOT_HEADER_BYTES + self.row_bytes
    }

    fn region_name(&self, what: &str) -> String {
        let header = self.header.get();
        format!("mneme {what} {} region {}", header.shard, header.region)
    }

    fn update_header(&self, change: impl FnOnce(&mut RegionHeader)) {
        self.rows.update_header(&self.header, change);
    }

    fn is_live(&self, slot: u64) -> bool {
        self.slot(slot).flags() == LIVE
    }
}

impl SlotKeys for Shared {
    fn key(&self, slot: u64) -> u64 {
        self.slot(slot).key()
    }

    fn prefetch(&self, slot: u64) {
        words::prefetch(self.rows.address(slot), 1);
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        // No local reader is left. Mark the region dead for other processes before it is freed
        // (I-6).
        self.update_header(|header| header.state = RegionState::Dead);
    }
}
