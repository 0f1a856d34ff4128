//! Computes in advance how many bytes a shard takes.
//!
//! The stores allocate exactly these sizes, so `table create --dry-run` prints the real usage. The
//! one exception is a growing index, whose old and new tables coexist for a while.

use mneme_proto::layout::KEY_BYTES;

use crate::layout::buckets::BUCKET_BYTES;
use crate::layout::slot::SLOT_HEADER_BYTES;
use crate::layout::words::padded;
use crate::limits::{
    BLOCK_BYTES, BUCKET_ENTRIES, EXTENT_BYTES, HEADER_PAGE_BYTES, INDEX_LOAD_PERCENT, PAGE_BYTES,
    PIECE_BYTES, ROUNDING_PART,
};

/// Rounds up to the size that is allocated on ordinary pages. That adds less than a page or an
/// eighth, whichever is more. From 16 MiB on, sizes are whole extents (2 MiB).
#[must_use]
pub const fn rounded(bytes: u64) -> u64 {
    let step = (1 << (bytes | 1).ilog2()) / ROUNDING_PART;
    bytes.next_multiple_of(match step {
        ..PAGE_BYTES => PAGE_BYTES,
        _ if step < largest_step(bytes) => step,
        _ => largest_step(bytes),
    })
}

const fn largest_step(bytes: u64) -> u64 {
    if bytes > EXTENT_BYTES {
        EXTENT_BYTES
    } else {
        PIECE_BYTES
    }
}

/// Returns the header size of an optimizer-state region in a pool with pages of `page` bytes. No
/// client reads that region, so the size is 0 unless pages are whole extents (2 MiB). Such a pool
/// may be a DAX device, whose directory needs a header for every region.
pub(crate) const fn state_header_bytes(page: u64) -> u64 {
    if page < EXTENT_BYTES {
        0
    } else {
        HEADER_PAGE_BYTES
    }
}

/// Bytes from one slot of a mutable slab to the next: header, row, padding to a word.
#[must_use]
pub const fn mutable_stride(row_bytes: u32) -> u64 {
    (SLOT_HEADER_BYTES + padded(row_bytes as usize)) as u64
}

/// Bytes from one row of a sealed slab to the next: the key of a hashed table, the row, padding.
#[must_use]
pub const fn sealed_stride(row_bytes: u32, keyed: bool) -> u64 {
    let key_bytes = if keyed { KEY_BYTES } else { 0 };
    padded(row_bytes as usize) as u64 + key_bytes as u64
}

/// Returns the size in bytes of a mutable shard's index after `rows` inserts. The index doubles
/// from one page to 64 KiB and then grows by half, which keeps its load factor between about 0.53
/// and 0.8.
#[must_use]
pub const fn index_bytes(rows: u64) -> u64 {
    let mut bytes = PAGE_BYTES;
    while rows > rows_at_load(bytes, INDEX_LOAD_PERCENT) {
        bytes = match bytes / 2 * 3 {
            ..PIECE_BYTES => 2 * bytes,
            more => more.next_multiple_of(largest_step(more)),
        };
    }
    bytes
}

/// Bytes of the index of a sealed shard, which is sized once for its final number of rows.
#[must_use]
pub const fn sealed_index_bytes(rows: u64) -> u64 {
    let entries = rows * 100 / INDEX_LOAD_PERCENT;
    let buckets = entries.div_ceil(BUCKET_ENTRIES as u64);
    // At least two buckets, because each key needs two different ones.
    rounded((if buckets < 2 { 2 } else { buckets } + 1) * BUCKET_BYTES)
}

/// Rows that an index of `bytes` holds at a load of `percent`.
pub(crate) const fn rows_at_load(bytes: u64, percent: u64) -> u64 {
    (bytes / BUCKET_BYTES - 1) * BUCKET_ENTRIES as u64 * percent / 100
}

/// Bytes of a slab of `slots` slots of `stride` bytes, header page included.
#[must_use]
pub const fn slab_bytes(slots: u64, stride: u64) -> u64 {
    rounded(HEADER_PAGE_BYTES + slots * stride)
}

/// Bytes that one mutable shard of `rows` rows takes, of a hashed or a dense table.
#[must_use]
pub const fn mutable_bytes(rows: u64, row_bytes: u32, state_bytes: u32, hashed: bool) -> u64 {
    mutable_bytes_on(1, rows, row_bytes, state_bytes, hashed)
}

/// Like [`mutable_bytes`], in a pool whose pages have `page` bytes.
#[must_use]
pub const fn mutable_bytes_on(
    page: u64,
    rows: u64,
    row_bytes: u32,
    state_bytes: u32,
    hashed: bool,
) -> u64 {
    if rows == 0 {
        return 0;
    }
    let state = if state_bytes > 0 {
        rounded(state_header_bytes(page) + rows * padded(state_bytes as usize) as u64)
    } else {
        0
    };
    let index = if hashed { index_bytes(rows) } else { 0 };
    let slab = slab_bytes(rows, mutable_stride(row_bytes));
    slab.next_multiple_of(page) + state.next_multiple_of(page) + index.next_multiple_of(page)
}

