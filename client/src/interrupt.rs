//! Lets the thread that waits in a blocking call cancel that call, for example on Ctrl-C.

use std::fmt;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;

use tokio::time::{Instant, interval_at};

use crate::config::ClientConfig;
use crate::error::ClientError;
use crate::limits::INTERRUPT_EVERY;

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

// A configuration may cross `catch_unwind`, with or without one of these.
impl std::panic::UnwindSafe for SharedInterrupt {}
impl std::panic::RefUnwindSafe for SharedInterrupt {}

/// The interrupts of a configuration.
pub(crate) struct Interrupts(Option<Interrupt>, Option<SharedInterrupt>);

impl Interrupts {
    pub(crate) fn of(config: &ClientConfig) -> Self {
        Self(config.interrupt, config.shared_interrupt.clone())
    }

    fn shall_end(&self) -> bool {
        self.0.is_some_and(|plain| plain.0()) || self.1.as_ref().is_some_and(|shared| shared.0())
    }
}

/// Runs `call`, and cancels it as soon as `interrupt` fires. Only calls that have to wait poll the
/// interrupt, so a call that completes at once needs no timer.
///
/// # Errors
/// [`ClientError::Interrupted`], and the call's own.
pub(crate) async fn interruptible<T>(
    interrupt: &Interrupts,
    call: impl Future<Output = Result<T, ClientError>>,
) -> Result<T, ClientError> {
    if matches!(interrupt, Interrupts(None, None)) {
        return call.await;
    }
    let mut call = pin!(call);
    let mut ticks = None;
    poll_fn(|cx| {
        if let Poll::Ready(done) = call.as_mut().poll(cx) {
            return Poll::Ready(done);
        }
        let ticks = ticks
            .get_or_insert_with(|| interval_at(Instant::now() + INTERRUPT_EVERY, INTERRUPT_EVERY));
        while ticks.poll_tick(cx).is_ready() {
            if interrupt.shall_end() {
                return Poll::Ready(Err(ClientError::Interrupted));
            }
        }
        Poll::Pending
    })
    .await
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::*;

    /// A call that never completes is cancelled when the interrupt is polled for the third time.
    #[tokio::test]
    async fn a_call_that_waits_is_ended_when_asked() {
        static ASKED: AtomicU32 = AtomicU32::new(0);
        let third = Interrupt(|| ASKED.fetch_add(1, Ordering::Relaxed) == 2);
        let begun = Instant::now();
        let ended = interruptible::<()>(&Interrupts(Some(third), None), pending()).await;
        assert!(matches!(ended, Err(ClientError::Interrupted)));
        assert!(begun.elapsed() >= 3 * INTERRUPT_EVERY);
    }

    #[tokio::test]
    async fn an_interrupt_holds_state() {
        let asked = Arc::new(AtomicU32::new(0));
        let counted = Arc::clone(&asked);
        let second = SharedInterrupt::new(move || counted.fetch_add(1, Ordering::Relaxed) == 1);
        let ended = interruptible::<()>(&Interrupts(None, Some(second)), pending()).await;
        assert!(matches!(ended, Err(ClientError::Interrupted)));
        assert_eq!(asked.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn a_call_that_is_done_is_not_asked_about() {
        let never = Interrupt(|| unreachable!("the call is done"));
        assert_eq!(
            interruptible(&Interrupts(Some(never), None), ready(Ok(5)))
                .await
                .ok(),
            Some(5)
        );
        assert_eq!(
            interruptible(&Interrupts(None, None), ready(Ok(6)))
                .await
                .ok(),
            Some(6)
        );
    }
}
