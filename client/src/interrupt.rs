//! Lets the thread that waits in a blocking call cancel that call, for example on Ctrl-C.

use std::cell::Cell;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use mneme_host::clock;
use tokio::runtime::Runtime;
use tokio::time::timeout_at;

use crate::config::ClientConfig;
use crate::error::ClientError;
use crate::limits::INTERRUPT_EVERY;
use crate::signal::Signal;

/// A function that a blocking call polls periodically on the waiting thread. The call is cancelled
/// when it returns true.
#[derive(Clone, Copy)]
pub struct Interrupt(pub fn() -> bool);

impl fmt::Debug for Interrupt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Interrupt")
    }
}

impl PartialEq for Interrupt {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::fn_addr_eq(self.0, other.0)
    }
}

impl Eq for Interrupt {}

/// An [`Interrupt`] that holds state, such as a flag or a cancellation token. Clones share it.
///
/// ```
/// # use std::sync::{Arc, atomic::{AtomicBool, Ordering}};
/// # use mneme_client::{ClientConfig, SharedInterrupt};
/// # let mut config = ClientConfig::new(Vec::new(), "certs");
/// let stop = Arc::new(AtomicBool::new(false));
/// let seen = Arc::clone(&stop);
/// config.shared_interrupt = Some(SharedInterrupt::new(move || seen.load(Ordering::Relaxed)));
/// ```
#[derive(Clone)]
pub struct SharedInterrupt(Arc<dyn Fn() -> bool + Send + Sync>);

impl SharedInterrupt {
    /// Creates an interrupt that cancels a waiting call when `shall_end` returns true.
    pub fn new(shall_end: impl Fn() -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(shall_end))
    }
}

impl fmt::Debug for SharedInterrupt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SharedInterrupt")
    }
}

impl PartialEq for SharedInterrupt {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for SharedInterrupt {}

// A configuration may cross `catch_unwind`, even if it holds a `SharedInterrupt`.
impl std::panic::UnwindSafe for SharedInterrupt {}
impl std::panic::RefUnwindSafe for SharedInterrupt {}

thread_local!(static IS_IGNORED: Cell<bool> = const { Cell::new(false) });

/// Keeps this thread's calls from polling any interrupt. It is for a library's own threads.
pub fn ignore_interrupts_on_this_thread() {
    IS_IGNORED.set(true);
}

/// The interrupts of a configuration.
#[derive(Default)]
pub(crate) struct Interrupts(Option<Interrupt>, Option<SharedInterrupt>);

impl Interrupts {
    pub(crate) fn of(config: &ClientConfig) -> Self {
        Self(config.interrupt, config.shared_interrupt.clone())
    }

    pub(crate) fn shall_end(&self) -> bool {
        let shared = || self.1.as_ref().is_some_and(|shared| shared.0());
        !IS_IGNORED.get() && (self.0.is_some_and(|plain| plain.0()) || shared())
    }

    /// Runs `call` until it ends or an interrupt fires, and drives the runtime while it waits. The
    /// call and the interrupts are polled outside the runtime, so a signal handler of Python may
    /// wait for background calls, or make calls of its own. `before_wait` is called before each
    /// wait.
    ///
    /// # Errors
    /// [`ClientError::Interrupted`], and the call's own.
    pub(crate) fn block_on<T>(
        &self,
        runtime: &Runtime,
        before_wait: &dyn Fn(),
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        // A call may spawn tasks, also when it is dropped.
        let _within = runtime.enter();
        let mut call = pin!(call);
        let signal = Arc::<Signal>::default();
        let waker = Waker::from(Arc::clone(&signal));
        let mut due =
            (self.0.is_some() || self.1.is_some()).then(|| clock::now() + INTERRUPT_EVERY);
        loop {
            if let Poll::Ready(output) = call.as_mut().poll(&mut Context::from_waker(&waker)) {
                return output;
            }
            before_wait();
            self.wait(runtime, &signal, &mut due)?;
        }
    }

    /// It is not generic, so that the scheduler is compiled once instead of once for each call.
    fn wait(
        &self,
        runtime: &Runtime,
        signal: &Signal,
        due: &mut Option<Instant>,
    ) -> Result<(), ClientError> {
        let Some(due) = due else {
            runtime.block_on(signal.wait());
            return Ok(());
        };
        let _ = runtime.block_on(timeout_at((*due).into(), signal.wait()));
        if clock::now() >= *due {
            if self.shall_end() {
                return Err(ClientError::Interrupted);
            }
            *due = clock::now() + INTERRUPT_EVERY;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A call that never completes is cancelled when the interrupt is polled for the third time.
    #[test]
    fn an_interrupt_cancels_a_waiting_call() {
        static ASKED: AtomicU32 = AtomicU32::new(0);
        let third = Interrupt(|| ASKED.fetch_add(1, Ordering::Relaxed) == 2);
        let begun = std::time::Instant::now();
        let ended = Interrupts(Some(third), None).block_on::<()>(
            &Runtime::new().unwrap(),
            &|| (),
            pending(),
        );
        assert!(matches!(ended, Err(ClientError::Interrupted)));
        assert!(begun.elapsed() >= 3 * INTERRUPT_EVERY);
    }

    #[test]
    fn an_interrupt_holds_state() {
        let asked = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&asked);
        let second = SharedInterrupt::new(move || counted.fetch_add(1, Ordering::Relaxed) == 1);
        let ended = Interrupts(None, Some(second)).block_on::<()>(
            &Runtime::new().unwrap(),
            &|| (),
            pending(),
        );
        assert!(matches!(ended, Err(ClientError::Interrupted)));
        assert_eq!(asked.load(Ordering::Relaxed), 2);
    }

    #[test]
    fn a_finished_call_does_not_poll_its_interrupt() {
        let never = Interrupt(|| unreachable!("the call is done"));
        for interrupt in [Some(never), None] {
            let ended = Interrupts(interrupt, None).block_on(
                &Runtime::new().unwrap(),
                &|| (),
                ready(Ok(5)),
            );
            assert_eq!(ended.ok(), Some(5));
        }
    }
}
