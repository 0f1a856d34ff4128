//! The bounds of the gateway.

use std::time::Duration;

/// The most arguments of one command, its name included.
pub const ARGUMENTS_MAX: usize = 1 << 20;

/// The size limit of one argument. It is sixteen times the largest row, so that a value of the
/// wrong size is still parsed, and gets an error that names the right size.
pub const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// The size limit of one command, and of one transaction. It also limits the input that is buffered
/// while a client is not reading its replies.
pub const REQUEST_BYTES_MAX: usize = 64 << 20;

/// The size limit of a command from a client that has not authenticated yet.
pub const STRANGER_BYTES_MAX: usize = 4096;

/// The size limit of an inline command: a plain line of text instead of a RESP array.
pub const INLINE_BYTES_MAX: usize = 64 << 10;

/// The most bytes of rows that one command, or one transaction, may read or write.
pub const ROW_BYTES_MAX: usize = 64 << 20;

/// Pipelined commands are batched into one pull or push up to this size. Buffered replies are sent
/// when they reach this size too.
pub const BATCH_BYTES: usize = 1 << 20;

/// The least free buffer space for one read from a socket.
pub const READ_BYTES: usize = 16 << 10;

/// A connection shrinks an emptied buffer if its capacity exceeds this.
pub const KEPT_BUFFER_BYTES: usize = 4 << 20;

/// The default memory for the buffers of all connections: two of the largest commands at once.
pub(crate) const BUFFER_BYTES_DEFAULT: usize = 256 << 20;

/// The memory that each connection may take beside the budget that all share.
pub(crate) const OWN_BYTES: usize = 64 << 10;

/// The memory charged for each key of a batch on top of its row: bookkeeping and reply framing.
pub(crate) const KEY_BYTES: usize = 128;

/// How long a slow client may hold memory that another connection awaits, before it is closed.
pub(crate) const SLOW_CLIENT_GRACE: Duration = Duration::from_secs(3);

/// A client that sends or reads at least this fast is not slow, however long it takes.
pub(crate) const SLOW_CLIENT_BYTES_PER_S: u64 = 1 << 20;

/// The most sequential calls of one batch to one table. Each takes a round trip and memory.
pub(crate) const STAGES_MAX: usize = 64;

/// How many rows a `SCAN` without `COUNT` examines. It exceeds the default of Redis, because each
/// `SCAN` costs round trips to a node.
pub(crate) const SCAN_COUNT_DEFAULT: usize = 100;

/// The most rows that one `SCAN` looks at.
pub(crate) const SCAN_COUNT_MAX: usize = 10_000;

/// The most shards that one `SCAN` asks.
pub(crate) const SCAN_STEPS_MAX: usize = 256;

/// The longest `SCAN` pattern. Matching takes up to pattern length times key length steps.
pub(crate) const PATTERN_BYTES_MAX: usize = 256;

/// The most tables whose rows `DBSIZE` counts concurrently.
pub(crate) const DESCRIBED_AT_ONCE: usize = 16;

/// How long `INFO` waits for the key count. It is short: clients use `INFO` as a readiness probe.
pub(crate) const INFO_KEYS_WITHIN: Duration = Duration::from_millis(250);

/// How long `INFO` caches the number of keys.
pub(crate) const INFO_KEYS_KEPT: Duration = Duration::from_secs(1);

/// How often the files of the password and the certificate are read.
pub(crate) const RELOAD_EVERY: Duration = Duration::from_millis(500);

/// During a graceful shutdown, a connection is closed once it has been idle for this long.
pub(crate) const DRAIN_QUIET: Duration = Duration::from_millis(100);

/// This long into a graceful shutdown, busy connections are closed too, between two commands.
pub(crate) const DRAIN_BUSY: Duration = Duration::from_secs(1);

/// This long into a graceful shutdown, all connections are closed. The time is longer than a call's
/// default deadline, and shorter than the 30 s that Kubernetes allows.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(15);

/// The idle time before TCP sends keep-alive probes. It is below the 4 minutes or more after which
/// load balancers drop an idle connection.
pub(crate) const KEEPALIVE_AFTER: Duration = Duration::from_mins(2);

/// The most distinct tables that one command or batch may use.
pub const TABLES_AT_ONCE: usize = 256;

/// The default limit on open connections, the same as in Redis.
pub const CONNECTIONS_DEFAULT: usize = 10_000;

/// The most serving threads that a gateway can be configured with.
pub const THREADS_MAX: usize = 256;

/// How long a client may take for its TLS handshake and its password.
pub const LOGIN_WITHIN: Duration = Duration::from_secs(10);

/// A connection fails if its input buffer is full and its client reads no reply for this long.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// How long a connection that is being closed is still read, so that its client gets the last reply
/// instead of a reset.
pub const LINGER: Duration = Duration::from_secs(1);

/// A thread reopens a table that refuses commands at most this often, to see if it was recreated.
/// The error of an unreachable catalogue is cached for the same time.
pub const REOPEN_EVERY: Duration = Duration::from_millis(100);

/// The pause after a connection could not be accepted, as for a lack of file descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The most bytes of a client's input that an error message quotes.
pub const QUOTED_BYTES_MAX: usize = 128;
