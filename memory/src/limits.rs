//! Every bound of this crate, with its reason.

/// What a string id counts beyond its bytes: 24 B in a tree whose nodes are two thirds full, and
/// the rounding of its allocation.
pub const ID_OVERHEAD_BYTES: u64 = 56;

/// A region's header page, and what stands before the first slot (DESIGN 6).
pub const HEADER_PAGE_BYTES: u64 = mneme_proto::layout::HEADER_PAGE_BYTES;

/// What a region takes at a time once it is that large: one huge page, and few enough calls that
/// populating costs little more than zeroing.
pub const EXTENT_BYTES: u64 = 2 << 20;

/// What a region takes at a time below one extent, so that a table with few rows stays small.
pub const PIECE_BYTES: u64 = 64 << 10;

/// What a slab that grows populates at a time, of the extents that it has taken: a push then waits
/// for tens of microseconds.
pub const POPULATE_BYTES: u64 = 256 << 10;

/// Addresses reserved for the first segment of a slab. Costs no memory. Each further segment
/// doubles the slab, so that a shard of a terabyte has fifteen mappings and a node with thousands
/// of shards stays below the kernel's limit of 65530.
pub const FIRST_SEGMENT_BYTES: u64 = 64 << 20;

/// Segments of a slab: the first and then doublings up to 48-bit slots.
pub const SEGMENTS_MAX: usize = 48;

/// Slots are 48 bits in an index entry.
pub const SLOTS_MAX: u64 = 1 << 48;

/// Where the index tables of a region that grows start in its file; the slab grows below. Files are
/// sparse, and reach to 16 TiB on the file systems that allow least.
pub const INDEX_FILE_OFFSET: u64 = 1 << 43;

/// Entries of one index bucket: a cache line less its header.
pub const BUCKET_ENTRIES: usize = 7;

/// Index entries in use, in percent of all, at which the next index is begun. Two-choice hashing
/// without displacement leaves well under one key in a hundred without room at this load.
pub const INDEX_LOAD_PERCENT: u64 = 80;

/// Keys of a sealed index that may be moved to make room for one. At a load of 0.8 a few suffice; a
/// key that needs more than this will find no room at all.
pub const DISPLACEMENTS_MAX: u64 = 1000;

/// Load up to which a push may fill the next index while the growth into it still goes on.
pub const INDEX_LOAD_GROWING_PERCENT: u64 = 92;

/// Buckets of one index: bucket choice uses 32 bits of the hash, some of which must be to spare.
pub const BUCKETS_MAX: u64 = 1 << 30;

/// Inserts for each old bucket that is moved while the index grows: so many that growth ends long
/// before the next index is full, and no push feels it (B059).
pub const GROWTH_INSERTS_PER_BUCKET: u64 = 1;

/// Inserts for each piece of memory that the next index populates: it is there after another two
/// keys in a hundred, and a push of a thousand rows waits for one MiB of it.
pub const GROWTH_INSERTS_PER_PIECE: u64 = 64;

/// Inserts for each extent that an old index gives back: as fast as the next one took its memory.
pub const GROWTH_INSERTS_PER_EXTENT: u64 = GROWTH_INSERTS_PER_PIECE * (EXTENT_BYTES / PIECE_BYTES);

/// Rows that a batch read prefetches ahead of its copies (DEPENDENCIES: the measured optimum).
pub const PREFETCH_ROWS: usize = 8;

/// Tries of a read before the thread lets others run: a writer is within its few hundred
/// nanoseconds, or was descheduled there.
pub const READ_SPINS_MAX: u32 = 128;

/// Looks of another process at a row or bucket that is being changed, each of [`READ_SPINS_MAX`]
/// turns, before it asks the node: the writer may have been descheduled, or killed (DESIGN 6).
pub const ATTACHED_TRIES: u32 = 3;

/// Addresses that another process reserves at least for the slab, and for the index, of a region
/// that grows: most never outgrow them.
pub const ATTACHED_RESERVE_BYTES: u64 = 64 << 20;

/// How much more than there is it reserves when they are outgrown: a region that grows a
/// thousandfold has a few mappings, not dozens.
pub const ATTACHED_RESERVE_FACTOR: u64 = 4;

/// Bytes of a region whose pages are mapped when it is attached, so that first reads meet no fault:
/// what takes milliseconds. The rest is mapped as it is touched.
pub const ATTACHED_POPULATE_BYTES: u64 = 1 << 30;

/// Pages of a range whose NUMA node is asked for: pages stray by whole zones, not one by one.
pub const PLACEMENT_SAMPLES: usize = 16;

/// The smallest pool on a device: an extent for its directory, and one for rows.
pub const DEVICE_BYTES_MIN: u64 = 2 * EXTENT_BYTES;

/// Regions on one device, a part of its format: four times the shards of the largest table, in a
/// directory of 194 MiB.
pub const DEVICE_ENTRIES_MAX: u32 = 16_384;

/// Runs of one region: what a page of the directory holds. Runs double, so a region of a terabyte
/// has about twenty unless its pool is fragmented.
pub const RUNS_MAX: usize = 292;

const _: () = assert!(EXTENT_BYTES.is_multiple_of(PIECE_BYTES));
const _: () = assert!(EXTENT_BYTES.is_multiple_of(POPULATE_BYTES));
const _: () = assert!(PIECE_BYTES.is_multiple_of(HEADER_PAGE_BYTES));
const _: () = assert!(FIRST_SEGMENT_BYTES.is_multiple_of(EXTENT_BYTES));
const _: () = assert!(INDEX_LOAD_PERCENT < INDEX_LOAD_GROWING_PERCENT);
const _: () = assert!(PREFETCH_ROWS.is_power_of_two());
const _: () = assert!(mneme_proto::limits::DENSE_ROWS_MAX <= SLOTS_MAX);
