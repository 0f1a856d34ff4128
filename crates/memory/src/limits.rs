//! Every bound of this crate, with its reason. A *region* is the memory of one shard replica: a
//! *slab* (an array of row slots) and its hash index. An *extent* is 2 MiB. To *populate* memory is
//! to allocate its physical pages.

/// The memory charged for each string id in addition to its length. It covers a 24 B entry in a
/// B-tree whose nodes are two thirds full, and the allocator's rounding.
pub const ID_OVERHEAD_BYTES: u64 = 56;

/// The size of a region's header page, which precedes the first slot.
pub const HEADER_PAGE_BYTES: u64 = mneme_proto::layout::HEADER_PAGE_BYTES;

/// Large regions, and all regions on a DAX device, are allocated in units of this size: one huge
/// page. At this size the system calls add little to the cost of zeroing the memory.
pub const EXTENT_BYTES: u64 = 2 << 20;

/// A region smaller than an extent grows in steps of at most this size. A growing index also
/// populates its new table this many bytes at a time.
pub const PIECE_BYTES: u64 = 64 << 10;

/// The smallest allocation unit, so that a table with few rows stays small.
pub(crate) const PAGE_BYTES: u64 = 4096;

/// Rounding up an allocation adds at most 1/8 of its size. That keeps a tenant's memory near what
/// its quota counts, and a region of 16 MiB or more still consists of whole huge pages.
pub(crate) const ROUNDING_PART: u64 = 8;

/// The step in which a growing slab populates its extents. One step delays a push by tens of
/// microseconds.
pub const POPULATE_BYTES: u64 = 256 << 10;

/// The address space reserved for a slab's first mapping (segment); it costs no memory. Each
/// further segment doubles the slab. A shard of 1 TB thus needs 15 mappings, and a node with
/// thousands of shards stays below the kernel's limit of 65530.
pub const FIRST_SEGMENT_BYTES: u64 = 64 << 20;

/// The most segments of a slab. Each doubles the slab, so these cover all 48-bit slot numbers.
pub const SEGMENTS_MAX: usize = 48;

/// The most slots in a slab: an index entry has 48 bits for the slot number.
pub const SLOTS_MAX: u64 = 1 << 48;

/// The file offset at which the index tables of a growing region start; the slab lies below it.
/// Files are sparse, and even the most limited file systems allow 16 TiB.
pub const INDEX_FILE_OFFSET: u64 = 1 << 43;

/// The length that a region's sparse file may reach, which counts against `ulimit -f`.
pub const REGION_FILE_BYTES: u64 = 2 * INDEX_FILE_OFFSET;

/// Under `ulimit -v`, regions leave this much to the heap, whose exhaustion would end the process.
pub(crate) const ADDRESSES_SPARE_BYTES: u64 = 256 << 20;

/// The entries in one index bucket: as many as fit a cache line after the bucket's header.
pub const BUCKET_ENTRIES: usize = 7;

/// The index starts to grow when it is this full. At this load, well under 1 % of the keys find
/// both their buckets full and go to the overflow map.
pub const INDEX_LOAD_PERCENT: u64 = 80;

/// The most cuckoo evictions for one insert while a sealed shard's index is built. A few suffice at
/// a load of 0.8, so beyond this limit the build restarts with another hash seed.
pub const DISPLACEMENTS_MAX: u64 = 1000;

/// While an index grows, pushes may fill its new table up to this load before it must grow again.
pub const INDEX_LOAD_GROWING_PERCENT: u64 = 92;

/// The most buckets in one index. It stays well below 2^32, because 32 hash bits select the bucket.
pub const BUCKETS_MAX: u64 = 1 << 30;

/// A growing index moves one bucket to its new table per this many inserts. At this rate the move
/// ends long before the new table is full, and delays no push noticeably.
pub const GROWTH_INSERTS_PER_BUCKET: u64 = 1;

/// A growing index populates `PIECE_BYTES` of its next table once per this many inserts. The table
/// is ready after 2 % more keys, and a push of a thousand rows waits for one MiB to be populated.
pub const GROWTH_INSERTS_PER_PIECE: u64 = 64;

/// After an index has grown, one extent of its old table is freed per this many inserts. That frees
/// memory as fast as the new table was populated.
pub const GROWTH_INSERTS_PER_EXTENT: u64 = GROWTH_INSERTS_PER_PIECE * (EXTENT_BYTES / PIECE_BYTES);

/// While a sealed file is saved, write-back to the disk is started after every this many bytes.
pub(crate) const WRITE_BACK_BYTES: usize = 4 << 20;

/// A load in memory stops writing its file as rows arrive if one write takes longer than this.
pub(crate) const EARLY_WRITE_MAX: std::time::Duration = std::time::Duration::from_millis(500);

