//! The bounds of the C library.

use std::time::Duration;

/// How often an exit looks whether the background pushes have ended.
pub const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The largest `size` field of a caller's struct. A larger value is taken as uninitialized.
pub const STRUCT_BYTES_MAX: usize = 4096;

/// A pull of up to this many keys keeps their statuses on the stack.
pub const STACK_KEYS_MAX: usize = 128;

/// A pull reuses its thread's scratch buffers only up to this size, which bounds idle memory.
pub const SCRATCH_BYTES_KEPT: usize = 16 << 20;

/// The most background pulls of one client in flight. Starting another blocks until one ends.
pub const JOBS_MAX: usize = 4096;

/// The most background pushes in flight to one table, each with a copy of its values. More block.
pub const PUSHES_MAX: usize = 64;

/// New background pushes are refused while this many failures await `mneme_flush`.
pub const PUSH_FAILURES_MAX: usize = 64;

/// The initial capacity of an error message.
pub const MESSAGE_BYTES_USUAL: usize = 256;
