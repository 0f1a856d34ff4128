//! The map cache: one router per table. A router is replaced as a whole, and concurrent callers
//! share one refresh.
//!
//! * [`follow`]: decides when to request a map after a change was announced.
//! * [`watch`]: receives the catalogue's announcements.
//! * [`withdrawn`]: follows a publish or rollback that only a node has told of.
//! * [`resets`]: notices that a table was reset.
//! * [`confirm`]: waits until the nodes have taken over a change.
//! * [`fail_over`]: leaves a copy that has failed or is no longer the primary.
//! * [`avoid`]: reads other copies while one fails or is often late.
//! * [`distances`]: finds the near copies of a table.
//! * [`nodes`]: control requests to the nodes of a table.
//!
//! A node's answer takes precedence over the map: calls use the cached map, and a node's refusal
//! triggers a refresh (I-9).

mod avoid;
mod confirm;
mod distances;
pub(crate) mod fail_over;
mod follow;
pub(crate) mod nodes;
pub(crate) mod patience;
mod resets;
pub(crate) mod watch;
mod withdrawn;

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Instant;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::Revision;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use tokio::sync::{Mutex, Notify};
use tokio::time::timeout_at;

use crate::cluster::ClusterLinks;
use crate::error::{ClientError, NodeFault};
use crate::limits::{CONNECT_TIMEOUT, LAST_WORD, WATCH_WAIT_MS};
use crate::retry::wants_new_map;
use crate::router::{LocalOffer, Preference, Router};
use follow::{Following, Next};

const MAP_IS_LATE: &str = "the deadline passed while another call was fetching the map";

pub(crate) type Listen = dyn Fn(u64) + Send + Sync;

/// This client's cached map of one table.
#[derive(Debug)]
pub(crate) struct CachedMap {
    pub(crate) cluster: Arc<ClusterLinks>,
    router: ArcSwap<Router>,
    /// The address of `router`, which is cheaper to load than the `ArcSwap`.
    current: AtomicUsize,
    /// Held while a newer map is being fetched.
    refreshing: Mutex<()>,
    /// Whether a background refresh is running.
    soon: AtomicBool,
    /// The announced revision that the map must still reach.
    following: std::sync::Mutex<Following>,
    /// Which copies are read. It is locked while `router` is replaced.
    preference: std::sync::Mutex<Preference>,
    distances: distances::Schedule,
    /// Notified when `router` was replaced.
    replaced: Notify,
    /// How often `router` has changed to another version.
    switches: AtomicU64,
    /// Those that are told of each such change.
    listeners: std::sync::Mutex<Vec<Weak<Listen>>>,
    /// The number of its last switch among those of all tables.
    last_switch: AtomicU64,
    /// The revision at which the table was dropped or its grant revoked, or 0.
    gone_at: AtomicU64,
    pub(crate) resets: resets::Resets,
}

impl CachedMap {
    pub(crate) fn new(cluster: Arc<ClusterLinks>, router: Router) -> Self {
        let preference = Preference {
            host: cluster.nodes.host().map(str::to_owned),
            salt: cluster.salt,
            ..Preference::default()
        };
        let router = Arc::new(localized(with_preference(router, &preference), &cluster));
        Self {
            cluster,
            current: Arc::as_ptr(&router).addr().into(),
            router: ArcSwap::new(router),
            preference: preference.into(),
            distances: distances::Schedule::new(),
            replaced: Notify::new(),
            switches: AtomicU64::new(0),
            listeners: std::sync::Mutex::default(),
            last_switch: AtomicU64::new(0),
            gone_at: AtomicU64::new(0),
            resets: resets::Resets::default(),
            refreshing: Mutex::new(()),
            soon: AtomicBool::new(false),
            following: std::sync::Mutex::default(),
        }
    }

    /// The current router.
    pub(crate) fn router(&self) -> Arc<Router> {
        self.router.load_full()
    }

    /// Whether this is the current router.
    #[inline]
    pub(crate) fn is_current(&self, router: &Arc<Router>) -> bool {
        self.current.load(Ordering::SeqCst) == Arc::as_ptr(router).addr()
    }

