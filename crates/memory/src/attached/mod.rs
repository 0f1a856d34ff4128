//! Regions of another process, mapped read-only, from which a client reads rows directly.
//!
//! The node hands out a region's file descriptor ([`crate::pool::region::Region::share`]).
//! [`Attached::open`] checks the header page against the client's table map, and maps the slab and
//! the index. [`gather`] reads a batch from many shards. The client asks the node by RPC for keys
//! that cannot be resolved here: those in the node's spill map, in a row that is being written
//! continuously, or in a released region.
//!
//! The owner may write, grow or release the region at any time. Every row is therefore validated as
//! in the owner's process (I-5). A key counts as missing only if its buckets were stable and the
//! index is still live. The headers of all regions that were read are checked after the copies
//! (I-6).

mod gather;
mod source;
mod view;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId};

pub use gather::{BatchKeys, Gathered, UNSETTLED, gather};
pub use gather::{gather_one, lend};

use crate::device::{SharedDevice, SharedEntry};
use crate::layout::header::{HeaderError, HeaderMarks, LayoutKind, RegionHeader, RegionState};
use crate::layout::plan;
use crate::system::cache;
use source::Source;
use view::Views;

/// A shard's region that belongs to another process. It is cheap to clone and can be read from any
/// thread. Dropping the last clone unmaps it.
#[derive(Debug, Clone)]
pub struct Attached {
    inner: Arc<Inner>,
}

/// The identity and row size that a region must have to be attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachSpec {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table and the shard index.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// The region's generation.
    pub generation: Generation,
    /// Bytes of a row.
    pub row_bytes: u32,
}

/// Why a region was not attached. The node still answers for it by RPC.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// A system call failed.
    #[error("{call} a shared region: {source}")]
    System {
        /// The operation that failed.
        call: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// The header page is invalid: the file is not a region, or the region was released.
    #[error("shared region: {0}")]
    Header(#[from] HeaderError),
    /// The region is not the one that the table map names.
    #[error("shared region: its {what} is {found}, expected {wanted}; fetch the map again")]
    Other {
        /// The field that differs.
        what: &'static str,
        /// The value in the header.
        found: String,
        /// The expected value.
        wanted: String,
    },
    /// The region is being loaded, drained or released.
    #[error("shared region: cannot attach it in state {0:?}; fetch the map again")]
    State(RegionState),
    /// The header describes a slab or an index that extends past the end of the file.
    #[error("shared region: its {what} ends at byte {end}, but its file has {length} bytes")]
    Short {
        /// The part that does not fit: `slab` or `index`.
        what: &'static str,
        /// The offset at which that part would end.
        end: u64,
        /// Bytes of the file.
        length: u64,
    },
}

fn system(call: &'static str) -> impl FnOnce(io::Error) -> AttachError {
    move |source| AttachError::System { call, source }
}

#[derive(Debug)]
struct Inner {
    shape: Shape,
    stride: usize,
    /// Whether this host's CPU caches are coherent with the owner's stores.
    coherent: bool,
    views: Views,
}

/// The layout that all shards of one batch must share.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shape {
    kind: LayoutKind,
    row_bytes: u32,
}

impl Attached {
    /// Maps a region's file if its header matches `wanted`.
    ///
    /// # Errors
    /// [`AttachError`] if the header is invalid or does not match, the region is neither sealed nor
    /// mutable, or it cannot be mapped. Nothing stays mapped.
    pub fn open(file: OwnedFd, wanted: &AttachSpec) -> Result<Self, AttachError> {
        Self::of(Source::File(File::from(file)), wanted, true)
    }

