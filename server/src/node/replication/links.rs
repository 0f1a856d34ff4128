//! The links to the nodes that hold backups: one to each node, dialled on first use and after a loss.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use mneme_net::{Endpoint, HostPort, Link, Principal, Role};
use mneme_proto::codec;
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::{BACKUP_DIAL, COMMIT_WAIT, RETRY_PAUSE};
use crate::tables::Peer;

pub(super) struct Links {
    dialer: Endpoint,
    /// Each is locked while its node is dialled, so that all senders share one attempt.
    nodes: Mutex<FxHashMap<NodeId, Arc<tokio::sync::Mutex<Option<Dialled>>>>>,
}

/// The result of the last attempt to connect to a node.
struct Dialled {
    incarnation: Incarnation,
    ended: Instant,
    link: Result<Link, String>,
}

impl Links {
    pub(super) fn new(dialer: Endpoint) -> Self {
        let nodes = Mutex::default();
        Self { dialer, nodes }
    }

    /// Sends a frame to a backup's node, and returns the body of its answer.
    ///
    /// # Errors
    /// Why there is none, or the node's refusal.
    pub(super) async fn call(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let link = self.link(peer).await?;
        let call = link.call(FrameKind::Member, 0, body, Instant::now() + COMMIT_WAIT);
        let answer = call.await.map_err(|error| error.to_string())?;
        let body = answer.body.into_contiguous();
        match answer.kind {
            FrameKind::Member => Ok(body),
            kind => Err(codec::decode::<Refusal>(&body).map_or_else(
                |_| format!("it answered with {kind:?}"),
                |refusal| refusal.to_string(),
            )),
        }
    }

    async fn link(&self, peer: &Peer) -> Result<Link, String> {
        let cell = {
            let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(nodes.entry(peer.member.node).or_default())
        };
        let mut last = cell.lock().await;
        let is_usable = |last: &&Dialled| {
            let is_fresh = match &last.link {
                Ok(link) => !link.is_closed(),
                Err(_) => last.ended.elapsed() < RETRY_PAUSE[0],
            };
            is_fresh && last.incarnation >= peer.incarnation
        };
        if let Some(last) = last.as_ref().filter(is_usable) {
            return last.link.clone();
        }
        let link = self.dial(peer).await;
        *last = Some(Dialled {
            incarnation: peer.incarnation,
            ended: Instant::now(),
            link: link.clone(),
        });
        link
    }

    async fn dial(&self, peer: &Peer) -> Result<Link, String> {
        let target = peer.address.parse::<HostPort>();
        let target = target.map_err(|error| error.to_string())?;
        let expected = Principal {
            role: Role::Node,
            name: peer.name.clone(),
        };
        let deadline = Instant::now() + BACKUP_DIAL;
        let dialled = self.dialer.connect_host(&target, &expected, deadline);
        dialled.await.map_err(|error| error.to_string())
    }
}
