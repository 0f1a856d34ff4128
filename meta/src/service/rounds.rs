//! Quorum rounds, which confirm that this member still leads. Concurrent requests share a round.
//!
//! A request may only use a round that began after the request arrived. One round runs at a time,
//! and all requests that arrive meanwhile share the next, so a thousand nodes cost no more than
//! one.

use mneme_net::background::boxed;
use openraft::error::{CheckIsLeaderError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::limits::{ROUND_TRIES, ROUND_WAIT, ROUNDS_WAITING_MAX};
use crate::raft::Raft;
use crate::service::member::{Declined, stopped};

/// The term in which this member leads, or why it does not.
type Round = Result<u64, Declined>;

/// A handle to the task that runs quorum rounds.
#[derive(Debug)]
pub(super) struct Rounds(mpsc::Sender<oneshot::Sender<Round>>);

impl Rounds {
    /// Spawns the task, which runs until the handle is dropped.
    pub fn new(raft: Raft) -> Self {
        let (sender, mut waiting) = mpsc::channel::<oneshot::Sender<Round>>(ROUNDS_WAITING_MAX);
        tokio::spawn(boxed(async move {
            while let Some(first) = waiting.recv().await {
                let mut all = vec![first];
                while let Ok(next) = waiting.try_recv() {
                    all.push(next);
                }
                // A leader that loses its quorum in the middle would wait for ever.
                let round = timeout(ROUND_WAIT, run(&raft)).await;
                let round = round.unwrap_or(Err(Declined::NotLeader(None)));
                for one in all {
                    // The caller may have stopped waiting.
                    let _ = one.send(round.clone());
                }
            }
        }));
        Self(sender)
    }

    /// Waits for a round that begins after this call, and returns the leader's term.
    pub async fn next(&self) -> Round {
        let (sender, answer) = oneshot::channel();
        let gone = || Declined::NotLeader(None);
        self.0.send(sender).await.map_err(|_| gone())?;
        answer.await.unwrap_or_else(|_| Err(gone()))
    }
}

async fn run(raft: &Raft) -> Round {
    for _ in 0..ROUND_TRIES {
        match raft.ensure_linearizable().await {
            Ok(read) => return Ok(read.map_or(0, |log_id| log_id.leader_id.term)),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(forward))) => {
                return Err(Declined::NotLeader(forward.leader_id));
            }
            // Followers have a tenth of a second to answer, which busy ones miss now and then.
            Err(RaftError::APIError(CheckIsLeaderError::QuorumNotEnough(_))) => {}
            Err(error @ RaftError::Fatal(_)) => return Err(stopped(&error)),
        }
    }
    // The other members may have elected a leader that this member has not heard of.
    Err(Declined::NotLeader(None))
}
