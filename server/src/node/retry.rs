//! Repeating background work until it succeeds.

use mneme_net::retry::exponential;
use mneme_proto::refusal::Refusal;
use tokio::task::yield_now;
use tokio::time::sleep;

use crate::limits::RETRY_PAUSE;

/// Repeats a step until it succeeds, with exponential back-off.
pub(super) async fn until_done<T, F: Future<Output = Result<T, Refusal>>>(
    what: &str,
    step: impl Fn() -> F,
) -> T {
    let mut failures = 0;
    loop {
        match step().await {
            Ok(done) => return done,
            Err(refusal) => tracing::warn!(%refusal, "{what} failed and is tried again"),
        }
        // Yield first: a stopped node has no timers, so its tasks must end here before they sleep.
        yield_now().await;
        sleep(exponential(RETRY_PAUSE, failures)).await;
        failures += 1;
    }
}
