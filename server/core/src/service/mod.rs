//! Request handling, independent of the transport. The transports are `quic`, `tcp`, `rdma`
//! and `local`. Each supplies an authenticated caller and a complete frame, and sends back what
//! `Service::answer` returns. Slow work runs on the background runtime, so that pulls do not wait
//! behind it.

mod admission;
mod background;
mod backups;
mod batch;
mod caches;
mod control;
mod local;
mod pulls;
mod quic;
mod rdma;
mod tcp;
mod threads;
mod traffic;
mod views;

use std::cell::{OnceCell, RefCell};
use std::os::fd::OwnedFd;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mneme_net::local::LocalArrival;
use mneme_net::tcp::{SmallBuffer, TcpArrival, TcpTickets};
use mneme_net::{BusyPoll, Certificate, Endpoint, FairSemaphore, Principal, Role};
use mneme_proto::control::NodeResponse;
use mneme_proto::frame::{FrameKind, LoadHeader, PullView, PushView};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::{Code, EXPIRED};
use mneme_proto::sums::{Terms, split_pull};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use zerocopy::FromBytes;

use crate::engine::pull_frame::FrameReader;
use crate::engine::{Engine, Scratch, Sent, load_of, pull, push, sums};
use crate::gate::RequestScheduler;
use crate::limits::{
    GATHER_COST_PART, GATHER_PIECE_BYTES, LOCAL_CONNECTIONS_MAX, LOCAL_STRANGERS_MAX,
    LOCAL_STRANGERS_WAITING_MAX, PIECE_BYTES, links_max,
};
use crate::metrics::ThreadMetrics;
use crate::resources::tcp_connections_max;
use crate::sharing::SharedRegions;
use crate::sharing::tickets::LocalPeer;
use crate::tables::{Table, access};

use admission::{Admissions, RequestContext};
pub use background::Background;
use pulls::Declined;
#[cfg(mneme_simulation)]
pub use threads::on_this_thread;
pub use threads::{Bound, Listen, Threads};
use traffic::Arrival;

/// The parts of a node that serving threads need to answer requests.
#[derive(Clone)]
pub struct Resources {
    /// The node's tables.
    pub engine: Arc<Engine>,
    /// The regions that clients read directly.
    pub sharing: Arc<SharedRegions>,
    /// The node's work that may wait, such as requests to the catalogue.
    pub background: Arc<dyn Background>,
    /// The runtime for background work.
    pub runtime: Handle,
}

/// The node's connection limits, for all threads together. Clones share them.
#[derive(Clone)]
struct ConnectionLimits {
    links: FairSemaphore,
    tcp: FairSemaphore,
    local: FairSemaphore,
    /// Permits for local connections that have not yet authenticated.
    strangers: FairSemaphore,
}

impl ConnectionLimits {
    fn new(threads: usize) -> Self {
        Self {
            links: FairSemaphore::new(links_max(threads), 0),
            tcp: FairSemaphore::new(tcp_connections_max(), 0),
            local: FairSemaphore::new(LOCAL_CONNECTIONS_MAX, 0),
            strangers: FairSemaphore::new(LOCAL_STRANGERS_MAX, LOCAL_STRANGERS_WAITING_MAX),
        }
    }
}

/// The sources of one serving thread's connections.
struct Listeners {
    thread: usize,
    endpoint: Endpoint,
    arrivals: mpsc::Receiver<LocalArrival>,
    tcp_arrivals: mpsc::Receiver<TcpArrival>,
    tcp_tickets: Option<Arc<TcpTickets>>,
    limits: ConnectionLimits,
    busy_poll: Duration,
    fair_service: bool,
}

/// The state that all tasks of a serving thread share.
struct Service {
    engine: Arc<Engine>,
    sharing: Arc<SharedRegions>,
    background: Arc<dyn Background>,
    runtime: Handle,
    /// Borrowed between awaits only.
    scratch: RefCell<Scratch>,
    frame_reader: RefCell<FrameReader>,
    small_buffer: SmallBuffer,
    /// The refusal of an expired frame, encoded once because an overloaded node sends many.
    expired: Bytes,
    busy: Arc<BusyPoll>,
    limits: ConnectionLimits,
    /// `None` unless the node allows TCP in the clear.
    tcp_tickets: Option<Arc<TcpTickets>>,
    metrics: ThreadMetrics,
    admissions: Admissions,
}

/// The authenticated sender of a request.
#[derive(Clone, Copy)]
struct Caller<'a> {
    certificate: &'a Certificate,
    /// The caller's session, if the request came over the local socket.
    local: Option<&'a LocalPeer>,
    arrival: Arrival,
    /// Set if the transport has made the first attempt at this frame of pulls.
    declined: Option<Declined>,
}

