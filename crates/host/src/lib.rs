//! A process's sources of nondeterminism, wrapped so that a simulation can replace them.
//!
//! * [`clock`]: the time.
//! * [`random`](mod@random): random numbers, and the order of hash maps.
//! * [`disk`]: the calls that decide what a power cut leaves, and how much room there is.
//! * [`sync`]: locking that ignores poisoning.
//! * `sort`: a sort that is compiled once.
//! * [`yielding`]: long work that lets other threads have its core.
//! * `blocking` (cargo feature `blocking`): threads, and work that may block one.
//! * `pieces` (the same feature): the threads that share a large call.
//! * `limit!`, `reached`: limits that a simulation lowers, and code paths that it counts.
//!
//! `net`, `meta`, `server` and `client` get all of this here, and `clippy.toml` forbids them the
//! originals. `memory` and `snapshot` sync their files here.
//!
//! Each function is the original, inlined, so production pays nothing. Only a build with `--cfg
//! mneme_simulation` has the module `simulated`, through which `tests/simulation` answers instead.

#![forbid(unsafe_code)]

/// Returns `$answer` from the calling function if a simulation has installed a host on this thread.
macro_rules! if_simulated {
    (|$host:ident| $answer:expr) => {
        #[cfg(mneme_simulation)]
        if let Some($host) = $crate::simulated::installed() {
            return $answer;
        }
    };
}

#[cfg(all(feature = "blocking", not(mneme_simulation)))]
pub mod blocking;
pub mod clock;
pub mod disk;
#[cfg(feature = "blocking")]
pub mod pieces;
pub mod progress;
pub mod random;
#[cfg(mneme_simulation)]
pub mod simulated;
pub mod sort;
pub mod sync;
pub mod yielding;

pub use random::random;
#[cfg(mneme_simulation)]
pub use simulated::blocking;

/// The id of the running kernel, which is the same for all processes and containers of a host.
/// `None` if it cannot be read.
#[must_use]
pub fn boot_id() -> Option<String> {
    if_simulated!(|host| Some(host.boot_id()));
    let id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    Some(id.trim_end().to_owned())
}

/// The value of a variable of the environment, if it is set to text.
#[must_use]
pub fn variable(name: &str) -> Option<String> {
    if_simulated!(|host| host.variable(name));
    std::env::var(name).ok()
}

/// The size in bytes that a file of `/proc` gives in KiB after `label`.
#[must_use]
pub fn proc_bytes(path: &str, label: &str) -> Option<u64> {
    let text = std::fs::read_to_string(path).ok()?;
    let line = text.lines().find_map(|line| line.strip_prefix(label))?;
    let kib: u64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib << 10)
}

/// The value of a constant. A simulation may choose a smaller one by the constant's name, so that a
/// small cluster runs the code that otherwise only a large one reaches.
#[macro_export]
macro_rules! limit {
    ($constant:ident) => {
        $crate::named_limit(stringify!($constant), $constant)
    };
}

/// The function behind [`limit!`].
#[inline(always)]
pub fn named_limit<T: TryFrom<u64>>(_name: &str, value: T) -> T {
    if_simulated!(|host| {
        let small = host.limit(_name).and_then(|small| small.try_into().ok());
        small.unwrap_or(value)
    });
    value
}

/// Tells a simulation that a code path was taken, so that it can check its coverage.
#[inline(always)]
pub fn reached(_event: &'static str) {
    if_simulated!(|host| host.reached(_event));
}