/// The number of rows that a batch read prefetches ahead of its copies: the measured optimum.
pub const PREFETCH_ROWS: usize = 8;

/// How many keys a writer looks up together: first it prefetches their buckets, then their slots.
pub(crate) const LOCATED_KEYS: usize = 32;

/// At most this many bytes of a row are prefetched. The hardware prefetcher covers the rest, and
/// prefetching a whole 64 KiB row was measured to be slower.
pub const PREFETCH_ROW_BYTES_MAX: usize = 4096;

/// The number of retries of a torn read before the thread yields. A write takes a few hundred
/// nanoseconds, so a longer wait means that the writer was descheduled.
pub const READ_SPINS_MAX: u32 = 128;

/// A client that reads in place retries a row or bucket under write for this many rounds of
/// [`READ_SPINS_MAX`] spins. Then it asks the node, as the writer may be descheduled or dead.
pub const ATTACHED_TRIES: u32 = 3;

/// A client that maps a growing region reserves at least this much address space for the slab, and
/// as much for the index. Most regions then never need a second mapping.
pub const ATTACHED_RESERVE_BYTES: u64 = 64 << 20;

/// When a region outgrows a client's mapping, the new mapping is this many times the current size.
/// A region that grows a thousandfold then needs a few mappings, not dozens.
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

/// A range of at least this size is split for RDMA registration, so that small pages at its ends do
/// not make the network card map all of it with small pages. Smaller ranges fit the card's
/// translation cache anyway.
pub(crate) const RUN_APART_BYTES: u64 = 8 * EXTENT_BYTES;

/// The size of one read when a sealed file is verified. The caller can pause between reads.
pub const CHECKED_BYTES_AT_ONCE: u64 = 1 << 20;

/// Rows on disk are read and checksummed in blocks of this size, which is part of the file format.
/// It is one page of the page cache, so smaller reads would be no faster.
pub(crate) const BLOCK_BYTES: u64 = 4096;

/// The most adjacent blocks that one system call reads. It equals the kernel's default read-ahead,
/// to which the kernel may truncate a longer `POSIX_FADV_WILLNEED`.
pub(crate) const BLOCKS_AT_ONCE: u64 = 32;

/// The size of the buffers of a load to disk. They are on the stack: a load passes over many
/// threads, and the allocator would keep megabytes for each.
pub(crate) const LOAD_BUFFER_BYTES: usize = (BLOCKS_AT_ONCE * BLOCK_BYTES) as usize;
const _: () = assert!(LOAD_BUFFER_BYTES >= mneme_proto::limits::ROW_BYTES_MAX as usize + 8);

/// The cost of one system call in a pull from disk, expressed as bytes of work. It determines how
/// often a disk thread yields its core.
pub(crate) const SYSTEM_CALL_BYTES: usize = 16 << 10;

/// The most reads that a pull prefetches (`POSIX_FADV_WILLNEED`) before it waits for them. With
/// more, a small page cache could drop the first blocks before they are used.
pub(crate) const READS_IN_FLIGHT: usize = 4096;

/// A load to disk checksums at most this many blocks (32 MiB) after each frame of rows. Blocks are
/// checksummed in order, so one late frame can release a large backlog.
pub(crate) const CATCH_UP_BLOCKS: u64 = 8192;

/// The pages of checksum files that a node keeps in memory: 4 MiB, for 4 GiB of rows.
pub(crate) const CACHED_CHECKSUM_PAGES: usize = 1024;

/// The most damaged blocks of a shard queued for repair. Others are queued at their next read.
pub(crate) const BAD_BLOCKS_MAX: usize = 256;

/// The index of a shard on disk is split into hash ranges of this many keys on average. A lookup
/// searches one range.
pub(crate) const KEYS_PER_RANGE: usize = 4;

/// How many keys the row cache prefetches together: first their associative sets, then their rows.
pub(crate) const ROW_CACHE_KEYS_PREFETCHED: usize = 32;

/// A growing row cache begins with at least this many sets, and fewer than four times as many. They
/// fit the two huge pages that its first row touches anyway.
pub(crate) const ROW_CACHE_FIRST_SETS: usize = 8192;

/// A full associative set of the row cache admits one new row in this many. Most missed keys never
/// come again, and a hot one soon gets another chance.
pub(crate) const ROW_CACHE_ADMITTED_EVERY: u64 = 4;

/// A cached row's hit counter saturates at this value. Rows with low counts are evicted first.
pub(crate) const ROW_CACHE_USES_MAX: u8 = 8;

/// On one miss in this many, the row cache decrements a use count in the key's associative set.
/// This slow ageing lets a hot row survive a scan of dozens of times the cache's size.
pub(crate) const ROW_CACHE_AGED_EVERY: u64 = 8;
