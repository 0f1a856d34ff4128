//! The bounds of the C library.

/// The largest `size` of a struct. A larger one was not initialized.
pub const STRUCT_BYTES_MAX: usize = 4096;

/// A pull of up to this many keys keeps their statuses on the stack.
pub const STACK_KEYS_MAX: usize = 128;

/// The working memory that a thread keeps between pulls.
pub const SCRATCH_BYTES_KEPT: usize = 16 << 20;

/// Jobs of one client in flight. The next one waits for room.
pub const JOBS_MAX: usize = 4096;

/// Background pushes to one table in flight, each with a copy of its values. The next one waits.
pub const PUSHES_MAX: usize = 64;

/// With this many failures that no flush has returned, background pushes are refused.
pub const PUSH_FAILURES_MAX: usize = 64;
