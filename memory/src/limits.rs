//! Every bound of this crate, with its reason.

/// The bytes counted for a string id in addition to its length: 24 B in a tree whose nodes are two
/// thirds full, and the rounding of its allocation.
pub const ID_OVERHEAD_BYTES: u64 = 56;

/// The size of a region's header page, which precedes the first slot.
pub const HEADER_PAGE_BYTES: u64 = mneme_proto::layout::HEADER_PAGE_BYTES;

/// The allocation unit of a large region, and of every region on a device. It is one huge page, and
/// needs so few system calls that populating costs little more than zeroing.
pub const EXTENT_BYTES: u64 = 2 << 20;

/// The largest allocation unit of a region below one extent, and the step in which an index is
/// populated.
pub const PIECE_BYTES: u64 = 64 << 10;

/// The smallest allocation unit, so that a table with few rows stays small.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// Rounding up an allocation adds at most 1/8 of its size. That keeps a tenant's memory near what
/// its quota counts, and a region of 16 MiB or more still consists of whole huge pages.
pub(crate) const ROUNDING_PART: u64 = 8;

/// The step in which a growing slab populates its extents. One step delays a push by tens of
/// microseconds.
pub const POPULATE_BYTES: u64 = 256 << 10;

/// Addresses reserved for the first segment of a slab. Costs no memory. Each further segment
/// doubles the slab, so that a shard of a terabyte has fifteen mappings and a node with thousands
/// of shards stays below the kernel's limit of 65530.
pub const FIRST_SEGMENT_BYTES: u64 = 64 << 20;

/// The most segments of a slab. Each doubles the slab, so these cover all 48-bit slot numbers.
pub const SEGMENTS_MAX: usize = 48;

/// Slots are 48 bits in an index entry.
pub const SLOTS_MAX: u64 = 1 << 48;

/// The file offset at which the index tables of a growing region start; the slab lies below it.
/// Files are sparse, and even the most limited file systems allow 16 TiB.
pub const INDEX_FILE_OFFSET: u64 = 1 << 43;

/// Entries of one index bucket: a cache line less its header.
pub const BUCKET_ENTRIES: usize = 7;

/// The load of the index, in percent, at which it starts to grow. At this load, two-choice hashing
/// without displacement spills well under one key in a hundred.
pub const INDEX_LOAD_PERCENT: u64 = 80;

/// The most keys of a sealed index that are displaced to insert one. At a load of 0.8 a few
/// suffice, and a key that needs more than this limit will not fit at all.
pub const DISPLACEMENTS_MAX: u64 = 1000;

/// The load up to which a push may fill the next index while growth into it is under way.
pub const INDEX_LOAD_GROWING_PERCENT: u64 = 92;

/// The most buckets in one index. The bucket is chosen by 32 hash bits, and some must be spare.
pub const BUCKETS_MAX: u64 = 1 << 30;

/// The number of inserts per old bucket that is moved while the index grows. At this rate the
/// growth ends long before the next index is full, and delays no push noticeably.
pub const GROWTH_INSERTS_PER_BUCKET: u64 = 1;

/// A growing index populates `PIECE_BYTES` of its next table once per this many inserts. The table
/// is ready after 2 % more keys, and a push of a thousand rows waits for one MiB to be populated.
pub const GROWTH_INSERTS_PER_PIECE: u64 = 64;

/// An outgrown index frees one extent per this many inserts: the same byte rate as for populating.
pub const GROWTH_INSERTS_PER_EXTENT: u64 = GROWTH_INSERTS_PER_PIECE * (EXTENT_BYTES / PIECE_BYTES);

/// The bytes of a sealed file that are handed to the disk at a time.
pub(crate) const WRITE_BACK_BYTES: usize = 4 << 20;

/// The number of rows that a batch read prefetches ahead of its copies: the measured optimum.
pub const PREFETCH_ROWS: usize = 8;

/// The bytes of a wide row that are prefetched. The processor follows a longer copy by itself, and
/// prefetching all of 64 KiB was measured to be slower.
pub const PREFETCH_ROW_BYTES_MAX: usize = 4096;

/// The number of retries of a torn read before the thread yields. A write takes a few hundred
/// nanoseconds, so a longer wait means that the writer was descheduled.
pub const READ_SPINS_MAX: u32 = 128;

