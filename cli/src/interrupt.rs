//! Catches SIGINT and SIGTERM while a command stores rows, so that it can clean up before it exits.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use anyhow::Context;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;
use signal_hook::iterator::Signals;

use crate::limits::CLEAN_UP_NOTED_AFTER;
use crate::output::print_stderr;

/// A flag that a termination signal sets. It is initially clear.
#[derive(Debug, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// Installs the handlers. The first signal only sets the flag, and a second one ends the
    /// process at once.
    ///
    /// # Errors
    /// The operating system refuses to install a handler.
    pub fn watch() -> anyhow::Result<Self> {
        let seen = Arc::new(AtomicBool::new(false));
        for (signal, name) in [(SIGINT, "SIGINT"), (SIGTERM, "SIGTERM")] {
            // Register the exit handler first, so that the first signal finds the flag still clear.
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&seen))
                .context(name)?;
            flag::register(signal, Arc::clone(&seen)).context(name)?;
        }
        if std::io::stderr().is_terminal() {
            let mut signals = Signals::new([SIGINT]).context("SIGINT")?;
            thread::spawn(move || {
                signals.forever().next();
                thread::sleep(CLEAN_UP_NOTED_AFTER);
                print_stderr("still cleaning up; another Ctrl-C ends the command at once");
            });
        }
        Ok(Self(seen))
    }

    /// Whether a signal has come.
    pub fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_signal_is_noted() {
        let interrupt = Interrupt::watch().expect("a handler");
        assert!(!interrupt.is_set());
        signal_hook::low_level::raise(SIGTERM).expect("a signal");
        assert!(interrupt.is_set());
        assert!(!Interrupt::default().is_set());
    }
}
