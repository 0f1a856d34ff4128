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
use crate::sharing::ViewId;
use crate::sharing::tickets::LocalPeer;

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
                tracing::warn!(%error, "no connection to the local socket: too many open files?");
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
        let stranger = strangers.take(vec![Party::User(requests.user())]);
        tokio::task::spawn_local(async move {
            let Some(stranger) = stranger.await else {
                tracing::debug!(
                    user = requests.user(),
                    "a user has too many new connections"
                );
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
    let hello = match kind {
        FrameKind::Control => NodeRequest::from_bytes(&body).map_err(malformed),
        _ => Err(Refusal::malformed(format!("{kind:?} before a hello"))),
    };
    let entered = match hello {
        Ok(NodeRequest::LocalHello { ticket }) => {
            match service
                .limits
                .local
                .try_take(vec![Party::User(requests.user())])
            {
                Some(permit) => service.sharing.enter(&ticket).map(|p| (p, permit)),
                None => Err(Refusal::unavailable(
                    "the node serves as many local connections of this user as it may",
                )),
            }
        }
        Ok(other) => Err(Refusal::malformed(format!("{other:?} before a hello"))),
        Err(refusal) => Err(refusal),
    };
    let (peer, permit) = match entered {
        Ok(entered) => entered,
        Err(refusal) => {
            service.engine.metrics.refused(&refusal);
            requests.refuse(&refusal).await?;
            return Ok(None);
        }
    };
    let session = NodeResponse::LocalSession {
        session: peer.token,
    }
    .to_bytes();
    let greeting = requests.answer(FrameKind::Control, vec![session], &[]);
    if let Err(error) = greeting.await {
        service.sharing.leave(&peer);
        return Err(error);
    }
    service.busy.begin();
    Ok(Some((peer, permit)))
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
            is_current: false,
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
        let refusal = Refusal::permission_denied(
            peer.certificate.qualified().to_string(),
            "read its view any more",
        );
        requests.refuse(&refusal).await?;
        requests.next().await?;
    }
    Ok(())
}