    /// Returns a router that replaces `seen`. Concurrent callers share one request.
    pub(crate) fn refresh<'a>(
        &'a self,
        seen: &'a Arc<Router>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Arc<Router>, ClientError>> {
        Box::pin(async move {
            let held = timeout_at(deadline.into(), self.refreshing.lock()).await;
            let current = self.router();
            if !current.has_map_of(seen) {
                return Ok(current);
            }
            let _held = held.map_err(|_| self.cluster.silent_catalogue(MAP_IS_LATE))?;
            self.fetch_locked(deadline).await
        })
    }

    /// Fetches a router that reflects everything the catalogue had done before this call. `refresh`
    /// is not enough for that, since it may return the answer to an earlier request.
    pub(crate) async fn fetch(&self, deadline: Instant) -> Result<Arc<Router>, ClientError> {
        // Serialize with other refreshes: a second copy of the same map, stored later, would
        // invalidate the RDMA READs in flight.
        let held = timeout_at(deadline.into(), self.refreshing.lock()).await;
        let _held = held.map_err(|_| self.cluster.silent_catalogue(MAP_IS_LATE))?;
        self.fetch_locked(deadline).await
    }

    async fn fetch_locked(&self, deadline: Instant) -> Result<Arc<Router>, ClientError> {
        let seen = self.router();
        let cluster = &self.cluster;
        let known = Some((seen.revision, &seen.archive[..]));
        let ask = |request| cluster.ask(request, deadline);
        let fetch = cluster.maps.fetch(seen.table, known, ask);
        let map = timeout_at((deadline + LAST_WORD).into(), fetch)
            .await
            .map_err(|_| cluster.silent_catalogue(MAP_IS_LATE))?
            .map_err(|error| error.of_table(&seen.name))?;
        Ok(self.store(Router::new(&map)?)?)
    }

    /// Stores `router` unless the cached one is newer. Returns the router to use.
    ///
    /// # Errors
    /// The map is another table's: a catalogue that was started from an outdated data directory has
    /// reused the table id.
    pub(crate) fn store(&self, router: Router) -> Result<Arc<Router>, Refusal> {
        let preference = self.preference();
        let cached = self.router();
        if router.spec.name != cached.spec.name || router.spec.tenant != cached.spec.tenant {
            let table = cached.name.clone();
            return Err(Refusal::UnknownTable { table });
        }
        if router.revision >= cached.revision {
            let is_switch = router.generation != cached.generation;
            self.switches.fetch_add(is_switch.into(), Ordering::SeqCst);
            self.resets.follow(&cached, &router, &self.cluster.resets);
            let replace = || self.replace(with_preference(router, &preference));
            if is_switch {
                let switches = self.switches.load(Ordering::SeqCst);
                let tell = |own: &Weak<Listen>| own.upgrade().map(|own| own(switches)).is_some();
                lock(&self.listeners).retain(tell);
                let number = self.cluster.switches.count(replace);
                self.last_switch.store(number, Ordering::SeqCst);
            } else {
                replace();
            }
        }
        Ok(self.router())
    }

    /// Replaces the router. The caller must hold the `preference` lock.
    fn replace(&self, router: Router) {
        let router = Arc::new(localized(router, &self.cluster));
        // In this order, the address is never that of a router which has been freed.
        (self.current).store(Arc::as_ptr(&router).addr(), Ordering::SeqCst);
        self.router.store(router);
        self.replaced.notify_waiters();
    }

    /// How often the router has changed to another version.
    pub(crate) fn switches(&self) -> u64 {
        let _no_change = self.preference();
        self.switches.load(Ordering::SeqCst)
    }

    /// Calls `listener` with [`CachedMap::switches`] now, and with its new value before each
    /// switch.
    pub(crate) fn listen(&self, listener: &Arc<Listen>) {
        let _no_change = self.preference();
        listener(self.switches.load(Ordering::SeqCst));
        let mut listeners = lock(&self.listeners);
        listeners.retain(|own| own.strong_count() > 0);
        listeners.push(Arc::downgrade(listener));
    }

    /// Whether the router has changed to another version since `mark`.
    pub(crate) fn has_switched_since(&self, mark: crate::switches::Mark) -> bool {
        let _no_change = self.preference();
        mark.precedes(self.last_switch.load(Ordering::SeqCst))
    }

    /// Notes that the catalogue no longer has the table for this client at `revision`.
    pub(crate) fn note_gone(&self, revision: Revision) {
        self.gone_at.fetch_max(revision.0, Ordering::Relaxed);
    }

    pub(crate) fn is_gone(&self) -> bool {
        let gone_at = self.gone_at.load(Ordering::Relaxed);
        gone_at > 0 && self.router().revision.0 < gone_at
    }

    fn preference(&self) -> MutexGuard<'_, Preference> {
        lock(&self.preference)
    }

    /// Brings the map up to an announced revision in the background, retrying as long as needed.
    pub(crate) fn follow(self: &Arc<Self>, revision: Revision) {
        if self.router().revision < revision && lock(&self.following).announce(revision) {
            self.cluster
                .runtime
                .spawn(boxed(follow(Arc::downgrade(self))));
        }
    }

    /// Starts a background refresh, unless one is running.
    pub(crate) fn refresh_soon(self: &Arc<Self>, seen: &Arc<Router>) {
        if self.soon.swap(true, Ordering::Relaxed) {
            return;
        }
        let map = self.clone();
        let seen = seen.clone();
        self.cluster.runtime.spawn(boxed(async move {
            let deadline = clock::now() + CONNECT_TIMEOUT;
            if let Err(error) = map.refresh(&seen, deadline).await {
                tracing::debug!(table = %seen.spec.name, %error, "no newer map");
            }
            map.soon.store(false, Ordering::Relaxed);
        }));
    }

    /// Asks the catalogue about this table.
    pub(crate) async fn ask(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, ClientError> {
        let asked = self.cluster.ask(request, deadline).await;
        asked.map_err(|error| error.of_table(&self.router().name))
    }

    /// Waits until the table's nodes have made its shards.
    pub(crate) async fn until_served(
        &self,
        mut router: Arc<Router>,
        deadline: Instant,
    ) -> Result<Arc<Router>, ClientError> {
        let mut answered = false;
        while router.state == TableState::Creating && clock::now() < deadline {
            let left = deadline.saturating_duration_since(clock::now());
            let wait_ms = WATCH_WAIT_MS.min(left.as_millis() as u32 / 2);
            let watch = CatalogueRequest::Watch {
                from: router.revision,
                wait_ms,
            };
            // Refresh the map whatever the watch returns.
            let looked = async {
                self.cluster.ask(watch, deadline).await?;
                self.refresh(&router, deadline).await
            };
            match looked.await {
                Ok(fresh) => {
                    router = fresh;
                    answered = true;
                }
                // The catalogue answered earlier, so the timeout means that the table is not ready.
                Err(error) if answered && error.is_deadline() => break,
                Err(error) => return Err(error),
            }
        }
        Ok(router)
    }

    /// Returns `router` if it shows the table as being served. Otherwise fetches a newer map, waits
    /// if the table is being created, and fails if the table is still not served.
    pub(crate) async fn served(
        &self,
        router: Arc<Router>,
        deadline: Instant,
    ) -> Result<Arc<Router>, ClientError> {
        if router.check_served().is_ok() {
            return Ok(router);
        }
        let fresh = match router.state {
            TableState::Creating => self.until_served(router, deadline).await?,
            _ => self.refresh(&router, deadline).await?,
        };
        fresh.check_served()?;
        Ok(fresh)
    }

    /// Refreshes the map after a failed try. The call waits for that only if a newer map may
    /// resolve a fault; after other faults the map is refreshed in the background (I-9).
    ///
    /// # Errors
    /// A refusal that makes retries useless: the table is gone, or its rows are lost.
    pub(crate) async fn after_faults<'a>(
        self: &Arc<Self>,
        router: &Arc<Router>,
        mut faults: impl Iterator<Item = &'a NodeFault>,
        deadline: Instant,
    ) -> Result<(), Refusal> {
        let fresh = if faults.any(wants_new_map) {
            let until = deadline.min(clock::now() + CONNECT_TIMEOUT);
            match self.refresh(router, until).await {
                Ok(fresh) => fresh,
                Err(ClientError::Refused(refusal)) if !refusal.is_transient() => {
                    return Err(refusal);
                }
                Err(error) => {
                    tracing::debug!(table = %router.spec.name, %error, "no newer map");
                    self.router()
                }
            }
        } else {
            self.refresh_soon(router);
            self.router()
        };
        if fresh.state == TableState::Lost {
            fresh.check_served()?;
        }
        Ok(())
    }
}

