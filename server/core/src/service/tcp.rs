//! Serves requests over TCP. Each connection carries one request at a time, and its own task
//! answers it. The certificate of its handshake, or of its ticket, identifies the caller.

use std::cell::OnceCell;
use std::rc::Rc;

use bytes::Bytes;
use mneme_host::clock;
use mneme_net::tcp::{SmallOutcome, SmallRequest, TcpArrival, TcpBuffers, TcpRequests};
use mneme_net::{Certificate, NetError, Party, Role};
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use mneme_proto::traffic::TrafficPath;
use tokio::sync::mpsc;

use super::admission::ThreadTenant;
use super::pulls::{Declined, answer_kind};
use super::{Answer, Arrival, Caller, RequestContext, Service, unencrypted_control};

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
        let why = "this client has reached its limit of TCP connections to the node";
        let refusal = Refusal::unavailable(why);
        metrics.refused(&refusal);
        return requests.refuse(&refusal).await;
    };
    metrics.tcp_connections.inc();
    let served = serve_connection(service, &certificate, &mut requests).await;
    metrics.tcp_connections.dec();
    served
}

/// Answers small frames of pulls in a plain loop, and leaves it for any other request.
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
    let reached = |kind| {
        mneme_host::reached(match (kind, path) {
            (FrameKind::Member, _) => "replication by TCP",
            (_, TrafficPath::Tcp) => "a client's request by TCP with TLS",
            _ => "a client's request by TCP in the clear",
        });
    };
    let own = OnceCell::new();
    let own = || own.get_or_init(|| service.tenant_of(certificate));
    let is_client = matches!(certificate.principal.role, Role::Client | Role::Admin);
    requests.greet().await?;
    loop {
        let mut declined = None;
        let mut large = None;
        let at_once = |request: SmallRequest<'_>, out: &mut [u8]| {
            let caller = Caller {
                certificate,
                local: None,
                arrival: Arrival::by(path, request.time_left, request.queued),
                declined: None,
            };
            match is_client.then(|| service.first_attempt(caller, own(), request, out))? {
                FirstAttempt::Small(kind, bytes) => {
                    answered.inc();
                    reached(request.kind);
                    return Some((kind, bytes));
                }
                FirstAttempt::Large(answer) => large = Some(answer),
                FirstAttempt::Declined(why) => declined = Some(why),
            }
            None
        };
        let outcome = requests.answer_small(&service.small_buffer, at_once);
        match outcome.await? {
            SmallOutcome::Closed => return Ok(()),
            SmallOutcome::Declined => {}
            SmallOutcome::Sent => {
                service.busy.begin();
                continue;
            }
            SmallOutcome::Unsent(rest) => {
                // Without memory for a slow reader the connection ends, and the client retries.
                let Ok(_permit) = own().tenant.replies.try_reserve(rest.len()) else {
                    return Ok(());
                };
                requests.send_rest(&rest).await?;
                continue;
            }
        }
        let incoming = service.incoming(certificate);
        let Some((kind, body)) = requests.next_in_pieces(&incoming).await? else {
            return Ok(());
        };
        if kind == FrameKind::Control && !requests.is_encrypted() {
            let refusal = unencrypted_control("TCP in the clear");
            requests.refuse(&refusal).await?;
            continue;
        }
        let caller = Caller {
            certificate,
            local: None,
            arrival: Arrival::by(path, requests.time_left(), requests.queued()),
            declined,
        };
        let answer = match large {
            Some(answer) => Some((answer, None)),
            None => service.answer(caller, kind, body, incoming.scheduler).await,
        };
        answered.inc();
        reached(kind);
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

/// The outcome of the first attempt at a frame of pulls.
enum FirstAttempt {
    /// The kind and size of an answer in the thread's buffer.
    Small(FrameKind, usize),
    /// An answer that does not fit that buffer.
    Large(Answer),
    Declined(Declined),
}

impl Service {
    /// Answers a frame of pulls without waiting. `out` is the thread's buffer.
    fn first_attempt(
        &self,
        caller: Caller<'_>,
        own: &ThreadTenant,
        SmallRequest { kind, body, .. }: SmallRequest<'_>,
        out: &mut [u8],
    ) -> FirstAttempt {
        self.busy.end();
        let scheduler = OnceCell::new();
        let context = RequestContext { caller, scheduler };
        let mut large = None;
        let read = self.read_at_once(&context, own, (kind, body), |bytes| {
            match out.get_mut(..bytes) {
                Some(out) => Some(out),
                // Beside other tenants, a large answer is sent in turns.
                None if self.is_contended(own) => None,
                None => Some(large.insert(self.try_reply(own, bytes)?).bytes_mut()),
            }
        });
        let (answer, bytes) = match read {
            Ok(answer) => (answer_kind(kind), answer.len()),
            Err(Declined::Expired) => {
                mneme_host::reached("a pull that expired at its node");
                self.engine.metrics.expired_pulls.inc();
                out[..self.expired.len()].copy_from_slice(&self.expired);
                (FrameKind::Refused, self.expired.len())
            }
            Err(declined) => return FirstAttempt::Declined(declined),
        };
        if let Some(scheduler) = context.scheduler.get() {
            scheduler.charge(bytes);
        }
        self.metrics.answered();
        match large {
            Some(reply) => FirstAttempt::Large(Answer::new(answer, vec![Bytes::from_owner(reply)])),
            None => FirstAttempt::Small(answer, bytes),
        }
    }

    /// Issues a ticket for one connection in the clear.
    pub(super) fn tcp_ticket(&self, caller: Caller<'_>) -> Result<NodeResponse, Refusal> {
        let Some(tickets) = &self.tcp_tickets else {
            let why = "this node was not started with --tcp clear";
            return Err(Refusal::mode("TCP without encryption", why));
        };
        let exhausted = || Refusal::unavailable("this client has too many unused tickets");
        let ticket = tickets
            .issue(caller.certificate, clock::now())
            .ok_or_else(exhausted)?;
        Ok(NodeResponse::TcpTicket { ticket })
    }
}
