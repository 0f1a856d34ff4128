//! The session with a node on another host whose pool this host maps. It carries no rows: only
//! attachments and lease renewals, over QUIC.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use arc_swap::ArcSwapOption;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::map::PathCost;
use mneme_proto::refusal::Refusal;

use super::quic::QuicNode;
use crate::error::NodeFault;
use crate::paths::lease::LeaseState;

/// The state of access to one node process through its shared pools.
#[derive(Debug, Default)]
pub(crate) struct PoolNode {
    /// The cost of reading the node's rows. Unset until one of its pools is found on this host.
    pub(crate) offer: OnceLock<PathCost>,
    session: ArcSwapOption<PoolSession>,
}

/// A session opened by a `PoolAccess` request.
#[derive(Debug, Default)]
pub(crate) struct PoolSession {
    pub(crate) number: u64,
    pub(crate) holder: LeaseState,
    closed: AtomicBool,
}

impl PoolSession {
    /// Returns the open session with a node, or opens one. Concurrent callers may each open their
    /// own.
    pub(crate) async fn open(
        pool: &PoolNode,
        to: &Arc<QuicNode>,
        deadline: Instant,
    ) -> Result<Arc<Self>, NodeFault> {
        let current = &pool.session;
        if let Some(session) = current.load_full().filter(|session| session.is_open()) {
            return Ok(session);
        }
        let answer = to.control(&NodeRequest::PoolAccess, deadline).await?;
        let NodeResponse::PoolSession { session: number } = answer else {
            let why = "the node's response does not match the request".into();
            return Err(NodeFault::Malformed(why));
        };
        let session = Arc::new(Self {
            number,
            ..Self::default()
        });
        current.store(Some(Arc::clone(&session)));
        Ok(session)
    }

    pub(crate) fn is_open(&self) -> bool {
        !self.closed.load(Ordering::Relaxed)
    }

    /// Sends a request to the node. The session is marked closed if there is no answer or the node
    /// no longer knows it. Its lease stays valid until it expires.
    pub(crate) async fn control(
        &self,
        to: &Arc<QuicNode>,
        request: &NodeRequest,
        deadline: Instant,
    ) -> Result<NodeResponse, NodeFault> {
        let answer = to.control(request, deadline).await;
        let is_over = |fault: &NodeFault| match fault {
            NodeFault::Refused(refusal) => matches!(refusal, Refusal::Mode { .. }),
            _ => true,
        };
        if answer.as_ref().is_err_and(is_over) {
            self.closed.store(true, Ordering::Relaxed);
        }
        answer
    }
}
