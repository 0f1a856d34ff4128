//! The thread that asks the cluster once a second, and keeps the latest overview and the history.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use mneme_admin::reports::{BundleReport, Traffic};
use mneme_client::blocking::Client;
use mneme_client::{ClientError, ClientSettings, ClusterStatus, Refusal, TableId};
use mneme_host::sync::lock;
use mneme_net::{Identity, Role};
use mneme_proto::tenant::TENANT_DEFAULT;
use tokio::sync::watch;

use crate::limits::{OUTAGE_SEARCH, SAMPLE_INTERVAL, TRAFFIC_WAIT, UNWATCHED_AFTER};
use crate::state::{Chart, Grouping, History, Observation, Overview, Viewer};

/// The state that the polling thread shares with the web console and `top`.
#[derive(Debug)]
pub(crate) struct Monitor {
    settings: ClientSettings,
    client: Mutex<Option<Client>>,
    overview: watch::Sender<Arc<Overview>>,
    history: Mutex<History>,
    demand: Mutex<Demand>,
    changed: Condvar,
}

/// How long the monitor should keep polling the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Demand {
    Always,
    Until(Instant),
    Stopped,
}

/// Stops the thread when it is dropped, without waiting for the round under way.
#[derive(Debug)]
pub(crate) struct Running(pub(crate) Arc<Monitor>);

impl Drop for Running {
    fn drop(&mut self) {
        *lock(&self.0.demand) = Demand::Stopped;
        self.0.changed.notify_all();
    }
}

/// Milliseconds since 1970.
pub(crate) fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as u64)
}

impl Monitor {
    /// Starts the thread. With `on_demand` it connects and asks only after [`Monitor::want`].
    pub(crate) fn start(mut settings: ClientSettings, on_demand: bool) -> io::Result<Running> {
        // The console needs no low latency, and must show rows from the nodes, not from a cache.
        settings.config.busy_poll_us = 0;
        settings.config.io_threads = 0;
        settings.cache_bytes = 0;
        let identity = Identity::load(&settings.config.identity).map_err(io::Error::other)?;
        let tenant = match settings.config.tenant.as_str() {
            TENANT_DEFAULT => identity.certificate().tenant_name(),
            named => named,
        };
        let first = Overview {
            viewer: Viewer {
                principal: identity.principal().to_string(),
                is_admin: identity.principal().role == Role::Admin,
                tenant: tenant.into(),
            },
            ..Overview::default()
        };
        let monitor = Arc::new(Self {
            settings,
            client: Mutex::default(),
            overview: watch::Sender::new(Arc::new(first)),
            history: Mutex::default(),
            demand: Mutex::new(if on_demand {
                Demand::Until(Instant::now())
            } else {
                Demand::Always
            }),
            changed: Condvar::new(),
        });
        let own = monitor.clone();
        let thread = std::thread::Builder::new();
        thread
            .name("mneme-monitor".into())
            .spawn(move || own.run())?;
        Ok(Running(monitor))
    }

    /// Records that a user is watching, which keeps an on-demand monitor polling.
    pub(crate) fn want(&self) {
        if let Demand::Until(until) = &mut *lock(&self.demand) {
            *until = Instant::now() + UNWATCHED_AFTER;
            self.changed.notify_all();
        }
    }

