//! The layout of the rows in a region. It follows from the table's spec and from whether the rows
//! are sealed, so region descriptors do not repeat it.

use crate::dtype::Dtype;
use crate::schema::{TableKind, TableSpec};

/// Bytes before the first slot of a region.
pub const HEADER_PAGE_BYTES: u64 = 4096;

/// Bytes before the row in a mutable slot.
pub const SLOT_HEADER_BYTES: u32 = 24;

/// Bytes of the key before the row in a sealed slot of a hashed table.
pub const KEY_BYTES: u32 = 8;

/// How a reader verifies that a row is not torn (I-5).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Integrity {
    /// Sealed: rows never change; a digest covers the region.
    Digest,
    /// Mutable: sequence and CRC32C in every slot.
    SlotCrc,
}

/// One plane of a region's slots.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlaneLayout {
    /// Offset of the plane's first element within the region.
    pub offset: u64,
    /// Bytes of one row's part.
    pub bytes: u32,
    /// Element type.
    pub dtype: Dtype,
}

/// The slots of a region.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Layout {
    /// How rows are checked.
    pub integrity: Integrity,
    /// Bytes from one slot to the next.
    pub stride: u32,
    /// The planes of a row.
    pub planes: Vec<PlaneLayout>,
}

impl Layout {
    /// The layout of a table's sealed regions if `sealed`, and otherwise of its mutable ones.
    #[must_use]
    pub fn of(spec: &TableSpec, sealed: bool) -> Self {
        let before_row = match spec.kind {
            _ if !sealed => SLOT_HEADER_BYTES,
            TableKind::Hashed => KEY_BYTES,
            TableKind::Dense { .. } => 0,
        };
        let mut offset = HEADER_PAGE_BYTES + u64::from(before_row);
        let planes = spec.schema.planes.iter().map(|plane| {
            let bytes = plane.dtype.bytes() * plane.width;
            let at = offset;
            offset += u64::from(bytes);
            PlaneLayout {
                offset: at,
                bytes,
                dtype: plane.dtype,
            }
        });
        Self {
            planes: planes.collect(),
            integrity: if sealed {
                Integrity::Digest
            } else {
                Integrity::SlotCrc
            },
            stride: before_row + spec.row_bytes().next_multiple_of(8),
        }
    }
}
