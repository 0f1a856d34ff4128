//! The links to the nodes that hold backups: one to each node. TCP connections beside them are
//! opened in the background, and used while they work.

use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use mneme_net::tcp::{TcpConnection, TcpMode};
use mneme_net::{Answer, Endpoint, Expected, NetError, PeerLink, Role, SingleFlight};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::contention::lock;
use crate::limits::{BACKUP_DIAL, BACKUP_TCP_PAUSE, BACKUP_TCP_WAIT, COMMIT_WAIT};
use crate::tables::Peer;

pub(super) struct Links {
    dialer: Endpoint,
    nodes: Mutex<FxHashMap<NodeId, Arc<NodeLink>>>,
}

/// The link to one process of a node.
struct NodeLink {
    incarnation: Incarnation,
    link: PeerLink,
    /// After a failure of TCP: the time until which it is not used.
    tcp_paused_until: Mutex<Instant>,
    opening_tcp: SingleFlight<()>,
}

impl NodeLink {
    fn pause_tcp(&self, error: &NetError) {
        tracing::debug!(peer = %self.link.address(), %error, "replication goes on by quic");
        *lock(&self.tcp_paused_until) = clock::now() + BACKUP_TCP_PAUSE;
    }
}

impl Links {
    pub(super) fn new(dialer: Endpoint) -> Self {
        let nodes = Mutex::default();
        Self { dialer, nodes }
    }

    /// Sends a frame to a backup's node over QUIC, and returns the body of its answer.
    ///
    /// # Errors
    /// Why there is none, or the node's refusal.
    pub(super) async fn call(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let link = self.to(peer).link.get(clock::now() + BACKUP_DIAL).await;
        let link = link.map_err(|why| why.to_string())?;
        let call = link.call(FrameKind::Member, 0, body, clock::now() + COMMIT_WAIT);
        body_of(call.await.map_err(|error| error.to_string())?)
    }

    /// Like [`Links::call`], but over TCP if a connection is ready. If that fails or is slow, the
    /// frame is sent again over QUIC, so the backup may receive it twice.
    pub(super) async fn call_by_tcp(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let to = self.to(peer);
        if let Some(connection) = self.connection(&to) {
            let deadline = clock::now() + BACKUP_TCP_WAIT;
            let call = connection.call(FrameKind::Member, 0, body.clone(), deadline);
            match call.await {
                Ok(answer) => return body_of(answer),
                Err(error) => to.pause_tcp(&error),
            }
        }
        self.call(peer, body).await
    }

    /// Reserves an idle TCP connection. If there is none, one is opened for later calls.
    fn connection(&self, to: &Arc<NodeLink>) -> Option<TcpConnection> {
        if clock::now() < *lock(&to.tcp_paused_until) {
            return None;
        }
        let idle = to.link.idle_tcp();
        if idle.is_none() {
            let (pool, own) = (to.link.tcp(&to.link.live()?, TcpMode::Tls), Arc::clone(to));
            let open = || async move {
                if let Err(error) = pool.connect(clock::now() + BACKUP_DIAL).await {
                    own.pause_tcp(&error);
                }
            };
            drop(to.opening_tcp.begin(self.dialer.background(), open));
        }
        idle
    }

    /// The link to a node. A map may name a process that has ended, and then gets the link to its
    /// successor.
    fn to(&self, peer: &Peer) -> Arc<NodeLink> {
        let is_usable = |to: &&Arc<NodeLink>| {
            to.incarnation >= peer.incarnation
                && (to.link.address() == peer.address || to.link.live().is_some())
        };
        let mut nodes = lock(&self.nodes);
        if let Some(known) = nodes.get(&peer.member.node).filter(is_usable) {
            return Arc::clone(known);
        }
        let (role, name) = (Role::Node, Some(peer.name.clone()));
        let expected = Expected { role, name };
        let new = Arc::new(NodeLink {
            incarnation: peer.incarnation,
            link: PeerLink::new(&self.dialer, &peer.address, expected, BACKUP_DIAL),
            tcp_paused_until: Mutex::new(clock::now()),
            opening_tcp: SingleFlight::default(),
        });
        nodes.insert(peer.member.node, Arc::clone(&new));
        new
    }
}

/// The body of a backup's answer, or else its refusal.
fn body_of(answer: Answer) -> Result<Bytes, String> {
    let body = answer.body.into_contiguous();
    match answer.kind {
        FrameKind::Member => Ok(body),
        kind => Err(Refusal::from_bytes(&body).map_or_else(
            |_| format!("it answered with {kind:?}"),
            |refusal| refusal.to_string(),
        )),
    }
}