    /// Subscribes to overviews, starting with the latest.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<Overview>> {
        self.overview.subscribe()
    }

    pub(crate) fn latest(&self) -> Arc<Overview> {
        self.overview.borrow().clone()
    }

    pub(crate) fn chart(&self, grouping: Grouping) -> Chart {
        lock(&self.history).chart(grouping)
    }

    /// The client, which is connected first if need be. It blocks.
    pub(crate) fn client(&self) -> Result<Client, ClientError> {
        let mut kept = lock(&self.client);
        if let Some(client) = &*kept {
            return Ok(client.clone());
        }
        let client = Client::connect_with_settings(self.settings.clone())?;
        Ok(kept.insert(client).clone())
    }

    fn run(&self) {
        let mut sampler = Sampler::default();
        let mut due = Instant::now();
        while self.wait(due) {
            due = Instant::now() + SAMPLE_INTERVAL;
            let last = self.latest();
            let seen = (self.client()).and_then(|client| sampler.sample(&client, &last.viewer));
            let next = match seen {
                Ok(seen) => {
                    let next = last.next(seen, now_ms());
                    lock(&self.history).add(&next);
                    next
                }
                Err(error) => last.unanswered(&error.to_string(), now_ms()),
            };
            self.overview.send_replace(Arc::new(next));
        }
        // Drop the client here, because its last owner might otherwise drop it inside a runtime.
        lock(&self.client).take();
    }

    /// Waits until `due` has come and a sample is wanted. Returns false when the monitor stops.
    fn wait(&self, due: Instant) -> bool {
        let mut demand = lock(&self.demand);
        loop {
            let now = Instant::now();
            let pause = match *demand {
                Demand::Stopped => return false,
                Demand::Until(until) if until <= now => UNWATCHED_AFTER,
                _ if due <= now => return true,
                _ => due - now,
            };
            let waited = self.changed.wait_timeout(demand, pause);
            demand = waited.unwrap_or_else(PoisonError::into_inner).0;
        }
    }
}

/// What one round passes on to the next.
#[derive(Default)]
struct Sampler {
    status: Option<ClusterStatus>,
    outages: BTreeMap<TableId, u32>,
    /// The last table whose map was read.
    searched: TableId,
}

/// Returns the default if the query is not permitted.
fn optional<T: Default>(answer: Result<T, ClientError>) -> Result<T, ClientError> {
    match answer {
        Err(ClientError::Refused(Refusal::PermissionDenied { .. })) => Ok(T::default()),
        answer => answer,
    }
}

impl Sampler {
    fn sample(&mut self, client: &Client, viewer: &Viewer) -> Result<Observation, ClientError> {
        // These queries may wait for processes that have just died. They run first, so that the
        // status is fresh when it is shown.
        let known = self.status.take().map_or_else(|| client.status(), Ok)?;
        let (traffic, members) = std::thread::scope(|scope| {
            let members = viewer.is_admin.then(|| scope.spawn(|| client.members()));
            let traffic = Traffic::within(client, &known, TRAFFIC_WAIT);
            (traffic, members.and_then(|asking| asking.join().ok()))
        });
        let traffic = traffic?;
        let members = optional(members.unwrap_or(Ok(Vec::new())))?;
        let status = client.status()?;
        let upkeep = optional(client.maintenance_status())?;
        let copies = client.list_copies()?;
        self.search_outages(client, &status)?;
        self.status = Some(status.clone());
        Ok(Observation {
            status,
            upkeep,
            copies,
            health: client.health()?,
            bundles: BundleReport::all(client)?,
            members,
            tenants: optional(client.tenants())?,
            outages: self.outages.clone(),
            traffic,
        })
    }

    /// Updates `outages` with each table's count of shards without a live copy. This needs every
    /// table's map, so a call stops after `OUTAGE_SEARCH`, and the next call resumes there.
    fn search_outages(&mut self, client: &Client, now: &ClusterStatus) -> Result<(), ClientError> {
        if !now.nodes.iter().any(|n| n.entry.dead && n.shards > 0) {
            self.outages.clear();
            return Ok(());
        }
        let ids = now.tables.iter().map(|table| table.table);
        let (done, due): (Vec<_>, Vec<_>) = ids.partition(|id| *id <= self.searched);
        let until = Instant::now() + OUTAGE_SEARCH;
        for id in due.into_iter().chain(done) {
            let shards = match client.table_by_id(id) {
                Ok(table) => {
                    let map = table.map();
                    let sets = map.shards.iter();
                    sets.filter(|set| map.live_copies(set).count() == 0).count()
                }
                // The table was dropped meanwhile.
                Err(ClientError::Refused(_)) => 0,
                Err(error) => return Err(error),
            };
            self.outages.insert(id, shards as u32);
            self.searched = id;
            if Instant::now() > until {
                break;
            }
        }
        Ok(())
    }
}
