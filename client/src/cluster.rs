//! A client's connections: its identity, its link to the catalogue and its links to nodes.
//!
//! All table operations use these links, but this module knows nothing about tables.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, join_all};
use mneme_host::sync::lock;
use mneme_host::{clock, pieces};
use mneme_net::catalogue::MapFetcher;
use mneme_net::{CatalogueError, CatalogueLink, Endpoint, Identity};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::tenant::TenantRequest;
use tokio::runtime::Handle;
use tokio::time::timeout_at;

use crate::call_log::CallLog;
use crate::clock::halfway;
use crate::config::{ClientConfig, ConfigError, TENANT_DEFAULT};
use crate::counts::{ClientCounts, JointCounts, TableCounts};
use crate::error::ClientError;
use crate::limits::{HEDGE_SHARE, LAST_WORD, LINKS_CLOSED_WITHIN};
use crate::overload::Overloads;
use crate::paths::frames::links::NodeLinks;
use crate::retry::{Backoff, Budget};
use crate::row_cache::RowCaches;
use crate::settings::ClientSettings;

/// The links of one client.
#[derive(Debug)]
pub(crate) struct ClusterLinks {
    pub(crate) config: ClientConfig,
    pub(crate) endpoint: Endpoint,
    pub(crate) catalogue: CatalogueLink,
    pub(crate) maps: MapFetcher,
    pub(crate) nodes: NodeLinks,
    pub(crate) row_caches: Arc<RowCaches>,
    pub(crate) budget: Budget,
    /// The budget for hedged reads at other copies.
    pub(crate) hedges: Budget,
    /// Breaks ties between equal copies. All tables share it, so a joint call asks few nodes.
    pub(crate) salt: u64,
    /// The staleness bound of new table handles.
    pub(crate) max_staleness: Option<Duration>,
    /// The runtime for tasks that outlive a call.
    pub(crate) runtime: Handle,
    /// See [`ClientSettings::full_names`].
    pub(crate) full_names: bool,
    pub(crate) calls: CallLog,
    /// The setting `shed_load`.
    pub(crate) sheds_load: bool,
    pub(crate) overloads: Overloads,
    /// How many resets of its open tables the client has heard of.
    pub(crate) resets: AtomicU64,
    pub(crate) switches: crate::switches::Switches,
    counts: Mutex<ClientCounts>,
    pub(crate) joint_counts: JointCounts,
    used_tenants: Mutex<BTreeSet<String>>,
    is_closed: AtomicBool,
}

impl ClusterLinks {
    /// Loads the identity. Nothing is dialed yet.
    ///
    /// # Errors
    /// [`ClientError::Config`], [`ClientError::Identity`], [`ClientError::Socket`].
    pub(crate) fn new(settings: ClientSettings) -> Result<Self, ClientError> {
        settings.validate()?;
        pieces::threads().map_err(|why| ConfigError::value(pieces::THREADS_VARIABLE, why))?;
        let mut config = settings.config.clone();
        let identity = Identity::load(&config.identity)?;
        if config.tenant == TENANT_DEFAULT {
            config.tenant = identity.certificate().tenant_name().into();
        }
        let (nodes, endpoint) = NodeLinks::new(identity, &settings)?;
        Ok(Self {
            catalogue: CatalogueLink::new(endpoint.clone(), config.catalogue.clone()),
            maps: MapFetcher::default(),
            nodes,
            row_caches: RowCaches::new(settings.cache_bytes),
            budget: Budget::new(clock::now()),
            hedges: Budget::with_share(HEDGE_SHARE, clock::now()),
            salt: mneme_host::random(),
            max_staleness: settings.max_staleness,
            runtime: Handle::current(),
            full_names: settings.full_names,
            calls: CallLog::new(settings.slow_after),
            sheds_load: settings.shed_load,
            overloads: Overloads::default(),
            counts: Mutex::default(),
            joint_counts: JointCounts::new(),
            used_tenants: Mutex::default(),
            resets: AtomicU64::new(0),
            switches: Default::default(),
            is_closed: AtomicBool::new(false),
            endpoint,
            config,
        })
    }

