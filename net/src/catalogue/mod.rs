//! Asking the catalogue: finds the member that leads, follows it, redials, forgets no seed.
//!
//! Nodes and clients share this. It must never sit on the data path: no pull or push calls it
//! while its map is good (I-9).

mod route;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_proto::codec::{CodecError, decode, encode_bytes};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::frame::{FrameError, FrameKind};
use mneme_proto::ids::ClusterId;
use mneme_proto::refusal::Refusal;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout_at;

use crate::addr::HostPort;
use crate::background::SingleFlight;
use crate::cert::Role;
use crate::endpoint::Endpoint;
use crate::error::{HandshakeFault, NetError, unanswered};
use crate::limits::{
    CATALOGUE_BACKOFF, CATALOGUE_BACKOFF_MAX, CATALOGUE_DIAL, CATALOGUE_DOUBT,
    CATALOGUE_KEEP_ALIVE, CATALOGUE_QUIET, CATALOGUE_SILENCE, CATALOGUE_SPREAD, CONNECT_SILENCE,
};
use crate::link::{Answer, Link};
use route::Route;

/// Why the catalogue did not answer what was asked.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    /// It refused; nothing changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No member answered in time.
    #[error("the catalogue at {seeds} did not answer in time: {last}")]
    Unreachable {
        /// The seeds that were tried.
        seeds: String,
        /// What the last try said.
        last: String,
    },
    /// The peer turned this principal or protocol away: trying again is of no use.
    #[error("the catalogue refused the connection: {0}")]
    Rejected(NetError),
    /// An answer that is none of ours.
    #[error("the catalogue's answer cannot be read: {0}")]
    Codec(#[from] CodecError),
}

/// The way to the catalogue's leader. Cheap to clone; all clones share one link.
#[derive(Debug, Clone)]
pub struct CatalogueLink {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    endpoint: Endpoint,
    seeds: Vec<HostPort>,
    /// The cluster that was found first: members of another are not listened to.
    cluster: OnceLock<ClusterId>,
    /// The newest catalogue of a cluster that was heard: how often it was rebuilt. Members of an
    /// earlier one know nothing of what happened since.
    newest: Mutex<Option<(ClusterId, u64)>>,
    link: Mutex<Option<Reached>>,
    dialling: SingleFlight<Result<(), Unreached>>,
    route: Mutex<Route>,
}

/// A live link to a member.
#[derive(Debug)]
struct Reached {
    link: Link,
    /// Until when it is used though others may know better.
    until: Option<Instant>,
}

impl CatalogueLink {
    /// A way to the catalogue behind `seeds` (at least one), dialled on first use.
    #[must_use]
    pub fn new(endpoint: Endpoint, seeds: Vec<HostPort>) -> Self {
        Self {
            inner: Arc::new(Inner {
                endpoint,
                route: Mutex::new(Route::new(seeds.clone())),
                seeds,
                cluster: OnceLock::new(),
                newest: Mutex::default(),
                link: Mutex::default(),
                dialling: SingleFlight::default(),
            }),
        }
    }

    /// The same way as if nothing was found on it yet: it listens to a catalogue of any cluster.
    #[must_use]
    pub fn afresh(&self) -> Self {
        let afresh = Self::new(self.inner.endpoint.clone(), self.inner.seeds.clone());
        *afresh.newest() = *self.newest();
        afresh
    }

    /// Listens to no catalogue of `cluster` that is older than this: one that was rebuilt less
    /// often than `term`.
    pub fn outgrow(&self, cluster: ClusterId, term: u64) {
        *self.newest() = Some((cluster, term));
    }

    /// Listens to this cluster's catalogue alone from now on, unless another was found before: for
    /// who knows something that only this one can know.
    pub fn bind(&self, cluster: ClusterId) {
        self.inner.cluster.get_or_init(|| cluster);
    }

    /// The seeds, as given.
    #[must_use]
    pub fn seeds(&self) -> &[HostPort] {
        &self.inner.seeds
    }

