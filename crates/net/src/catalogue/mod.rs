//! The catalogue's client: finds the leader, follows leader changes and reconnects.
//!
//! Both nodes and clients use this module. It must stay off the data path: no pull or push calls it
//! while its map is current (I-9).

mod maps;
mod members;
mod route;

use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use mneme_host::sync::lock;
use mneme_host::{clock, random};
use mneme_proto::codec::CodecError;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::ClusterId;
use mneme_proto::refusal::Refusal;
use tokio::sync::Notify;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout_at;

use crate::addr::HostPort;
use crate::background::SingleFlight;
use crate::endpoint::Endpoint;
use crate::error::{NetError, unanswered};
use crate::limits::{
    CATALOGUE_BACKOFF, CATALOGUE_BACKOFF_MAX, CATALOGUE_DIAL, CATALOGUE_DOUBT,
    CATALOGUE_KEEP_ALIVE, CATALOGUE_PAUSES, CATALOGUE_QUIET, CATALOGUE_SILENCE, CATALOGUE_SPREAD,
    CONNECT_SILENCE, HANDSHAKE_WAIT,
};
use crate::link::{Answer, Link};
use crate::retry::{exponential, jittered};
use route::Route;

pub use maps::MapFetcher;

/// Why a request to the catalogue failed.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueError {
    /// The catalogue refused the request; nothing changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No member answered in time.
    #[error("the catalogue at {seeds} did not answer in time: {last}")]
    Unreachable {
        /// The seeds that were tried.
        seeds: String,
        /// The error of the last attempt.
        last: String,
    },
    /// The member rejected this principal or protocol version. Retrying will not help.
    #[error("the catalogue refused the connection: {0}")]
    Rejected(NetError),
    /// The answer could not be decoded.
    #[error("the catalogue's answer cannot be read: {0}")]
    Codec(#[from] CodecError),
}

const OVERLOADED: &str =
    "too many clients connect at once: allow a longer connect_timeout or deadline";

/// A connection to the catalogue that follows its leader. Cheap to clone; clones share one link.
#[derive(Debug, Clone)]
pub struct CatalogueLink {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    members: members::Members,
    seeds: Vec<HostPort>,
    /// The cluster that this link is bound to. Members of other clusters are ignored.
    cluster: OnceLock<ClusterId>,
    /// The highest term (number of rebuilds) seen for a cluster's catalogue. Members with a lower
    /// term are ignored, because they have missed everything since the rebuild.
    newest: Mutex<Option<(ClusterId, u64)>>,
    link: Mutex<Option<MemberLink>>,
    dialling: SingleFlight<Result<(), Arc<AttemptError>>>,
    route: Mutex<Route>,
    /// Wakes the callers that can wait: see [`CatalogueLink::hurry`].
    hurried: Notify,
}

/// An open link to a catalogue member.
#[derive(Debug)]
struct MemberLink {
    link: Link,
    /// Set if the member may belong to the wrong cluster. After this time the seeds are dialled
    /// again, unless a cluster has been bound meanwhile.
    until: Option<Instant>,
}

impl CatalogueLink {
    /// Creates a link to the catalogue at `seeds` (at least one). It connects on first use.
    #[must_use]
    pub fn new(endpoint: Endpoint, seeds: Vec<HostPort>) -> Self {
        Self {
            inner: Arc::new(Inner {
                members: members::Members::new(endpoint),
                hurried: Notify::new(),
                route: Mutex::new(Route::new(seeds.clone())),
                seeds,
                cluster: OnceLock::new(),
                newest: Mutex::default(),
                link: Mutex::default(),
                dialling: SingleFlight::default(),
            }),
        }
    }

    /// Returns a new link with the same seeds that is not bound to a cluster, so it accepts the
    /// catalogue of any cluster. It keeps the highest term seen.
    #[must_use]
    pub fn afresh(&self) -> Self {
        let endpoint = self.inner.members.endpoint.clone();
        let afresh = Self::new(endpoint, self.inner.seeds.clone());
        *lock(&afresh.inner.newest) = *lock(&self.inner.newest);
        afresh
    }

    /// Ignores members of `cluster` whose term (number of catalogue rebuilds) is below `term`.
    pub fn outgrow(&self, cluster: ClusterId, term: u64) {
        *lock(&self.inner.newest) = Some((cluster, term));
    }

