//! What a process takes from its host, and what therefore differs between two runs.
//!
//! * [`clock`]: the time.
//! * [`random`](mod@random): random numbers, and the order of hash maps.
//! * [`disk`]: the calls that decide what a power cut leaves, and how much room there is.
//! * `blocking` (cargo feature `blocking`): threads, and work that may block one.
//!
//! `net`, `meta`, `server` and `client` get all of this here, and `clippy.toml` forbids them the
//! originals. `memory` and `snapshot` sync their files here.
//!
//! Each function is the original, inlined, so production pays nothing. Only a build with `--cfg
//! mneme_simulation` has the module `simulated`, through which `tests/simulation` answers instead.

#![forbid(unsafe_code)]

/// Evaluates `$simulated` with the simulated host in a build for the simulation, else `$real`.
macro_rules! real_or_simulated {
    ($real:expr, |$host:pat_param| $simulated:expr) => {{
        #[cfg(not(mneme_simulation))]
        let result = $real;
        #[cfg(mneme_simulation)]
        let result = {
            let $host = $crate::simulated::host();
            $simulated
        };
        result
    }};
}

#[cfg(all(feature = "blocking", not(mneme_simulation)))]
pub mod blocking;
pub mod clock;
pub mod disk;
pub mod random;
#[cfg(mneme_simulation)]
pub mod simulated;

pub use random::random;
#[cfg(mneme_simulation)]
pub use simulated::blocking;

/// The id of the running kernel, which is the same for all processes and containers of a host.
/// `None` if it cannot be read.
#[must_use]
pub fn boot_id() -> Option<String> {
    let id = real_or_simulated!(
        std::fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?,
        |host| host.boot_id()
    );
    Some(id.trim().to_owned())
}