    /// Closes all links, and waits until the peers were told or `deadline`.
    pub(crate) fn close(&self, deadline: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.is_closed.store(true, Ordering::Relaxed);
            self.nodes.close_rdma(halfway(deadline)).await;
            self.nodes.close_tcp();
            crate::RowBuffer::free_idle();
            let deadline = deadline.min(clock::now() + LINKS_CLOSED_WITHIN);
            let all = self.nodes.of_io_threads().chain([&self.endpoint]);
            join_all(all.map(|endpoint| endpoint.close("the client closed", deadline))).await;
        })
    }

    /// Whether [`ClusterLinks::close`] was called. No retry can succeed after that.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// The deadline of a call that starts now, with the timeout `option` or the configured one.
    pub(crate) fn deadline(&self, option: Option<Duration>) -> Instant {
        clock::now() + option.unwrap_or(self.config.deadline)
    }

    /// The pause after a failed try of a load, a scan or a control request; `None` after the last.
    pub(crate) fn retry_pause(&self, backoff: &mut Backoff, deadline: Instant) -> Option<Duration> {
        backoff.limited_pause(clock::now(), deadline, &self.budget, mneme_host::random())
    }

    /// Asks the catalogue.
    pub(crate) fn ask(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<CatalogueResponse, ClientError>> {
        Box::pin(async move {
            // Wait a little past the deadline: the link's own error says more than a plain timeout.
            let at_last = deadline + LAST_WORD;
            let named = named_table(&request);
            let named = named.map(|(tenant, name)| (tenant.to_owned(), name.to_owned()));
            let answer = timeout_at(at_last.into(), self.catalogue.ask(request, deadline)).await;
            let answer = answer.map_err(|_| self.silent_catalogue("the deadline passed"))?;
            answer.map_err(|error| match (ClientError::from(error), named) {
                // Keep the bare name: this refusal suggests no command, and callers add the tenant.
                (error @ ClientError::Refused(Refusal::UnknownTable { .. }), Some((tenant, _)))
                    if tenant == self.config.tenant =>
                {
                    error
                }
                (error, Some((tenant, name))) => error.of_table(&self.table_name(&tenant, &name)),
                (error, None) => error,
            })
        })
    }

    /// Locks the set of the tenants in which this client has created tables.
    pub(crate) fn used_tenants(&self) -> MutexGuard<'_, BTreeSet<String>> {
        lock(&self.used_tenants)
    }

    /// The name of a table in errors, with its tenant where needed. Peers omit the tenant.
    pub(crate) fn table_name(&self, tenant: &str, name: &str) -> String {
        if self.full_names || tenant != self.config.tenant {
            format!("{tenant}/{name}")
        } else {
            name.into()
        }
    }

    /// The counts of a table that is being opened.
    pub(crate) fn counts_of(&self, table: &TableSpec) -> Arc<TableCounts> {
        let name = if table.tenant == self.config.tenant {
            table.name.clone()
        } else {
            table.full_name()
        };
        self.counts().open(name, table.padding_key)
    }

    /// The counts of all tables, with every call that has ended.
    pub(crate) fn counts(&self) -> MutexGuard<'_, ClientCounts> {
        self.joint_counts.fold();
        lock(&self.counts)
    }

    /// Sends a request that the catalogue answers with a table map, and returns the encoded map.
    pub(crate) async fn ask_map(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<Vec<u8>, ClientError> {
        match self.ask(request, deadline).await? {
            CatalogueResponse::Map(map) => Ok(map),
            other => Err(unexpected(&other)),
        }
    }

    pub(crate) fn silent_catalogue(&self, last: &str) -> ClientError {
        let seeds = Vec::from_iter(self.config.catalogue.iter().map(ToString::to_string)).join(",");
        let last = last.to_owned();
        ClientError::Catalogue(CatalogueError::Unreachable { seeds, last })
    }
}

/// The tenant and the name of the table that a request names, unless it does so by id.
fn named_table(request: &CatalogueRequest) -> Option<(&str, &str)> {
    use CatalogueRequest as Ask;
    match request {
        Ask::CreateTable { spec, .. } => Some((&spec.tenant, &spec.name)),
        Ask::Tenant(TenantRequest::CheckRoom { tenant, table, .. }) => Some((tenant, table)),
        Ask::GetMap { table }
        | Ask::ResetTable { table, .. }
        | Ask::SetTable { table, .. }
        | Ask::Grant { table, .. }
        | Ask::Grants { table } => match table {
            TableRef::Name { tenant, name } => Some((tenant, name)),
            TableRef::Id(_) => None,
        },
        _ => None,
    }
}

/// Checks that the catalogue has answered a command with `Done`.
pub(crate) fn done(answer: CatalogueResponse) -> Result<(), ClientError> {
    match answer {
        CatalogueResponse::Done { .. } => Ok(()),
        other => Err(unexpected(&other)),
    }
}

/// The error for a catalogue response that does not match the request.
pub(crate) fn unexpected(answer: &CatalogueResponse) -> ClientError {
    ClientError::unexpected("the catalogue".into(), answer)
}
