//! Incoming Raft messages. They are passed to Raft only if they name this member and its disk.

use mneme_host::sync::lock;
use openraft::{ServerState, Snapshot};
use tokio::time::timeout;

use super::member::Member;
use crate::limits::{ROUND_WAIT, SNAPSHOT_BYTES_MAX};
use crate::log_store::format::{self, FormatError};
use crate::network::message::{Content, Message, Piece, Reply};
use crate::raft::{MemberId, MemberNode};

/// A partly received snapshot. Its buffer grows only by the bytes received (I-12).
#[derive(Debug)]
pub(super) struct PartialSnapshot {
    id: String,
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
            Content::Vote(_) | Content::Election(_) | Content::Ping
        );
        if asks && self.was_removed(message.from, &message.sender).await {
            return Reply::Removed;
        }
        if let Content::Append(rpc) = &message.content {
            self.note_committed(rpc.leader_commit.map_or(0, |id| id.index));
        }
        match message.content {
            // Heartbeats are still answered: a full disk is no reason to depose the leader.
            Content::Append(rpc)
                if !rpc.entries.is_empty() && self.store.has_reserve().is_err() =>
            {
                Reply::Stopped("its disk is full".into())
            }
            Content::Append(rpc) => match self.raft.append_entries(rpc).await {
                Ok(response) => Reply::Appended(response),
                Err(error) => Reply::Stopped(error.to_string()),
            },
            Content::Election(log) => self.elections.advise(log).await,
            Content::Vote(rpc) => match self.raft.vote(rpc).await {
                Ok(response) => Reply::Voted(response),
                Err(error) => Reply::Stopped(error.to_string()),
            },
            Content::Snapshot(_) if !self.elections.has_room() => {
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

    /// Whether the sender was removed from the group, or replaced by a member on another disk. Only
    /// a leader confirmed by a quorum can tell, because a newer leader may have admitted the
    /// sender.
    async fn was_removed(&self, member: MemberId, node: &MemberNode) -> bool {
        let is_stranger = || {
            let metrics = self.raft.metrics().borrow().clone();
            let known = metrics.membership_config.membership().get_node(&member);
            metrics.state == ServerState::Leader && known.is_none_or(|n| n.disk != node.disk)
        };
        if !is_stranger() {
            return false;
        }
        let leads = timeout(ROUND_WAIT, self.raft.ensure_linearizable()).await;
        leads.is_ok_and(|round| round.is_ok()) && is_stranger()
    }

    async fn take_piece(&self, piece: Piece) -> Reply {
        let whole = {
            let mut partial = lock(&self.partial_snapshot);
            if piece.offset == 0 {
                *partial = Some(PartialSnapshot {
                    id: piece.meta.snapshot_id.clone(),
                    bytes: Vec::new(),
                });
            }
            let fits = partial.as_mut().filter(|partial| {
                partial.id == piece.meta.snapshot_id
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
            meta: piece.meta,
            snapshot: Box::new(whole),
        };
        mneme_host::reached("a Raft snapshot was sent");
        match self.raft.install_full_snapshot(piece.vote, snapshot).await {
            Ok(response) => Reply::Installed(response),
            Err(error) => Reply::Stopped(error.to_string()),
        }
    }
}