    /// Asks until the leader answers, something is refused, or `deadline` passes. A request may
    /// arrive more than once, under one number, by which the catalogue knows a repeat.
    ///
    /// # Errors
    /// [`CatalogueError`].
    pub async fn ask(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, CatalogueError> {
        self.ask_at(Pace::Soon, request, deadline).await
    }

    /// The same for whoever can wait: after a loss it asks again at any time within
    /// [`CATALOGUE_SPREAD`], so that a catalogue that is back does not meet all clients at once.
    ///
    /// # Errors
    /// [`CatalogueError`].
    pub async fn ask_at_leisure(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, CatalogueError> {
        self.ask_at(Pace::Spread, request, deadline).await
    }

    async fn ask_at(
        &self,
        pace: Pace,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, CatalogueError> {
        let body = encode_bytes(&request);
        let number = random();
        let mut backoff = CATALOGUE_BACKOFF;
        let mut last = String::from("the deadline passed");
        while Instant::now() < deadline {
            let tried = self.try_once(number, body.clone(), deadline).await;
            let lost = matches!(tried, Err(Try::Net(_) | Try::Member(_)));
            match tried {
                Ok(CatalogueResponse::NotLeader { leader: Some(_) }) => {
                    // There is somebody to ask: no reason to wait longer and longer.
                    backoff = CATALOGUE_BACKOFF;
                    last = String::from("it changes its leader");
                }
                Ok(CatalogueResponse::NotLeader { leader: None }) => {
                    last = String::from("it has no leader: more than half of its members must run");
                }
                Ok(CatalogueResponse::Refused(refusal)) if refusal.is_transient() => {
                    last = refusal.to_string();
                }
                Ok(CatalogueResponse::Refused(refusal)) => return Err(refusal.into()),
                Ok(answer) => return Ok(answer),
                Err(Try::Net(error)) if error.is_rejection() => {
                    return Err(CatalogueError::Rejected(error));
                }
                // That the time is over says less than what was heard before.
                Err(Try::Net(NetError::Deadline { .. })) if Instant::now() >= deadline => {}
                Err(Try::Net(error)) => last = error.to_string(),
                Err(Try::Member(why)) => last = why,
                Err(Try::Codec(error)) => return Err(error.into()),
            }
            let now = Instant::now();
            let turn = match pace {
                Pace::Spread if lost => now + CATALOGUE_SPREAD.mul_f64(chance()),
                Pace::Spread | Pace::Soon => self.route().turn(now, jittered(backoff)),
            };
            tokio::time::sleep_until(turn.min(deadline).into()).await;
            backoff = (backoff * 2).min(CATALOGUE_BACKOFF_MAX);
        }
        Err(CatalogueError::Unreachable {
            seeds: self.seeds_text(),
            last,
        })
    }

    fn seeds_text(&self) -> String {
        let seeds: Vec<String> = self.inner.seeds.iter().map(ToString::to_string).collect();
        seeds.join(",")
    }

    async fn try_once(
        &self,
        number: u64,
        body: Bytes,
        deadline: Instant,
    ) -> Result<CatalogueResponse, Try> {
        let link = self.link(deadline).await?;
        let answer = tokio::select! {
            answer = link.call(FrameKind::Control, number, vec![body], deadline) => answer,
            () = self.silence(&link) => {
                // For all who wait on it.
                link.close("nothing was heard from it");
                self.forget(&link);
                return Err(Try::Member(format!("{} fell silent", link.peer_addr())));
            }
        };
        let answer = match answer {
            Ok(answer) => read_answer(answer)?,
            Err(error) => {
                if !matches!(error, NetError::Deadline { .. }) || link.is_closed() {
                    self.forget(&link);
                }
                return Err(error.into());
            }
        };
        if let CatalogueResponse::Alive { members, .. } = &answer {
            // All of them may move while this link lasts.
            self.route().reached(members);
        }
        if let CatalogueResponse::NotLeader { leader } = &answer {
            let leader = leader.as_ref().and_then(|(_, at)| at.parse().ok());
            let leave = self.route().told(leader, Instant::now());
            if leave {
                self.forget(&link);
            }
        }
        Ok(answer)
    }

    /// The live link, or a new one. Many callers make one, and none waits longer than it has time.
    async fn link(&self, deadline: Instant) -> Result<Link, Try> {
        if let Some(link) = self.live() {
            return Ok(link);
        }
        let dial = || {
            let this = self.clone();
            async move { this.dial().await.map_err(Unreached::from) }
        };
        let (background, asked) = (self.inner.endpoint.background(), Instant::now());
        match self.inner.dialling.join(background, deadline, dial).await {
            Some(Ok(())) => self
                .live()
                .ok_or_else(|| Try::Member("it closed the link".into())),
            Some(Err(unreached)) => Err(unreached.into()),
            None if asked.elapsed() >= CONNECT_SILENCE => {
                Err(Try::Member(unanswered(self.seeds_text())))
            }
            None => Err(Try::Net(NetError::Deadline {
                waiting_for: "a connection to the catalogue",
            })),
        }
    }

    fn live(&self) -> Option<Link> {
        let current = self.current();
        let doubted = |until: Instant| self.inner.cluster.get().is_none() && until < Instant::now();
        let live =
            |reached: &&Reached| !reached.link.is_closed() && !reached.until.is_some_and(doubted);
        let reached = current.as_ref().filter(live);
        reached.map(|reached| reached.link.clone())
    }

    /// Dials who leads, or any member.
    async fn dial(&self) -> Result<(), Try> {
        let candidates = self.route().candidates();
        let dial_by = Instant::now() + CATALOGUE_DIAL;
        let mut dialling = JoinSet::new();
        for (target, delay) in candidates {
            let endpoint = self.inner.endpoint.clone();
            // One that is there answers before the next is tried.
            let start = Instant::now() + delay;
            dialling.spawn(async move {
                tokio::time::sleep_until(start.into()).await;
                greet(&endpoint, &target, dial_by).await
            });
        }
        let mut fault = Try::Member("no time was left to dial".into());
        let (mut doubted, mut until) = (None, None);
        while let Some(greeted) = next_until(&mut dialling, until).await {
            let greeted = greeted.unwrap_or_else(|e| Err(Try::Member(e.to_string())));
            match greeted.and_then(|greeted| self.known(greeted)) {
                // Another new one does not contradict the first.
                Ok((_, hello)) if hello.young && doubted.is_some() => {}
                Ok(known) if self.is_doubtful(&known.1) => {
                    until = Some(Instant::now() + CATALOGUE_DOUBT);
                    doubted = Some(known);
                }
                Ok(known) => {
                    self.reached(known, None);
                    return Ok(());
                }
                // That an identity is turned away is worth more than that somebody is silent.
                Err(error) if !fault.is_rejection() => fault = error,
                Err(_) => {}
            }
        }
        // Nobody contradicts it.
        match doubted {
            Some(known) => {
                self.reached(known, Some(Instant::now() + CATALOGUE_SPREAD));
                Ok(())
            }
            None => Err(fault),
        }
    }

    fn reached(&self, (link, hello): (Link, Hello), until: Option<Instant>) {
        self.route().reached(&hello.members);
        *self.current() = Some(Reached { link, until });
    }

    /// Whether other seeds are to be heard first: a member that lost its disk and founded a cluster
    /// anew knows nothing of them.
    fn is_doubtful(&self, hello: &Hello) -> bool {
        let knows = |seed: &HostPort| hello.members.contains(&seed.to_string());
        let unbound = self.inner.cluster.get().is_none();
        hello.young && unbound && !self.inner.seeds.iter().all(knows)
    }

    /// Whether a member is of the cluster that was found first. One that lost its disk and founded
    /// another would tell this process that nothing it knows is there. A catalogue that never had a
    /// table binds nobody by itself: it may be rebuilt, and then is of the cluster that was lost.
    fn known(&self, (link, hello): (Link, Hello)) -> Result<(Link, Hello), Try> {
        let cluster = match self.inner.cluster.get() {
            None if hello.young => hello.cluster,
            _ => *self.inner.cluster.get_or_init(|| hello.cluster),
        };
        let at = link.peer_addr();
        if cluster == hello.cluster {
            let mut newest = self.newest();
            let known = newest
                .filter(|(of, _)| *of == cluster)
                .map(|(_, term)| term);
            if known.is_some_and(|term| hello.term < term) {
                link.close("the catalogue was rebuilt since");
                let why = "is of the catalogue that was lost and rebuilt: end it";
                return Err(Try::Member(format!("{at} {why}")));
            }
            // What a new cluster says is no reason to forget another.
            if known.is_some() || newest.is_none() || self.inner.cluster.get().is_some() {
                *newest = Some((cluster, hello.term));
            }
            drop(newest);
            return Ok((link, hello));
        }
        let why = if hello.young {
            format!(
                "{at} is a new catalogue: if the old one is lost, run `mneme catalogue rebuild`"
            )
        } else {
            format!("{at} belongs to another cluster: it is not asked")
        };
        link.close("it belongs to another cluster");
        Err(Try::Member(why))
    }

    /// Resolves when a member is gone though its link looks open: killed, stopped or cut off. Only
    /// where there is another one to ask.
    async fn silence(&self, link: &Link) {
        if !self.route().has_choice() {
            return std::future::pending().await;
        }
        let mut heard = link.stats().received_bytes;
        let mut window = CATALOGUE_QUIET;
        loop {
            tokio::time::sleep(window).await;
            if link.stats().received_bytes == heard {
                let hello = vec![encode_bytes(&CatalogueRequest::Hello)];
                let deadline = Instant::now() + CATALOGUE_SILENCE;
                let greeted = link.call(FrameKind::Control, 0, hello, deadline).await;
                if greeted.is_err() {
                    return;
                }
            }
            heard = link.stats().received_bytes;
            // It may be lost a moment after it was heard. Keep-alives tell who waits for long.
            window = (window * 2).min(CATALOGUE_KEEP_ALIVE + CATALOGUE_QUIET);
        }
    }

    /// Drops a link that failed, unless somebody has replaced it already.
    fn forget(&self, failed: &Link) {
        let mut link = self.current();
        if link
            .as_ref()
            .is_some_and(|reached| reached.link.is_same(failed))
        {
            *link = None;
        }
    }

    fn current(&self) -> MutexGuard<'_, Option<Reached>> {
        let link = self.inner.link.lock();
        link.unwrap_or_else(PoisonError::into_inner)
    }

    fn newest(&self) -> MutexGuard<'_, Option<(ClusterId, u64)>> {
        let newest = self.inner.newest.lock();
        newest.unwrap_or_else(PoisonError::into_inner)
    }

    fn route(&self) -> MutexGuard<'_, Route> {
        let route = self.inner.route.lock();
        route.unwrap_or_else(PoisonError::into_inner)
    }
}

