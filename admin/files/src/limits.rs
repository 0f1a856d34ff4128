//! Every bound on files, with its reason.

/// The bytes of rows that an import or export holds at once. A chunk is large enough to spread over
/// many shards, and small compared with the table.
pub const FILE_CHUNK_BYTES: usize = 8 << 20;

/// The rows of `stride` bytes in one chunk. Few enough that the keys of small rows take little
/// memory too.
#[doc(hidden)]
#[must_use]
pub fn chunk_rows(stride: usize) -> usize {
    (FILE_CHUNK_BYTES / stride).clamp(1, 1 << 15)
}

/// What a spool holds in memory. A small import thus needs no temporary file.
pub(crate) const SPOOL_WRITE_BYTES: usize = if cfg!(test) { 1000 } else { 1 << 20 };

/// The memory in which entries are sorted. It stays in the processor's cache.
pub(crate) const SORT_RUN_BYTES: usize = if cfg!(test) { 2000 } else { 4 << 20 };

/// The runs that are merged at once: one round sorts about 400 MB, two 50 GB, and three 6 TB.
pub(crate) const SORT_RUNS_MERGED: usize = if cfg!(test) { 8 } else { 128 };

/// The size of a read from a spool, so that a merge takes no more memory than a run. A reader's
/// buffer grows to twice this.
pub(crate) const SPOOL_READ_BYTES: u64 = (SORT_RUN_BYTES / SORT_RUNS_MERGED / 2) as u64;

/// The longest header of a `.npy` file that is read. NumPy itself refuses to parse more than
/// 10,000 bytes; some writers pad generously.
pub const NPY_HEADER_BYTES_MAX: u32 = 64 << 10;

/// The longest header of a `.safetensors` file: the format's own limit.
pub const SAFETENSORS_HEADER_BYTES_MAX: u64 = 100_000_000;

/// The longest manifest of raw rows: a few lines of JSON.
pub const MANIFEST_BYTES_MAX: u64 = 1 << 20;

/// The most members of a `.npz` file. It bounds the memory for their names.
pub const ZIP_MEMBERS_MAX: u64 = 1 << 16;

/// The longest directory of a `.npz` file that is read.
pub const ZIP_DIRECTORY_BYTES_MAX: u64 = 16 << 20;

/// The most bytes that one deflated byte can expand to: 258 B for every two bits.
pub const DEFLATE_RATIO_MAX: u64 = 1032;

/// The most bytes of rows that are decoded from a parquet file at once.
pub const PARQUET_PIECE_BYTES: usize = 1 << 20;

/// Bytes of a row group of an exported parquet file, before encoding.
pub const PARQUET_GROUP_BYTES: usize = 64 << 20;

/// The longest line of a text file: the largest row, with 64 characters for each of its bytes.
pub const LINE_BYTES_MAX: u64 = 4 << 20;

/// Symbolic links that an export follows, as many as Linux does.
pub const LINKS_MAX: usize = 40;

/// How many chunks of rows an import reads ahead of the chunk that it is sending.
pub const PIECES_AHEAD: usize = 1;

/// Names (of tensors, of keys) that an error line lists before it says "and N more".
pub const NAMES_LISTED_MAX: usize = 10;

/// The most columns of a CSV or parquet file: one for each byte of the largest row, and some more.
pub const COLUMNS_MAX: usize = 70_000;

/// The longest name of a parquet column, including the names of its enclosing structs. The decoder
/// keeps a copy for each leaf column.
pub const COLUMN_NAME_BYTES_MAX: usize = 2048;

/// The longest record of CSV. It may hold a document beside its vector.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

/// How many leading lines of a CSV file are searched for a header, which may follow title lines.
pub const TITLE_LINES_MAX: usize = 12;

/// How many cells of a column are sampled to decide whether it holds vectors, and of what length.
pub const SAMPLE_ROWS: usize = 64;

/// The most bytes that gzipped text may unpack to for each packed byte. Text of numbers reaches a
/// ratio of about 5, and a repeated line reaches 1000.
pub const GZIP_RATIO_MAX: u64 = 250;

/// Bytes that gzipped text may unpack to beyond `GZIP_RATIO_MAX`.
pub const GZIP_FREE_BYTES: u64 = 8 << 20;

/// The parsed rows of a text file may take at most this many times the file's size. Gzipped numbers
/// reach 500. The bound is needed because a short sparse vector or skipped line fills a whole row.
pub const TEXT_DECODED_RATIO_MAX: u64 = 1000;

/// How deep nested subfolders are searched for parts. The bound ends a loop of symbolic links.
pub const FOLDER_DEPTH_MAX: usize = 16;

/// The keys of a compressed file may take at most this many times the file's size, and so
/// may its unpacked parquet pages. Without a bound, dictionary or run-length encoding could expand
/// a few bytes to any number of values.
pub const CLAIM_RATIO_MAX: u64 = 100;

/// A fixed allowance for a file's keys, pages or rows, on top of the limits by ratio.
pub const CLAIM_FREE_BYTES: u64 = 64 << 20;

/// Memory charged for a string id on top of its text: hash, `String` and allocator overhead.
pub const STRING_KEY_BYTES: u64 = 48;

/// Memory charged for each skipped row, whose position is stored to locate the remaining rows.
pub const SKIPPED_ROW_BYTES: u64 = 32;

/// The decoded rows of a parquet file may be at most this many times the file's size. Rows are
/// streamed, so this bounds time and not memory.
pub const PARQUET_DECODED_RATIO_MAX: u64 = 10_000;

/// The longest footer of a parquet file.
pub const PARQUET_FOOTER_BYTES_MAX: u64 = 256 << 20;

/// The longest parquet page header. Its statistics may hold two whole values: minimum and maximum.
pub const PARQUET_PAGE_HEADER_BYTES_MAX: u64 = 16 << 20;

/// The deepest nesting of a parquet schema or of Thrift structs. It bounds the decoder's recursion.
pub const PARQUET_DEPTH_MAX: usize = 64;

/// The most entries of any list in a parquet footer, such as the list of row groups.
pub const PARQUET_LIST_MAX: u64 = 1 << 20;

/// The most column chunks (columns times row groups) in a file. Each costs the decoder about 400 B.
pub const PARQUET_CHUNKS_MAX: u64 = 1 << 21;

/// The most dictionary entries or delta-encoded strings in a parquet page. Each takes up to 32 B.
pub const PARQUET_ENTRIES_MAX: u64 = 1 << 24;

/// Rows of a column that are decoded at once.
pub const PARQUET_BATCH_ROWS: usize = 1024;

/// A parquet list may have twice the column's usual length plus this many values. A longer list is
/// not decoded, so it fails the file even if bad rows are skipped.
pub const PARQUET_LIST_SLACK: u64 = 4096;

// One row of any table fits a chunk many times over.
const _: () = assert!(mneme_proto::limits::ROW_BYTES_MAX as usize * 64 <= FILE_CHUNK_BYTES);
