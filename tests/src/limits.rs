//! Deadlines of the harness. Generous: a machine with two busy cores must pass, and what hangs
//! must fail before the runner's own limit.

use std::str::FromStr;
use std::time::Duration;

/// How long a process may take to print that it is ready.
pub const READY: Duration = Duration::from_mins(1);

/// How long a command may run.
pub const COMMAND: Duration = Duration::from_mins(2);

/// How long any other condition may take to become true.
pub const SOON: Duration = Duration::from_secs(30);

/// How long a guest may take to boot, run a test's body and power off.
pub const GUEST: Duration = Duration::from_mins(10);

/// In a guest, whose CPU is emulated, deadlines and pauses are this many times as long.
pub const GUEST_SLOWDOWN: u32 = 5;

/// The shortest pause between two checks of a condition.
pub const POLL: Duration = Duration::from_millis(10);

/// The longest pause between two checks of a condition.
pub(crate) const POLL_MAX: Duration = Duration::from_millis(250);

/// The pause of [`pace`].
const PACE: Duration = Duration::from_millis(100);

const _: () = assert!(POLL_MAX.as_millis() < SOON.as_millis() / 10);

/// `short`, or `long` with `MNEME_SOAK=1`.
#[must_use]
pub fn short_or_soak<T>(short: T, long: T) -> T {
    match std::env::var_os("MNEME_SOAK") {
        Some(_) => long,
        None => short,
    }
}

/// The wait for something that is promised within `seconds` and that the simulation cannot show.
/// Only `MNEME_SOAK=1` enforces the promise, because that needs an idle machine.
#[must_use]
pub fn promised(seconds: u64) -> Duration {
    short_or_soak(SOON, Duration::from_secs(seconds))
}

/// The rounds of a stress test: all of them with `MNEME_SOAK=1`, and otherwise a tenth.
#[must_use]
pub fn stress_rounds(in_soak: usize) -> usize {
    short_or_soak(in_soak / 10, in_soak)
}

/// Pauses a background client between two calls, so that it does not take a whole core for as long
/// as its test waits. With `MNEME_SOAK=1` it runs at full speed.
pub fn pace() {
    std::thread::park_timeout(short_or_soak(PACE, Duration::ZERO));
}

/// The number in an environment variable, such as the seed or the rounds of a long run.
///
/// # Panics
/// If the variable is set to anything else.
#[must_use]
pub fn env_number<T: FromStr>(name: &str) -> Option<T> {
    let text = std::env::var(name).ok()?;
    let number = text.parse::<T>();
    Some(number.unwrap_or_else(|_| panic!("{name}={text} is no number")))
}
