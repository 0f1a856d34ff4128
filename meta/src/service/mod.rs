//! A running catalogue member: opened over a data directory, serving links, closed in order.

mod access;
mod addresses;
mod answer;
mod audit;
mod bootstrap;
mod bundles;
mod caller;
mod clock;
mod controller;
mod counts;
mod health;
mod history;
mod inbox;
mod leader;
mod leases;
mod ledger;
mod links;
mod maintenance;
mod member;
mod member_health;
mod membership;
mod mover;
mod nodes;
mod old_cluster;
mod placing;
mod rates;
mod rebuild;
mod repositories;
mod revocations;
mod rounds;
mod shared_maps;
mod sickness;
mod snapshots;
mod tenants;
#[cfg(test)]
mod tests;
mod wait;
mod watches;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;

use mneme_host::clock::now;
use mneme_net::advertise::advertised;
use mneme_net::background::boxed;
use mneme_net::http::{HttpServer, Probe};
use mneme_net::{Endpoint, HostPort, Identity, LinkOptions, NetError};
use mneme_proto::ids::{ClusterId, Revision};
use openraft::async_runtime::WatchReceiver;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::limits::SHUTDOWN_TIMEOUT;
use crate::log_store::database::{CatalogueStore, StoreOpenError};
use crate::log_store::unchanged::LockedFile;
use crate::network::links::Links;
use crate::raft::{MemberId, config};
use crate::service::bootstrap::was_removed;

pub use clock::Clock;
pub use controller::{died, promotions};
pub use leases::Leases;
pub use member::{Member, MemberSetup};
pub use sickness::diagnose;

/// How to open a member.
#[derive(Debug)]
pub struct CatalogueOptions {
    /// The member's id. The data directory records it, so it can never change.
    pub id: MemberId,
    /// The address to listen on; port 0 picks a free port.
    pub listen: SocketAddr,
    /// The address to give to peers instead of `listen`.
    pub advertise: Option<HostPort>,
    /// The data directory.
    pub data: PathBuf,
    /// The member's certificate, which must have the catalogue role.
    pub identity: Identity,
    /// Whether to found a cluster if the directory holds none. Harmless if it holds one.
    pub init: bool,
    /// Members of the cluster to join if the directory holds none. Harmless if it holds that
    /// cluster.
    pub join: Vec<HostPort>,
    /// Options of the member's network links.
    pub links: LinkOptions,
    /// Where to serve `/livez`, `/readyz` and `/metrics`, if anywhere.
    pub http: Option<SocketAddr>,
    /// The clock for node leases.
    pub clock: Clock,
}

