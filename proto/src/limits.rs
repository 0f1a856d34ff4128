//! Every bound of the protocol, with its reason. A peer that goes over one gets a typed error
//! before anything is allocated (I-12).

/// The largest body of one frame. Batches above it are split by the client. Large enough that a
/// frame's fixed costs vanish, small enough that a few of them fit any node's reply budget.
pub const FRAME_BODY_BYTES_MAX: u32 = 16 << 20;

/// Keys in one frame: with the 264 B rows of an Engram table an answer then fills one frame.
pub const FRAME_KEYS_MAX: u32 = 65_536;

/// Shard groups in one frame: a frame may touch every shard of a table once.
pub const FRAME_GROUPS_MAX: u32 = SHARDS_MAX;

/// The largest control message; a map of 4096 shards is well below it.
pub const CONTROL_BODY_BYTES_MAX: u32 = 8 << 20;

/// Shards of one table (DESIGN 5).
pub const SHARDS_MAX: u32 = 4096;

/// Shards per node that a large table gets when its creator names no number (DESIGN 5).
pub const SHARDS_PER_NODE_DEFAULT: u32 = 16;

/// Bytes of one row. A row must fit a frame many times over.
pub const ROW_BYTES_MAX: u32 = 64 << 10;

/// Bytes of a string id: as long as the key of an object store, and the longest word of GloVe.
pub const ID_BYTES_MAX: usize = 1024;

/// Payload of a push for one key: a row of fp8 with a master copy, Adam's two moments and its step.
pub const PUSH_VALUE_BYTES_MAX: u32 = ROW_BYTES_MAX * 13 + 4;

/// Planes of one row.
pub const PLANES_MAX: usize = 16;

/// Rows of a dense table: local rows stay below the 48-bit slots of the index.
pub const DENSE_ROWS_MAX: u64 = 1 << 48;

/// Length of a table's, tenant's, plane's or node's name.
pub const NAME_BYTES_MAX: usize = 128;

/// A dense block holds the power of two of rows that comes closest to this from below.
pub const DENSE_BLOCK_BYTES: u64 = 2 << 20;

/// Pushes of one session and shard in flight; the outcomes of as many are kept (DESIGN 8).
pub const SESSION_WINDOW: u64 = 64;

/// Files in one answer over a local socket: Linux passes 253 at a time.
pub const LOCAL_FILES_MAX: usize = 250;

/// Queue pairs of one RDMA session: one for each I/O thread of its client.
pub const RDMA_SESSION_PAIRS_MAX: usize = 64;

/// Shards whose windows one request asks for: hundreds of windows each fit the answer.
pub const RDMA_ATTACH_SHARDS_MAX: usize = 256;

/// What a hashed row counts beyond itself and its state towards `--max-bytes`: its header and its
/// place in the index take no more (DESIGN 6).
pub const HASHED_ROW_OVERHEAD_BYTES: u64 = 48;

/// The same of a dense row, which has a header only.
pub const DENSE_ROW_OVERHEAD_BYTES: u64 = 24;

/// By how many standard deviations of hashing a node may hold more than its share of a limit: at
/// four of them one table in tens of thousands meets its limit a little early.
pub const SHARE_DEVIATIONS: f64 = 4.0;

/// Digest granularity of a sealed region.
pub const DIGEST_CHUNK_BYTES: u64 = 64 << 20;

/// Tokens of the longest n-gram of an Engram table: models use three or four.
pub const ENGRAM_ORDER_MAX: u32 = 16;

/// Heads of an Engram table, all layers together: 16 B each, and they travel with every map. Enough
/// for 24 heads in each of 80 layers.
pub const ENGRAM_HEADS_MAX: u32 = 2048;

/// Ids that an Engram table hashes. Far above any vocabulary; multipliers are then drawn from more
/// than 32 bits, and have some.
pub const ENGRAM_VOCAB_MAX: u64 = 1 << 28;

/// Keys that an error message names before it says "and N more".
pub const ERROR_KEYS_NAMED_MAX: usize = 10;

// A full pull answer of the largest rows must be splittable: one row always fits a frame.
const _: () = assert!(ROW_BYTES_MAX < FRAME_BODY_BYTES_MAX / 4);
// Keys of a full frame fit its body.
const _: () = assert!((FRAME_KEYS_MAX as u64) * 8 < FRAME_BODY_BYTES_MAX as u64);
const _: () = assert!(SHARDS_MAX.is_power_of_two());
const _: () = assert!((i64::MAX as u64 / ENGRAM_VOCAB_MAX) / 2 > 1 << 32);