    /// Maps an entry of a device if its header matches `wanted`.
    ///
    /// If this host's CPU caches are not `coherent` with the owner's, the region must be sealed.
    /// The caches may then hold lines of an earlier region, so the whole region is flushed once,
    /// which takes as long as reading it (I-5).
    ///
    /// # Errors
    /// As [`Attached::open`].
    pub fn on_device(
        device: &Arc<SharedDevice>,
        entry: u32,
        wanted: &AttachSpec,
        coherent: bool,
    ) -> Result<Self, AttachError> {
        let entry = SharedEntry::open(device, entry).map_err(system("mapping"))?;
        let attached = Self::of(Source::Device(entry), wanted, coherent)?;
        if !coherent {
            device.flush_once(wanted.generation, || attached.inner.views.flush());
        }
        Ok(attached)
    }

    fn of(source: Source, wanted: &AttachSpec, coherent: bool) -> Result<Self, AttachError> {
        let header = source.header()?;
        check(&header, wanted)?;
        if !coherent && header.state != RegionState::Sealed {
            return Err(AttachError::State(header.state));
        }
        let views = Views::open(source, &header)?;
        let shape = Shape {
            kind: header.kind,
            row_bytes: wanted.row_bytes,
        };
        Ok(Self {
            inner: Arc::new(Inner {
                shape,
                stride: header.stride_bytes as usize,
                coherent,
                views,
            }),
        })
    }

    /// Whether the region still has the identity that was attached and is readable. Rows that were
    /// copied before this returned true are valid (I-6).
    #[inline(always)]
    #[must_use]
    pub fn is_live(&self) -> bool {
        if !self.inner.coherent {
            refetch_headers([self]);
        }
        self.seems_live()
    }

    /// Like `is_live`, but without a cache flush, so a non-coherent host may see a stale header.
    #[inline(always)]
    fn seems_live(&self) -> bool {
        // Relies on the order in which the node releases a region: it marks the header dead before
        // it frees the memory.
        fence(Ordering::Acquire);
        let views = &self.inner.views;
        views.page().snapshot().still_matches(&views.snapshot)
    }

    /// Returns the address of slot 0, for callers that compute row addresses themselves. It stays
    /// mapped until the last clone is dropped. The node may clear the memory at any time, so check
    /// `is_live` after reading.
    #[must_use]
    pub fn first_slot(&self) -> Option<*const u8> {
        self.inner.views.current().slot(0, 0)
    }

    /// What a reader that cannot call `is_live` compares instead.
    #[must_use]
    pub fn marks(&self) -> HeaderMarks {
        let views = &self.inner.views;
        views.page().marks(&views.snapshot)
    }

    /// The number of rows as of the region's last growth or sealing; 0 once it is released.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.inner.views.page().rows()
    }
}

/// Flushes these regions' headers from the CPU caches, so that the next reads of them come from the
/// device and are ordered after all earlier loads.
#[cold]
fn refetch_headers<'a>(regions: impl IntoIterator<Item = &'a Attached>) {
    cache::fence();
    for region in regions.into_iter().filter(|region| !region.inner.coherent) {
        region.inner.views.page().flush();
    }
    cache::fence();
}

fn check(header: &RegionHeader, wanted: &AttachSpec) -> Result<(), AttachError> {
    check_same("cluster", header.cluster, wanted.cluster)?;
    check_same("shard", header.shard, wanted.shard)?;
    check_same("region", header.region, wanted.region)?;
    check_same("generation", header.generation, wanted.generation)?;
    if !matches!(header.state, RegionState::Sealed | RegionState::Mutable) {
        return Err(AttachError::State(header.state));
    }
    let stride = match header.kind {
        LayoutKind::SealedDense => plan::sealed_stride(wanted.row_bytes, false),
        LayoutKind::SealedHashed => plan::sealed_stride(wanted.row_bytes, true),
        LayoutKind::MutableDense | LayoutKind::MutableHashed => {
            plan::mutable_stride(wanted.row_bytes)
        }
        LayoutKind::State => 0,
    };
    check_same("stride", header.stride_bytes, stride)
}

fn check_same<T: Eq + ToString>(
    what: &'static str,
    found: T,
    wanted: T,
) -> Result<(), AttachError> {
    if found == wanted {
        return Ok(());
    }
    Err(AttachError::Other {
        what,
        found: found.to_string(),
        wanted: wanted.to_string(),
    })
}