/// An answer's kind and body, and the file descriptors to pass with it.
struct Answer {
    kind: FrameKind,
    body: Vec<Bytes>,
    files: Vec<OwnedFd>,
}

/// An answer, or the refusal of the whole request.
type Answered = Result<Answer, Refusal>;

/// Serves all transports until the endpoint is closed. Must run within a `LocalSet`.
async fn serve(listeners: Listeners, resources: Resources) {
    resources.engine.pacer.turns.add_permits(1);
    let busy = BusyPoll::new(listeners.busy_poll);
    tokio::task::spawn_local(Arc::clone(&busy).run());
    let service = Rc::new(Service {
        metrics: resources.engine.metrics.of_thread(listeners.thread),
        limits: listeners.limits,
        scratch: Scratch::within(resources.engine.budget).into(),
        frame_reader: RefCell::default(),
        small_buffer: SmallBuffer::default(),
        expired: Refusal::unavailable(EXPIRED).to_bytes(),
        tcp_tickets: listeners.tcp_tickets,
        engine: resources.engine,
        sharing: resources.sharing,
        background: resources.background,
        runtime: resources.runtime,
        admissions: Admissions::start(listeners.fair_service),
        busy,
    });
    tokio::select! {
        () = quic::serve(&service, &listeners.endpoint, listeners.thread) => {}
        () = tcp::serve(&service, listeners.tcp_arrivals) => {}
        () = rdma::serve(&service, listeners.busy_poll) => {}
        () = local::serve(&service, listeners.arrivals) => {}
    }
}

impl Service {
    /// Answers or refuses a request. `None` means that the request must end without an answer,
    /// because a push is in doubt.
    ///
    /// `scheduler` is set if the request waited at the gate while it arrived. The scheduler for
    /// sending the answer is returned, unless the answer is small or bypasses the gate.
    async fn answer(
        &self,
        caller: Caller<'_>,
        kind: FrameKind,
        body: Bytes,
        scheduler: OnceCell<RequestScheduler>,
    ) -> Option<(Answer, Option<RequestScheduler>)> {
        self.busy.end();
        self.engine.metrics.requests.enter();
        let mut context = RequestContext { caller, scheduler };
        let answered = self.work(&context, kind, body).await;
        self.engine.metrics.requests.leave();
        self.metrics.answered();
        let answer = answered.unwrap_or_else(|refusal| Some(self.refuse(&refusal)))?;
        let mut scheduler = context.scheduler.take();
        if let Some(scheduler) = scheduler.take_if(|_| answer.bytes() <= PIECE_BYTES) {
            scheduler.charge(answer.bytes());
        }
        Some((answer, scheduler))
    }

    fn refuse(&self, refusal: &Refusal) -> Answer {
        if refusal.has_code(Code::Expired) {
            self.engine.metrics.expired_pulls.inc();
        } else {
            self.engine.metrics.refused(refusal);
        }
        Answer::new(FrameKind::Refused, vec![refusal.to_bytes()])
    }

    /// Dispatches a frame by kind. Handlers of client requests call [`Service::permitted`] first.
    async fn work(
        &self,
        context: &RequestContext<'_>,
        kind: FrameKind,
        body: Bytes,
    ) -> Result<Option<Answer>, Refusal> {
        let peer = &context.caller.certificate.principal;
        if (peer.role, kind) == (Role::Node, FrameKind::Member) {
            return self.replicate(&peer.name, &body).await.map(Some);
        }
        access::check_role(peer, kind_word(kind))?;
        if matches!(kind, FrameKind::Pull | FrameKind::Batch)
            && let Some(answer) = self.read_pulls(context, kind, &body).await?
        {
            return Ok(Some(answer));
        }
        let answered = match kind {
            FrameKind::Pull => self.pull(context, &body, None).await,
            FrameKind::Push => return self.push(context, &body, None).await,
            FrameKind::Batch => self.batch(context, &body).await,
            FrameKind::Load => self.load(context, body).await,
            FrameKind::Fill => self.fill(context, &body).await,
            FrameKind::Control => self.control(context, &body).await,
            FrameKind::Pulled | FrameKind::Pushed | FrameKind::Refused => {
                Err(malformed(format!("{kind:?} is an answer, not a request")))
            }
            FrameKind::Member => Err(malformed("clients may not send Member frames")),
        };
        answered.map(Some)
    }

