//! Serves requests over QUIC. A link carries many at a time, each on its own stream. The link's
//! certificate identifies the caller.

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_net::{Endpoint, Link, NetError, Party, Request};
use mneme_proto::traffic::TrafficPath;
use tokio::sync::Semaphore;

use super::{Arrival, Caller, Service};
use crate::limits::{PIECE_BYTES, REQUESTS_PER_LINK};

/// Accepts a thread's links until the endpoint is closed. The limit on links is shared fairly among
/// hosts and principals (I-13). The endpoint checks only the host, because it does not know the
/// principal before the handshake.
pub(super) async fn serve(service: &Rc<Service>, endpoint: &Endpoint, thread: usize) {
    while let Some(link) = endpoint.accept_on(thread).await {
        let host = link.peer_addr().ip();
        let peer = link.certificate().qualified();
        let parties = vec![Party::at(host), Party::Principal(peer.clone())];
        let Some(permit) = service.limits.links.try_take(parties) else {
            link.close("this client has reached its limit of links to the node: try again later");
            continue;
        };
        let service = Rc::clone(service);
        tokio::task::spawn_local(async move {
            service.engine.metrics.links.inc();
            service.engine.traffic.links.opened(&peer, host);
            serve_link(&service, &link).await;
            service.engine.traffic.links.closed(peer, host);
            service.engine.metrics.links.dec();
            drop(permit);
        });
    }
}

/// Serves a link's requests concurrently, up to `REQUESTS_PER_LINK`. Further requests wait in their
/// streams, where QUIC flow control applies back-pressure.
async fn serve_link(service: &Rc<Service>, link: &Link) {
    let permits = Arc::new(Semaphore::new(REQUESTS_PER_LINK));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Some(request) = link.next().await else {
            return;
        };
        let service = Rc::clone(service);
        tokio::task::spawn_local(async move {
            // A closed link or a cancelled call is normal, so only log it.
            if let Err(error) = serve_request(&service, request).await {
                tracing::debug!(%error, "a request ended without its answer");
            }
            drop(permit);
        });
    }
}

async fn serve_request(service: &Service, mut request: Request) -> Result<(), NetError> {
    let (header, kind, body) = request.read().await?;
    let certificate = request.link().certificate();
    let caller = Caller {
        certificate: &certificate,
        local: None,
        arrival: Arrival::by(TrafficPath::Quic, header.time_left(), Duration::ZERO),
        declined: None,
    };
    let body = body.into_contiguous();
    let answered = service.answer(caller, kind, body, OnceCell::new()).await;
    service.engine.metrics.by_quic.inc();
    // Dropping the request resets its stream.
    let Some((answer, scheduler)) = answered else {
        return Ok(());
    };
    let sent = match scheduler {
        None => request.answer(answer.kind, answer.body).await,
        Some(scheduler) => {
            let pace = async |piece: &mut [Bytes]| scheduler.send(piece).await;
            let sending = request.answer_in_pieces(answer.kind, answer.body, PIECE_BYTES, pace);
            sending.await
        }
    };
    service.busy.begin();
    sent
}
