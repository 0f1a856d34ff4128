//! Quorum rounds, which confirm that this member still leads. Concurrent requests share a round.
//!
//! A request may only use a round that began after the request arrived. One round runs at a time,
//! and all requests that arrive meanwhile share the next, so a thousand nodes cost no more than
//! one.

use mneme_net::background::boxed;
use mneme_proto::refusal::Refusal;
use openraft::ReadPolicy;
use openraft::errors::{ClientWriteError, ForwardReason, LinearizableReadError, RaftError};
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;

use crate::limits::{ROUND_WAIT, ROUNDS_WAITING_MAX, WRITE_TRIES};
use crate::raft::TypeConfig;
use crate::service::member::{Declined, stopped};
use crate::state_machine::Raft;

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
                let round = run(&raft).await;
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
    // A leader that loses its quorum in the middle would wait for ever.
    let round = timeout(ROUND_WAIT, raft.ensure_linearizable(ReadPolicy::ReadIndex));
    match round.await {
        Ok(Ok(read)) => Ok(read.log_id().leader_id.term),
        Ok(Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward)))) => {
            Err(Declined::NotLeader(forward.leader_id))
        }
        // The other members may have elected a leader that this member has not heard of.
        Ok(Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_)))) | Err(_) => {
            Err(Declined::NotLeader(None))
        }
        Ok(Err(error @ RaftError::Fatal(_))) => Err(stopped(&error)),
    }
}

/// Runs `write`, which proposes entries to `raft`. openraft refuses an entry if no quorum has
/// answered within `LEAD_LEASE`, as after one slow sync of the leader. The write is then repeated
/// after a quorum round.
pub(super) async fn write_with_quorum<T, F>(
    raft: &Raft,
    write: impl Fn() -> F,
) -> Result<T, Declined>
where
    F: Future<Output = Result<T, RaftError<TypeConfig, ClientWriteError<TypeConfig>>>>,
{
    for _ in 0..WRITE_TRIES {
        let error = match write().await {
            Ok(written) => return Ok(written),
            Err(RaftError::APIError(error)) => error,
            Err(error @ RaftError::Fatal(_)) => return Err(stopped(&error)),
        };
        match error {
            ClientWriteError::ForwardToLeader(forward)
                if forward.reason == ForwardReason::LeaseExpired =>
            {
                run(raft).await?;
            }
            ClientWriteError::ForwardToLeader(forward)
            | ClientWriteError::LogEntryDiscarded(forward) => {
                return Err(Declined::NotLeader(forward.leader_id));
            }
            // Only changes of the members have preconditions.
            ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_) => {
                return Err(Refusal::conflict("the catalogue's members", error.to_string()).into());
            }
        }
    }
    Err(Declined::NotLeader(None))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::time::Duration;

    use mneme_proto::ids::ClusterId;
    use openraft::Instant as _;
    use openraft::async_runtime::WatchReceiver;
    use redb::backends::InMemoryBackend;

    use super::*;
    use crate::fixture::until;
    use crate::limits::LEAD_LEASE;
    use crate::log_store::database::CatalogueStore;
    use crate::log_store::{LogStore, format};
    use crate::network::message::{Appended, Content, Message, Reply};
    use crate::network::transport::Transport;
    use crate::network::{Peers, Sent, Wire};
    use crate::raft::{DiskId, MemberNode, config};
    use crate::state::command::Command;
    use crate::state_machine::StateMachine;

    /// A member that grants every vote and accepts every entry.
    #[derive(Debug)]
    struct Follower;

    impl Wire for Follower {
        fn send(&self, _: &str, message: Vec<u8>, _: Duration) -> Sent {
            let reply = match format::decode::<Message>("it", &message).unwrap().content {
                Content::Vote { vote, log_end } => Reply::Voted {
                    vote,
                    granted: true,
                    log_end,
                },
                _ => Reply::Appended(Appended::All),
            };
            let reply = format::encode("it", &reply).unwrap();
            Box::pin(std::future::ready(Ok(reply)))
        }
    }

    #[tokio::test]
    async fn a_leader_that_has_sent_no_heartbeats_for_a_while_still_writes() {
        let store = CatalogueStore::on(InMemoryBackend::new(), 1, DiskId(0)).unwrap();
        let log = LogStore::open(store.clone()).unwrap();
        let machine = StateMachine::open(store).unwrap();
        let peers = Peers(Transport::new(1, MemberNode::default(), Box::new(Follower)));
        let raft = Raft::new(1, config(), peers, log, machine).await.unwrap();
        raft.runtime_config().heartbeat(false);
        let members = BTreeMap::from([1, 2].map(|id| (id, MemberNode::default())));
        raft.initialize(members).await.unwrap();
        until("the end of the leader's lease", || {
            let acknowledged = raft.metrics().borrow_watched().last_quorum_acked;
            acknowledged.is_some_and(|at| at.elapsed() > LEAD_LEASE)
        })
        .await;

        let cluster = ClusterId(1);
        let write = || raft.client_write(Command::Found { cluster });
        assert!(write().await.is_err(), "openraft alone refuses it");
        write_with_quorum(&raft, write).await.unwrap();
    }
}