/// When to ask again.
#[derive(Clone, Copy)]
enum Pace {
    Soon,
    Spread,
}

/// How one try failed.
enum Try {
    Net(NetError),
    Codec(CodecError),
    /// Another member may do better.
    Member(String),
}

impl Try {
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Net(error) if error.is_rejection())
    }
}

/// Why no member was reached, for all who waited for it.
#[derive(Debug, Clone)]
enum Unreached {
    Handshake {
        addr: SocketAddr,
        why: HandshakeFault,
    },
    Frame(FrameError),
    Codec(CodecError),
    Other(String),
}

impl From<Try> for Unreached {
    fn from(failed: Try) -> Self {
        match failed {
            Try::Net(NetError::Handshake { addr, why }) => Self::Handshake { addr, why },
            Try::Net(NetError::Frame(error)) => Self::Frame(error),
            Try::Net(error) => Self::Other(error.to_string()),
            Try::Codec(error) => Self::Codec(error),
            Try::Member(why) => Self::Other(why),
        }
    }
}

impl From<Unreached> for Try {
    fn from(unreached: Unreached) -> Self {
        match unreached {
            Unreached::Handshake { addr, why } => Self::Net(NetError::Handshake { addr, why }),
            Unreached::Frame(error) => Self::Net(error.into()),
            Unreached::Codec(error) => Self::Codec(error),
            Unreached::Other(why) => Self::Member(why),
        }
    }
}

