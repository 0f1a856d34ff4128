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

/// The least room for one read from a socket.
pub const READ_BYTES: usize = 16 << 10;

/// A connection gives back a buffer that has grown beyond this size when it has emptied it.
pub const KEPT_BUFFER_BYTES: usize = 4 << 20;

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

/// How often a thread asks the catalogue whether a table that refuses a command was created again.
pub const REOPEN_EVERY: Duration = Duration::from_millis(100);

/// The pause after a connection could not be accepted, as for a lack of file descriptors.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The bytes of a client's text that an error repeats.
pub const QUOTED_BYTES_MAX: usize = 128;