/// The rounds of [`READ_SPINS_MAX`] retries that another process spends on a changing row or bucket
/// before it asks the node. The writer may have been descheduled or killed.
pub const ATTACHED_TRIES: u32 = 3;

/// The minimum address space that another process reserves for the slab, and again for the index,
/// of a growing region. Most regions never outgrow it.
pub const ATTACHED_RESERVE_BYTES: u64 = 64 << 20;

/// The multiple of the current size that is reserved when a region outgrows its mapping. A region
/// that grows a thousandfold then has a few mappings, not dozens.
pub const ATTACHED_RESERVE_FACTOR: u64 = 4;

/// The bytes of a region that are prefaulted on attaching, so that the first reads cause no page
/// faults. This much takes milliseconds. The rest is mapped on first access.
pub const ATTACHED_POPULATE_BYTES: u64 = 1 << 30;

/// The number of pages sampled to check a range's NUMA node. A few suffice, because misplacement
/// affects whole zones rather than single pages.
pub const PLACEMENT_SAMPLES: usize = 16;

/// Usage words (a row's last push time and push count) are allocated this many at a time: one page.
pub const USAGES_PER_CHUNK: usize = 512;

/// The smallest pool on a device: an extent for its directory, and one for rows.
pub const DEVICE_BYTES_MIN: u64 = 2 * EXTENT_BYTES;

/// The most regions on one device, fixed by its format: four times the shards of the largest table.
/// The directory then takes 194 MiB.
pub const DEVICE_ENTRIES_MAX: u32 = 16_384;

/// The most runs (ranges of consecutive extents) of one region: as many as fit a directory page.
/// Runs double in length, so a terabyte has about twenty unless its pool is fragmented.
pub const RUNS_MAX: usize = 292;

const _: () = assert!(EXTENT_BYTES.is_multiple_of(PIECE_BYTES));
const _: () = assert!(EXTENT_BYTES.is_multiple_of(POPULATE_BYTES));
const _: () = assert!(PIECE_BYTES.is_multiple_of(HEADER_PAGE_BYTES));
const _: () = assert!(FIRST_SEGMENT_BYTES.is_multiple_of(EXTENT_BYTES));
const _: () = assert!(INDEX_LOAD_PERCENT < INDEX_LOAD_GROWING_PERCENT);
const _: () = assert!(PREFETCH_ROWS.is_power_of_two());
const _: () = assert!(mneme_proto::limits::DENSE_ROWS_MAX <= SLOTS_MAX);

/// From this size on, whole extents are registered for RDMA separately from the small pages at
/// their ends. For a smaller range, the card caches all address translations anyway.
pub(crate) const RUN_APART_BYTES: u64 = 8 * EXTENT_BYTES;

/// The size of one read when a sealed file is verified. The caller can pause between reads.
pub const CHECKED_BYTES_AT_ONCE: u64 = 1 << 20;

/// The unit in which rows on disk are read and checked, a part of the checksum file's format. The
/// page cache reads no less, and a smaller read from it is no faster.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// The most adjacent blocks that one system call reads. It equals the kernel's default read-ahead,
/// to which the kernel may truncate a longer `POSIX_FADV_WILLNEED`.
pub(crate) const BLOCKS_AT_ONCE: u64 = 32;

/// The most reads that a pull prefetches (`POSIX_FADV_WILLNEED`) before it waits for them. With
/// more, a small page cache could drop the first blocks before they are used.
pub(crate) const READS_IN_FLIGHT: usize = 4096;

/// The most blocks (32 MiB) that a load to disk checksums per frame. A backlog arises when rows
/// arrive out of order, because blocks are checksummed in order.
pub(crate) const CATCH_UP_BLOCKS: u64 = 8192;

/// The checksums of blocks that a node keeps in memory: 4 MiB of them, for 4 GiB of rows.
pub(crate) const CACHED_CHECKSUMS: usize = 1 << 20;

/// The most damaged blocks of a shard queued for repair. Others are queued at their next read.
pub(crate) const BAD_BLOCKS_MAX: usize = 256;

/// The mean number of keys that a lookup in the index of a shard on disk searches.
pub(crate) const KEYS_PER_RANGE: usize = 4;
