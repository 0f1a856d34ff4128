//! Every bound on files, with its reason.

/// The bytes of rows that an import or export holds at once. A chunk is large enough to spread over
/// many shards, and small compared with the table.
pub const FILE_CHUNK_BYTES: usize = 8 << 20;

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

/// The most columns of a CSV or parquet file: one for each byte of the largest row, and some more.
pub const COLUMNS_MAX: usize = 70_000;

/// The longest name of a parquet column, with those of the structs around it. The decoder keeps a
/// copy for each leaf.
pub const COLUMN_NAME_BYTES_MAX: usize = 2048;

/// The longest record of CSV. It may hold a document beside its vector.
pub const RECORD_BYTES_MAX: usize = 16 << 20;

/// Lines at the start of CSV among which a header below a title is looked for.
pub const TITLE_LINES_MAX: usize = 12;

/// Cells of a column that tell whether it holds vectors, and of what length.
pub const SAMPLE_ROWS: usize = 64;

/// The most bytes that gzipped text may unpack to for each packed byte. Text of numbers reaches a
/// ratio of about 5, and a repeated line reaches 1000.
pub const GZIP_RATIO_MAX: u64 = 250;

/// Bytes that gzipped text may unpack to beyond `GZIP_RATIO_MAX`.
pub const GZIP_FREE_BYTES: u64 = 8 << 20;

/// Bytes of parsed rows that a text file may give for each of its bytes. Numbers in gzipped text
/// reach 500. A sparse vector or a skipped row takes a whole row for a few bytes.
pub const TEXT_DECODED_RATIO_MAX: u64 = 1000;

/// How deep nested subfolders are searched for parts. The bound ends a loop of symbolic links.
pub const FOLDER_DEPTH_MAX: usize = 16;

/// The memory that the keys of a compressed file may take for each byte of the file. The same bound
/// applies separately to the unpacked pages of parquet. A dictionary or a run lets a few bytes
/// stand for any number of values.
pub const CLAIM_RATIO_MAX: u64 = 100;

/// A fixed allowance for a file's keys, pages or rows, on top of the limits by ratio.
pub const CLAIM_FREE_BYTES: u64 = 64 << 20;

/// Memory of a string id beside its text: its hash, its `String` and the allocator's share.
pub const STRING_KEY_BYTES: u64 = 48;

/// Memory of a skipped row: its position, in the lists that find the other rows.
pub const SKIPPED_ROW_BYTES: u64 = 32;

/// Bytes of rows that a parquet file may hold for each of its bytes. Rows are streamed, so this
/// bounds time and not memory.
pub const PARQUET_DECODED_RATIO_MAX: u64 = 10_000;

/// The longest footer of a parquet file.
pub const PARQUET_FOOTER_BYTES_MAX: u64 = 256 << 20;

/// The longest page header. Its statistics may hold two values.
pub const PARQUET_PAGE_HEADER_BYTES_MAX: u64 = 16 << 20;

/// Levels of a parquet schema, and of the Thrift structs around it. The decoder recurses on them.
pub const PARQUET_DEPTH_MAX: usize = 64;

/// Entries of a list in a footer, such as its row groups.
pub const PARQUET_LIST_MAX: u64 = 1 << 20;

/// Columns times row groups. The decoder keeps about 400 B for each.
pub const PARQUET_CHUNKS_MAX: u64 = 1 << 21;

/// Entries of a dictionary page, or delta-encoded strings of a page. Each takes up to 32 B.
pub const PARQUET_ENTRIES_MAX: u64 = 1 << 24;

/// Rows of a column that are decoded at once.
pub const PARQUET_BATCH_ROWS: usize = 1024;

/// Values that a list may have beyond twice the usual number. A longer one is not decoded, so it
/// cannot be skipped as a bad row either.
pub const PARQUET_LIST_SLACK: u64 = 4096;

// One row of any table fits a chunk many times over.
const _: () = assert!(mneme_proto::limits::ROW_BYTES_MAX as usize * 64 <= FILE_CHUNK_BYTES);
