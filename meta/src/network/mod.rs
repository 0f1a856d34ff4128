//! The network layer of Raft: messages between catalogue members.
//!
//! * [`message`]: the messages and their replies.
//! * [`transport`]: tracks the current address of each member, by id and disk, and sends messages.
//! * [`links`]: the QUIC transport, with certificates of catalogue members at both ends.
//!
//! The bytes travel over the trait [`Wire`], so that a simulation can lose, delay and duplicate
//! messages.

pub mod links;
pub mod message;
pub mod transport;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::pin::Pin;
use std::time::Duration;

use mneme_host::limit;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};

use crate::limits::{
    APPEND_WAIT, ELECTION_ASK, HEARTBEAT_WAIT, MEMBER_RETRY, SNAPSHOT_PIECE_BYTES,
};
use crate::network::message::{Append, Appended, Content, Piece, Reply};
use crate::network::transport::{Transport, TransportError};
use crate::raft::{MemberId, MemberNode, Snapshot, TypeConfig, Vote};

/// The future of an encoded reply, or of a one-line reason why there is none.
pub type Sent = Pin<Box<dyn Future<Output = Result<Vec<u8>, String>> + Send>>;

/// A transport for encoded messages to other members.
pub trait Wire: Debug + Send + Sync + 'static {
    /// Sends the encoded `message` to `address`, and waits at most `within` for the reply.
    fn send(&self, address: &str, message: Vec<u8>, within: Duration) -> Sent;

    /// The expiry times of the certificates that this transport has seen.
    fn cert_ends(&self) -> CertEnds {
        CertEnds::default()
    }
}

/// The expiry of the latest certificates that nodes and members presented, in seconds since 1970.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertEnds {
    /// The expiry of this member's certificate.
    pub own: Option<u64>,
    /// The expiry of each node's certificate, by node name.
    pub nodes: BTreeMap<String, u64>,
    /// The expiry of each member's certificate, by address.
    pub members: BTreeMap<String, u64>,
}

impl CertEnds {
    /// The expiry of the certificate of the member at `address`.
    #[must_use]
    pub fn of_member(&self, address: &str) -> Option<u64> {
        self.members.get(address).copied()
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;
type NoReply = Unreachable<TypeConfig>;

/// Makes a [`Peer`] for each other member.
#[derive(Debug, Clone)]
pub struct Peers(pub Transport);

/// Another member, as Raft talks to it.
#[derive(Debug, Clone)]
pub struct Peer {
    transport: Transport,
    member: MemberId,
    node: MemberNode,
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, member: MemberId, node: &MemberNode) -> Peer {
        Peer {
            transport: self.0.clone(),
            member,
            node: node.clone(),
        }
    }
}

impl Peer {
    async fn send(&self, content: Content, within: Duration) -> Result<Reply, NoReply> {
        let reply = self
            .transport
            .send(self.member, &self.node, content, within);
        reply.await.map_err(|error| NoReply::new(&error))
    }

    /// The error for a reply that does not match the request.
    fn odd(&self) -> NoReply {
        let member = self.member;
        NoReply::new(&TransportError::Odd { member })
    }

    async fn send_snapshot(
        &self,
        vote: Vote,
        Snapshot { meta, snapshot }: Snapshot,
        within: Duration,
    ) -> Result<SnapshotResponse<TypeConfig>, NoReply> {
        let mut sent = 0;
        loop {
            let end = snapshot.len().min(sent + limit!(SNAPSHOT_PIECE_BYTES));
            let piece = Piece {
                vote: vote.into(),
                meta: (&meta).into(),
                offset: sent as u64,
                bytes: snapshot[sent..end].to_vec(),
                last: end == snapshot.len(),
            };
            match self.send(Content::Snapshot(piece), within).await? {
                Reply::Received if end < snapshot.len() => sent = end,
                Reply::Installed(vote) => return Ok(SnapshotResponse::new(vote.into())),
                _ => return Err(self.odd()),
            }
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let last = rpc.last_log_id();
        // openraft suggests the heartbeat's interval for both, which a slow disk exceeds.
        let within = if rpc.entries.is_empty() {
            HEARTBEAT_WAIT
        } else {
            APPEND_WAIT
        };
        let append = Append {
            vote: rpc.vote.into(),
            previous: rpc.prev_log_id.map(Into::into),
            entries: rpc.entries.into_iter().map(Into::into).collect(),
            committed: rpc.leader_commit.map(Into::into),
        };
        let Reply::Appended(appended) = self.send(Content::Append(append), within).await? else {
            return Err(self.odd().into());
        };
        match (appended, rpc.prev_log_id) {
            (Appended::All, _) => Ok(Ok(last)),
            (Appended::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote.into()))),
            (Appended::Conflict, Some(log_id)) => {
                Ok(Err(AppendError::Conflict { log_id, hint: None }))
            }
            (Appended::Conflict, None) | (Appended::Through(_), _) => Err(self.odd().into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = Content::Vote {
            vote: rpc.vote.into(),
            log_end: rpc.last_log_id.map(Into::into),
        };
        match self.send(request, option.hard_ttl()).await? {
            Reply::Voted {
                vote,
                granted,
                log_end,
            } => Ok(VoteResponse {
                vote: vote.into(),
                vote_granted: granted,
                last_log_id: log_end.map(Into::into),
            }),
            _ => Err(self.odd().into()),
        }
    }

    /// A pre-vote carries no terms. A candidate whose term is too low learns so in the election.
    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        let request = Content::PreVote(rpc.last_log_id.map(Into::into));
        let reply = self.send(request, ELECTION_ASK).await?;
        Ok(VoteResponse {
            vote: Vote::new(0, 0),
            vote_granted: matches!(reply, Reply::Votes(true)),
            last_log_id: None,
        })
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, option.hard_ttl()) => Ok(sent?),
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(MEMBER_RETRY)))
    }
}
