//! Gives servers and clients cores of their own, for every system alike. Otherwise the kernel
//! decides whether the two ends of a call share a core, which changes its time by a factor of two.

use std::sync::LazyLock;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// The cores that this process was given.
static CORES: LazyLock<Vec<usize>> = LazyLock::new(|| {
    let allowed = sched_getaffinity(None).expect("a thread may read its own affinity");
    let all = 0..CpuSet::MAX_CPU;
    all.filter(|core| allowed.is_set(*core)).collect()
});

/// The first half of the cores.
#[must_use]
pub fn of_servers() -> &'static [usize] {
    &CORES[..CORES.len().div_ceil(2)]
}

/// The second half of the cores, or the only one.
#[must_use]
pub fn of_clients() -> &'static [usize] {
    &CORES[CORES.len() / 2..]
}

/// Moves this thread to the clients' cores, with all threads and processes that it starts later.
pub fn pin_clients() {
    pin(of_clients());
}

/// Like [`pin_clients`], for the servers' cores.
pub fn pin_servers() {
    pin(of_servers());
}

/// Runs `start` on the servers' cores, where the threads and processes that it starts then stay.
pub fn start_server<T>(start: impl FnOnce() -> T) -> T {
    pin_servers();
    let started = start();
    pin_clients();
    started
}

/// The line that tells a reader of the results where everything ran.
#[must_use]
pub fn placement() -> String {
    let (servers, clients) = (of_servers(), of_clients());
    format!("Servers on cores {servers:?}, clients on cores {clients:?}")
}

fn pin(cores: &[usize]) {
    let mut set = CpuSet::new();
    cores.iter().for_each(|core| set.set(*core));
    sched_setaffinity(None, &set).expect("these cores are allowed");
}
