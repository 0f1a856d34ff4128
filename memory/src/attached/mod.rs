//! Regions of another process, mapped read-only: how a client reads rows by load.
//!
//! The node hands out a region's descriptor ([`crate::pool::region::Region::share`]);
//! [`Attached::open`] checks the header page against what the client's map says and maps slab and
//! index. [`gather`] reads a batch over many shards. What cannot be settled here (a key in the
//! node's spill map, a row that is being written all the time, a region that is gone) is left to
//! the node, by RPC.
//!
//! Nothing here can be believed to stay: the owner writes, grows and releases the region meanwhile.
//! So every row is validated as in the owner's process (I-5), a *missing* counts under DESIGN 6's
//! rules only, and the headers of all regions read are checked after the copies (I-6).

mod gather;
mod source;
mod view;

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{Ordering, fence};

use mneme_proto::ids::{ClusterId, Generation, RegionId, ShardId};

pub use gather::{Gathered, Places, UNSETTLED, gather};

use crate::device::{SharedDevice, SharedEntry};
use crate::layout::header::{HeaderError, LayoutKind, RegionHeader, RegionState};
use crate::layout::plan;
use crate::system::cache;
use source::Source;
use view::Views;

/// One shard's region of another process. Cheap to clone, read from any thread; its
/// mappings go with the last clone.
#[derive(Debug, Clone)]
pub struct Attached {
    inner: Arc<Inner>,
}

/// Whose rows a region must hold to be attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AttachSpec {
    /// The cluster.
    pub cluster: ClusterId,
    /// The table and which of its shards.
    pub shard: ShardId,
    /// The region.
    pub region: RegionId,
    /// Its generation.
    pub generation: Generation,
    /// Bytes of a row.
    pub row_bytes: u32,
}

/// Why a region was not attached. The node still answers for it by RPC.
#[derive(Debug, thiserror::Error)]
pub enum AttachError {
    /// The system refused.
    #[error("{call} a shared region: {source}")]
    System {
        /// What was being done.
        call: &'static str,
        /// The system's error.
        source: io::Error,
    },
    /// No region, or one that was released meanwhile.
    #[error("shared region: {0}")]
    Header(#[from] HeaderError),
    /// Another region than the map names.
    #[error("shared region: its {what} is {found}, {wanted} was asked; fetch the map again")]
    Other {
        /// What differs.
        what: &'static str,
        /// What the header says.
        found: String,
        /// What was asked for.
        wanted: String,
    },
    /// It is being loaded, drained or released.
    #[error("shared region: it is {0:?} and cannot be attached; fetch the map again")]
    State(RegionState),
    /// The header names what the file does not hold.
    #[error("shared region: {what} reaches to {end}, its file to {length}")]
    Short {
        /// What the header names.
        what: &'static str,
        /// Where it would end.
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
    /// Whether this host's caches follow the owner's stores.
    coherent: bool,
    views: Views,
}

/// What all shards of one batch have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Shape {
    kind: LayoutKind,
    row_bytes: u32,
}

impl Attached {
    /// Maps a region's file if it holds what `wanted` names.
    ///
    /// # Errors
    /// [`AttachError`]; nothing stays mapped.
    pub fn open(file: OwnedFd, wanted: &AttachSpec) -> Result<Self, AttachError> {
        Self::of(Source::File(File::from(file)), wanted, true)
    }

    /// Maps an entry of a device if it holds what `wanted` names. Where this host's caches are not
    /// `coherent` with the owner's, the region must be sealed. They may then hold lines of an
    /// earlier region, so all of it is flushed once, which takes as long as reading it (I-5).
    ///
    /// # Errors
    /// [`AttachError`]; nothing stays mapped.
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

    /// Whether the region is still what was attached, and may be read: what was copied before this
    /// said yes counts (I-6).
    #[inline(always)]
    #[must_use]
    pub fn is_live(&self) -> bool {
        if !self.inner.coherent {
            refetch_headers([self]);
        }
        self.seems_live()
    }

    /// The same by what this host's caches hold.
    #[inline(always)]
    fn seems_live(&self) -> bool {
        // Pairs with nothing but the order of the node's release: header dead, then memory gone.
        fence(Ordering::Acquire);
        let views = &self.inner.views;
        views.page().standing().answers_for(&views.standing)
    }

    /// Rows, as of the region's last growth or sealing; 0 once it is gone.
    #[must_use]
    pub fn rows(&self) -> u64 {
        self.inner.views.page().rows()
    }
}

/// Makes the next looks at these regions' headers see the device, after all loads so far.
#[cold]
fn refetch_headers<'a>(regions: impl IntoIterator<Item = &'a Attached>) {
    cache::fence();
    for region in regions.into_iter().filter(|region| !region.inner.coherent) {
        region.inner.views.page().flush();
    }
    cache::fence();
}

fn check(header: &RegionHeader, wanted: &AttachSpec) -> Result<(), AttachError> {
    let same = |what, found: String, wanted: String| {
        if found == wanted {
            return Ok(());
        }
        Err(AttachError::Other {
            what,
            found,
            wanted,
        })
    };
    same(
        "cluster",
        header.cluster.to_string(),
        wanted.cluster.to_string(),
    )?;
    same("shard", header.shard.to_string(), wanted.shard.to_string())?;
    same(
        "region",
        header.region.to_string(),
        wanted.region.to_string(),
    )?;
    same(
        "generation",
        header.generation.to_string(),
        wanted.generation.to_string(),
    )?;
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
    same(
        "stride",
        header.stride_bytes.to_string(),
        stride.to_string(),
    )
}