    /// Answers a pull, which may be one of a `batch`.
    async fn pull(
        &self,
        context: &RequestContext<'_>,
        body: &[u8],
        batch: Option<&batch::Used>,
    ) -> Answered {
        self.check_deadline(context.caller)?;
        let (body, terms) = split_pull(body);
        let view = PullView::parse(body).map_err(malformed)?;
        let id = TableId(view.header.table.get());
        let known = || self.engine.table_of_pull(&view);
        let needs = Level::of_pull(view.missing);
        // These futures are large, so they are made where they are polled, and never moved.
        let table = {
            let permitted = pin!(self.permitted_once(context.caller, id, known, needs));
            self.until_deadline(context.caller, permitted).await??
        };
        let layout = pull::layout(&table, &view)?;
        let sums = (!terms.is_empty()).then(|| sums::Wanted::of(&table, &view, terms, layout));
        let sums = sums.transpose()?;
        let sums_bytes = sums.map_or(0, |own| own.bytes);
        if let Some(batch) = batch {
            batch.add_up(sums.map_or(0, |own| own.added_bytes))?;
            batch.pull(layout.bytes.max(sums_bytes))?;
        }
        let own = self.tenant_of(context.caller.certificate);
        let rows = view.keys.len();
        let cost_bytes = layout.bytes.min(GATHER_PIECE_BYTES) / GATHER_COST_PART;
        let asked = [rows, sums_bytes.max(rows * layout.row_bytes)];
        self.admit(context, &own, asked, cost_bytes).await?;
        let needs_primary = |group: &&_| {
            table
                .recent_copy(&view, group, || self.engine.moment())
                .is_none()
        };
        let shards = view
            .groups
            .iter()
            .filter(needs_primary)
            .map(|group| group.shard.get());
        self.until_deadline(context.caller, pin!(self.engine.until_open(&table, shards)))
            .await?;
        let permit = match own.tenant.replies.try_reserve(layout.bytes) {
            Ok(permit) => permit,
            // Do not wait: this batch may hold the memory. The client retries the pull alone.
            Err(full) if batch.is_some() => return Err(full),
            Err(_) => own.tenant.replies.reserve(layout.bytes).await?,
        };
        self.check_deadline(context.caller)?;
        let turns = (&*own.tenant, context.scheduler.get());
        let pulling =
            self.engine
                .pull_scheduled(&table, &view, layout, permit, &self.scratch, turns);
        let mut body = pulling.await?;
        self.count_pulls(context.caller, [(&*table, &view)]);
        // An answer with refusals has a second part.
        if let (Some(sums), [pulled]) = (sums, &mut body[..]) {
            // Without waiting, since it holds a reply. The client then pulls the rows.
            let permit = own.tenant.replies.try_reserve(sums.bytes)?;
            *pulled = sums.answer(&table, pulled, self.scratch.borrow().reply(permit));
            context.charge_for_adding(sums.added_bytes);
        }
        Ok(Answer::new(FrameKind::Pulled, body))
    }

    async fn push(
        &self,
        context: &RequestContext<'_>,
        body: &[u8],
        batch: Option<&batch::Used>,
    ) -> Result<Option<Answer>, Refusal> {
        let view = PushView::parse(body).map_err(malformed)?;
        let value_bytes = view.header.value_bytes.get() as usize;
        let added_bytes = Terms::of_push(&view).map(|(terms, _)| terms.0.len() * value_bytes);
        if let (Some(batch), Some(bytes)) = (batch, added_bytes) {
            batch.add_up(bytes)?;
        }
        let id = TableId(view.header.table.get());
        let known = || self.engine.table_of_push(&view);
        let table = self
            .permitted_once(context.caller, id, known, Level::Write)
            .await?;
        let own = self.tenant_of(context.caller.certificate);
        let _in_log = self
            .share_of_log(&own.tenant, &table, body.len().max(view.values_bytes()))
            .await?;
        let asked = [view.keys.len(), view.values_bytes()];
        self.admit(context, &own, asked, body.len().min(PIECE_BYTES))
            .await?;
        if let Some(bytes) = added_bytes {
            context.charge_for_adding(bytes);
        }
        let untouched = push::untouched(&table, &view);
        if !untouched.is_empty() {
            let background = Arc::clone(&self.background);
            let table = Arc::clone(&table);
            let record = async move { background.record_first_push(&table, untouched).await };
            self.in_background(record).await?;
        }
        let shards = view.parts.iter().map(|part| part.shard.get());
        self.engine.until_open(&table, shards).await;
        let sent = batch.map_or(Sent::Alone, |_| Sent::InBatch);
        let body = self
            .engine
            .push_sent(sent, context.scheduler.get(), &table, &view, &self.scratch)
            .await;
        self.count_push(context.caller, &table, &view);
        Ok(body.map(|body| Answer::new(FrameKind::Pushed, body)))
    }

