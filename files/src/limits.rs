//! Every bound on files, with its reason.

/// Bytes of rows that an import or export holds at once: large enough that a chunk spreads over
/// many shards, small enough to be nothing beside the table.
pub const FILE_CHUNK_BYTES: usize = 8 << 20;

/// The longest header of a `.npy` file that is read. NumPy itself refuses to parse more than
/// 10,000 bytes; some writers pad generously.
pub const NPY_HEADER_BYTES_MAX: u32 = 64 << 10;

/// The longest header of a `.safetensors` file: the format's own limit.
pub const SAFETENSORS_HEADER_BYTES_MAX: u64 = 100_000_000;

/// The longest manifest of raw rows: a few lines of JSON.
pub const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The most members of a `.npz` file: each has a name in an error line's memory.
pub const ZIP_MEMBERS_MAX: u64 = 1 << 16;

/// The longest directory of a `.npz` file that is read.
pub const ZIP_DIRECTORY_BYTES_MAX: u64 = 16 << 20;

/// Bytes that deflate makes of one byte at most: 258 B for two bits, and a little is lost.
pub const DEFLATE_RATIO_MAX: u64 = 1032;

/// Rows of a parquet file that are decoded at once, by their bytes.
pub const PARQUET_PIECE_BYTES: usize = 1 << 20;

/// Bytes of a row group of an exported parquet file, before encoding; held in memory.
pub const PARQUET_GROUP_BYTES: usize = 64 << 20;

/// The longest line of a text file: the largest row, with 64 characters for each of its bytes.
pub const LINE_BYTES_MAX: u64 = 4 << 20;

/// Symbolic links that an export follows, as many as Linux does.
pub const LINKS_MAX: usize = 40;

/// Pieces of a file that are read ahead of the one that is being sent.
pub const PIECES_AHEAD: usize = 1;

/// Names (of tensors, of keys) that an error line lists before it says "and N more".
pub const NAMES_LISTED_MAX: usize = 10;

// One row of any table fits a chunk many times over.
const _: () = assert!(mneme_proto::limits::ROW_BYTES_MAX as usize * 64 <= FILE_CHUNK_BYTES);
