//! Every bound of the command line, with its reason.

use std::time::Duration;

pub use mneme_cli_core::limits::{
    BENCH_CONNECT_ROWS, BENCH_KEYS_DRAWN, BENCH_LAST_PULL, BENCH_WARM_UP, VALUES_SHOWN_MAX,
};

pub use mneme_admin::limits::{
    LONG_STEP_DEADLINE, MEMORY_ASKED_EVERY, MEMORY_FREED_WITHIN, PROGRESS_EVERY, TABLES_COUNTED_MAX,
};
pub use mneme_files::limits::{
    DEFLATE_RATIO_MAX, FILE_CHUNK_BYTES, LINE_BYTES_MAX, LINKS_MAX, MANIFEST_BYTES_MAX,
    NAMES_LISTED_MAX, NPY_HEADER_BYTES_MAX, PARQUET_GROUP_BYTES, PARQUET_PIECE_BYTES, PIECES_AHEAD,
    SAFETENSORS_HEADER_BYTES_MAX, ZIP_DIRECTORY_BYTES_MAX, ZIP_MEMBERS_MAX,
};
use mneme_net::limits::{AUTHORITY_VALIDITY, CERT_VALIDITY};

/// A server warns if its limit of open files is below this. A table of 4096 shards needs up to
/// three files per shard, and connections need some more.
pub const OPEN_FILES_WANTED: u64 = 16_384;

/// How long a command cleans up after Ctrl-C before it says how to end it at once.
pub(crate) const CLEAN_UP_NOTED_AFTER: Duration = Duration::from_secs(2);

/// How long an import's call may go on after a signal. A call that ends leaves nothing in doubt,
/// but one to a stopped node would wait for its deadline of ten minutes.
pub(crate) const CALL_CANCELLED_AFTER: Duration = Duration::from_secs(2);

/// `doctor` warns if the limit of memory mappings is below this. It is the kernel's default, and
/// slab segments are sized for it.
pub const MAPPINGS_WANTED: u64 = 65_530;

/// A quarter of a cgroup's limit is withheld from pools, clamped to these bounds. They cover an
/// import's data in flight, and twice a node's response buffers.
pub const BESIDE_POOLS_BYTES: [u64; 2] = [128 << 20, 1 << 30];

/// Pools leave at least 1/N of a cgroup's memory limit unused, where N is this value. That covers
/// page tables, which take 1/512 of each mapping.
pub const BESIDE_POOLS_PART: u64 = 64;

/// The largest Engram metadata file. It is enough for the maximum number of heads, written as text.
pub const ENGRAM_NUMBERS_BYTES_MAX: u64 = 1 << 20;

/// How often a starting process checks whether it is ready.
pub const READY_POLL: Duration = Duration::from_millis(10);

/// How long a starting process waits for a directory that another process has locked. A killed
/// process with gigabytes of memory takes a moment to exit.
pub const LOCK_WAIT: Duration = Duration::from_secs(1);

/// How long the catalogue of a cluster in one process may take to elect a leader: a healthy one
/// needs a second, and a busy disk some more.
pub const MEMBERS_WAIT: Duration = Duration::from_secs(30);

/// How long a shutdown waits for leftover tasks. It is part of the 2 s that a shutdown may take.
pub const SHUTDOWN_WAIT: Duration = Duration::from_millis(200);

/// How long an exiting process waits for its connections and files to close. Exiting earlier loses
/// nothing, because all acknowledged writes are already on disk.
pub const CLOSE_WAIT: Duration = Duration::from_millis(1200);

/// The default deadline for a change of the catalogue's members. A new member may have to receive a
/// whole snapshot.
pub const MEMBERS_DEADLINE: Duration = Duration::from_mins(1);

/// How long one member may take to report which members it can reach, when there is no leader.
pub const MEMBER_DEADLINE: Duration = Duration::from_secs(2);

/// The most nodes of one `mneme dev`. All of them share one process and its memory.
pub const DEV_NODES_MAX: u32 = 64;

/// The most threads of `mneme bench`.
pub const BENCH_THREADS_MAX: u32 = 1024;

/// The most keys in one benchmark call. The client splits larger batches into frames anyway.
pub const BENCH_BATCH_MAX: u32 = 1 << 20;

/// The most keys of a hashed table that a benchmark samples from. They take 8 B each and are read
/// before it starts.
pub const BENCH_KEYS_MAX: usize = 4_000_000;

/// The size of the key range that a benchmark draws from if a hashed table is empty.
pub const BENCH_NEW_KEYS: u64 = 1_000_000;

/// The most clients of `mneme bench connect`. Each has a socket of its own.
pub const BENCH_CLIENTS_MAX: u32 = 1000;

/// The most tables that `mneme bench connect` creates.
pub const BENCH_TABLES_MAX: u32 = 64;

/// The default validity of a certificate from `cert issue`, in days.
pub const CERT_DAYS: u32 = (CERT_VALIDITY.as_secs() / 86_400) as u32;

/// The longest validity that `cert issue` accepts, in days. It equals that of a new authority.
pub const CERT_DAYS_MAX: i64 = (AUTHORITY_VALIDITY.as_secs() / 86_400) as i64;

// A clean shutdown must take less than 2 s.
const _: () = assert!(CLOSE_WAIT.as_millis() + SHUTDOWN_WAIT.as_millis() < 2000);

/// The least time that `--deadline` leaves for connecting. A deadline that is meant for warm calls
/// may be shorter than a handshake.
pub(crate) const CONNECT_DEADLINE_MIN: Duration = Duration::from_secs(1);

/// The threads that a serving command must be able to start besides its runtime's workers.
pub(crate) const THREADS_BESIDE_WORKERS: usize = 8;
