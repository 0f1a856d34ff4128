//! Incoming Raft messages. They are passed to Raft only if they name this member and its disk.

use mneme_host::sync::lock;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{AppendEntriesRequest, AppendError, VoteRequest};
use openraft::{ReadPolicy, ServerState};
use tokio::time::timeout;

use super::member::Member;
use crate::limits::{ROUND_WAIT, SNAPSHOT_BYTES_MAX};
use crate::log_store::format::{self, FormatError};
use crate::network::message::{Append, Appended, Content, Message, Piece, Reply};
use crate::raft::{MemberId, MemberNode, Snapshot};
use crate::records::{LogId, Vote};

/// A partly received snapshot. Its buffer grows only by the bytes received (I-12).
#[derive(Debug)]
pub(super) struct PartialSnapshot {
    name: String,
    bytes: Vec<u8>,
}

impl Member {
    /// Answers a message of another member.
    ///
    /// # Errors
    /// [`FormatError`]: the bytes are not a message that this release can decode.
    pub async fn receive(&self, message: &[u8]) -> Result<Vec<u8>, FormatError> {
        let message: Message = format::decode("a message", message)?;
        let reply = self.reply(message).await;
        format::encode("a reply", &reply)
    }

    async fn reply(&self, message: Message) -> Reply {
        let (me, node) = self.transport.me();
        if (message.to, message.disk) != (me, node.disk) {
            // This is how a member whose store was emptied finds its group.
            if Some(message.disk) == self.store.former_disk() {
                self.transport.learn(message.from, &message.sender);
            }
            return Reply::NotMe;
        }
        self.transport.learn(message.from, &message.sender);
        let asks = matches!(
            message.content,
            Content::Vote { .. } | Content::PreVote(_) | Content::Ping
        );
        if asks && self.was_removed(message.from, &message.sender).await {
            return Reply::Removed;
        }
        if let Content::Append(rpc) = &message.content {
            self.note_committed(rpc.committed.map_or(0, |id| id.index));
        }
        match message.content {
            // Heartbeats are still answered: a full disk is no reason to depose the leader.
            Content::Append(rpc)
                if !rpc.entries.is_empty() && self.store.has_reserve().is_err() =>
            {
                Reply::Stopped("its disk is full".into())
            }
            Content::Append(rpc) => self.append(rpc).await,
            Content::PreVote(log_end) => self.elections.advise(message.from, log_end).await,
            Content::Vote { vote, log_end } => self.vote(vote, log_end).await,
            Content::Snapshot(_) if self.store.has_room().is_err() => {
                Reply::Stopped("its disk is full".into())
            }
            Content::Snapshot(piece) => self.take_piece(piece).await,
            Content::Ping => Reply::Received,
            Content::Health(due_index) => Reply::Health(self.own_problem(due_index)),
            Content::Removed => {
                self.transport.leave();
                Reply::Received
            }
        }
    }

    async fn append(&self, append: Append) -> Reply {
        let request = AppendEntriesRequest {
            vote: append.vote.into(),
            prev_log_id: append.previous.map(Into::into),
            entries: append.entries.into_iter().map(Into::into).collect(),
            leader_commit: append.committed.map(Into::into),
        };
        Reply::Appended(match self.raft.append_entries(request).await {
            Ok(Ok(_)) => Appended::All,
            Ok(Err(AppendError::Conflict { .. })) => Appended::Conflict,
            Ok(Err(AppendError::HigherVote(vote))) => Appended::HigherVote(vote.into()),
            Err(error) => return Reply::Stopped(error.to_string()),
        })
    }

    async fn vote(&self, vote: Vote, log_end: Option<LogId>) -> Reply {
        let request = VoteRequest::new(vote.into(), log_end.map(Into::into));
        match self.raft.vote(request).await {
            Ok(response) => Reply::Voted {
                vote: response.vote.into(),
                granted: response.vote_granted,
                log_end: response.last_log_id.map(Into::into),
            },
            Err(error) => Reply::Stopped(error.to_string()),
        }
    }

    /// Whether the sender was removed from the group, or replaced by a member on another disk. Only
    /// a leader confirmed by a quorum can tell, because a newer leader may have admitted the
    /// sender.
    async fn was_removed(&self, member: MemberId, node: &MemberNode) -> bool {
        let is_stranger = || {
            let metrics = self.raft.metrics().borrow_watched().clone();
            let known = metrics.membership_config.membership().get_node(&member);
            metrics.state == ServerState::Leader && known.is_none_or(|n| n.disk != node.disk)
        };
        if !is_stranger() {
            return false;
        }
        let round = self.raft.ensure_linearizable(ReadPolicy::ReadIndex);
        let leads = timeout(ROUND_WAIT, round).await;
        leads.is_ok_and(|round| round.is_ok()) && is_stranger()
    }

    async fn take_piece(&self, piece: Piece) -> Reply {
        let whole = {
            let mut partial = lock(&self.partial_snapshot);
            if piece.offset == 0 {
                *partial = Some(PartialSnapshot {
                    name: piece.meta.name.clone(),
                    bytes: Vec::new(),
                });
            }
            let fits = partial.as_mut().filter(|partial| {
                partial.name == piece.meta.name
                    && partial.bytes.len() as u64 == piece.offset
                    && partial.bytes.len() + piece.bytes.len() <= SNAPSHOT_BYTES_MAX
            });
            let Some(gathered) = fits else {
                return Reply::Gap;
            };
            gathered.bytes.extend_from_slice(&piece.bytes);
            if !piece.last {
                return Reply::Received;
            }
            std::mem::take(&mut gathered.bytes)
        };
        let snapshot = Snapshot {
            meta: piece.meta.into(),
            snapshot: whole,
        };
        mneme_host::reached("a Raft snapshot was sent");
        let vote = piece.vote.into();
        match self.raft.install_full_snapshot(vote, snapshot).await {
            Ok(response) => Reply::Installed(response.vote.into()),
            Err(error) => Reply::Stopped(error.to_string()),
        }
    }
}
