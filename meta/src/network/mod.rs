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
use openraft::error::{
    Fatal, NetworkError, PayloadTooLarge, RPCError, RaftError, ReplicationClosed, StreamingError,
};
use openraft::network::{RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{Snapshot, Vote};
use tokio::time::sleep;

use crate::limits::{MEMBER_RETRY, SNAPSHOT_PIECE_BYTES};
use crate::network::message::{Content, Piece, Reply};
use crate::network::transport::{Transport, TransportError};
use crate::raft::{MemberId, MemberNode, TypeConfig};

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

type RpcError = RPCError<MemberId, MemberNode, RaftError<MemberId>>;
type SnapshotError = StreamingError<TypeConfig, Fatal<MemberId>>;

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
    async fn send(&self, content: Content, within: Duration) -> Result<Reply, TransportError> {
        self.transport
            .send(self.member, &self.node, content, within)
            .await
    }

    /// The error for a reply that does not match the request.
    fn odd(&self) -> TransportError {
        let member = self.member;
        TransportError::Odd { member }
    }

    #[expect(clippy::result_large_err, reason = "openraft asks for this error")]
    async fn send_snapshot(
        &self,
        vote: Vote<MemberId>,
        snapshot: Snapshot<TypeConfig>,
        within: Duration,
    ) -> Result<SnapshotResponse<MemberId>, SnapshotError> {
        let bytes = *snapshot.snapshot;
        let mut sent = 0;
        loop {
            let end = bytes.len().min(sent + limit!(SNAPSHOT_PIECE_BYTES));
            let piece = Piece {
                vote,
                meta: snapshot.meta.clone(),
                offset: sent as u64,
                bytes: bytes[sent..end].to_vec(),
                last: end == bytes.len(),
            };
            let reply = self.send(Content::Snapshot(piece), within).await;
            match reply {
                Ok(Reply::Received) if end < bytes.len() => sent = end,
                Ok(Reply::Installed(response)) => return Ok(response),
                Ok(_) => return Err(failed(self.odd()).await.into()),
                Err(error) => return Err(failed(error).await.into()),
            }
        }
    }
}

impl RaftNetwork<TypeConfig> for Peer {
    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<MemberId>, RpcError> {
        let entries = rpc.entries.len() as u64;
        // Raft abandons a request when a heartbeat is due, and would resend the same batch for ever
        // to a member that needs longer for it. Time out earlier, so that the batch is halved.
        let within = match entries {
            0 | 1 => option.hard_ttl(),
            _ => option.soft_ttl(),
        };
        match self.send(Content::Append(rpc), within).await {
            Ok(Reply::Appended(response)) => Ok(response),
            Ok(_) => Err(failed(self.odd()).await.into()),
            // Raft will retry with half as many entries.
            Err(TransportError::TooLarge { .. } | TransportError::Silent { .. }) if entries > 1 => {
                Err(PayloadTooLarge::new_entries_hint(entries / 2).into())
            }
            Err(error) => Err(failed(error).await.into()),
        }
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<MemberId>,
        option: RPCOption,
    ) -> Result<VoteResponse<MemberId>, RpcError> {
        match self.send(Content::Vote(rpc), option.hard_ttl()).await {
            Ok(Reply::Voted(response)) => Ok(response),
            Ok(_) => Err(failed(self.odd()).await.into()),
            Err(error) => Err(failed(error).await.into()),
        }
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<MemberId>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<MemberId>, SnapshotError> {
        tokio::select! {
            biased;
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, snapshot, option.hard_ttl()) => sent,
        }
    }
}

/// Converts an error after a pause, because Raft itself retries without one.
async fn failed(error: TransportError) -> NetworkError {
    sleep(MEMBER_RETRY).await;
    NetworkError::new(&error)
}
