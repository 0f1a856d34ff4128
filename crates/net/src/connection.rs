//! One type for a connection over any transport, so that a caller handles a call in one place.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use mneme_proto::frame::FrameKind;

use crate::background::boxed_from;
use crate::error::NetError;
use crate::link::{Answer, Link};
use crate::local::LocalLink;
use crate::rdma::{FramePair, RdmaError};
use crate::tcp::TcpConnection;

/// A connection that is ready for one call.
#[derive(Debug)]
pub enum Connection {
    /// A stream of this link.
    Quic(Link),
    /// A TCP connection that belongs to a QUIC link. The call fails if that link closes.
    Tcp(TcpConnection),
    /// The Unix socket of a node on this host.
    Local(LocalLink),
    /// A queue pair, and the version of the wire that its node speaks.
    Rdma(Arc<FramePair>, u16),
}

/// Why a call on a [`Connection`] got no answer.
#[derive(Debug, thiserror::Error)]
pub enum CallError {
    /// Over QUIC, TCP or the local socket.
    #[error(transparent)]
    Net(#[from] NetError),
    /// Over RDMA.
    #[error(transparent)]
    Rdma(#[from] RdmaError),
}

impl Connection {
    /// Sends a request and waits for its answer. Dropping the future disturbs no other call.
    ///
    /// # Errors
    /// Those of the transport's own `call`. A refusal is an answer of kind `Refused`.
    pub async fn call(
        self,
        kind: FrameKind,
        request: u64,
        body: Vec<Bytes>,
        deadline: Instant,
    ) -> Result<Answer, CallError> {
        Ok(match self {
            Self::Quic(link) => boxed_from(|| link.call(kind, request, body, deadline)).await?,
            Self::Tcp(tcp) => tcp.call_while_linked(kind, request, body, deadline).await?,
            Self::Local(link) => link.call(kind, request, body, deadline).await?,
            Self::Rdma(pair, wire) => pair.call_in(wire, kind, request, body, deadline).await?,
        })
    }
}
