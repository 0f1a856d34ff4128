//! Sealed regions that outlive their process: leaving them in a pool's folder or on its device, and
//! taking them over.
//!
//! Adopting a region reads its header and maps it; the rows and the index are used in place. That
//! is quick for any size, but [`SealedShard::verify`] must follow. Until then the contents are
//! trusted, as the earlier process trusted them.

use std::path::Path;
use std::sync::Arc;

use mneme_proto::ids::Generation;

use super::file::{LoadAs, SealedFileError, SealedInfo};
use super::{Digests, Inner, SealedShard};
use crate::index::Table;
use crate::layout::header::{LayoutKind, LiveHeader, RegionHeader, RegionState};
use crate::pool::Pool;
use crate::pool::region::Region;
use crate::pool::span::Piece;
use crate::slab::Slab;

impl Inner {
    /// Makes the region durable, and returns the digest of the rows and the CRC of the index, by
    /// which the node recognises it after a restart. Returns zeros if the region cannot outlive the
    /// process, or only serves to probe the pool (region generation 0).
    pub(super) fn persist(&self) -> (u64, u32) {
        let wanted = self.header.get().generation != Generation(0);
        match self.slab.region() {
            Some(region) if wanted && region.keep() => (self.digests.combined, self.index_crc()),
            Some(_) | None => (0, 0),
        }
    }

    /// Whether dropping the shard must leave its region unchanged.
    pub(super) fn stays(&self) -> bool {
        self.slab.region().is_some_and(|region| region.stays())
    }

    /// CRC32C of the index; 0 where there is none.
    fn index_crc(&self) -> u32 {
        self.index
            .as_ref()
            .map_or(0, |index| crc32c::crc32c(index.content()))
    }
}

impl SealedShard {
    /// Looks in the pool for a region of an earlier process with the same contents as the file
    /// `path` ([`SealedShard::save`]), and adopts it with a new region id and generation. No row is
    /// read, so [`SealedShard::verify`] must follow.
    ///
    /// # Errors
    /// [`SealedFileError`], if the file's head cannot be used or the region cannot be mapped.
    pub fn adopt(
        path: &Path,
        pool: &Arc<Pool>,
        load: &LoadAs,
    ) -> Result<Option<Self>, SealedFileError> {
        if pool.folder().is_none() && pool.device().is_none() {
            return Ok(None);
        }
        let (info, file) = SealedInfo::open(path, load)?;
        let ids = info.read_ids(&file, path, pool)?;
        let wanted = |header: &RegionHeader| info.is_of(header, pool);
        let name = info.spec.region_name();
        let Some((region, kept, mut taken)) = Region::adopt(pool, &name, wanted) else {
            return Ok(None);
        };
        let header = RegionHeader {
            region: load.region,
            generation: load.generation,
            ..kept
        };
        let in_index = taken.split(header.index_bytes);
        let slab = Slab::adopt(&region, header.stride_bytes, header.slots, taken)?;
        let index = if info.spec.keyed {
            let piece = Piece::adopt(&region, header.index_offset, in_index)?;
            Some(Table::mapped(piece, header.index_seed))
        } else {
            None
        };
        let inner = Inner {
            pool: Arc::clone(pool),
            row_bytes: info.spec.row_bytes as usize,
            stride: header.stride_bytes as usize,
            rows: header.rows,
            keyed: info.spec.keyed,
            slab,
            index,
            index_bytes: header.index_bytes,
            digests: info.digests,
            ids,
            disk: None,
            early_file: None.into(),
            header: LiveHeader::new(header),
        };
        // Rewrite the header page, so that readers with an old mapping see a new generation (I-6).
        inner.update_header(|_| {});
        Ok(Some(Self {
            inner: Arc::new(inner),
        }))
    }

    /// Scrubs a shard in memory: recomputes the digests of the rows, and the CRC of a persistent
    /// index, and returns whether they match those from sealing.
    #[must_use]
    pub fn verify(&self) -> bool {
        let inner = &*self.inner;
        let stride = inner.stride as u64;
        let header = inner.header.get();
        Digests::of(inner.content(), inner.rows, stride, inner.keyed) == inner.digests
            && (header.digest == 0 || header.index_crc == inner.index_crc())
    }

    /// Takes a shard out of use after [`SealedShard::verify`] failed. Readers get [`crate::Gone`],
    /// and the pool counts the region as damaged.
    pub fn condemn(&self) {
        self.set_state(RegionState::Dead);
        if let Some(region) = self.region() {
            region.pool().count_damaged();
        }
    }
}

impl SealedInfo {
    /// Whether the region with `header`, left by an earlier process, holds this file's rows in the
    /// expected layout. A larger index is accepted, because earlier releases allocated more.
    fn is_of(&self, header: &RegionHeader, pool: &Pool) -> bool {
        let spec = &self.spec;
        let kind = LayoutKind::sealed(spec.keyed);
        (header.cluster, header.shard) == (spec.cluster, spec.shard)
            && header.state == RegionState::Sealed
            && header.digest == self.digests.combined
            && (header.kind, header.rows, header.slots) == (kind, spec.rows, spec.rows)
            && header.stride_bytes == spec.stride()
            && header.index_bytes >= spec.index_bytes(pool)
            // The folder may come from a host with smaller pages.
            && (header.index_offset | header.index_bytes).is_multiple_of(pool.page_bytes())
            && (spec.keyed || header.index_bytes == 0)
    }
}