    /// Accepts only the catalogue of `cluster` from here on, unless the link is already bound to a
    /// cluster. Callers use this when they hold state that belongs to that cluster.
    pub fn bind(&self, cluster: ClusterId) {
        self.inner.cluster.get_or_init(|| cluster);
    }

    /// Updates the list of catalogue members from a heartbeat's answer. Every member's address may
    /// change while a link is open.
    pub fn learn(&self, members: &[String]) {
        lock(&self.inner.route).reached(members);
    }

    /// Keeps a link open to every member, until the future is dropped.
    pub async fn keep_links(self) {
        let members = &self.inner.members;
        loop {
            tokio::time::sleep(CATALOGUE_KEEP_ALIVE).await;
            let mut missing = lock(&self.inner.route).several_members();
            missing.retain(|member| members.open(member).is_none());
            let deadline = clock::now() + CATALOGUE_DIAL;
            join_all(missing.iter().map(|member| members.greet(member, deadline))).await;
        }
    }

    /// Signals that a call needs an update from the catalogue. The callers of
    /// [`CatalogueLink::ask_at_leisure`] then end their pauses, and check that their member is
    /// alive.
    pub fn hurry(&self) {
        self.inner.hurried.notify_waiters();
    }

    /// The seeds, as given.
    #[must_use]
    pub fn seeds(&self) -> &[HostPort] {
        &self.inner.seeds
    }

