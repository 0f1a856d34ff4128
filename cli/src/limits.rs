//! Every bound of the command line, with its reason.

use std::time::Duration;

use mneme_net::limits::{AUTHORITY_VALIDITY, CERT_VALIDITY};

/// Open files below which a server warns: a table of 4096 shards takes up to three files for each,
/// and connections take some.
pub const OPEN_FILES_WANTED: u64 = 16_384;

/// Mappings below which `doctor` warns: the kernel's default, for which the segments of slabs are
/// sized.
pub const MAPPINGS_WANTED: u64 = 65_530;

/// A quarter of a cgroup's limit is not given to pools, within these bounds: what an import has in
/// flight, and twice a node's buffers for answers.
pub const BESIDE_POOLS_BYTES: [u64; 2] = [128 << 20, 1 << 30];

/// Of a large limit one part in so many is not: page tables take one in 512 for each mapping.
pub const BESIDE_POOLS_PART: u64 = 64;

/// Tables of a list whose nodes are asked for their rows. A longer list shows what heartbeats
/// brought, which is up to three seconds old.
pub const TABLES_COUNTED_MAX: usize = 32;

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

/// The longest file of an Engram table's numbers: the most heads that there may be, in digits.
pub const ENGRAM_NUMBERS_BYTES_MAX: u64 = 1 << 20;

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

/// Values of a row that are shown to people; `--json` has them all.
pub const VALUES_SHOWN_MAX: usize = 8;

/// Deadline of one step of an import, export or seal when none is given: a step may copy or
/// sync gigabytes.
pub const LONG_STEP_DEADLINE: Duration = Duration::from_secs(600);

/// How long an import waits for memory that is on its way back: a table that was dropped just now
/// gives its regions back within moments.
pub const MEMORY_FREED_WITHIN: Duration = Duration::from_secs(2);

/// How often it asks meanwhile.
pub const MEMORY_ASKED_EVERY: Duration = Duration::from_millis(200);

/// How often a starting process looks whether it serves.
pub const READY_POLL: Duration = Duration::from_millis(10);

/// How long a start waits for a directory that another process holds: one that was killed with
/// gigabytes of memory takes a moment to go.
pub const LOCK_WAIT: Duration = Duration::from_secs(1);

/// How long the catalogue of a cluster in one process may take to elect a leader: a healthy one
/// needs a second, and a busy disk some more.
pub const MEMBERS_WAIT: Duration = Duration::from_secs(30);

/// What is left of the 2 s of a clean end for tasks that do not end by themselves.
pub const SHUTDOWN_WAIT: Duration = Duration::from_millis(200);

/// How long an ending process waits for its links and files to close. Everything acknowledged is
/// on disk already, so that ending without them loses nothing.
pub const CLOSE_WAIT: Duration = Duration::from_millis(1200);

/// Deadline of a change of the catalogue's members when none is given: a new one may have to take
/// a whole snapshot.
pub const MEMBERS_DEADLINE: Duration = Duration::from_secs(60);

/// Time for one member to say whom it hears, where nobody leads.
pub const MEMBER_DEADLINE: Duration = Duration::from_secs(2);

/// Lines of one kind that the log takes at once: enough to name the nodes of a rack that fails.
pub const LOG_LINES_AT_ONCE: u32 = 10;

/// Distance of further ones: a log that nobody looks at for a year stays small.
pub const LOG_LINES_APART: Duration = Duration::from_secs(10);

/// Nodes of one `mneme dev`: all of them share one process and its memory.
pub const DEV_NODES_MAX: u32 = 64;

/// Threads of `mneme bench`.
pub const BENCH_THREADS_MAX: u32 = 1024;

/// Keys of one bench call; the client splits larger batches into frames anyway.
pub const BENCH_BATCH_MAX: u32 = 1 << 20;

/// Keys of a hashed table that a bench draws from at most: 8 B each, read before it starts.
pub const BENCH_KEYS_MAX: usize = 4_000_000;

/// Keys that a bench draws from where a hashed table has no rows yet.
pub const BENCH_NEW_KEYS: u64 = 1_000_000;

/// Keys drawn beforehand for each thread of a bench, so that drawing is not measured.
pub const BENCH_KEYS_DRAWN: usize = 1 << 18;

/// Clients of `mneme bench connect`: each has a socket of its own.
pub const BENCH_CLIENTS_MAX: u32 = 1000;

/// Tables that it makes.
pub const BENCH_TABLES_MAX: u32 = 64;

/// Rows of each of these tables.
pub const BENCH_CONNECT_ROWS: u64 = 1000;

/// The last pull of a client that it times: by then everything is warm.
pub const BENCH_LAST_PULL: u32 = 1000;

/// Calls of a bench that are not counted: connections open, caches fill.
pub const BENCH_WARM_UP: Duration = Duration::from_secs(1);

/// Days that a certificate is valid, if `cert issue` is not told otherwise.
pub const CERT_DAYS: u32 = (CERT_VALIDITY.as_secs() / 86_400) as u32;

/// The most days that it may be told: as many as a new authority is valid.
pub const CERT_DAYS_MAX: i64 = (AUTHORITY_VALIDITY.as_secs() / 86_400) as i64;

// A clean end takes 2 s at most.
const _: () = assert!(CLOSE_WAIT.as_millis() + SHUTDOWN_WAIT.as_millis() < 2000);
// One row of any table fits a chunk many times over.
const _: () = assert!(mneme_proto::limits::ROW_BYTES_MAX as usize * 64 <= FILE_CHUNK_BYTES);
