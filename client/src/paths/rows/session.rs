//! The two ways to ask a node for its regions and for the lease on them.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Instant;

use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::ShardIndex;

use crate::error::NodeFault;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::pool::PoolSession;
use crate::paths::frames::socket::{SocketSession, open_session};
use crate::paths::lease::LeaseState;
use crate::router::Router;

/// The session under which a node's rows are read in place.
#[derive(Debug, Clone)]
pub(super) enum ReadSession {
    /// The node is on this host, and sends file descriptors over its Unix socket.
    Socket(Arc<SocketSession>),
    /// The node is on another host, and this host has the device of its pool.
    Pool(Arc<PoolSession>),
}

impl PartialEq for ReadSession {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(self.holder(), other.holder())
    }
}

impl ReadSession {
    /// Returns the open session with the node, or opens one.
    pub(super) async fn open(to: &Arc<NodeLink>, deadline: Instant) -> Result<Self, NodeFault> {
        Ok(match to.local.offer() {
            Some(_) => Self::Socket(open_session(&to.local, &to.quic, deadline).await?),
            None => Self::Pool(PoolSession::open(&to.local.pool, &to.quic, deadline).await?),
        })
    }

    #[inline]
    pub(super) fn holder(&self) -> &LeaseState {
        match self {
            Self::Socket(socket) => &socket.holder,
            Self::Pool(pool) => &pool.holder,
        }
    }

    pub(super) fn is_open(&self) -> bool {
        match self {
            Self::Socket(socket) => socket.is_open(),
            Self::Pool(pool) => pool.is_open(),
        }
    }

    pub(super) async fn renew(
        &self,
        to: &Arc<NodeLink>,
        applied: u64,
        deadline: Instant,
    ) -> Result<NodeResponse, NodeFault> {
        match self {
            Self::Socket(socket) => {
                let request = NodeRequest::Renew { applied };
                Ok(socket.control(&to.quic, &request, deadline).await?.0)
            }
            Self::Pool(pool) => {
                let session = pool.number;
                let request = NodeRequest::PoolRenew { session, applied };
                pool.control(&to.quic, &request, deadline).await
            }
        }
    }

    pub(super) async fn attach(
        &self,
        to: &Arc<NodeLink>,
        router: &Router,
        shards: Vec<ShardIndex>,
        deadline: Instant,
    ) -> Result<(NodeResponse, Vec<OwnedFd>), NodeFault> {
        let table = router.table;
        let generation = router.generation;
        match self {
            Self::Socket(socket) => {
                let request = NodeRequest::Attach {
                    table,
                    generation,
                    shards,
                };
                socket.control(&to.quic, &request, deadline).await
            }
            Self::Pool(pool) => {
                let request = NodeRequest::PoolAttach {
                    session: pool.number,
                    table,
                    generation,
                    shards,
                };
                let answer = pool.control(&to.quic, &request, deadline).await?;
                Ok((answer, Vec::new()))
            }
        }
    }
}
