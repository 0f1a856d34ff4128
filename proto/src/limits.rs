//! Every bound of the protocol, with its reason. A peer that goes over one gets a typed error
//! before anything is allocated (I-12).

/// The largest body of one frame; clients split larger calls. It is large enough to make per-frame
/// overhead negligible, and small enough that several answers fit a node's memory for replies.
pub const FRAME_BODY_BYTES_MAX: u32 = 16 << 20;

/// The most keys in one frame. With typical Engram rows of 264 B, the answer is about one full
/// frame.
pub const FRAME_KEYS_MAX: u32 = 65_536;

/// The most bytes that a node adds up for one frame of sums. That takes a few milliseconds.
pub const SUMMED_BYTES_MAX: usize = 64 << 20;

/// The most per-shard groups of keys in one frame: enough to address every shard of a table.
pub const FRAME_GROUPS_MAX: u32 = SHARDS_MAX;

/// The most requests in one batch frame. It bounds the work, as a node runs them all concurrently.
pub const BATCH_ITEMS_MAX: u32 = 256;

/// The most bytes of rows that the pulls of one batch frame may ask for. The rest of the answering
/// frame is left for slot hints and refusals.
pub const BATCH_PULLED_BYTES_MAX: usize = FRAME_BODY_BYTES_MAX as usize / 2;

/// The largest control message; a map of 4096 shards is well below it.
pub const CONTROL_BODY_BYTES_MAX: u32 = 8 << 20;

/// The most tags in one message. It bounds the memory for a section and the search for a tag in it.
pub(crate) const TAGS_MAX: usize = 256;

/// The rows that one step of a merge copies. Even if it replaces them all, it fits a control
/// message.
pub(crate) const MERGE_STEP_BYTES: usize = CONTROL_BODY_BYTES_MAX as usize / 2;

/// The most bytes in the names of a table's columns, which every map of the table carries.
pub const COLUMN_NAMES_BYTES_MAX: usize = 64 << 10;

/// The most shards of one table.
pub const SHARDS_MAX: u32 = 4096;

/// The most copies of one shard. Every push waits for all of them.
pub const REPLICAS_MAX: u32 = 7;

/// The shards per node that a large table gets if its creator does not give a number.
pub const SHARDS_PER_NODE_DEFAULT: u32 = 16;

/// The largest row, in bytes. It is small enough that many rows fit one frame.
pub const ROW_BYTES_MAX: u32 = 64 << 10;

/// The longest string id: enough for an S3 object key, or the longest word in GloVe's vocabulary.
pub const ID_BYTES_MAX: usize = 1024;

/// The largest push payload for one key. In the worst case each 1-byte fp8 value comes with three
/// f32 (a master copy and Adam's two moments), and the row with a 4-byte step count.
pub const PUSH_VALUE_BYTES_MAX: u32 = ROW_BYTES_MAX * 13 + 4;

/// The most planes (column groups with one dtype each) in a row.
pub const PLANES_MAX: usize = 16;

/// The most rows of a dense table, so that a row's position in its shard fits a 48-bit slot number.
pub const DENSE_ROWS_MAX: u64 = 1 << 48;

/// The longest name of a table, tenant, plane or node.
pub const NAME_BYTES_MAX: usize = 128;

/// The longest name of a bundle or a label. A table's name must also fit a number and a short name.
pub(crate) const BUNDLE_WORD_BYTES_MAX: usize = 64;

/// The highest number of a bundle's version, which every JSON parser represents exactly.
pub(crate) const BUNDLE_NUMBER_MAX: u64 = (1 << 53) - 1;

/// The most tenants in the catalogue. It bounds the answer to a heartbeat, which may list them all.
pub const TENANTS_MAX: usize = 1024;

/// The largest weight of a tenant, which sets its share of a busy node. The smallest is 1.
pub const TENANT_WEIGHT_MAX: u32 = 1000;

/// A dense table's rows go to its shards round-robin, in blocks of at most this size. The number of
/// rows in a block is the largest power of two that fits.
pub const DENSE_BLOCK_BYTES: u64 = 2 << 20;

/// The most pushes in flight for one session and shard. A node remembers as many outcomes.
pub const SESSION_WINDOW: u64 = 64;

/// The most keys in one part of a delete that reports which keys had a row. The push session stores
/// that outcome in a `u32`, one bit per key, so that a retry gets the same answer (I-2).
pub const BY_KEY_PART_KEYS_MAX: u32 = u32::BITS;

/// A scan cursor of a mutable hashed shard holds the slot number in this many low bits, and
/// identifies the region in the rest. A shard has at most 2^43 bytes of slots, each over 16 bytes.
pub const CURSOR_SLOT_BITS: u32 = 39;

/// The most file descriptors in one answer over a local socket. Linux passes 253 at a time.
pub const LOCAL_FILES_MAX: usize = 250;

/// The most queue pairs in one RDMA session: enough for one per I/O thread of the client.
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

/// Keys hash unevenly, so a node may exceed its share of a table's size limit by this many standard
/// deviations. With 4, one table in tens of thousands refuses rows slightly below its limit.
pub const SHARE_DEVIATIONS: f64 = 4.0;

/// A sealed shard has one CRC for each chunk of this size. It is part of the file format.
pub const DIGEST_CHUNK_BYTES: u64 = 64 << 20;

