//! Catches SIGINT and SIGTERM while a command stores rows, so that it can clean up before it exits.

use std::io::IsTerminal;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::Instant;

use anyhow::Context;
use mneme_admin::snapshots::{THREAD_NAME, is_interrupted_worker};
use mneme_client::SharedInterrupt;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

use crate::limits::{CALL_CANCELLED_AFTER, CLEAN_UP_NOTED_AFTER};
use crate::output::print_stderr;

/// The state of a command that a termination signal may stop.
#[derive(Debug, Default, Clone)]
pub struct Interrupt {
    has_signal: Arc<AtomicBool>,
    /// Whether the command was told of the signal. Its later calls are the cleanup.
    is_stopping: Arc<AtomicBool>,
}

impl Interrupt {
    /// Installs the handlers. The first signal only sets the flag, and a second one ends the
    /// process at once.
    ///
    /// # Errors
    /// The operating system refuses to install a handler.
    pub fn watch(&self) -> anyhow::Result<()> {
        let seen = &self.has_signal;
        for (signal, name) in [(SIGINT, "SIGINT"), (SIGTERM, "SIGTERM")] {
            // Register the exit handler first, so that the first signal finds the flag still clear.
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(seen))
                .context(name)?;
            flag::register(signal, Arc::clone(seen)).context(name)?;
        }
        if std::io::stderr().is_terminal() {
            let mut signals = Signals::new([SIGINT]).context("SIGINT")?;
            thread::spawn(move || {
                signals.forever().next();
                thread::sleep(CLEAN_UP_NOTED_AFTER);
                print_stderr("still cleaning up; another Ctrl-C ends the command at once");
            });
        }
        Ok(())
    }

    /// Whether a signal has come. The command must then stop.
    pub fn is_set(&self) -> bool {
        let has_signal = self.has_signal.load(Ordering::Relaxed);
        self.is_stopping.fetch_or(has_signal, Ordering::Relaxed);
        has_signal
    }

    /// Cancels the one call of a client that keeps the command from seeing a signal. Later calls
    /// are the cleanup, and go on. The calls of a restore's threads all end.
    pub fn of_waiting_call(&self) -> SharedInterrupt {
        let (this, signalled) = (self.clone(), OnceLock::new());
        SharedInterrupt::new(move || {
            if thread::current().name() == Some(THREAD_NAME) {
                return is_interrupted_worker();
            }
            this.has_signal.load(Ordering::Relaxed)
                && signalled.get_or_init(Instant::now).elapsed() >= CALL_CANCELLED_AFTER
                && !this.is_stopping.swap(true, Ordering::Relaxed)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_signal_is_noted() {
        let interrupt = Interrupt::default();
        interrupt.watch().expect("a handler");
        assert!(!interrupt.is_set());
        signal_hook::low_level::raise(SIGTERM).expect("a signal");
        assert!(interrupt.is_set());
        assert!(!Interrupt::default().is_set());
    }
}
