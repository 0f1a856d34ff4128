//! The lease by which a view holds its shards at a node with a `dax:` pool (I-7).
//!
//! A view's reader makes no calls, may block its runtime for long, and may close its client. A
//! lease therefore has its own thread and its own link. A forked child has neither, and reads under
//! its parent's lease.

use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_host::blocking::Thread;
use mneme_host::clock;
use mneme_memory::InheritedWord;
use mneme_net::Identity;
use mneme_proto::control::{NodeRequest, NodeResponse};
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use crate::clock::now_ns;
use crate::cluster::ClusterLinks;
use crate::config::ClientConfig;
use crate::error::NodeFault;
use crate::limits::{VIEW_CLOSED_WITHIN, VIEW_RENEWED_EVERY};
use crate::options::{PathChoice, Transport};
use crate::paths::frames::exchange::control;
use crate::paths::frames::links::{NodeLink, NodeLinks};
use crate::router::NodeRoute;

/// A lease that is renewed until this is dropped.
#[derive(Debug)]
pub(crate) struct ViewLease {
    term: Arc<Term>,
    _stop: oneshot::Sender<()>,
}

/// A lease's expiry, in nanoseconds of [`now_ns`]. It is set to 0 once a check finds it expired.
#[derive(Debug)]
struct Term(InheritedWord);

impl Term {
    /// The time that is left at `now_ns`. Once `None`, it stays so.
    fn left(&self, now_ns: u64) -> Option<Duration> {
        let left_ns = self.0.load(Ordering::SeqCst).saturating_sub(now_ns);
        if left_ns == 0 {
            self.set(0);
        }
        (left_ns > 0).then_some(Duration::from_nanos(left_ns))
    }

    /// Sets a new expiry, unless a check has already found the lease expired.
    fn extend(&self, until_ns: u64) {
        let extended = |before_ns: u64| (before_ns != 0).then_some(until_ns);
        let _ = (self.0).try_update(Ordering::SeqCst, Ordering::SeqCst, extended);
    }

    fn set(&self, until_ns: u64) {
        self.0.store(until_ns, Ordering::SeqCst);
    }
}

fn cannot_renew(why: impl Display) -> NodeFault {
    NodeFault::NoPath {
        path: Transport::Quic.word(),
        why: format!("this process cannot renew the lease of a view: {why}"),
    }
}

impl ViewLease {
    /// Starts to renew the lease that a `LeaseView` has taken, and waits for the first renewal.
    pub(crate) async fn start(
        cluster: &ClusterLinks,
        route: &Arc<NodeRoute>,
        lease: u64,
    ) -> Result<Self, NodeFault> {
        let term = Arc::new(Term(InheritedWord::new().map_err(cannot_renew)?));
        let renewer = Renewer {
            config: ClientConfig {
                io_threads: 0,
                ..cluster.config.clone()
            },
            identity: cluster.endpoint.identity(),
            route: Arc::clone(route),
            term: Arc::clone(&term),
            lease,
        };
        let (_stop, stopped) = oneshot::channel();
        let (started, first_renewal) = oneshot::channel();
        let run = move || match Builder::new_current_thread().enable_all().build() {
            Ok(runtime) => runtime.block_on(renewer.run(started, stopped)),
            Err(error) => drop(started.send(Err(cannot_renew(error)))),
        };
        Thread::spawn("mneme-view", run).map_err(cannot_renew)?;
        first_renewal.await.map_err(cannot_renew)??;
        Ok(Self { term, _stop })
    }

    /// Whether bytes that were read before `now_ns` are valid. Once false, it stays so.
    pub(crate) fn is_valid(&self, now_ns: u64) -> bool {
        self.term.left(now_ns).is_some()
    }

    /// Whether the lease ends later than `time` from now.
    pub(crate) fn lasts_for(&self, time: Duration) -> bool {
        self.term.left(now_ns()).is_some_and(|left| left > time)
    }
}

/// The state of a lease's thread.
struct Renewer {
    config: ClientConfig,
    identity: Identity,
    route: Arc<NodeRoute>,
    term: Arc<Term>,
    lease: u64,
}

impl Renewer {
    async fn run(
        self,
        started: oneshot::Sender<Result<(), NodeFault>>,
        stopped: oneshot::Receiver<()>,
    ) {
        let settings = self.config.clone().into();
        let (endpoint, link) = match NodeLinks::new(self.identity.clone(), &settings) {
            Ok((links, endpoint)) => (endpoint, links.to(&self.route)),
            Err(why) => return drop(started.send(Err(cannot_renew(why)))),
        };
        let first = self.renew(&link, clock::now() + self.config.deadline).await;
        let is_held = first.is_ok();
        let _ = started.send(first.map(|until_ns| self.term.set(until_ns)));
        if is_held {
            tokio::select! {
                biased;
                _ = stopped => {}
                why = self.keep(&link) => {
                    let node = &self.route.name;
                    tracing::warn!(%node, %why, "a view has lost its lease: open another");
                }
            }
        }
        self.term.set(0);
        let close = NodeRequest::CloseView { lease: self.lease };
        let deadline = clock::now() + VIEW_CLOSED_WITHIN;
        // If this fails, the node waits for the end of the lease.
        let _ = control(&link, PathChoice::Quic, &close, deadline).await;
        endpoint.close("the view closed", deadline).await;
    }

    /// Renews the lease until it is lost, and returns why it was.
    async fn keep(&self, link: &Arc<NodeLink>) -> String {
        let mut last_fault = None;
        loop {
            tokio::time::sleep(VIEW_RENEWED_EVERY).await;
            let Some(left) = self.term.left(now_ns()) else {
                return last_fault.unwrap_or_else(|| "it was not renewed in time".to_owned());
            };
            last_fault = match self.renew(link, clock::now() + left).await {
                Ok(until_ns) => {
                    self.term.extend(until_ns);
                    None
                }
                Err(NodeFault::Rejected(why)) => return why,
                Err(NodeFault::Refused(why)) if !why.is_transient() => return why.to_string(),
                Err(why) => Some(why.to_string()),
            };
        }
    }

    /// Renews the lease and returns its new expiry. The term counts from the sending of the request
    /// and is cut by a tenth, so that it expires at the client before it does at the node.
    async fn renew(&self, link: &Arc<NodeLink>, deadline: Instant) -> Result<u64, NodeFault> {
        let request = NodeRequest::RenewView { lease: self.lease };
        let sent_ns = now_ns();
        match control(link, PathChoice::Quic, &request, deadline).await? {
            NodeResponse::ViewLease { ms } => Ok(sent_ns + u64::from(ms) * 1_000_000 / 10 * 9),
            _ => Err(NodeFault::Malformed(
                "it answered a renewal without a lease".into(),
            )),
        }
    }
}
