//! Accepts links, reads requests from them and sends the answers.

use std::sync::Arc;

use bytes::Bytes;
use mneme_net::background::boxed;
use mneme_net::limits::CATALOGUE_KEEP_ALIVE;
use mneme_net::{Endpoint, FairPermit, FairSemaphore, Link, Party, Request, Role};
use mneme_proto::bundle::BundleQuery;
use mneme_proto::control::CatalogueRequest;
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::CONTROL_BODY_BYTES_MAX;
use mneme_proto::refusal::Refusal;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;

use crate::limits::{
    AUDITED_AFTER_LINK_MAX, CLIENT_LINKS_MAX, CLIENT_THREADS_MAX, SERVER_LINKS_MAX,
};
use crate::network::links::Links;
use crate::service::audit;
use crate::service::caller::Caller;
use crate::service::member::Member;

/// The threads that serve clients. Raft and the nodes' leases stay on the member's own runtime,
/// whose queue is short however many clients there are.
pub(super) struct ClientThreads(Option<Runtime>);

impl ClientThreads {
    pub(super) fn start() -> std::io::Result<Self> {
        let start = || {
            Builder::new_multi_thread()
                .worker_threads((mneme_host::blocking::cores() - 1).clamp(1, CLIENT_THREADS_MAX))
                .thread_name("mneme-clients")
                .enable_time()
                .build()
        };
        (!cfg!(mneme_simulation)).then(start).transpose().map(Self)
    }

    fn handle(&self) -> Handle {
        let own = self.0.as_ref().map(Runtime::handle);
        own.cloned().unwrap_or_else(Handle::current)
    }
}

impl Drop for ClientThreads {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Serves links until the future is dropped, which aborts all its tasks. The link
/// limit is shared fairly among hosts and principals (I-13). Nodes and members have a separate
/// limit, which clients cannot exhaust.
pub(super) async fn serve(member: Arc<Member>, endpoint: Endpoint, threads: ClientThreads) {
    let mut links = JoinSet::new();
    endpoint.serve_clients_on(threads.handle());
    let watched = member.clone();
    let waking = boxed(async move { watched.watches.wake(&watched.view).await });
    links.spawn_on(waking, &threads.handle());
    let servers = FairSemaphore::new(SERVER_LINKS_MAX, 0);
    let clients = FairSemaphore::new(CLIENT_LINKS_MAX, 0);
    loop {
        tokio::select! {
            link = endpoint.accept() => match link {
                Some(link) => {
                    let peer = link.certificate().qualified();
                    let (permits, runtime) = match peer.role {
                        Role::Node | Role::Catalogue => (&servers, Handle::current()),
                        Role::Client | Role::Admin => (&clients, threads.handle()),
                    };
                    let host = Party::at(link.peer_addr().ip());
                    match permits.try_take(vec![host, Party::Principal(peer)]) {
                        Some(permit) => {
                            let serving = boxed(serve_link(member.clone(), link, permit));
                            links.spawn_on(serving, &runtime);
                        }
                        None => link.close(
                            "this client has too many open links to the catalogue: try again later",
                        ),
                    }
                }
                // The clients' threads have yet to tell them that their links are closed.
                None => std::future::pending().await,
            },
            Some(_) = links.join_next() => {}
        }
    }
}

/// Keeps a link open to every other member, so that an election needs no handshake.
pub(super) async fn keep(member: Arc<Member>, links: Links) {
    loop {
        tokio::time::sleep(CATALOGUE_KEEP_ALIVE).await;
        for (id, address) in member.group.members() {
            let peer = (id != member.id).then(|| links.to(&address));
            if let Some(peer) = peer.filter(|peer| peer.live().is_none()) {
                peer.begin_dial();
            }
        }
    }
}

/// Serves each request of a link in its own task. The link's stream limit bounds their number.
async fn serve_link(member: Arc<Member>, link: Link, _permit: FairPermit) {
    let mut requests = JoinSet::new();
    loop {
        tokio::select! {
            request = link.next() => match request {
                Some(request) => {
                    requests.spawn(boxed(serve_request(member.clone(), request)));
                }
                None => break,
            },
            Some(_) = requests.join_next() => {}
        }
    }
    // Requests end with their link, except those that the audit log waits for.
    let rest = async { while requests.join_next().await.is_some() {} };
    let _ = tokio::time::timeout(AUDITED_AFTER_LINK_MAX, rest).await;
}

async fn serve_request(member: Arc<Member>, mut request: Request) {
    // The link has already refused a malformed frame.
    if let Ok((header, kind, body)) = request.read().await {
        // This future is large, so a request gets it only once its body has come.
        let number = header.request.get();
        boxed(answer(
            member,
            request,
            (number, kind),
            body.into_contiguous(),
        ))
        .await;
    }
}

async fn answer(
    member: Arc<Member>,
    request: Request,
    (number, kind): (u64, FrameKind),
    body: Bytes,
) {
    let asked = match kind {
        // A Raft message is processed to the end even if its sender has stopped waiting.
        FrameKind::Member if request.peer().role == Role::Catalogue => {
            let reply = member.receive(&body).await.map(Bytes::from);
            let reply = reply.map_err(|error| Refusal::malformed(error.to_string()));
            return send(request, kind, reply).await;
        }
        FrameKind::Control => {
            CatalogueRequest::from_bytes(&body).map_err(|error| error.to_string())
        }
        other => Err(format!("the catalogue takes control frames, not {other:?}")),
    };
    let asked = match asked {
        Ok(asked) => asked,
        Err(why) => return send(request, kind, Err(Refusal::malformed(why))).await,
    };
    let given_up = request.given_up();
    let peer = Caller::from(&*request.link().certificate());
    // A command in flight may still be committed after its caller has gone. A retry is then
    // recognised by its request number, or finds the change already made. A request that is
    // audited goes on, so that its line is written.
    let is_audited = audit::is_wanted(&asked);
    let is_watch = matches!(
        asked,
        CatalogueRequest::Watch { .. } | CatalogueRequest::WatchTables { .. }
    ) || matches!(&asked, CatalogueRequest::ReadBundles(query)
        if matches!(**query, BundleQuery::Resolve { wait_ms: 1.., .. }));
    let host = request.link().peer_addr().ip();
    let answer = async {
        let response = member.answer_encoded(&peer, number, asked).await;
        if is_watch && !peer.role.may_serve() {
            member.announcements.turn(host, &Handle::current()).await;
        }
        response
    };
    let response = tokio::select! {
        response = answer => response,
        () = given_up, if !is_audited => return,
    };
    send(request, kind, within_limit(response)).await;
}

fn within_limit(bytes: Bytes) -> Result<Bytes, Refusal> {
    let limit = u64::from(CONTROL_BODY_BYTES_MAX);
    let size = bytes.len() as u64;
    if size > limit {
        return Err(Refusal::too_large("bytes of one answer", size, limit));
    }
    Ok(bytes)
}

async fn send(request: Request, kind: FrameKind, answer: Result<Bytes, Refusal>) {
    let sent = match answer {
        Ok(bytes) => request.answer(kind, vec![bytes]).await,
        Err(refusal) => request.refuse(&refusal).await,
    };
    if let Err(error) = sent {
        tracing::debug!(%error, "a reply could not be sent");
    }
}
