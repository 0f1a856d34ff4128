//! The host as a simulation provides it. It exists only with `--cfg mneme_simulation`.
//!
//! All simulated processes run on one thread, each on a runtime of its own whose clock is paused.

pub mod blocking;

use std::cell::{Cell, RefMut};
use std::fs::File;
use std::io;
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

fn host() -> &'static dyn Host {
    installed().expect("blocking work needs a simulated host")
}