    async fn load(&self, context: &RequestContext<'_>, body: Bytes) -> Answered {
        let id = load_of(&body)?.0;
        let known = self.engine.tables.get(id);
        self.permitted(context.caller, id, known, Level::Write)
            .await?;
        let rows = LoadHeader::ref_from_prefix(&body).map_or(0, |(head, _)| head.rows.get());
        // The frame is parsed later, so its count is not trusted beyond its size.
        let asked = [(rows as usize).min(body.len()), body.len()];
        let own = self.tenant_of(context.caller.certificate);
        self.admit(context, &own, asked, body.len()).await?;
        let background = Arc::clone(&self.background);
        self.in_background(async move { background.load_rows(body).await })
            .await?;
        Ok(control_answer(&NodeResponse::Done))
    }

    /// Returns the table of a request if the peer has the access level `needs`. `known` is the
    /// node's copy of the table, or `None` if the request is based on a newer map. In that case, or
    /// if the grant is unknown (it may be very recent), the catalogue is queried once.
    async fn permitted(
        &self,
        caller: Caller<'_>,
        id: TableId,
        known: Option<Arc<Table>>,
        needs: Level,
    ) -> Result<Arc<Table>, Refusal> {
        let peer = caller.certificate;
        if let Some(table) = known.filter(|table| access::may(peer, table, needs)) {
            return Ok(table);
        }
        let mut found = access::permitted(peer, id, self.newer(id).await, needs);
        if let Err(Refusal::NotPermitted { principal, .. }) = &mut found {
            *principal = peer.qualified().name;
        }
        found
    }

    /// Like [`Service::permitted`], but returns once `known` has a table. After a hand-over the
    /// node's watch often brings the map before this request may ask for it.
    async fn permitted_once(
        &self,
        caller: Caller<'_>,
        id: TableId,
        known: impl Fn() -> Option<Arc<Table>>,
        needs: Level,
    ) -> Result<Arc<Table>, Refusal> {
        let usable = || known().filter(|table| access::may(caller.certificate, table, needs));
        if let Some(table) = usable() {
            return Ok(table);
        }
        tokio::select! {
            biased;
            table = self.engine.tables.until_some(usable) => Ok(table),
            fetched = self.permitted(caller, id, None, needs) => fetched,
        }
    }

    /// Refreshes the table from the catalogue, because the request may be based on a newer map.
    async fn newer(&self, table: TableId) -> Result<Arc<Table>, Refusal> {
        let background = Arc::clone(&self.background);
        self.in_background(async move { background.refresh(table).await })
            .await
    }

    /// Runs slow work on the background runtime, and waits for its result.
    async fn in_background<T: Send + 'static>(
        &self,
        work: impl Future<Output = Result<T, Refusal>> + Send + 'static,
    ) -> Result<T, Refusal> {
        let done = self.runtime.spawn(work).await;
        done.unwrap_or_else(|error| Err(Refusal::internal(error.to_string())))
    }
}

impl Caller<'_> {
    fn qualified(&self) -> Principal {
        self.certificate.qualified()
    }

    /// The caller's session on the local socket, or a refusal if it used another transport.
    fn local(&self) -> Result<&LocalPeer, Refusal> {
        let why = "it needs a connection to the node's local socket";
        let refusal = || Refusal::mode("reading regions in place", why);
        self.local.ok_or_else(refusal)
    }
}

impl Answer {
    fn new(kind: FrameKind, body: Vec<Bytes>) -> Self {
        let files = Vec::new();
        Self { kind, body, files }
    }

    fn bytes(&self) -> usize {
        self.body.iter().map(Bytes::len).sum()
    }
}

fn kind_word(kind: FrameKind) -> &'static str {
    match kind {
        FrameKind::Pull | FrameKind::Pulled => "pull",
        FrameKind::Push | FrameKind::Pushed => "push",
        FrameKind::Load => "load",
        FrameKind::Fill => "fill",
        FrameKind::Control => "control",
        FrameKind::Refused => "refused",
        FrameKind::Member => "member",
        FrameKind::Batch => "batch",
    }
}

fn control_answer(answer: &NodeResponse) -> Answer {
    Answer::new(FrameKind::Control, vec![answer.to_bytes()])
}

fn answer_with_files((response, files): (NodeResponse, Vec<OwnedFd>)) -> Answer {
    let answer = control_answer(&response);
    Answer { files, ..answer }
}

/// Refuses a control request over a path that is not encrypted, because the answers to such
/// requests contain secrets: tickets and rkeys.
fn unencrypted_control(path: &str) -> Refusal {
    let why = "it is not encrypted: send it over QUIC";
    Refusal::mode(format!("a control request over {path}"), why)
}

fn malformed(error: impl ToString) -> Refusal {
    Refusal::malformed(error.to_string())
}
