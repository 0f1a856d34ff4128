//! Serves requests over TCP. Each connection carries one request at a time, and its own task
//! answers it. The certificate of its handshake, or of its ticket, identifies the caller.

use std::rc::Rc;

use mneme_host::clock;
use mneme_net::tcp::{TcpArrival, TcpBuffers, TcpRequests};
use mneme_net::{Certificate, NetError, Party};
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use mneme_proto::traffic::TrafficPath;
use tokio::sync::mpsc;

use super::{Arrival, Caller, Service};

/// Serves the connections that are assigned to this thread.
pub(super) async fn serve(service: &Rc<Service>, mut arrivals: mpsc::Receiver<TcpArrival>) {
    let buffers = TcpBuffers::default();
    while let Some(arrival) = arrivals.recv().await {
        let service = Rc::clone(service);
        let requests = arrival.requests(&buffers);
        tokio::task::spawn_local(async move {
            match requests {
                Ok(requests) => {
                    // A closed connection or a cancelled call is normal, so only log it.
                    if let Err(error) = admit(&service, requests).await {
                        tracing::debug!(%error, "a TCP connection ended");
                    }
                }
                Err(error) => tracing::warn!(%error, "a TCP connection cannot be served"),
            }
        });
    }
}

/// Serves a connection if the node's limit allows it. Hosts and principals share that limit fairly
/// (I-13).
async fn admit(service: &Service, mut requests: TcpRequests) -> Result<(), NetError> {
    let certificate = requests.certificate();
    let parties = vec![
        Party::at(requests.peer_addr().ip()),
        Party::Principal(certificate.qualified()),
    ];
    let metrics = &service.engine.metrics;
    let Some(_permit) = service.limits.tcp.try_take(parties) else {
        let why = "the node serves as many TCP connections of this client as it may";
        let refusal = Refusal::unavailable(why);
        metrics.refused(&refusal);
        return requests.refuse(&refusal).await;
    };
    metrics.tcp_connections.inc();
    let served = serve_connection(service, &certificate, &mut requests).await;
    metrics.tcp_connections.dec();
    served
}

async fn serve_connection(
    service: &Service,
    certificate: &Certificate,
    requests: &mut TcpRequests,
) -> Result<(), NetError> {
    let (path, answered) = if requests.is_encrypted() {
        (TrafficPath::Tcp, &service.engine.metrics.by_tcp)
    } else {
        (TrafficPath::TcpClear, &service.engine.metrics.by_tcp_clear)
    };
    requests.greet().await?;
    loop {
        let incoming = service.incoming(certificate);
        let Some((kind, body)) = requests.next_in_pieces(&incoming).await? else {
            return Ok(());
        };
        if kind == FrameKind::Control && !requests.is_encrypted() {
            // Refused, because control answers contain secrets: tickets and rkeys.
            let refusal = Refusal::mode(
                "a control request over TCP in the clear",
                "it is not encrypted: send it over QUIC",
            );
            requests.refuse(&refusal).await?;
            continue;
        }
        let caller = Caller {
            certificate,
            local: None,
            arrival: Arrival::by(path, requests.time_left(), requests.queued()),
            is_current: false,
        };
        let answer = service.answer(caller, kind, body, incoming.scheduler).await;
        answered.inc();
        mneme_host::reached(match (kind, path) {
            (FrameKind::Member, _) => "replication by TCP",
            (_, TrafficPath::Tcp) => "a client's request by TCP with TLS",
            _ => "a client's request by TCP in the clear",
        });
        // A connection carries one call at a time, so closing it ends only this call.
        let Some((answer, scheduler)) = answer else {
            return Ok(());
        };
        let sent = match scheduler {
            None => requests.answer(answer.kind, answer.body).await,
            Some(scheduler) => {
                let pace = async |bytes| scheduler.resume(bytes).await;
                let sending = requests.answer_in_pieces(answer.kind, answer.body, pace);
                sending.await
            }
        };
        service.busy.begin();
        sent?;
    }
}

impl Service {
    /// Issues a ticket for one connection in the clear.
    pub(super) fn tcp_ticket(&self, caller: Caller<'_>) -> Result<NodeResponse, Refusal> {
        let tickets = self.tcp_tickets.as_ref().ok_or_else(|| Refusal::Mode {
            mode: "TCP without encryption".into(),
            why: "this node was not started with --tcp clear".into(),
        })?;
        match tickets.issue(caller.certificate, clock::now()) {
            Some(ticket) => Ok(NodeResponse::TcpTicket { ticket }),
            None => Err(Refusal::Unavailable {
                why: "this client has too many unused tickets".into(),
            }),
        }
    }
}
