//! Every bound of the protocol, with its reason. A peer that goes over one gets a typed error
//! before anything is allocated (I-12).

/// The largest body of one frame. Batches above it are split by the client. Large enough that a
/// frame's fixed costs vanish, small enough that a few of them fit any node's reply budget.
pub const FRAME_BODY_BYTES_MAX: u32 = 16 << 20;

/// Keys in one frame: with the 264 B rows of an Engram table an answer then fills one frame.
pub const FRAME_KEYS_MAX: u32 = 65_536;

/// Shard groups in one frame: a frame may touch every shard of a table once.
pub const FRAME_GROUPS_MAX: u32 = SHARDS_MAX;

/// Requests in one batch frame. A node works on all of them at once.
pub const BATCH_ITEMS_MAX: u32 = 256;

/// The most bytes of rows that the pulls of one batch frame may ask for. The rest of the answering
/// frame is left for slot hints and refusals.
pub const BATCH_PULLED_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize / 2;

/// The largest control message; a map of 4096 shards is well below it.
pub const CONTROL_BODY_BYTES_MAX: u32 = 8 << 20;

/// The most shards of one table.
pub const SHARDS_MAX: u32 = 4096;

/// The most copies of one shard. Every push waits for all of them.
pub const REPLICAS_MAX: u32 = 7;

/// The shards per node that a large table gets if its creator does not give a number.
pub const SHARDS_PER_NODE_DEFAULT: u32 = 16;

/// Bytes of one row. A row must fit a frame many times over.
pub const ROW_BYTES_MAX: u32 = 64 << 10;

/// The longest string id. It fits the key of an object store, and the longest word of GloVe.
pub const ID_BYTES_MAX: usize = 1024;

/// The largest push payload for one key: an fp8 row with a master copy, Adam's two moments and
/// step.
pub const PUSH_VALUE_BYTES_MAX: u32 = ROW_BYTES_MAX * 13 + 4;

/// Planes of one row.
pub const PLANES_MAX: usize = 16;

/// Rows of a dense table: local rows stay below the 48-bit slots of the index.
pub const DENSE_ROWS_MAX: u64 = 1 << 48;

/// Length of a table's, tenant's, plane's or node's name.
pub const NAME_BYTES_MAX: usize = 128;

/// The tenants that have a record in the catalogue. Every heartbeat's answer may list them all.
pub const TENANTS_MAX: usize = 1024;

/// The largest weight of a tenant. The smallest is 1.
pub const TENANT_WEIGHT_MAX: u32 = 1000;

/// The size limit of a dense block, which holds the largest power of two of rows that fits.
pub const DENSE_BLOCK_BYTES: u64 = 2 << 20;

/// The most pushes in flight for one session and shard. A node remembers as many outcomes.
pub const SESSION_WINDOW: u64 = 64;

/// The most keys in one part of a delete that reports which keys had a row. The push session stores
/// that outcome in a `u32`, one bit per key, so that a retry gets the same answer (I-2).
pub const BY_KEY_PART_KEYS_MAX: u32 = u32::BITS;

/// The low bits of a scan's cursor, which hold the slot of a mutable hashed row. The high bits
/// identify the region. 39 suffice: a slab has at most 2^43 bytes, and a slot more than 16.
pub const CURSOR_SLOT_BITS: u32 = 39;

/// The most file descriptors in one answer over a local socket. Linux passes 253 at a time.
pub const LOCAL_FILES_MAX: usize = 250;

/// Queue pairs of one RDMA session: at least one for each I/O thread of its client.
pub const RDMA_SESSION_PAIRS_MAX: usize = 64;

/// The memory that a node registers for an RDMA network test: as large as the largest row.
pub const RDMA_TEST_BYTES: usize = 64 << 10;

/// The most shards in one RDMA `Attach` request. The answer then has space for hundreds of
/// registered ranges per shard.
pub const RDMA_ATTACH_SHARDS_MAX: usize = 256;

/// The bytes that a hashed row counts towards `--max-bytes` in addition to its values and state.
/// This is an upper bound for its slot header and its index entry.
pub const HASHED_ROW_OVERHEAD_BYTES: u64 = 48;

/// The bytes that a dense row counts in addition to its values and state: only its slot header.
pub const DENSE_ROW_OVERHEAD_BYTES: u64 = 24;

/// The number of standard deviations by which a node may exceed its share of a table's limit, since
/// hashing is uneven. With four, one table in tens of thousands reaches its limit a little early.
pub const SHARE_DEVIATIONS: f64 = 4.0;

