//! Processor time of whole processes. It shows the cost of a row regardless of other load.

use std::fs;
use std::time::Duration;

use anyhow::{Context, Result};

/// The processor time used by the live threads of a process.
///
/// # Errors
/// If the process does not exist, or its `schedstat` files cannot be parsed.
pub fn cpu_time(pid: u32) -> Result<Duration> {
    let mut sum_ns = 0;
    for thread in fs::read_dir(format!("/proc/{pid}/task"))? {
        let Ok(text) = fs::read_to_string(thread?.path().join("schedstat")) else {
            continue; // the thread has exited
        };
        let first = text.split(' ').next().and_then(|ns| ns.parse::<u64>().ok());
        sum_ns += first.with_context(|| format!("no time in schedstat: '{text}'"))?;
    }
    Ok(Duration::from_nanos(sum_ns))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_grows_with_work() {
        let pid = std::process::id();
        let before = cpu_time(pid).expect("a time");
        while cpu_time(pid).expect("a time") == before {
            std::hint::spin_loop();
        }
    }
}
