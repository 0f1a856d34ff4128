//! Limits the rate of deferrable work to what a runtime can keep up with.
//!
//! Each piece of work holds a permit until a short timer on that runtime has fired, and then for a
//! multiple of the timer's delay. Whatever delays timers thus slows the work down: a long run
//! queue, a busy core, or a container's processor quota. No cost has to be known in advance.

use std::net::IpAddr;

use mneme_host::clock;
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::limits::{PACE_DELAY_FACTOR, PACE_PAUSE_MAX, PACE_STEP};
use crate::semaphore::{FairSemaphore, Party};

/// Turns for one kind of work, which hosts share fairly (I-13).
#[derive(Debug)]
pub struct Pacer(FairSemaphore);

impl Pacer {
    /// Creates a pacer with `burst` permits and a queue for `waiting` callers.
    #[must_use]
    pub fn new(burst: usize, waiting: usize) -> Self {
        Self(FairSemaphore::new(burst, waiting))
    }

    /// Waits until work for `host` may begin on `runtime`. Returns `None` if too many callers wait.
    pub async fn turn(&self, host: IpAddr, runtime: &Handle) -> Option<()> {
        let permit = self.0.clone().take(vec![Party::at(host)]).await?;
        let began = clock::now();
        runtime.spawn(async move {
            sleep(PACE_STEP).await;
            // Timers are rounded up by as much as a step.
            if let Some(delay) = clock::since(began).checked_sub(2 * PACE_STEP) {
                sleep(PACE_PAUSE_MAX.min(delay * PACE_DELAY_FACTOR)).await;
            }
            drop(permit);
        });
        Some(())
    }
}
