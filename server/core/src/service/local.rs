//! Serves requests over the local socket. Each connection carries one request at a time, and its
//! own task answers it. A ticket identifies the caller.

use std::rc::Rc;
use std::time::Duration;

use mneme_host::blocking::spawn_blocking;
use mneme_net::local::{LocalArrival, LocalBuffers};
use mneme_net::{FairPermit, LocalListener, LocalRequests, NetError, Party};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use mneme_proto::traffic::TrafficPath;
use tokio::sync::{mpsc, watch};

use super::{Answer, Arrival, Caller, Service, malformed};
use crate::limits::{PIECE_BYTES, RETRY_PAUSE};
use crate::sharing::tickets::LocalPeer;
use crate::sharing::{ViewId, view_denied};

/// Accepts connections for ever, and distributes them to the serving threads round-robin.
pub(super) async fn distribute(
    listener: Option<LocalListener>,
    threads: &[mpsc::Sender<LocalArrival>],
) {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };
    for thread in threads.iter().cycle() {
        match listener.arrival().await {
            // The send fails only when the node is stopping.
            Ok(arrival) => drop(thread.send(arrival).await),
            Err(error) => {
                tracing::warn!(%error, "cannot accept a local connection: too many open files?");
                tokio::time::sleep(RETRY_PAUSE[1]).await;
            }
        }
    }
}

/// Serves the connections that are assigned to this thread.
pub(super) async fn serve(service: &Rc<Service>, mut arrivals: mpsc::Receiver<LocalArrival>) {
    let buffers = LocalBuffers::default();
    while let Some(arrival) = arrivals.recv().await {
        let mut requests = match arrival.requests(&buffers) {
            Ok(requests) => requests,
            Err(error) => {
                tracing::warn!(%error, "a connection to the local socket cannot be served");
                continue;
            }
        };
        let service = Rc::clone(service);
        let strangers = service.limits.strangers.clone();
        let user = requests.user();
        let stranger = strangers.take(vec![Party::User(user)]);
        tokio::task::spawn_local(async move {
            let Some(stranger) = stranger.await else {
                tracing::debug!(user, "a user has too many new connections");
                return;
            };
            let greeted = greet(&service, &mut requests).await;
            drop(stranger);
            let served = match greeted {
                Ok(Some((peer, _place))) => {
                    service.engine.metrics.local_connections.inc();
                    let served = serve_connection(&service, &peer, &mut requests).await;
                    service.engine.metrics.local_connections.dec();
                    if let Some(view) = service.sharing.close_view(&ViewId::Session(peer.session)) {
                        let _within = service.runtime.enter();
                        spawn_blocking(move || drop(view));
                    }
                    service.sharing.leave(&peer);
                    served
                }
                Ok(None) => Ok(()),
                Err(error) => Err(error),
            };
            if let Err(error) = served {
                tracing::debug!(%error, "a local connection ended");
            }
        });
    }
}

/// Authenticates a connection by its hello, and answers with the session's token. Returns `None` if
/// the peer was refused or has disconnected.
async fn greet(
    service: &Service,
    requests: &mut LocalRequests,
) -> Result<Option<(LocalPeer, FairPermit)>, NetError> {
    let Some((_, kind, body)) = requests.first().await? else {
        return Ok(None);
    };
    let (peer, permit) = match authenticate(service, requests.user(), kind, &body) {
        Ok(entered) => entered,
        Err(refusal) => {
            service.engine.metrics.refused(&refusal);
            requests.refuse(&refusal).await?;
            return Ok(None);
        }
    };
    let session = peer.token;
    let hello = NodeResponse::LocalSession { session }.to_bytes();
    let greeting = requests.answer(FrameKind::Control, vec![hello], &[]);
    if let Err(error) = greeting.await {
        service.sharing.leave(&peer);
        return Err(error);
    }
    service.busy.begin();
    Ok(Some((peer, permit)))
}

/// Checks the first frame of a connection from the Unix user `user`, and takes a permit for it.
fn authenticate(
    service: &Service,
    user: u32,
    kind: FrameKind,
    body: &[u8],
) -> Result<(LocalPeer, FairPermit), Refusal> {
    if kind != FrameKind::Control {
        return Err(malformed(format!("{kind:?} before a hello")));
    }
    let request = NodeRequest::from_bytes(body).map_err(malformed)?;
    let NodeRequest::LocalHello { ticket } = request else {
        return Err(malformed(format!("{request:?} before a hello")));
    };
    let permit = service.limits.local.try_take(vec![Party::User(user)]);
    let why = "this user has reached its limit of local connections to the node";
    let permit = permit.ok_or_else(|| Refusal::unavailable(why))?;
    Ok((service.sharing.enter(&ticket)?, permit))
}

async fn serve_connection(
    service: &Service,
    peer: &LocalPeer,
    requests: &mut LocalRequests,
) -> Result<(), NetError> {
    let mut ended = std::pin::pin!(peer.ended());
    loop {
        let incoming = service.incoming(&peer.certificate);
        let request = tokio::select! {
            biased;
            request = requests.next_in_pieces(&incoming) => request?,
            // The session has ended, for example because its certificate expired. A client with a
            // newer certificate opens a new session.
            () = &mut ended => break,
        };
        let Some((header, kind, body)) = request else {
            return Ok(());
        };
        // Yield regularly, so that a client that never pauses cannot starve the others.
        tokio::task::consume_budget().await;
        let caller = Caller {
            certificate: &peer.certificate,
            local: Some(peer),
            arrival: Arrival::by(TrafficPath::Local, header.time_left(), Duration::ZERO),
            declined: None,
        };
        let answer = service.answer(caller, kind, body, incoming.scheduler).await;
        service.engine.metrics.by_local.inc();
        // A connection carries one call at a time, so closing it ends only this call.
        let Some((answer, scheduler)) = answer else {
            return Ok(());
        };
        let Answer { kind, body, files } = answer;
        let sent = match scheduler {
            None => requests.answer(kind, body, &files).await,
            Some(scheduler) => {
                let pace = async |bytes| scheduler.resume(bytes).await;
                let sending = requests.answer_in_pieces(kind, body, &files, PIECE_BYTES, pace);
                sending.await
            }
        };
        service.busy.begin();
        sent?;
    }
    match service.sharing.view_denial(peer) {
        Some(is_denied) => keep_view(peer, is_denied, requests).await,
        None => Ok(()),
    }
}

/// Keeps a view's connection open after its session has ended, until the client closes it or sends
/// anything. If access is revoked, sends an unsolicited refusal. Certificate expiry sends nothing,
/// because only the client knows whether it has renewed its certificate.
async fn keep_view(
    peer: &LocalPeer,
    mut is_denied: watch::Receiver<bool>,
    requests: &mut LocalRequests,
) -> Result<(), NetError> {
    let has_view = tokio::select! {
        request = requests.next() => return request.map(drop),
        has_view = async { is_denied.wait_for(|is| *is).await.is_ok() } => has_view,
    };
    if has_view {
        requests.refuse(&view_denied(&peer.certificate)).await?;
        requests.next().await?;
    }
    Ok(())
}
