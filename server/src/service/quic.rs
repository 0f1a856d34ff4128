//! Requests over QUIC: many at a time on one link, each on a stream of its own. The link's
//! certificate says who asks.

use std::rc::Rc;
use std::sync::Arc;

use mneme_net::{Endpoint, Link, NetError, Party, Request};
use tokio::sync::Semaphore;

use super::{Background, Caller, Service};
use crate::limits::REQUESTS_PER_LINK;

/// Takes a thread's links until the endpoint is closed. Hosts and principals share the places
/// (I-13): the endpoint has refused hosts without room, but knew no principal then.
pub(super) async fn serve<B: Background>(
    service: &Rc<Service<B>>,
    endpoint: &Endpoint,
    thread: usize,
) {
    while let Some(link) = endpoint.accept_on(thread).await {
        let parties = vec![
            Party::at(link.peer_addr().ip()),
            Party::Principal(link.peer().clone()),
        ];
        let Some(place) = service.room.links.try_take(parties) else {
            link.close("the node serves as many links of this client as it may: try again later");
            continue;
        };
        let service = Rc::clone(service);
        tokio::task::spawn_local(async move {
            service.engine.metrics.links.inc();
            serve_link(&service, &link).await;
            service.engine.metrics.links.dec();
            drop(place);
        });
    }
}

/// Serves a link's requests side by side. Those above the bound wait in their streams, where the
/// transport's windows hold them back.
async fn serve_link<B: Background>(service: &Rc<Service<B>>, link: &Link) {
    let places = Arc::new(Semaphore::new(REQUESTS_PER_LINK));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        let Some(request) = link.next().await else {
            return;
        };
        let service = Rc::clone(service);
        tokio::task::spawn_local(async move {
            // A link that is gone, or a caller that gave up, wants no answer.
            if let Err(error) = serve_request(&service, request).await {
                tracing::debug!(%error, "a request ended without its answer");
            }
            drop(place);
        });
    }
}

async fn serve_request<B: Background>(
    service: &Service<B>,
    mut request: Request,
) -> Result<(), NetError> {
    let (_, kind, body) = request.read().await?;
    let certificate = request.link().certificate();
    let caller = Caller {
        certificate: &certificate,
        local: None,
    };
    let answer = service.answer(caller, kind, body.into_contiguous()).await;
    service.engine.metrics.by_quic.inc();
    let sent = request.answer(answer.kind, answer.body).await;
    service.busy.begin();
    sent
}