/// Bytes that one sealed shard of `rows` rows takes.
#[must_use]
pub const fn sealed_bytes(rows: u64, row_bytes: u32, keyed: bool) -> u64 {
    sealed_bytes_on(1, rows, row_bytes, keyed)
}

/// Like [`sealed_bytes`], in a pool whose pages have `page` bytes.
#[must_use]
pub const fn sealed_bytes_on(page: u64, rows: u64, row_bytes: u32, keyed: bool) -> u64 {
    if rows == 0 {
        return 0;
    }
    let index = if keyed { sealed_index_bytes(rows) } else { 0 };
    slab_bytes(rows, sealed_stride(row_bytes, keyed)).next_multiple_of(page)
        + index.next_multiple_of(page)
}

/// Returns the bytes of memory for the index of a shard that is served from disk. A hashed row
/// takes 13: key (8), slot number (4) and lookup directory (1). String ids are not included.
#[must_use]
pub const fn disk_index_bytes(rows: u64, keyed: bool) -> u64 {
    if keyed { rows.saturating_mul(13) } else { 0 }
}

/// Returns an upper bound on the disk space of a shard's sealed file and checksum file, without
/// string ids. The arithmetic saturates, because `rows` comes from a client.
#[must_use]
pub const fn disk_bytes(rows: u64, row_bytes: u32, keyed: bool) -> u64 {
    let slab = rows.saturating_mul(sealed_stride(row_bytes, keyed));
    // Block and chunk checksums, and the headers and padding of both files.
    let overhead = slab / 1000 + 5 * BLOCK_BYTES;
    slab.saturating_add(overhead)
        .saturating_add(disk_index_bytes(rows, keyed))
}

#[cfg(test)]
mod tests {
    use mneme_proto::layout::Layout;
    use mneme_proto::schema::{Dtype, RowSchema, TableKind, TableSpec};

    use super::*;

    /// The index and the slot header take at most 48 B per key at a load of 0.8.
    #[test]
    fn overhead_is_at_most_48_bytes_at_load_0_8() {
        for row_bytes in [4, 8, 12, 264, 1024] {
            let bytes = 192u64 << 20;
            let rows = rows_at_load(bytes, 80);
            let over = mutable_stride(row_bytes) - u64::from(row_bytes);
            let per_key = over as f64 + bytes as f64 / rows as f64;
            assert!(per_key <= 48.0, "{row_bytes}: {per_key}");
        }
    }

    /// The strides match those that clients compute from the table's spec alone.
    #[test]
    fn strides_match_the_protocols_layout() {
        for (kind, keyed) in [
            (TableKind::Hashed, true),
            (TableKind::Dense { rows: 9 }, false),
        ] {
            for dim in [1, 2, 65] {
                let spec = TableSpec::new("t", kind, RowSchema::single(Dtype::F32, dim));
                let stride = |sealed| u64::from(Layout::of(&spec, sealed).stride);
                assert_eq!(stride(false), mutable_stride(4 * dim));
                assert_eq!(stride(true), sealed_stride(4 * dim, keyed));
            }
        }
    }

    /// I-12. No size exceeds that of release 0.3.0, so a full node fits after its upgrade.
    #[test]
    fn rounding_adds_a_page_or_an_eighth() {
        let around = |bit: u32| [-1, 0, 1, 1 << (bit - 1)].map(|off: i64| (1 << bit) + off);
        for bytes in (1..40).flat_map(around).map(|bytes| bytes as u64) {
            let size = rounded(bytes);
            assert!(size - bytes < PAGE_BYTES.max(bytes / 8), "{bytes}");
            assert!(size <= bytes.next_multiple_of(largest_step(bytes)));
            assert_eq!((rounded(size), size % PAGE_BYTES), (size, 0));
        }
    }

    #[test]
    fn planned_bytes_match_known_tables() {
        assert_eq!(mutable_bytes(0, 256, 256, true), 0);
        // A few rows: a page each for header, rows, state and index.
        assert_eq!(mutable_bytes(14, 256, 256, true), 16 << 10);
        assert_eq!(mutable_bytes(14, 256, 0, false), 8 << 10);
        assert_eq!(sealed_bytes(14, 256, true), 12 << 10);
        let million = mutable_bytes(1_000_000, 256, 256, true);
        assert!(million < 1_000_000 * (512 + 48), "{million}");
        assert_eq!(
            sealed_bytes(1 << 20, 264, false),
            rounded(4096 + (264 << 20))
        );
        assert_eq!(index_bytes(1), PAGE_BYTES);
        assert_eq!(index_bytes(5728), PIECE_BYTES);
        assert_eq!(index_bytes(5729), 2 * PIECE_BYTES);
    }
}
