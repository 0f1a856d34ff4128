//! Ranks all paths that carry frames to a node, and reserves a connection on the best one.
//!
//! With the path `auto`, a frame takes the cheapest path that is ready. If a cheaper one is not, it
//! is set up in the background for later frames. Only the local socket is waited for. With any
//! other choice a frame waits for that path. It takes QUIC if TCP or RDMA has worked and now fails.

use std::sync::Arc;
use std::time::Instant;

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::Connection;
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::Purpose;

use super::chosen::{ChosenPath, Reserved};
use super::links::NodeLink;
use super::rdma_path::Call;
use super::{Outgoing, socket};
use crate::clock::now_ns;
use crate::options::{PathChoice, Transport};
use crate::paths::choice::PathEstimate;
use crate::paths::cost::SOCKET_COST;

impl NodeLink {
    /// Whether the node is on this host, and its socket has not failed.
    pub(super) fn is_local(&self) -> bool {
        self.local.offer().is_some() && !self.local.breaker.has_failed()
    }

    /// Estimates the cost of a frame of this size over the local socket and over QUIC.
    pub(crate) fn estimate_frames(&self, rows: u64, bytes: u64) -> [PathEstimate; 2] {
        let us = |us: u32| u64::from(us) * 1000;
        let dial_ns = match self.is_connected() {
            true => 0,
            false => us(self.route.cost.setup_us),
        };
        let socket_ns = match self.local.is_connected() {
            true => 0,
            // The socket's name and authentication ticket must first be requested over QUIC.
            false => us(SOCKET_COST.setup_us) + dial_ns,
        };
        [
            PathEstimate {
                path: Transport::Local,
                call_ns: self.local.frames.expect_ns(&SOCKET_COST, rows, bytes),
                setup_ns: socket_ns,
            },
            PathEstimate {
                path: Transport::Quic,
                call_ns: self.quic_ns(rows, bytes),
                setup_ns: dial_ns,
            },
        ]
    }

    fn quic_ns(&self, rows: u64, bytes: u64) -> u64 {
        self.observed.expect_ns(&self.route.cost, rows, bytes)
    }

    /// The expected time of a frame over QUIC, or over TCP if that is open and faster.
    pub(super) fn network_ns(&self, rows: u64, bytes: u64) -> u64 {
        let quic_ns = self.quic_ns(rows, bytes);
        match self.tcp.path.is_open() {
            true => quic_ns.min(self.tcp.expect_ns(rows, bytes)),
            false => quic_ns,
        }
    }

    /// The costs of the paths that `auto` may take now: the socket, RDMA, TCP and QUIC. Control
    /// requests never use RDMA or TCP, which may lack encryption and may deliver a frame twice.
    fn estimate(&self, is_control: bool, rows: u64, bytes: u64) -> [Option<PathEstimate>; 4] {
        let now_ns = now_ns();
        let (local, quic) = match self.local.offer() {
            Some(_) if !self.local.breaker.is_suspended(now_ns) => {
                let [local, quic] = self.estimate_frames(rows, bytes);
                (Some(local), quic)
            }
            // All other paths need the QUIC link too, so its set-up does not count.
            _ => (
                None,
                PathEstimate::ready(Transport::Quic, self.quic_ns(rows, bytes)),
            ),
        };
        // Exclude TCP and RDMA if the local socket is a candidate, so a failed socket is retried.
        let are_allowed = !is_control && local.is_none();
        let rdma = (are_allowed && self.may_take_rdma(PathChoice::Auto))
            .then(|| self.rdma.frames.estimate(rows, bytes, now_ns));
        let tcp = (are_allowed && self.may_take_tcp(PathChoice::Auto))
            .then(|| self.tcp.estimate(rows, bytes, quic.call_ns, now_ns));
        [local, rdma.flatten(), tcp.flatten(), Some(quic)]
    }

    /// The path that `auto` would choose now for a pull of this size.
    pub(crate) fn best_for_frames(&self, rows: u64, bytes: u64) -> Option<Transport> {
        let ways = self.estimate(false, rows, bytes);
        lock(&self.chooser).best(&ways)
    }

    /// Reserves a connection for a frame. Returns `None` if the frame should take QUIC.
    ///
    /// # Errors
    /// The caller has asked for a path that cannot be used, or the deadline has passed.
    pub(super) async fn reserve(
        self: &Arc<Self>,
        path: PathChoice,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let is_control = send.kind == FrameKind::Control;
        match path {
            PathChoice::Auto => self.reserve_cheapest(is_control, send, deadline).await,
            // A shared pool carries no frames.
            PathChoice::Local if self.local.pool.offer.get().is_none() => {
                socket::reserve(self, deadline).await
            }
            PathChoice::Rdma if !is_control => self.reserve_rdma(true, send, deadline).await,
            PathChoice::Tcp if !is_control => self.require_tcp(deadline).await,
            _ => Ok(None),
        }
    }

    async fn reserve_cheapest(
        self: &Arc<Self>,
        is_control: bool,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let mut ways = self.estimate(is_control, send.rows, send.bytes);
        // Only a first choice among several paths updates the chooser's state.
        let has_choice = ways.iter().flatten().count() > 1;
        let mut best = has_choice
            .then(|| lock(&self.chooser).choose(&ways))
            .flatten();
        loop {
            let reserved = match (best, &ways) {
                (Some(Transport::Local), [Some(local), .., Some(quic)]) => {
                    let left = deadline.saturating_duration_since(clock::now());
                    let waits = local.setup_ns == 0 || local.is_worth_waiting(left, quic);
                    socket::reserve_if_usable(self, waits, deadline).await?
                }
                (Some(Transport::Rdma), _) => self.reserve_rdma(false, send, deadline).await?,
                (Some(Transport::Tcp), _) => self.ready_tcp(),
                _ => return Ok(None),
            };
            if reserved.is_some() {
                return Ok(reserved);
            }
            ways = ways.map(|way| way.filter(|way| Some(way.path) != best));
            best = lock(&self.chooser).best(&ways);
        }
    }

    async fn reserve_rdma(
        self: &Arc<Self>,
        is_required: bool,
        send: &Outgoing,
        deadline: Instant,
    ) -> Reserved {
        let call = Call {
            is_required,
            purpose: Purpose::Frames,
            rows: send.rows,
            bytes: send.bytes,
            deadline,
        };
        let session = self.rdma.frames.session(self, call).await?;
        Ok(session.map(|session| {
            let pair = Arc::clone(session.pair(send.bytes));
            let connection = Connection::Rdma(Arc::clone(&pair), session.ports.wire_version);
            (connection, ChosenPath::Rdma(session, pair))
        }))
    }
}
