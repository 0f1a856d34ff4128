//! A node's memory: pools, regions, slabs of rows and the index over them.
//!
//! *What it is for.* A [`Pool`] is memory that a node was given. A [`region::Region`] is one
//! contiguous range of a pool and belongs to one replica of one shard. A region holds a slab of
//! fixed-stride slots and, for hashed tables, an index over it. A dense table has no index.
//!
//! Two stores are built on regions. The mutable store ([`MutableWriter`], [`MutableReader`]) is
//! written while it is read. The sealed store ([`SealedBuilder`], [`SealedShard`]) is loaded once
//! and then never changes. Its rows may also stay in a file ([`sealed::disk`]).
//!
//! *Who calls it.* `server`: the shard engine owns the one writer of a shard, every serving thread
//! holds a clone of its reader. This crate has no async code and uses no network.
//!
//! *What it promises.*
//!
//! * A row that a reader returns is the asked key's and was written whole: slots are seqlocks, and
//!   key, sequence and liveness are validated after the copy (I-5).
//! * Readers take no lock and no reference count per row, and the slab and the index grow
//!   concurrently with them. The one exception is the few keys that did not fit into the index:
//!   they are looked up under a lock that the writer holds for one map operation.
//! * A region's memory is not reused while a read of it can complete. It is freed after the last
//!   reader has dropped it, and its headers are marked dead first (I-6).
//! * A sealed shard is complete before it can be read and is never written again (I-8).
//! * An allocation beyond a pool's limit fails with [`PoolError::Full`] and changes nothing.
//!   `reserve` takes the memory for a push before the push is acknowledged (I-12).
//!
//! This is the one crate with mapped memory. Rows that somebody may be writing are touched only
//! through [`words`], never through a slice. Only sealed rows are lent as slices.

#![cfg_attr(loom, allow(dead_code, reason = "only the cores are built under loom"))]

mod index;
mod layout;
mod limits;
mod sync;

// Under loom only the lock-free cores are built: its atomics cannot live in mapped memory.
#[cfg(not(loom))]
mod mapped {
    pub use crate::ids::StringIds;
    pub use crate::keys::KeySource;
    pub use crate::layout::header::{PlaneLayout, RegionHeader, RegionState};
    pub use crate::layout::{header, plan, words};
    pub use crate::mutable::{
        BatchOutcome, Gone, MutableKind, MutableReader, MutableSpec, MutableWriter, ReadError, Slot,
    };
    pub use crate::pool::charge::Charge;
    pub use crate::pool::folder::Damaged;
    pub use crate::pool::huge::SmallPages;
    pub use crate::pool::region;
    pub use crate::pool::{Pool, PoolError, PoolUsage};
    pub use crate::row_cache::RowCache;
    pub use crate::sealed::file::{FileImage, LoadAs, SealedFileError};
    pub use crate::sealed::{Digests, SealError, SealedBuilder, SealedShard, SealedSpec};
    pub use crate::spec::{PoolSpec, PoolSpecError, parse_size};
    pub use crate::staged::{StagedReads, StagedShard};
    pub use crate::system::inherited::InheritedWord;
    pub use crate::system::sysfs;
    pub use crate::system::zeroed::ZeroedSlice;
    pub use crate::{keys::StagedKey, limits::REGION_FILE_BYTES, pool::trial, system::addresses};
}
#[cfg(not(loom))]
pub use mapped::*;

#[cfg(not(loom))]
pub mod attached;
#[cfg(not(loom))]
pub mod device;
#[cfg(not(loom))]
pub mod exposed;
#[cfg(not(loom))]
mod ids;
#[cfg(not(loom))]
mod keys;
#[cfg(not(loom))]
pub mod mutable;
#[cfg(not(loom))]
pub mod pool;
#[cfg(not(loom))]
mod row_cache;
#[cfg(not(loom))]
pub mod sealed;
#[cfg(not(loom))]
mod slab;
#[cfg(not(loom))]
pub mod spec;
#[cfg(not(loom))]
mod staged;
#[cfg(not(loom))]
mod system;
