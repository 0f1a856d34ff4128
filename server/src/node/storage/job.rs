//! Jobs: long work on one mutable copy, during which its table is not locked. A copy has one job
//! at a time. A change of its state cancels the job, and the next begins once that has ended.

use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;

/// A job, which ends when this is dropped.
#[derive(Debug)]
pub(crate) struct Job {
    pub(crate) shard: ShardIndex,
    is_cancelled: watch::Receiver<bool>,
}

/// A copy's handle of its last job.
#[derive(Debug, Clone, Default)]
pub(crate) struct Running(watch::Sender<bool>);

impl Running {
    pub(super) fn begin(&mut self, shard: ShardIndex) -> Result<Job, Self> {
        if !self.0.is_closed() {
            return Err(self.clone());
        }
        *self = Self::default();
        let is_cancelled = self.0.subscribe();
        Ok(Job {
            shard,
            is_cancelled,
        })
    }

    pub(super) fn cancel(&self) {
        self.0.send_replace(true);
    }

    pub(crate) async fn ended(self) {
        self.0.closed().await;
    }
}

impl Job {
    /// Whether the copy has changed since the job began. Its result must then be dropped.
    pub(crate) fn is_cancelled(&self) -> bool {
        *self.is_cancelled.borrow()
    }

    /// Runs `work` until it ends or the job is cancelled.
    pub(crate) async fn run<T>(
        &self,
        work: impl Future<Output = Result<T, Refusal>>,
    ) -> Result<T, Refusal> {
        let mut watched = self.is_cancelled.clone();
        let cancelled = async move { drop(watched.wait_for(|is| *is).await) };
        tokio::select! {
            biased;
            () = cancelled => Err(Refusal::NotServed { shard: self.shard }),
            done = work => done,
        }
    }
}
