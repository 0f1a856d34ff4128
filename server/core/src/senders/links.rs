//! The links to the nodes that hold backups: one to each node. TCP connections beside them are
//! opened in the background, and used while they work.

use std::sync::Mutex;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use mneme_host::clock;
use mneme_net::retry::hedge;
use mneme_net::tcp::TcpMode;
use mneme_net::{
    Answer, Breaker, CallError, Connection, Endpoint, Expected, PeerLink, Role, TcpPath,
};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::{Incarnation, NodeId, TableId};
use mneme_proto::refusal::Refusal;
use rustc_hash::FxHashMap;
use tokio::time::timeout;

use super::header;
use crate::contention::lock;
use crate::engine::backups::{APPENDS, FILE_REQUEST};
use crate::limits::{BACKUP_DIAL, BACKUP_SILENCE, BACKUP_TCP_PAUSE, BACKUP_TCP_WAIT, COMMIT_WAIT};
use crate::tables::Peer;

/// A node's links to other nodes.
pub struct Links {
    dialer: Endpoint,
    /// The link to the latest known process of each node.
    nodes: Mutex<FxHashMap<NodeId, (Incarnation, PeerLink)>>,
}

impl Links {
    /// Links that are dialled from `dialer` when they are first needed.
    #[must_use]
    pub fn new(dialer: Endpoint) -> Self {
        let nodes = Mutex::default();
        Self { dialer, nodes }
    }

    /// Whether a node answers an empty message.
    pub fn answers<'a>(&'a self, peer: &'a Peer) -> BoxFuture<'a, bool> {
        let probe = self.call(peer, vec![header(TableId::default(), APPENDS, 0, 0)]);
        Box::pin(timeout(BACKUP_SILENCE, probe).map(|answer| matches!(answer, Ok(Ok(_)))))
    }

    /// Sends a sealed joiner's request to a node that has the shard, and returns the answer.
    ///
    /// # Errors
    /// Why no answer came, or the node's refusal.
    pub fn ask_for_file<'a>(
        &'a self,
        table: TableId,
        source: &'a Peer,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, String>> {
        let body = vec![header(table, FILE_REQUEST, 0, request.len()), request];
        Box::pin(self.call_by_tcp(source, body))
    }

    /// Sends a frame to a backup's node over QUIC, and returns the body of its answer.
    ///
    /// # Errors
    /// Why no answer came, or the node's refusal.
    pub(super) async fn call(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let link = self.to(peer).get(clock::now() + BACKUP_DIAL).await;
        let link = link.map_err(|why| why.to_string())?;
        let call = link.call(FrameKind::Member, 0, body, clock::now() + COMMIT_WAIT);
        body_of(call.await.map_err(|error| error.to_string())?)
    }

    /// Like [`Links::call`], but over TCP if a connection is ready. If that fails or is slow, the
    /// frame is sent again over QUIC, so the backup may receive it twice.
    pub(super) async fn call_by_tcp(&self, peer: &Peer, body: Vec<Bytes>) -> Result<Bytes, String> {
        let link = self.to(peer);
        let now = clock::now();
        let Some(tcp) = link.ready_tcp().map(Connection::Tcp) else {
            return self.call(peer, body).await;
        };
        let first = tcp.call(FrameKind::Member, 0, body.clone(), now + COMMIT_WAIT);
        let second = |error: Option<CallError>| {
            tracing::debug!(peer = %link.address(), ?error, "replication goes on by quic");
            link.tcp_failed();
            self.call(peer, body)
        };
        hedge(first.map_ok(body_of), now + BACKUP_TCP_WAIT, second).await
    }

    /// The link to a node. If `peer` names a process that has ended, returns the link to the node's
    /// newer process.
    fn to(&self, peer: &Peer) -> PeerLink {
        let mut nodes = lock(&self.nodes);
        if let Some((incarnation, link)) = nodes.get(&peer.member.node)
            && *incarnation >= peer.incarnation
            && (link.address() == peer.address || link.live().is_some())
        {
            return link.clone();
        }
        let role = Role::Node;
        let name = Some(peer.name.clone());
        let expected = Expected { role, name };
        let tcp = TcpPath::new(TcpMode::Tls, Breaker::new(BACKUP_TCP_PAUSE));
        let link = PeerLink::with_tcp(&self.dialer, &peer.address, expected, BACKUP_DIAL, tcp);
        nodes.insert(peer.member.node, (peer.incarnation, link.clone()));
        link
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