impl From<NetError> for Try {
    fn from(error: NetError) -> Self {
        Self::Net(error)
    }
}

/// The next dial that ends; none when all have, or the time is over.
async fn next_until<T: 'static>(
    dialling: &mut JoinSet<T>,
    until: Option<Instant>,
) -> Option<Result<T, JoinError>> {
    match until {
        None => dialling.join_next().await,
        Some(until) => timeout_at(until.into(), dialling.join_next()).await.ok()?,
    }
}

/// What a member says of itself.
struct Hello {
    cluster: ClusterId,
    members: Vec<String>,
    /// How often the catalogue was rebuilt.
    term: u64,
    young: bool,
}

/// Dials a member and asks who it is.
async fn greet(
    endpoint: &Endpoint,
    target: &HostPort,
    deadline: Instant,
) -> Result<(Link, Hello), Try> {
    let link = endpoint.connect_host(target, Role::Catalogue, deadline);
    let link = link.await?;
    let hello = vec![encode_bytes(&CatalogueRequest::Hello)];
    let answer = link.call(FrameKind::Control, 0, hello, deadline).await?;
    match read_answer(answer)? {
        CatalogueResponse::Hello {
            cluster,
            members,
            term,
            young,
            ..
        } => {
            let hello = Hello {
                cluster,
                members,
                term,
                young,
            };
            Ok((link, hello))
        }
        CatalogueResponse::Refused(refusal) => Err(Try::Member(format!("{target}: {refusal}"))),
        _ => Err(Try::Member(format!("{target} does not say who it is"))),
    }
}

fn read_answer(answer: Answer) -> Result<CatalogueResponse, Try> {
    let kind = answer.kind;
    let body = answer.body.into_contiguous();
    if kind == FrameKind::Refused {
        return decode::<Refusal>(&body)
            .map(CatalogueResponse::Refused)
            .map_err(Try::Codec);
    }
    decode(&body).map_err(Try::Codec)
}

/// Half to the whole of `backoff`, so that many clients of a lost leader come back spread out.
fn jittered(backoff: Duration) -> Duration {
    backoff / 2 + backoff.mul_f64(0.5 * chance())
}

/// Uniform between 0 and 1.
fn chance() -> f64 {
    random() as f64 / u64::MAX as f64
}

fn random() -> u64 {
    use std::hash::{BuildHasher, Hasher};
    // RandomState is seeded per process and per call; no generator has to be carried along.
    let state = std::collections::hash_map::RandomState::new();
    state.build_hasher().finish()
}
