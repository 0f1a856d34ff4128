//! Every bound of this crate, with its reason.

use std::time::Duration;

/// The sources of one lookup, and the outputs of one call. A kernel takes 4 KiB of arguments.
pub const SOURCES_MAX: usize = 64;

/// The bytes of one source's rows in one lookup. The kernel counts their words in 32 bits.
pub const SOURCE_BYTES_MAX: usize = 16 << 30;

/// CUDA 12.0, whose compiler has made `kernel.ptx`.
pub(crate) const DRIVER_VERSION_MIN: i32 = 12_000;

/// How long the GPU reads a version after the host has last found it valid. It is below the lease
/// of a client that reads in place, and far above the delays of a busy host.
pub(crate) const TERM: Duration = Duration::from_secs(1);

/// How often a lookup's thread checks its versions and renews their term. A request that it does
/// not expect, as after a freeze, waits this long at most.
pub(crate) const TICK: Duration = Duration::from_millis(10);

/// How long the thread polls without a pause after a request. It covers a step of a large model.
pub(crate) const SPIN: Duration = Duration::from_millis(100);

/// A yield that takes longer has given the core to another thread for its whole time slice. The
/// thread then sleeps for [`BUSY_POLL`] between polls, because a waking thread gets a core at once.
pub(crate) const YIELD_MAX: Duration = Duration::from_micros(200);
pub(crate) const BUSY_POLL: Duration = Duration::from_micros(20);

/// The pause between later polls, and so what the first lookup after a break may lose.
pub(crate) const IDLE_POLL: Duration = Duration::from_millis(1);

/// The part of a lookup's deadline that its pull gets, so that the pull's own error is reported.
pub(crate) const PULL_SHARE: f64 = 0.9;

/// The GPU's timer is taken to lose one part in this many against the host's clock. Crystals differ
/// by up to one in 5,000.
pub(crate) const TIMER_DRIFT: u64 = 2000;

/// The most that is registered at once. Other calls of the driver wait meanwhile, about 12 ms.
pub(crate) const PIECE_BYTES: u64 = 128 << 20;

/// The pause after each piece that is unregistered, which lets the program's launches through.
pub(crate) const UNREGISTER_PAUSE: Duration = Duration::from_millis(1);

/// The shards of a new version whose first and last rows the GPU reads in its trial.
pub(crate) const TRIED_SHARDS: u32 = 64;

/// The first and the longest pause before a version that could not be registered is tried again.
pub(crate) const RETRY_PAUSES: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(600)];

/// How long a trial's kernel waits for a thread that is already polling.
pub(crate) const TRIAL_DEADLINE: Duration = Duration::from_secs(2);

/// How long an exit waits for a background thread's call of the driver.
pub(crate) const EXIT_WAIT: Duration = Duration::from_secs(2);

/// The threads of a launch with one block: the most that a block can have.
pub(crate) const BLOCK_THREADS: u32 = 1024;

/// Up to this many words, one block runs all stages. Each of its threads then makes two reads of
/// host memory, and the second costs about as much as another launch.
pub(crate) const ONE_BLOCK_WORDS: u64 = 2 * BLOCK_THREADS as u64;

/// The threads of each block of a larger gather, which takes half of the multiprocessors at most.
/// That keeps more bytes in flight than PCIe needs, and leaves room for the model's kernels.
pub(crate) const GATHER_THREADS: u32 = 512;

const _: () = assert!(TICK.as_millis() * 50 <= TERM.as_millis());