/// Digest granularity of a sealed region.
pub const DIGEST_CHUNK_BYTES: u64 = 64 << 20;

/// The size at which a chunk of a snapshot's rows is full. It stays in the processor's cache while
/// it is hashed and written.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// Tokens of the longest n-gram of an Engram table: models use three or four.
pub const ENGRAM_ORDER_MAX: u32 = 16;

/// The most heads of an Engram table, over all layers. Each adds 16 B to every table map. This is
/// enough for 24 heads in each of 80 layers.
pub const ENGRAM_HEADS_MAX: u32 = 2048;

/// The largest vocabulary of an Engram table, far above any real one. It keeps the range from which
/// the multipliers are drawn above 32 bits.
pub const ENGRAM_VOCAB_MAX: u64 = 1 << 28;

/// The allowed sizes of a cache's pieces, the fixed-size rows into which values are split. Smaller
/// pieces would cost more in requests than they save in memory.
pub const CACHE_PIECE_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=ROW_BYTES_MAX as u64;

/// A shard of a cache holds at least this many of its largest values, so that one put evicts only a
/// small part of it.
pub const CACHE_VALUES_PER_SHARD_MIN: u64 = 8;

/// The most pieces of one cached value: 1 GiB with the smallest piece size, 16 GiB with the
/// largest.
pub const CACHE_VALUE_PIECES_MAX: u64 = 1 << 18;

/// The most pieces in one answer to `Locate`. They take half of a control message.
pub const CACHE_LOCATED_PIECES_MAX: u64 = CONTROL_BODY_BYTES_MAX as u64 / 8;

/// The most items of one request to a cache: one for each shard that a node may have.
pub const CACHE_NAMES_MAX: usize = SHARDS_MAX as usize;

/// The longest JSON layout of a cache. It is in every table map, and may name each layer of a
/// model.
pub const CACHE_LAYOUT_BYTES_MAX: usize = 16 << 10;

/// Keys that an error message names before it says "and N more".
pub const ERROR_KEYS_NAMED_MAX: usize = 10;

/// Buckets of a latency histogram. With two for each power of two they reach from 64 ns to 17 s.
pub const LATENCY_BUCKETS: usize = 58;

/// How often a client reports the rows that it has read in place or by RDMA READ.
pub const READS_REPORTED_EVERY_MS: u64 = 1000;

/// The time over which a node averages its rates. A viewer that asks every second misses nothing.
pub const TRAFFIC_WINDOW_MS: u64 = 2000;

/// Each term of the catalogue has its own range of 2^40 ids, generations, epochs and revisions.
/// That leaves room for 2^24 rebuilds.
pub const TERM_NUMBERS_BITS: u32 = 40;

/// The most leaders that a catalogue's history lists. A node that has missed more elections than
/// this rejects the catalogue until an operator readmits the node.
pub const LEADERS_KEPT: usize = 4096;

/// The highest admission threshold (pushes until a key gets a row): its counter is one byte.
pub const ADMIT_AFTER_MAX: u32 = u8::MAX as u32;

/// The default size of the sketch that counts pushes of keys without a row. It fits 4 million keys.
pub const SKETCH_BYTES_DEFAULT: u64 = 16 << 20;

/// The allowed sizes of a table's admission sketch.
pub const SKETCH_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 40;

/// The allowed times to live: from the precision of expiry to ten years, which row timestamps hold.
pub const TTL: std::ops::RangeInclusive<std::time::Duration> =
    std::time::Duration::from_secs(1)..=std::time::Duration::from_secs(3650 * 86_400);

/// Eviction keeps 1/100 of a table's row limit free, so that pushes seldom wait for it.
pub const EVICTED_AHEAD_ONE_IN: u64 = 100;

/// The cap on that free margin, in rows. The fastest pushes fill it in tens of milliseconds.
pub const EVICTED_AHEAD_ROWS_MAX: u64 = 1 << 18;

// A full pull answer of the largest rows must be splittable: one row always fits a frame.
const _: () = assert!(ROW_BYTES_MAX < FRAME_BODY_BYTES_MAX / 4);
// Keys of a full frame fit its body.
const _: () = assert!((FRAME_KEYS_MAX as u64) * 8 < FRAME_BODY_BYTES_MAX as u64);
const _: () = assert!(SHARDS_MAX.is_power_of_two());
const _: () = assert!((i64::MAX as u64 / ENGRAM_VOCAB_MAX) / 2 > 1 << 32);
const _: () = assert!(CACHE_VALUE_PIECES_MAX <= CACHE_LOCATED_PIECES_MAX);