/// Fills in what depends on the client.
fn localized(mut router: Router, cluster: &ClusterLinks) -> Router {
    let is_here = |offer: &LocalOffer| Some(&*offer.host) == cluster.nodes.host();
    let nodes = router.nodes.iter();
    let near = nodes.filter(|node| node.local.iter().any(is_here) || !node.shared.is_empty());
    let near = near.count();
    (router.is_near, router.is_all_near) = (near > 0, near == router.nodes.len());
    router.name = cluster.table_name(&router.spec.tenant, &router.spec.name);
    router
}

fn with_preference(router: Router, preference: &Preference) -> Router {
    if router.reads_any_copy() || preference.has_staleness {
        router.preferring(preference)
    } else {
        router
    }
}

/// Requests a table's map until it has the announced revision, or the table handle is dropped.
async fn follow(map: Weak<CachedMap>) {
    while let Some(map) = map.upgrade() {
        let seen = map.router();
        let next = lock(&map.following).next(seen.revision, mneme_host::random());
        match next {
            Next::Done => return,
            Next::Pause(pause) => {
                drop(map);
                tokio::time::sleep(pause).await;
            }
            Next::Ask => {
                let deadline = clock::now() + CONNECT_TIMEOUT;
                let asked = match map.refresh(&seen, deadline).await {
                    // That may have been the answer to a request from before the change.
                    Ok(same) if same.revision == seen.revision => map.fetch(deadline).await,
                    asked => asked,
                };
                let mut following = lock(&map.following);
                match asked {
                    Ok(fresh) if fresh.revision > seen.revision => {}
                    // The table was dropped or the grant revoked. Calls will report that.
                    Err(ClientError::Refused(refusal)) if !refusal.is_transient() => {
                        map.note_gone(Revision(seen.revision.0 + 1));
                        return following.stop();
                    }
                    _ => following.failed(),
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mneme_net::{init_authority, issue};
    use mneme_proto::codec;
    use mneme_proto::ids::TableGeneration;
    use mneme_proto::schema::TableKind;

    use super::*;
    use crate::config::ClientConfig;
    use crate::testing::{replicated_map, spec};

    #[tokio::test]
    async fn a_client_reads_all_its_tables_from_one_of_five_equal_nodes() {
        let folder = tempfile::tempdir().expect("a folder");
        let identity = folder.path().join("client");
        init_authority(folder.path()).expect("an authority");
        issue(folder.path(), mneme_net::Role::Client, "c", &identity).expect("a certificate");
        let mut map = replicated_map(spec(TableKind::Hashed, 1, 1), 5, 5);
        (map.state, map.generation) = (TableState::Sealed, TableGeneration(1));
        let nodes_of_a_client = |_| {
            let config =
                ClientConfig::new(vec!["127.0.0.1:1".parse().expect("an address")], &identity);
            let cluster = Arc::new(ClusterLinks::new(config.into()).expect("it dials nothing"));
            BTreeSet::from_iter((0..12).map(|_| {
                let router = Router::new(&codec::encode(&map)).expect("a good map");
                CachedMap::new(cluster.clone(), router).router().node_of(0)
            }))
        };
        let choices = BTreeSet::from_iter((0..20).map(nodes_of_a_client));
        assert!(choices.iter().all(|nodes| nodes.len() == 1), "{choices:?}");
        assert!(choices.len() > 1, "clients choose differently");
    }
}