/// Why a member does not open.
#[derive(Debug, thiserror::Error)]
pub enum CatalogueOpenError {
    /// The directory holds no cluster, and neither `init` nor `join` was given.
    #[error(
        "{path} holds no catalogue: check --data, or give --init to found a new cluster there, or \
         --join to be a member of one"
    )]
    NotInitialised {
        /// The data directory.
        path: PathBuf,
    },
    /// The data directory cannot be used.
    #[error(transparent)]
    Store(#[from] StoreOpenError),
    /// The address or the certificate cannot be used.
    #[error(transparent)]
    Net(#[from] NetError),
    /// The member has no address at which peers could reach it.
    #[error("{0}")]
    Address(String),
    /// The HTTP address cannot be used.
    #[error("cannot serve HTTP at {addr}: {source}")]
    Http {
        /// The address.
        addr: SocketAddr,
        /// The system's reason.
        source: std::io::Error,
    },
    /// Raft cannot start on this directory, or the member cannot join its group.
    #[error("the catalogue in {path} does not start: {why}")]
    Raft {
        /// The data directory.
        path: PathBuf,
        /// The cause.
        why: String,
    },
}

impl CatalogueOpenError {
    fn raft(path: &Path, why: String) -> Self {
        let path = path.to_owned();
        Self::Raft { path, why }
    }
}

/// A running member. Dropping it stops the member shortly afterwards, as if it were killed. No
/// acknowledged change is lost, with or without an orderly shutdown.
pub struct Catalogue {
    member: Arc<Member>,
    endpoint: Endpoint,
    path: PathBuf,
    /// Whether the store already belonged to a group, or founded one, at the start.
    belongs: bool,
    join: Vec<HostPort>,
    /// The task that accepts links; aborted when dropped.
    serving: JoinSet<()>,
    http: Option<HttpServer>,
    released: Pin<Box<dyn Future<Output = ()> + Send + Sync>>,
}

impl Catalogue {
    /// Starts the member and waits until it serves. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// [`CatalogueOpenError`]: the data directory, an address or the certificate cannot be used,
    /// the directory holds no cluster, or the member cannot join its group.
    pub async fn open(options: CatalogueOptions) -> Result<Self, CatalogueOpenError> {
        let catalogue = Self::start(options).await?;
        match catalogue.ready().await {
            Ok(()) => Ok(catalogue),
            Err(error) => {
                catalogue.shutdown().await;
                Err(error)
            }
        }
    }

    /// Starts the member and returns once it listens, without waiting for a quorum.
    ///
    /// # Errors
    /// [`CatalogueOpenError`]: the data directory, an address or the certificate cannot be used,
    /// the directory holds no cluster, or Raft cannot start.
    pub async fn start(options: CatalogueOptions) -> Result<Self, CatalogueOpenError> {
        Self::start_boxed(options).await
    }

    /// Boxes the start-up future, so that Raft and the service are compiled once, in this crate.
    /// The body of a plain `async fn` is compiled again in each crate that awaits it.
    #[inline(never)]
    fn start_boxed(
        options: CatalogueOptions,
    ) -> Pin<Box<dyn Future<Output = Result<Self, CatalogueOpenError>> + Send>> {
        Box::pin(Self::start_member(options))
    }

    async fn start_member(options: CatalogueOptions) -> Result<Self, CatalogueOpenError> {
        let path = options.data.clone();
        let not_initialised = || CatalogueOpenError::NotInitialised { path: path.clone() };
        let founds = options.init || !options.join.is_empty();
        if !founds && !CatalogueStore::exists(&path) {
            return Err(not_initialised());
        }
        let failed = |why| CatalogueOpenError::raft(&path, why);
        if let Some(file) = LockedFile::open(&path)? {
            old_cluster::prepare(file, &options).await.map_err(failed)?;
        }
        let store = CatalogueStore::open(&path, options.id)?;
        let released = Box::pin(store.released());
        let endpoint = Endpoint::bind(options.listen, options.identity, options.links)?;
        let address = advertised(endpoint.local_addr(), options.advertise.as_ref())
            .map_err(CatalogueOpenError::Address)?;
        let setup = MemberSetup {
            id: options.id,
            store,
            address,
            config: config(),
            clock: options.clock,
        };
        let threads = links::ClientThreads::start().map_err(|error| failed(error.to_string()))?;
        let wire = Links::new(endpoint.clone());
        let member = Member::start(setup, Box::new(wire.clone()))
            .await
            .map_err(failed)?;
        let started = async {
            let belongs = member.found(options.init).await.map_err(failed)?;
            let may_join = !options.join.is_empty() || member.was_emptied();
            if !belongs && !may_join {
                return Err(not_initialised());
            }
            if !may_join && !member.is_known().await.map_err(failed)? {
                let path = path.clone();
                let member = options.id;
                return Err(StoreOpenError::Removed { path, member }.into());
            }
            let Some(addr) = options.http else {
                return Ok((belongs, None));
            };
            let shown = Arc::new(MemberProbe {
                member: member.clone(),
                endpoint: endpoint.clone(),
            });
            let server = HttpServer::bind(addr, shown).await;
            let server = server.map_err(|source| CatalogueOpenError::Http { addr, source })?;
            Ok((belongs, Some(server)))
        };
        let (belongs, http) = match started.await {
            Ok(started) => started,
            Err(error) => {
                // Report the first error; a failure to stop Raft adds nothing to it.
                let _ = member.raft().shutdown().await;
                return Err(error);
            }
        };
        let mut serving = JoinSet::new();
        let seeds = options.join.clone();
        serving.spawn(boxed(member.group.clone().keep_addresses(seeds)));
        serving.spawn(boxed(member.clone().announce_versions(endpoint.clone())));
        serving.spawn(boxed(member.clone().watch_disk()));
        serving.spawn(boxed(member.clone().watch_members()));
        let accepting = links::serve(member.clone(), endpoint.clone(), threads);
        serving.spawn(boxed(accepting));
        serving.spawn(boxed(links::keep(member.clone(), wire)));
        let enforcing = revocations::enforce(member.view.clone(), endpoint.guard());
        serving.spawn(boxed(enforcing));
        Ok(Self {
            member,
            endpoint,
            path,
            belongs,
            join: options.join,
            serving,
            http,
            released,
        })
    }

    /// Waits until the member belongs to a group that has a leader; joins one if it was told to.
    ///
    /// # Errors
    /// [`CatalogueOpenError::Raft`]: Raft has stopped, the member was removed or rejected, or it
    /// belongs to another cluster than the one to join.
    pub async fn ready(&self) -> Result<(), CatalogueOpenError> {
        let ready = async {
            if self.belongs {
                self.member.until_ready().await?;
                self.member.view.read(maintenance::check_version)?;
                return self.member.check_seeds(&self.endpoint, &self.join).await;
            }
            tokio::select! {
                ready = self.member.until_ready() => ready?,
                why = self.member.join_via(&self.endpoint, self.join.clone()) => return Err(why),
            }
            self.member.group.until_votes_are_given().await;
            Ok(())
        };
        let failed = |why| CatalogueOpenError::raft(&self.path, why);
        tokio::select! {
            biased;
            ready = ready => ready.map_err(failed)?,
            why = self.member.until_led_by_older(&self.endpoint) => return Err(failed(why)),
        }
        tracing::info!(
            id = self.member.id,
            addr = %self.local_addr(),
            revision = %self.revision(),
            "the catalogue serves"
        );
        Ok(())
    }

    /// Tells this member the current address of `other`, which may have changed since it joined.
    pub fn meet(&self, other: &Self) {
        let (id, node) = other.member.transport.me();
        self.member.transport.learn(id, node);
    }

    /// The member itself, for requests from within this process.
    #[must_use]
    pub fn member(&self) -> &Arc<Member> {
        &self.member
    }

    /// The address on which the member listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.endpoint.local_addr()
    }

    /// Where `/livez`, `/readyz` and `/metrics` are.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(HttpServer::local_addr)
    }

    /// The revision applied so far.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.member.view.revision()
    }

    /// The id of the member's cluster.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        let cluster = self.member.view.read(|state| state.cluster());
        cluster.expect("a member is ready once its cluster has an id")
    }

    /// Checks that the member is ready to serve.
    ///
    /// # Errors
    /// The reason why it is not: Raft has stopped, there is no leader or no quorum, the disk is
    /// full, or the log is not applied yet.
    pub fn health(&self) -> Result<(), String> {
        self.member.health()
    }

    /// The member's metrics in Prometheus text format.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.member.metrics_text(self.endpoint.stats())
    }

    /// Resolves with the reason when the member stops after a disk or Raft fault, or is removed
    /// from its group. It then answers no requests, and the process should exit.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        let mut metrics = self.member.raft.metrics();
        let mut removed = self.member.removed.subscribe();
        let id = self.member.id;
        let stopped = async move {
            let stopped = metrics.wait_until(|m| m.running_state.is_err()).await;
            match stopped {
                Ok(metrics) => match &metrics.running_state {
                    Err(error) => error.to_string(),
                    Ok(()) => "it stopped".into(),
                },
                Err(_) => "it was shut down".into(),
            }
        };
        let view = self.member.view.clone();
        let outgrown = async move {
            let mut revisions = view.revisions();
            loop {
                if let Err(why) = view.read(maintenance::check_version) {
                    return Some(why);
                }
                revisions.changed().await.ok()?;
            }
        };
        async move {
            tokio::select! {
                why = stopped => why,
                Some(why) = outgrown => why,
                Ok(_) = removed.wait_for(|removed| *removed) => was_removed(id),
            }
        }
    }

    /// Whether the member was taken out of its group.
    #[must_use]
    pub fn was_removed(&self) -> bool {
        *self.member.removed.borrow()
    }

    /// Closes the links, stops Raft and unlocks the data directory, within two seconds.
    pub async fn shutdown(mut self) {
        let deadline = now() + SHUTDOWN_TIMEOUT;
        drop(self.http);
        self.endpoint
            .close("the catalogue shuts down", deadline)
            .await;
        self.serving.shutdown().await;
        if let Err(error) = self.member.raft.shutdown().await {
            tracing::warn!(%error, "Raft had failed before the catalogue shut down");
        }
        drop(self.member);
        // The file lock is released when the last Raft task that holds the store ends.
        if timeout_at(deadline.into(), self.released).await.is_err() {
            tracing::warn!("the catalogue's data directory is still in use");
        }
    }
}

impl std::fmt::Debug for Catalogue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Catalogue")
            .field("id", &self.member.id)
            .field("addr", &self.local_addr())
            .field("revision", &self.revision())
            .finish_non_exhaustive()
    }
}

/// What `/livez`, `/readyz` and `/metrics` show.
struct MemberProbe {
    member: Arc<Member>,
    endpoint: Endpoint,
}

impl Probe for MemberProbe {
    fn life(&self) -> Result<(), String> {
        self.member.group.liveness()
    }

    fn health(&self) -> Result<(), String> {
        self.member.health()
    }

    fn metrics(&self) -> String {
        self.member.metrics_text(self.endpoint.stats())
    }
}
