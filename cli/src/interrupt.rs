//! SIGINT and SIGTERM while a command stores rows: it takes back what it began, then it ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::Context;
use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag;

/// Whether somebody wants the command to end; by default nobody does.
#[derive(Debug, Clone, Default)]
pub struct Interrupt(Arc<AtomicBool>);

impl Interrupt {
    /// From now on the first signal is only noted; another one ends the process at once.
    ///
    /// # Errors
    /// The operating system's word.
    pub fn watch() -> anyhow::Result<Self> {
        let seen = Arc::new(AtomicBool::new(false));
        for (signal, name) in [(SIGINT, "SIGINT"), (SIGTERM, "SIGTERM")] {
            // In this order: the first signal must not find the flag set.
            flag::register_conditional_shutdown(signal, 128 + signal, Arc::clone(&seen))
                .context(name)?;
            flag::register(signal, Arc::clone(&seen)).context(name)?;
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