    /// Sends `request` and retries until the leader answers or refuses, or `deadline` passes. The
    /// request may arrive more than once. All attempts carry the same request id, by which the
    /// catalogue detects duplicates.
    ///
    /// # Errors
    /// [`CatalogueError`] if the request is refused, no leader answers by `deadline`, the
    /// connection is rejected, or the answer cannot be decoded.
    pub async fn ask(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, CatalogueError> {
        self.ask_at(Pace::Soon, request, deadline).await
    }

    /// Like [`CatalogueLink::ask`], for callers that can wait. After a lost connection it retries
    /// at a random time within [`CATALOGUE_SPREAD`], so that clients do not all reconnect at once.
    /// Later pauses grow. A lost member is detected only by keep-alives.
    ///
    /// # Errors
    /// As [`CatalogueLink::ask`].
    pub async fn ask_at_leisure(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, CatalogueError> {
        self.ask_at(Pace::Spread, request, deadline).await
    }

    fn ask_at(
        &self,
        pace: Pace,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<CatalogueResponse, CatalogueError>> {
        Box::pin(async move {
            let body = request.to_bytes();
            let number = random();
            let mut failures = 0;
            let mut last = String::from("the deadline passed");
            while clock::now() < deadline {
                let tried = self.try_once(pace, number, body.clone(), deadline).await;
                let lost = matches!(tried, Err(AttemptError::Net(_) | AttemptError::Member(_)));
                match tried {
                    Ok(CatalogueResponse::NotLeader { leader: Some(_) }) => {
                        // The leader is known, so reset the backoff.
                        failures *= u32::from(pace == Pace::Spread);
                        last = String::from("its leader is changing");
                    }
                    Ok(CatalogueResponse::NotLeader { leader: None }) => {
                        last = String::from(
                            "it has no leader: more than half of its members must run",
                        );
                    }
                    Ok(CatalogueResponse::Refused(refusal)) if refusal.is_transient() => {
                        last = refusal.to_string();
                    }
                    Ok(CatalogueResponse::Refused(refusal)) => return Err(refusal.into()),
                    Ok(answer) => return Ok(answer),
                    Err(AttemptError::Net(error)) if error.is_rejection() => {
                        return Err(CatalogueError::Rejected(error));
                    }
                    // Keep the previous error, which says more than "deadline exceeded".
                    Err(AttemptError::Net(NetError::Deadline { .. }))
                        if clock::now() >= deadline => {}
                    Err(AttemptError::Codec(error)) => return Err(error.into()),
                    Err(error) => last = error.to_string(),
                }
                let _ = timeout_at(deadline.into(), self.pause(pace, failures, lost)).await;
                failures += 1;
            }
            Err(CatalogueError::Unreachable {
                seeds: self.seeds_text(),
                last,
            })
        })
    }

    /// Waits until the next attempt is due.
    async fn pause(&self, pace: Pace, failures: u32, lost: bool) {
        let spread_at_least = match pace {
            Pace::Soon => None,
            Pace::Spread if lost => self.live().is_none().then_some(CATALOGUE_SPREAD),
            // The first failure is usually a redirection to the leader.
            Pace::Spread => (failures > 0).then_some(Duration::ZERO),
        };
        if let Some(least) = spread_at_least {
            let longest = exponential(CATALOGUE_PAUSES, failures / 2).max(least);
            let hurried = self.inner.hurried.notified();
            let _ = tokio::time::timeout(longest.mul_f64(random()), hurried).await;
        }
        let backoff = exponential([CATALOGUE_BACKOFF, CATALOGUE_BACKOFF_MAX], failures);
        let turn = lock(&self.inner.route).turn(clock::now(), jittered(backoff, random()));
        tokio::time::sleep_until(turn.into()).await;
    }

    fn seeds_text(&self) -> String {
        let seeds: Vec<String> = self.inner.seeds.iter().map(ToString::to_string).collect();
        seeds.join(",")
    }

    async fn try_once(
        &self,
        pace: Pace,
        number: u64,
        body: Bytes,
        deadline: Instant,
    ) -> Result<CatalogueResponse, AttemptError> {
        let link = self.link(deadline).await?;
        let answer = tokio::select! {
            answer = link.call(FrameKind::Control, number, vec![body], deadline) => answer,
            () = self.silence(pace, &link) => {
                // A client keeps the link, since a member that is only slow needs no handshakes.
                if self.inner.members.is_server {
                    link.close("nothing was heard from it");
                }
                self.forget(&link);
                return Err(AttemptError::Member(format!("{} stopped answering", link.peer_addr())));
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
            self.learn(members);
        }
        if let CatalogueResponse::NotLeader { leader } = &answer {
            let leader = leader.as_ref().and_then(|(_, at)| at.parse().ok());
            let leave = lock(&self.inner.route).told(leader, clock::now());
            if leave {
                self.forget(&link);
            }
        } else if !matches!(
            answer,
            CatalogueResponse::Hello { .. } | CatalogueResponse::Members(_)
        ) && self.live().is_some_and(|current| current.is_same(&link))
        {
            self.inner.members.keep_only(&link);
            lock(&self.inner.route).served();
        }
        Ok(answer)
    }

    /// Returns the open link, or dials a new one. Concurrent callers share one dial, and each waits
    /// only until its own deadline.
    async fn link(&self, deadline: Instant) -> Result<Link, AttemptError> {
        if let Some(link) = self.live() {
            return Ok(link);
        }
        if lock(&self.inner.route).backs_off(clock::now()) {
            return Err(AttemptError::Member(OVERLOADED.into()));
        }
        let dial = || {
            let this = self.clone();
            async move { this.dial().await.map_err(Arc::new) }
        };
        let background = self.inner.members.endpoint.background();
        let asked = clock::now();
        match self.inner.dialling.join(background, deadline, dial).await {
            Some(Ok(())) => self
                .live()
                .ok_or_else(|| AttemptError::Member("it closed the link".into())),
            Some(Err(unreached)) => Err(unreached.for_waiter()),
            None if clock::since(asked) >= CONNECT_SILENCE => {
                Err(AttemptError::Member(unanswered(self.seeds_text())))
            }
            None => Err(AttemptError::Net(NetError::Deadline {
                waiting_for: "a connection to the catalogue",
            })),
        }
    }

    fn live(&self) -> Option<Link> {
        let current = lock(&self.inner.link);
        let doubted = |until: Instant| self.inner.cluster.get().is_none() && until < clock::now();
        let live = |reached: &&MemberLink| {
            !reached.link.is_closed() && !reached.until.is_some_and(doubted)
        };
        let reached = current.as_ref().filter(live);
        reached.map(|reached| reached.link.clone())
    }

    /// Connects to the leader if it is known and answers, otherwise to any member.
    async fn dial(&self) -> Result<(), AttemptError> {
        let candidates = lock(&self.inner.route).candidates(!self.inner.members.is_server);
        let dial_by = clock::now() + CATALOGUE_DIAL;
        let mut dialling = JoinSet::new();
        for (target, delay) in candidates {
            let inner = Arc::clone(&self.inner);
            // Dials are staggered, so a healthy member answers before the next is dialled.
            let start = clock::now() + delay;
            dialling.spawn(async move {
                tokio::time::sleep_until(start.into()).await;
                match inner.members.greet(&target, dial_by).await {
                    // A member that stops also refuses as busy, but at once.
                    Err(AttemptError::Net(error))
                        if error.is_busy()
                            && !inner.members.is_server
                            && clock::since(start) >= HANDSHAKE_WAIT / 2 =>
                    {
                        lock(&inner.route).overloaded(target, clock::now(), random());
                        Err(AttemptError::Member(OVERLOADED.into()))
                    }
                    greeted => greeted,
                }
            });
        }
        let mut fault = AttemptError::Member("no time was left to dial".into());
        let mut doubted = None;
        let mut until = None;
        while let Some(greeted) = next_until(&mut dialling, until).await {
            let greeted = greeted.unwrap_or_else(|e| Err(AttemptError::Member(e.to_string())));
            match greeted.and_then(|hello| self.check_cluster(hello)) {
                // If several catalogues without any table answer, keep only the first as a
                // fallback.
                Ok(hello) if hello.young && doubted.is_some() => {}
                Ok(hello) if self.is_doubtful(&hello) => {
                    until = Some(clock::now() + CATALOGUE_DOUBT);
                    doubted = Some(hello);
                }
                Ok(hello) => {
                    self.reached(hello, None);
                    return Ok(());
                }
                // The other members would only redirect this client to the leader.
                Err(error) if lock(&self.inner.route).backs_off(clock::now()) => return Err(error),
                // Report a rejected identity in preference to other errors, such as silence.
                Err(error) if !fault.is_rejection() => fault = error,
                Err(_) => {}
            }
        }
        // No other member answered for an established cluster, so use the new catalogue.
        self.reached(doubted.ok_or(fault)?, Some(clock::now() + CATALOGUE_SPREAD));
        Ok(())
    }

    fn reached(&self, Hello { link, members, .. }: Hello, until: Option<Instant>) {
        lock(&self.inner.route).reached(&members);
        *lock(&self.inner.link) = Some(MemberLink { link, until });
        self.hurry();
    }

    /// Whether to wait for the other seeds before trusting this member. It may have lost its disk
    /// and founded a new cluster if it has never had a table and does not list all seeds as
    /// members. Always false once the link is bound to a cluster.
    fn is_doubtful(&self, hello: &Hello) -> bool {
        let knows = |seed: &HostPort| hello.members.contains(&seed.to_string());
        let unbound = self.inner.cluster.get().is_none();
        hello.young && unbound && !self.inner.seeds.iter().all(knows)
    }

    /// Checks that a member belongs to the cluster that this link is bound to, and that its term is
    /// not outdated. A member that lost its disk and founded a new cluster would report that
    /// nothing this process knows exists.
    ///
    /// A catalogue that has never had a table (`young`) does not bind the link: it may still be
    /// rebuilt, and then takes the id of the lost cluster.
    fn check_cluster(&self, hello: Hello) -> Result<Hello, AttemptError> {
        let cluster = match self.inner.cluster.get() {
            None if hello.young => hello.cluster,
            _ => *self.inner.cluster.get_or_init(|| hello.cluster),
        };
        let at = hello.link.peer_addr();
        if cluster == hello.cluster {
            let mut newest = lock(&self.inner.newest);
            let known = newest
                .filter(|(of, _)| *of == cluster)
                .map(|(_, term)| term);
            if known.is_some_and(|term| hello.term < term) {
                hello.link.close("the catalogue was rebuilt since");
                let why = "is a member of the old catalogue, which has been rebuilt: stop it";
                return Err(AttemptError::Member(format!("{at} {why}")));
            }
            // While the link is unbound, do not overwrite the term recorded for another cluster.
            if known.is_some() || newest.is_none() || self.inner.cluster.get().is_some() {
                *newest = Some((cluster, hello.term));
            }
            return Ok(hello);
        }
        let why = if hello.young {
            format!(
                "{at} is a new catalogue: check the catalogue's --data, and only if the old one is \
                 lost run `mneme catalogue rebuild`"
            )
        } else {
            format!("{at} belongs to another cluster and is ignored")
        };
        hello.link.close("it belongs to another cluster");
        Err(AttemptError::Member(why))
    }

    /// Resolves when the member stops answering although its link looks open: it was killed,
    /// stopped or partitioned. Never resolves if there is no other member to ask, but its probes
    /// make a restarted member reset the link.
    async fn silence(&self, pace: Pace, link: &Link) {
        let mut heard = link.stats().received_bytes;
        let mut window = CATALOGUE_QUIET;
        loop {
            if pace == Pace::Spread {
                self.inner.hurried.notified().await;
                heard = link.stats().received_bytes;
                window = CATALOGUE_QUIET;
            }
            tokio::time::sleep(window).await;
            if link.stats().received_bytes == heard {
                let hello = vec![CatalogueRequest::Hello.to_bytes()];
                let deadline = clock::now() + CATALOGUE_SILENCE;
                // The answer does not matter: any packet shows that the member is alive.
                let _ = link.call(FrameKind::Control, 0, hello, deadline).await;
                if link.stats().received_bytes == heard && lock(&self.inner.route).has_choice() {
                    return;
                }
            }
            heard = link.stats().received_bytes;
            // Cap the window, since the member may fail right after it was heard.
            window = (window * 2).min(CATALOGUE_KEEP_ALIVE + CATALOGUE_QUIET);
        }
    }

    /// Drops a failed link, unless another caller has already replaced it.
    fn forget(&self, failed: &Link) {
        lock(&self.inner.link).take_if(|reached| reached.link.is_same(failed));
    }
}

/// How soon to retry after a lost connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Pace {
    Soon,
    Spread,
}

/// Why one attempt failed.
#[derive(Debug, thiserror::Error)]
enum AttemptError {
    #[error(transparent)]
    Net(#[from] NetError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    /// This member is unusable; another one may work.
    #[error("{0}")]
    Member(String),
}

impl AttemptError {
    fn is_rejection(&self) -> bool {
        matches!(self, Self::Net(error) if error.is_rejection())
    }

    /// A copy of a failed dial's error for one of the callers that waited for it.
    fn for_waiter(&self) -> Self {
        match self {
            Self::Net(NetError::Handshake { addr, why }) => Self::Net(NetError::Handshake {
                addr: *addr,
                why: why.clone(),
            }),
            Self::Net(NetError::Frame(error)) => Self::Net(error.clone().into()),
            Self::Codec(error) => Self::Codec(error.clone()),
            other => Self::Member(other.to_string()),
        }
    }
}

/// Waits for the next dial to finish. Returns `None` if all have finished or `until` has passed.
async fn next_until<T: 'static>(
    dialling: &mut JoinSet<T>,
    until: Option<Instant>,
) -> Option<Result<T, JoinError>> {
    match until {
        None => dialling.join_next().await,
        Some(until) => timeout_at(until.into(), dialling.join_next()).await.ok()?,
    }
}

/// A member's answer to `Hello`, and the link on which it came.
struct Hello {
    link: Link,
    cluster: ClusterId,
    members: Vec<String>,
    /// How often the catalogue was rebuilt.
    term: u64,
    young: bool,
}

/// Sends `Hello` on a link to `target`.
async fn greet(link: Link, target: &HostPort, deadline: Instant) -> Result<Hello, AttemptError> {
    let hello = vec![CatalogueRequest::Hello.to_bytes()];
    let answer = link.call(FrameKind::Control, 0, hello, deadline).await?;
    let why = match read_answer(answer)? {
        CatalogueResponse::Hello {
            cluster,
            members,
            term,
            young,
            ..
        } => {
            return Ok(Hello {
                link,
                cluster,
                members,
                term,
                young,
            });
        }
        CatalogueResponse::Refused(refusal) => format!("{target}: {refusal}"),
        _ => format!("{target} did not identify itself as a catalogue member"),
    };
    Err(AttemptError::Member(why))
}

fn read_answer(answer: Answer) -> Result<CatalogueResponse, CodecError> {
    let body = answer.body.into_contiguous();
    match answer.kind {
        FrameKind::Refused => Refusal::from_bytes(&body).map(CatalogueResponse::Refused),
        _ => CatalogueResponse::from_bytes(&body),
    }
}