/// A snapshot writes rows in chunks of about this size, which is small enough to stay in the CPU
/// cache while the chunk is hashed and written.
pub const SNAPSHOT_CHUNK_BYTES: usize = 1 << 20;

/// The most tokens in an n-gram of an Engram table. Real models use three or four.
pub const ENGRAM_ORDER_MAX: u32 = 16;

/// The most heads of an Engram table, over all layers. Each adds 16 B to every table map. This is
/// enough for 24 heads in each of 80 layers.
pub const ENGRAM_HEADS_MAX: u32 = 2048;

/// The largest vocabulary of an Engram table, far above any real one. Hash multipliers are drawn
/// below `2^62 / vocab`, and our port of numpy's generator needs that bound to exceed 2^32.
pub const ENGRAM_VOCAB_MAX: u64 = 1 << 28;

/// The allowed sizes of a cache's pieces, the fixed-size rows into which values are split. Smaller
/// pieces would cost more in requests than they save in memory.
pub const CACHE_PIECE_BYTES: std::ops::RangeInclusive<u64> = 4 << 10..=ROW_BYTES_MAX as u64;

/// A cached value may take at most 1/8 of its shard, so that one put evicts only a small part of
/// the shard.
pub const CACHE_VALUES_PER_SHARD_MIN: u64 = 8;

/// The most pieces of one cached value: 1 GiB with the smallest piece size, 16 GiB with the
/// largest.
pub const CACHE_VALUE_PIECES_MAX: u64 = 1 << 18;

/// The most piece numbers in an answer to a cache's `Locate`: at 4 B each, half a control message.
pub const CACHE_LOCATED_PIECES_MAX: u64 = CONTROL_BODY_BYTES_MAX as u64 / 8;

/// The most items in one cache request: enough to name every shard once.
pub const CACHE_NAMES_MAX: usize = SHARDS_MAX as usize;

/// The longest JSON layout of a cache. It is in every table map, and may name each layer of a
/// model.
pub const CACHE_LAYOUT_BYTES_MAX: usize = 16 << 10;

/// An error message lists at most this many keys, followed by "and N more".
pub const ERROR_KEYS_NAMED_MAX: usize = 10;

/// Buckets of a latency histogram. With two for each power of two they reach from 64 ns to 17 s.
pub const LATENCY_BUCKETS: usize = 58;

/// How often a client reports the rows that it has read in place or by RDMA READ.
pub const READS_REPORTED_EVERY_MS: u64 = 1000;

/// The time over which a node averages its rates. A viewer that asks every second misses nothing.
pub const TRAFFIC_WINDOW_MS: u64 = 2000;

/// Ids, generations, epochs and revisions count up in this many low bits. The other 24 bits count
/// the rebuilds of the catalogue (its *term*), so a rebuilt catalogue never reuses a number.
pub const TERM_NUMBERS_BITS: u32 = 40;

/// The catalogue remembers this many past leaders, by which nodes recognise its history. A node
/// that has missed more elections rejects the catalogue until an operator readmits the node.
pub const LEADERS_KEPT: usize = 4096;

/// The highest admission threshold (pushes until a key gets a row): its counter is one byte.
pub const ADMIT_AFTER_MAX: u32 = u8::MAX as u32;

/// The default size of the sketch that counts pushes of keys without a row. It fits 4 million keys.
pub const SKETCH_BYTES_DEFAULT: u64 = 16 << 20;

/// The allowed sizes of a table's admission sketch.
pub const SKETCH_BYTES: std::ops::RangeInclusive<u64> = 4096..=1 << 40;

/// The allowed range of a table's time to live. The minimum is the precision of expiry, and the
/// maximum of ten years fits a row's timestamp.
pub const TTL: std::ops::RangeInclusive<std::time::Duration> =
    std::time::Duration::from_secs(1)..=std::time::Duration::from_hours(3650 * 24);

/// Eviction keeps 1/100 of a table's row limit free, so that pushes seldom wait for it.
pub const EVICTED_AHEAD_ONE_IN: u64 = 100;

/// Eviction keeps at most this many rows free: tens of milliseconds of pushes at the highest rate.
pub const EVICTED_AHEAD_ROWS_MAX: u64 = 1 << 18;

/// How often a catch-up is attempted before the copy is rebuilt in full.
pub const CATCH_UP_TRIES: u32 = 3;

// A full pull answer of the largest rows must be splittable: one row always fits a frame.
const _: () = assert!(ROW_BYTES_MAX < FRAME_BODY_BYTES_MAX / 4);
// Keys of a full frame fit its body.
const _: () = assert!((FRAME_KEYS_MAX as u64) * 8 < FRAME_BODY_BYTES_MAX as u64);
const _: () = assert!(SHARDS_MAX.is_power_of_two());
const _: () = assert!((i64::MAX as u64 / ENGRAM_VOCAB_MAX) / 2 > 1 << 32);
const _: () = assert!(CACHE_VALUE_PIECES_MAX <= CACHE_LOCATED_PIECES_MAX);

/// The values of `max_staleness`. A copy learns twice a second that it is still in its replica set,
/// so it could not keep a lower bound. The highest one limits for how long a node that is cut off
/// serves mutable rows by old grants.
pub const MAX_STALENESS: std::ops::RangeInclusive<std::time::Duration> =
    std::time::Duration::from_secs(1)..=std::time::Duration::from_secs(30);
