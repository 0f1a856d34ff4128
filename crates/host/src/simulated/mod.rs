//! The host as a simulation provides it. It exists only with `--cfg mneme_simulation`.
//!
//! All simulated processes run on one thread, each on a runtime of its own whose clock is paused.

pub mod blocking;

use std::cell::{Cell, RefMut};
use std::fmt::Debug;
use std::fs::File;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::{Instant, SystemTime};

use rand::rngs::StdRng;

/// The host of the running simulated process. Most methods replace the function of the same name.
#[allow(missing_docs, clippy::missing_errors_doc)]
pub trait Host {
    fn now(&self) -> Instant;
    fn boot_ns(&self) -> u64;
    fn wall(&self) -> SystemTime;
    fn boot_id(&self) -> String;
    fn variable(&self, name: &str) -> Option<String>;
    fn limit(&self, name: &str) -> Option<u64>;
    fn reached(&self, event: &'static str);
    /// Resolves when a node may see an answer of the catalogue, other than a lease renewal. The
    /// simulated network cannot delay single answers, because it sees only encrypted packets.
    fn catalogue_lag(&self) -> Pin<Box<dyn Future<Output = ()> + Send>>;
    /// Resolves when a node's long work for a map may go on.
    fn job_lag(&self) -> Pin<Box<dyn Future<Output = ()> + Send>>;
    fn listen(&self, addr: SocketAddr) -> Box<dyn Listener>;
    fn connect(&self, addr: SocketAddr) -> Box<dyn Stream>;
    fn generator(&self) -> RefMut<'_, StdRng>;
    fn sync(&self, file: &File) -> io::Result<()>;
    /// Announces a write that may replace bytes.
    fn will_write(&self, file: &File, offset: u64, bytes: usize);
    /// Announces a read of rows from the disk, which may take time or fail.
    fn will_read(&self) -> io::Result<()>;
    fn free_bytes(&self, path: &Path) -> u64;
    /// A future that runs `work` as a stackful coroutine, which [`Host::block`] can suspend.
    fn thread(&self, work: Box<dyn FnOnce()>) -> Pin<Box<dyn Future<Output = ()>>>;
    fn is_in_thread(&self) -> bool;
    /// Suspends the current [`Host::thread`] until `poll` is ready.
    fn block(&self, poll: &mut dyn FnMut(&mut Context<'_>) -> Poll<()>);
}

/// A TCP port.
pub trait Listener: Debug + Send + Sync {
    /// Takes the next connection, with the address of its other end.
    fn poll_accept(&self, task: &mut Context<'_>) -> Poll<(Box<dyn Stream>, SocketAddr)>;
}

/// One end of a TCP connection. Dropping it closes the connection.
#[allow(clippy::missing_errors_doc)]
pub trait Stream: Debug + Send + Sync {
    /// Waits until the other host has accepted or refused the connection.
    fn poll_connected(&self, task: &mut Context<'_>) -> Poll<io::Result<()>>;
    /// Copies bytes that have arrived, and returns their number: 0 at the end of the stream.
    fn poll_peek(&self, task: &mut Context<'_>, out: &mut [u8]) -> Poll<io::Result<usize>>;
    /// Removes bytes that were peeked at.
    fn consume(&self, bytes: usize);
    /// Sends some of the bytes, and returns their number.
    fn send(&self, bytes: &[u8]) -> io::Result<usize>;
    /// Closes the connection. With `discard`, the other end gets a reset.
    fn shut_down(&self, discard: bool);
}

thread_local! {
    static HOST: Cell<Option<&'static dyn Host>> = const { Cell::new(None) };
}

/// Routes this thread's calls of the crate's functions to the simulated `host`.
pub fn install(host: &'static dyn Host) {
    HOST.set(Some(host));
}

pub(crate) fn installed() -> Option<&'static dyn Host> {
    HOST.get()
}

/// This thread's simulated host.
///
/// # Panics
/// If none is installed.
#[must_use]
pub fn host() -> &'static dyn Host {
    installed().expect("a simulation installs its host first")
}
