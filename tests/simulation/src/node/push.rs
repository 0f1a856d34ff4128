//! Pushes to the mutable shards of one node process.

use mneme_proto::ids::{Epoch, SessionId, ShardId};
use mneme_proto::refusal::Refusal;
use mneme_server::shard::session::Outcome;

use super::{Registered, lock};
use crate::Fault;
use crate::pushes::{Log, Push};
use crate::regions::Rows;

/// A short idle timeout, so that many sessions expire.
const SESSION_IDLE_MS: u64 = 100;

/// What a client is told of its push.
#[derive(Debug, Clone, PartialEq)]
pub enum Answer {
    /// The push took effect, now or in an earlier attempt.
    Applied,
    /// The push is not committed yet, and the client must ask again.
    Waits,
    /// The shard is not served here, or not in that epoch: the client's map is old.
    NotServed,
    /// The shard's log does not know the session.
    UnknownSession,
}

impl Registered {
    /// Calls `work` with a shard's log, if the node serves the shard in `epoch` (I-3).
    fn with_log<T>(
        &self,
        shard: ShardId,
        epoch: Epoch,
        work: impl FnOnce(&mut Log, u64) -> T,
    ) -> Option<T> {
        self.with(|regions, moment| {
            regions.source(Rows::mutable(shard), epoch, moment)?;
            Some(work(regions.log(shard)?, moment.now_ms))
        })
    }

    /// Opens a push session.
    #[must_use]
    pub fn open_session(&self, shard: ShardId, epoch: Epoch) -> Option<SessionId> {
        let world = &self.life.world;
        let dice = world.dice(("session", self.life.host, shard));
        let opened = self.with_log(shard, epoch, |log, now_ms| {
            let next = log.entries() + 1;
            log.open(now_ms, || match world.fault {
                Some(Fault::SessionsCounted) => next,
                _ => dice.below(u64::MAX),
            })
        });
        opened?.ok()
    }

    /// Commits the pushes that wait, and ends a session now and then.
    pub(super) fn commit(&self) {
        let dice = self.life.world.dice(("commit", self.life.host));
        self.with(|regions, moment| {
            for log in regions.logs() {
                if dice.once_in(8) {
                    log.expire(SESSION_IDLE_MS, moment.now_ms);
                }
                log.commit();
            }
        });
    }

    /// Handles a push. A push that is answered as applied must have taken effect exactly once
    /// (I-2).
    #[must_use]
    pub fn push(&self, shard: ShardId, epoch: Epoch, push: Push) -> Answer {
        let pushed = self.with_log(shard, epoch, |log, now_ms| {
            // A shard that takes a push is lost with its process.
            lock(&self.life.kept).untouched.remove(&shard);
            log.push(push, now_ms, self.life.world.fault)
        });
        let oracle = &self.life.world.oracle;
        match pushed {
            None => Answer::NotServed,
            Some(Err(Refusal::UnknownSession { .. })) => Answer::UnknownSession,
            Some(Ok(None) | Err(Refusal::Unavailable { .. })) => Answer::Waits,
            Some(Ok(Some((Outcome::Applied { .. }, found)))) => {
                oracle.pushed(shard, push.key, found);
                Answer::Applied
            }
            Some(other) => {
                oracle.broken(&format!("I-2: {push:?} to {shard} is answered {other:?}"));
                Answer::NotServed
            }
        }
    }
}
