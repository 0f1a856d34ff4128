//! What a pull waits for besides its frames. All of it needs the runtime, and a warm pull by frames
//! needs none of it.

use mneme_host::clock;
use tokio::time::{sleep_until, timeout_at};

use super::PullArgs;
use super::scatter::Failed;
use super::stages::{Pull, Stage, Wait};
use crate::clock::halfway;
use crate::error::ClientError;
use crate::limits::{NEWER_VERSION_WAIT, TIMER_STEP};
use crate::retry::{rate_pause, retry_at};
use crate::router::Router;

impl Pull<'_> {
    pub(super) async fn wait(&mut self, wait: Wait) -> Result<(), ClientError> {
        let PullArgs { puller, keys, .. } = self.args;
        let map = &puller.map;
        let deadline = self.deadline;
        match wait {
            Wait::Map => {
                let served = async {
                    let mut router = map.served(self.router.clone(), deadline).await?;
                    if router.is_restoring {
                        // The cached map may be stale, so refuse only if a fresh map agrees.
                        router = map.refresh(&router, deadline).await?;
                        router.check_restored()?;
                    }
                    Ok::<_, ClientError>(router)
                };
                let served = timeout_at((deadline + TIMER_STEP).into(), served).await;
                self.retry(
                    served.map_err(|_| map.cluster.silent_catalogue("the deadline passed"))??,
                );
            }
            Wait::Attach(until) => {
                drop(timeout_at(until.into(), self.args.attach(&self.router)).await)
            }
            Wait::Lease(until) => {
                let renewed =
                    (puller.mapped.of(&self.router)).map(|m| puller.mapped.renew_leases(&m));
                if let Some(renewed) = renewed
                    && timeout_at(until.into(), renewed).await.is_err()
                {
                    self.stage = Stage::Cache;
                }
            }
            Wait::Reads(shards) => {
                let PullArgs { options, out, .. } = &mut self.args;
                let pending = &mut self.pending;
                let read = puller.read_remote(&shards, keys, pending, options.path, out, deadline);
                self.hints = read.await?;
            }
            Wait::Successor => self.retry(map.after_withdrawal(&self.router, deadline).await),
            Wait::NewerVersion => {
                let until = deadline.min(clock::now() + NEWER_VERSION_WAIT);
                let fresh = timeout_at(until.into(), map.refresh(&self.router, until)).await;
                if let Ok(Ok(fresh)) = fresh
                    && fresh.generation != self.router.generation
                {
                    self.retry(fresh);
                }
            }
            Wait::BackOff => {
                let waited = timeout_at(deadline.into(), Box::pin(self.back_off())).await;
                if waited.unwrap_or(Ok(false))? && clock::now() < deadline {
                    self.retry(map.router());
                }
            }
        }
        Ok(())
    }

    /// Waits until the next attempt is due, or until the deadline if there is no time for one.
    /// Returns false at once if a rate limit allows none before the deadline.
    async fn back_off(&self) -> Result<bool, ClientError> {
        let (router, failed) = (&self.router, self.failed());
        let deadline = self.deadline;
        let (map, budget) = (&self.args.puller.map, &self.args.puller.cluster.budget);
        let now = clock::now();
        // Nodes that only throttle are healthy, so neither avoid them nor ask for a map.
        let pause = |failed: &Failed| rate_pause(failed.why.throttled()?, mneme_host::random());
        let pauses: Option<Vec<_>> = failed.iter().map(pause).collect();
        if let Some(pause) = pauses.into_iter().flatten().min() {
            let at = retry_at(now, pause, deadline);
            if at < deadline {
                sleep_until(at.into()).await;
            }
            return Ok(at < deadline);
        }

        let backoff = self.faults.as_ref().map(|own| own.backoff);
        let pause = |is_paid| {
            backoff
                .unwrap_or_default()
                .pause(is_paid, mneme_host::random())
        };
        let mut at = retry_at(now, pause(true), deadline);
        if at < deadline && !budget.spend(now) {
            at = retry_at(now, pause(false), deadline);
        }
        let faults = failed.iter().map(|failed| &failed.why);
        if at < deadline && !failed.iter().all(|failed| failed.why.is_deadline()) {
            map.after_faults(router, faults, halfway(deadline)).await?;
        }
        let has_failed_over = |now: &Router| now.epochs != router.epochs;
        let _ = timeout_at(at.into(), map.until(has_failed_over)).await;
        Ok(true)
    }
}
