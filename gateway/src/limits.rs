//! The bounds of the gateway.

use std::time::Duration;

/// The arguments of one command, its name included.
pub const ARGUMENTS_MAX: usize = 1 << 20;

/// The bytes of one argument: sixteen times the largest row, so that a value of the wrong size gets
/// an error that names the right one.
pub const ARGUMENT_BYTES_MAX: usize = 1 << 20;

/// The bytes of one command, of the commands of one transaction, and of those that wait while their
/// client does not read.
pub const REQUEST_BYTES_MAX: usize = 64 << 20;

/// The bytes of a command before its client has given the password.
pub const STRANGER_BYTES_MAX: usize = 4096;

/// The bytes of an inline command.
pub const INLINE_BYTES_MAX: usize = 64 << 10;

/// The bytes of the rows that one command, or one transaction, reads or writes.
pub const ROW_BYTES_MAX: usize = 64 << 20;

/// Pipelined commands share a pull or push until it has this many bytes, and replies are sent once
/// they have as many.
pub const BATCH_BYTES: usize = 1 << 20;

/// The least free buffer space for one read from a socket.
pub const READ_BYTES: usize = 16 << 10;

/// A connection gives back a buffer that has grown beyond this size when it has emptied it.
pub const KEPT_BUFFER_BYTES: usize = 4 << 20;

/// The default memory for the buffers of all connections: two of the largest commands at once.
pub(crate) const BUFFER_BYTES_DEFAULT: usize = 256 << 20;

/// The memory that each connection may take beside the budget that all share.
pub(crate) const OWN_BYTES: usize = 64 << 10;

/// The memory that a key of a batch takes beside its row: its positions, and its reply's framing.
pub(crate) const KEY_BYTES: usize = 128;

/// How long a slow client may hold memory that another connection awaits, before it is closed.
pub(crate) const SLOW_CLIENT_GRACE: Duration = Duration::from_secs(3);

/// A client that sends or reads at least this fast is not slow, however long it takes.
pub(crate) const SLOW_CLIENT_BYTES_PER_S: u64 = 1 << 20;

/// The most sequential calls of one batch to one table. Each takes a round trip and memory.
pub(crate) const STAGES_MAX: usize = 64;

/// The rows that a `SCAN` without `COUNT` looks at. Each call takes round trips to a node, so it is
/// more than in Redis.
pub(crate) const SCAN_COUNT_DEFAULT: usize = 100;

/// The most rows that one `SCAN` looks at.
pub(crate) const SCAN_COUNT_MAX: usize = 10_000;

/// The most shards that one `SCAN` asks.
pub(crate) const SCAN_STEPS_MAX: usize = 256;

/// The longest `SCAN` pattern. Matching takes up to pattern length times key length steps.
pub(crate) const PATTERN_BYTES_MAX: usize = 256;

/// The tables whose rows `DBSIZE` counts at the same time.
pub(crate) const DESCRIBED_AT_ONCE: usize = 16;

/// How long `INFO` waits for the number of keys. Clients send it to learn that a server is ready.
pub(crate) const INFO_KEYS_WITHIN: Duration = Duration::from_millis(250);

/// How long `INFO` caches the number of keys.
pub(crate) const INFO_KEYS_KEPT: Duration = Duration::from_secs(1);

/// How often the files of the password and the certificate are read.
pub(crate) const RELOAD_EVERY: Duration = Duration::from_millis(500);

/// A gateway that drains closes a connection that has been idle for this long.
pub(crate) const DRAIN_QUIET: Duration = Duration::from_millis(100);

/// After draining for this long, a gateway also closes a busy connection, between two commands.
pub(crate) const DRAIN_BUSY: Duration = Duration::from_secs(1);

/// After draining for this long, a gateway closes all connections. The time is longer than a call's
/// default deadline, and shorter than the 30 s that Kubernetes allows.
pub(crate) const DRAIN_MAX: Duration = Duration::from_secs(15);

/// The silence after which TCP probes a client. Load balancers forget a connection after 4 minutes
/// or more.
pub(crate) const KEEPALIVE_AFTER: Duration = Duration::from_secs(120);

/// The tables that one command or batch names.
pub const TABLES_AT_ONCE: usize = 256;

/// The default number of connections, which is that of Redis.
pub const CONNECTIONS_DEFAULT: usize = 10_000;

/// The most threads.
pub const THREADS_MAX: usize = 256;

/// How long a client may take for its TLS handshake and its password.
pub const LOGIN_WITHIN: Duration = Duration::from_secs(10);

/// How long a client may read no reply once the gateway has stopped reading its commands.
pub const STALL_MAX: Duration = Duration::from_secs(30);

/// How long a connection that is being closed is still read, so that its client gets the last reply
/// instead of a reset.
pub const LINGER: Duration = Duration::from_secs(1);

/// How often a thread asks the catalogue whether a table that refuses a command was created again,
/// and how long it repeats the error of a catalogue that did not answer.
pub const REOPEN_EVERY: Duration = Duration::from_millis(100);

/// The pause after a connection could not be accepted, as for a lack of file descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The most bytes of a client's input that an error message quotes.
pub const QUOTED_BYTES_MAX: usize = 128;
