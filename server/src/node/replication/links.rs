//! The links to the nodes that hold backups: one to each node, dialled on first use and after a
//! loss. TCP connections beside them are opened in the background, and used while they work.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_net::tcp::{TcpConnection, TcpLink};
use mneme_net::{Answer, Endpoint, HostPort, Link, NetError, Principal, Role};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Incarnation, NodeId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;

use crate::limits::{BACKUP_DIAL, BACKUP_TCP_PAUSE, BACKUP_TCP_WAIT, COMMIT_WAIT, RETRY_PAUSE};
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
    link: Result<Arc<PeerLink>, String>,
}

/// The link to one node, with its TCP connections.
struct PeerLink {
    tcp: TcpLink,
    /// After a failure of TCP: the time until which it is not used.
    paused_until: Mutex<Instant>,
    /// Held while a connection is being opened.
    opening: Arc<tokio::sync::Mutex<()>>,
}

impl PeerLink {
    fn paused_until(&self) -> MutexGuard<'_, Instant> {
        self.paused_until
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn pause(&self, error: &NetError) {
        tracing::debug!(peer = %self.tcp.quic().peer(), %error, "replication goes on by quic");
        *self.paused_until() = clock::now() + BACKUP_TCP_PAUSE;
    }

    /// Reserves an idle TCP connection. If there is none, one is opened for later calls.
    fn connection(self: &Arc<Self>) -> Option<TcpConnection> {
        if clock::now() < *self.paused_until() {
            return None;
        }
        let idle = self.tcp.idle();
        if idle.is_none()
            && let Ok(opening) = Arc::clone(&self.opening).try_lock_owned()
        {
            let link = Arc::clone(self);
            tokio::spawn(boxed(async move {
                if let Err(error) = link.tcp.connect(clock::now() + BACKUP_DIAL).await {
                    link.pause(&error);
                }
                drop(opening);
            }));
        }
        idle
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
        let link = self.link(peer).await?;
        let deadline = clock::now() + COMMIT_WAIT;
        let call = link.tcp.quic().call(FrameKind::Member, 0, body, deadline);
        body_of(call.await.map_err(|error| error.to_string())?)
    }

    /// Like [`Links::call`], but over TCP if a connection is ready. If that fails or is slow, the
    /// frame is sent again over QUIC, so the backup may receive it twice.
    pub(super) async fn call_by_tcp(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let link = self.link(peer).await?;
        if let Some(connection) = link.connection() {
            let deadline = clock::now() + BACKUP_TCP_WAIT;
            let call = connection.call(FrameKind::Member, 0, body.clone(), deadline);
            match call.await {
                Ok(answer) => return body_of(answer),
                Err(error) => link.pause(&error),
            }
        }
        self.call(peer, body).await
    }

    async fn link(&self, peer: &Peer) -> Result<Arc<PeerLink>, String> {
        let cell = {
            let mut nodes = self.nodes.lock().unwrap_or_else(PoisonError::into_inner);
            Arc::clone(nodes.entry(peer.member.node).or_default())
        };
        let mut last = cell.lock().await;
        let is_usable = |last: &&Dialled| {
            let is_fresh = match &last.link {
                Ok(link) => !link.tcp.quic().is_closed(),
                Err(_) => clock::since(last.ended) < RETRY_PAUSE[0],
            };
            is_fresh && last.incarnation >= peer.incarnation
        };
        if let Some(last) = last.as_ref().filter(is_usable) {
            return last.link.clone();
        }
        let link = self.dial(peer).await.map(|quic| {
            Arc::new(PeerLink {
                tcp: TcpLink::beside(&self.dialer, &quic),
                paused_until: Mutex::new(clock::now()),
                opening: Arc::default(),
            })
        });
        *last = Some(Dialled {
            incarnation: peer.incarnation,
            ended: clock::now(),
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
        let deadline = clock::now() + BACKUP_DIAL;
        let dialled = self.dialer.connect_host(&target, &expected, deadline);
        dialled.await.map_err(|error| error.to_string())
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
