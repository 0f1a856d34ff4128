//! The structures and constants of `kernel.cu`, which explains them. Addresses are the GPU's.

use zerocopy::{FromZeros, Immutable, IntoBytes};

use crate::limits::SOURCES_MAX;

pub(crate) const ASK: u32 = 1;
pub(crate) const WAIT: u32 = 2;
pub(crate) const GATHER: u32 = 4;

/// The causes of a failure that the kernel reports.
pub(crate) mod cause {
    pub(crate) const FAILED: u64 = 1;
    pub(crate) const LATE: u64 = 2;
    pub(crate) const OUT_OF_RANGE: u64 = 3;
    pub(crate) const BUSY: u64 = 4;
}

/// The key of a dense table that stands for padding.
pub(crate) const NO_ROW: u64 = u64::MAX;

/// The kernel's `State`, which begins as zeros.
pub(crate) const STATE_BYTES: usize = 1128;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Number {
    F32,
    F16,
    Bf16,
    E4m3,
    E5m2,
    I8,
    U8,
    U4,
    E2m1,
    E8m0,
    Absent,
}

#[derive(Debug, Clone, Copy, Default, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Version {
    pub(crate) rows: u64,
    pub(crate) padding_key: u64,
    pub(crate) block_shift: u64,
    pub(crate) shard_shift: u64,
    pub(crate) piece_shift: u64,
    pub(crate) pieces_per_shard: u64,
    pub(crate) mark_count: u64,
    pub(crate) pieces: u64,
    pub(crate) marks: u64,
}

#[derive(Debug, Clone, Copy, Default, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Hash {
    pub(crate) pad: i64,
    pub(crate) eos: i64,
    pub(crate) known: u64,
    pub(crate) pad_ends_text: u64,
    pub(crate) vocabulary: u64,
    pub(crate) multipliers: u64,
    pub(crate) heads: u64,
}

#[derive(Debug, Clone, Copy, Default, IntoBytes, Immutable)]
#[repr(C)]
pub(crate) struct Source {
    pub(crate) keys: u64,
    pub(crate) host_keys: u64,
    pub(crate) host_rows: u64,
    pub(crate) hash: u64,
    pub(crate) first_row: u64,
    pub(crate) rows: u64,
    pub(crate) padding_id: u64,
    pub(crate) padding_key: u64,
    pub(crate) table: u32,
    pub(crate) heads: u32,
    pub(crate) is_dense: u32,
    pub(crate) has_padding: u32,
    pub(crate) words: u32,
    pub(crate) row_bytes: u32,
    pub(crate) first_plane_bytes: u32,
    pub(crate) poison: u32,
    /// 0 if the rows cannot be decoded.
    pub(crate) dim: u32,
    pub(crate) code: u32,
    pub(crate) scale: u32,
    pub(crate) block: u32,
    pub(crate) has_bias: u32,
    pub(crate) default_tail: u32,
    pub(crate) default_value: f32,
    pub(crate) unused: u32,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromZeros)]
#[repr(C)]
pub(crate) struct Input {
    pub(crate) ids: u64,
    pub(crate) stride: u32,
    pub(crate) inner: u32,
    pub(crate) keys: u32,
    pub(crate) group: u16,
    pub(crate) past: u8,
    pub(crate) id_bytes: u8,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, FromZeros)]
#[repr(C)]
pub(crate) struct Output {
    pub(crate) address: u64,
    pub(crate) outer_stride: u64,
    pub(crate) inner_stride: u32,
    pub(crate) inner: u32,
    pub(crate) words: u32,
    pub(crate) source: u16,
    pub(crate) form: u16,
}

#[derive(Debug, Clone, FromZeros)]
#[repr(C)]
pub(crate) struct Call {
    pub(crate) state: u64,
    pub(crate) sources: u64,
    pub(crate) mailbox: u64,
    pub(crate) count: u64,
    pub(crate) ticket: u64,
    pub(crate) deadline_ns: u64,
    pub(crate) stages: u32,
    pub(crate) is_captured: u32,
    pub(crate) traps: u32,
    pub(crate) count_bytes: u32,
    pub(crate) table_count: u32,
    pub(crate) source_count: u32,
    pub(crate) output_count: u32,
    pub(crate) unused: u32,
    pub(crate) inputs: [Input; SOURCES_MAX],
    pub(crate) outputs: [Output; SOURCES_MAX],
}

const _: () = assert!(size_of::<Call>() == 3664 && size_of::<Source>() == 128);
const _: () = assert!(size_of::<Version>() == 72 && size_of::<Hash>() == 56);
