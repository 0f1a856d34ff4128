//! Every bound of the command line, with its reason.

use std::time::Duration;

pub use mneme_admin::limits::{
    LONG_STEP_DEADLINE, MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN, TABLES_COUNTED_MAX,
};
pub use mneme_files::limits::{
    DEFLATE_RATIO_MAX, FILE_CHUNK_BYTES, LINE_BYTES_MAX, LINKS_MAX, MANIFEST_BYTES_MAX,
    NAMES_LISTED_MAX, NPY_HEADER_BYTES_MAX, PARQUET_GROUP_BYTES, PARQUET_PIECE_BYTES, PIECES_AHEAD,
    SAFETENSORS_HEADER_BYTES_MAX, ZIP_DIRECTORY_BYTES_MAX, ZIP_MEMBERS_MAX,
};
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

/// The longest file of an Engram table's numbers: the most heads that there may be, in digits.
pub const ENGRAM_NUMBERS_BYTES_MAX: u64 = 1 << 20;

/// Values of a row that are shown to people; `--json` has them all.
pub const VALUES_SHOWN_MAX: usize = 8;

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
