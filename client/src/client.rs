//! The client: connects, opens tables, and creates, changes and drops them.

use std::sync::Arc;
use std::time::Duration;

use mneme_host::clock;
use mneme_net::CatalogueError;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, ClusterStatus, TableCopies, TableRef, TableSummary,
};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::health::ClusterHealth;
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, Optimizer, TableKind, TableSpec};
use mneme_proto::tenant::split_name;

use crate::cluster::{ClusterLinks, done, unexpected};
use crate::config::ClientConfig;
use crate::create_options::CreateOptions;
use crate::error::ClientError;
use crate::limits::{
    LAST_REPORT_WITHIN, LONG_WORK_MAX, PROGRESS_POLL_INTERVAL, SAVE_FACTOR, SAVE_SYNCS_WITHIN,
    made_within,
};
use crate::options::ChangeReport;
use crate::push::PushOrder;
use crate::row_cache::CacheStats;
use crate::settings::ClientSettings;
use crate::stats::ClientStats;
use crate::table::Table;
use crate::table::existing::check_same;
use crate::table::open::Tables;

/// A client of one cluster. Clones are cheap and share all state, so one client serves all threads
/// and tasks of a process. For more throughput than one core gives, set
/// [`ClientConfig::io_threads`].
#[derive(Debug, Clone)]
pub struct Client(Arc<Tables>);

#[mneme_macros::blocking]
impl Client {
    /// Loads the identity and connects to the catalogue. Must be called within a tokio runtime,
    /// which then drives the client's links.
    ///
    /// # Errors
    /// [`ClientError::Config`], [`ClientError::Identity`], [`ClientError::Socket`];
    /// [`ClientError::Catalogue`] if no catalogue member answers within `connect_timeout`, or one
    /// rejects this identity.
    #[tracing::instrument(level = "debug", skip_all)]
    #[blocking(skip)]
    pub async fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        Self::connect_with_settings(config.into()).await
    }

    /// Like [`Client::connect`], but takes `ClientSettings`, which has further options.
    ///
    /// # Errors
    /// As [`Client::connect`].
    #[blocking(skip)]
    pub async fn connect_with_settings(settings: ClientSettings) -> Result<Self, ClientError> {
        let bound = settings.connect_deadline.unwrap_or(Duration::MAX);
        let cluster = ClusterLinks::new(settings)?;
        // The default call deadline is not used: it may be too short to connect, and no later call
        // could finish the attempt.
        let deadline = clock::now() + cluster.config.connect_timeout.min(bound);
        let hello = cluster.ask(CatalogueRequest::Hello, deadline).await?;
        let CatalogueResponse::Hello { revision, .. } = hello else {
            return Err(unexpected(&hello));
        };
        Ok(Self(Tables::new(cluster, revision)))
    }

    /// A client that has not heard from the catalogue yet. Its links connect in the background.
    pub(crate) fn unconnected(settings: ClientSettings) -> Result<Self, ClientError> {
        let cluster = ClusterLinks::new(settings)?;
        Ok(Self(Tables::new(cluster, Revision::default())))
    }

    pub(crate) fn cluster(&self) -> &ClusterLinks {
        &self.0.cluster
    }

    /// Sends a request to the catalogue, with the client's default deadline.
    pub(crate) async fn ask_catalogue(
        &self,
        request: CatalogueRequest,
    ) -> Result<CatalogueResponse, ClientError> {
        let cluster = self.cluster();
        cluster.ask(request, cluster.deadline(None)).await
    }

    pub(crate) const fn tables(&self) -> &Arc<Tables> {
        &self.0
    }

    /// The configuration in use.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.0.cluster.config
    }

    /// What the cache of hot rows has done so far: see [`ClientSettings::cache_bytes`].
    #[must_use]
    pub fn cache_stats(&self) -> CacheStats {
        self.0.cluster.row_caches.stats()
    }

    /// Counts this client's pulls and pushes by table, and its requests by node, since it
    /// connected. It does no I/O. A table's counts outlast its handles, for the last 1,024 tables.
    #[must_use]
    pub fn stats(&self) -> ClientStats {
        self.0.stats()
    }

    /// Pairs two clients that a language binding presents as one. A push of either client then
    /// cannot overtake a timed-out or cancelled push of the other. A client can be paired only
    /// once.
    #[doc(hidden)]
    #[blocking(skip)]
    pub fn share_push_order(&self, other: &PushOrder) {
        self.0.pushers.share_order(other);
    }

    /// The argument of [`Client::share_push_order`] for the other client.
    #[must_use]
    #[blocking(hidden)]
    pub(crate) fn push_order(&self) -> PushOrder {
        self.0.pushers.order()
    }

    /// Opens a table of the client's tenant by name. Here and in all other calls, `TENANT/TABLE`
    /// names a table of another tenant.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn table(&self, name: &str) -> Result<Table, ClientError> {
        self.open_table(self.named(name), None).await
    }

    /// Opens a table of any tenant by id. An admin's table list includes the tables of all tenants.
    ///
    /// # Errors
    /// As [`Client::table`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = %id))]
    pub async fn table_by_id(&self, id: TableId) -> Result<Table, ClientError> {
        self.open_table(TableRef::Id(id), None).await
    }

    pub(crate) async fn open_table(
        &self,
        table: TableRef,
        deadline: Option<Duration>,
    ) -> Result<Table, ClientError> {
        let request = CatalogueRequest::GetMap { table };
        let deadline = self.0.cluster.deadline(deadline);
        let map = self.0.cluster.ask_map(request, deadline).await?;
        self.0.open(&map)
    }

    /// Creates a table and waits until its nodes serve it. All rows of a dense table are
    /// initialised first, so the deadline grows with its size. An empty tenant in `spec` means the
    /// client's own, and `shards` 0 means the default. [`Table::spec`] returns the effective
    /// values.
    ///
    /// # Errors
    /// [`Refusal::Schema`] before anything is sent; [`Refusal::TableExists`] and the catalogue's
    /// other refusals; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = spec.name))]
    pub async fn create_table(&self, spec: TableSpec) -> Result<Table, ClientError> {
        self.create_table_with(spec, CreateOptions::default()).await
    }

    /// Creates a table that takes no memory and serves nothing until a version is loaded and
    /// published ([`Table::load`]), or until it is reset, which makes it mutable.
    ///
    /// # Errors
    /// As [`Client::create_table`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = spec.name))]
    pub async fn create_table_to_load(&self, spec: TableSpec) -> Result<Table, ClientError> {
        self.create_table_with(spec, CreateOptions::default().to_load(true))
            .await
    }

    /// Creates a table with `options`, such as its expected size or whether it is to be loaded.
    /// A table of the tier `disk` is always made as by [`Client::create_table_to_load`].
    ///
    /// # Errors
    /// As [`Client::create_table`].
    pub async fn create_table_with(
        &self,
        mut spec: TableSpec,
        options: CreateOptions,
    ) -> Result<Table, ClientError> {
        if spec.tenant.is_empty() {
            spec.tenant.clone_from(&self.0.cluster.config.tenant);
        }
        let mut spec = spec.with_name_split();
        let takes_any_rounding = options.rounding.is_none() && spec.rounding == Default::default();
        spec.rounding = options.rounding_for(&spec);
        spec.validate().map_err(Refusal::from)?;
        let deadline = self.0.cluster.deadline(None) + initialization_time(&spec);
        let mut settings = options.table_options_for(&spec).map_err(Refusal::from)?;
        let mut wanted = spec.clone();
        settings.set_tier(&mut spec, wanted.tier);
        // An optimizer implies a mutable table, which the tier `disk` refuses.
        let to_load = options.to_load || settings.on_disk && spec.optimizer == Optimizer::None;
        // Every retry carries the same request id, so only one table is created.
        let request = CatalogueRequest::CreateTable {
            request: mneme_host::random(),
            spec: spec.clone(),
            loading: to_load,
            expected_rows: options.expected_rows,
            options: settings,
        };
        let map = match self.0.cluster.ask_map(request, deadline).await {
            Err(ClientError::Refused(Refusal::TableExists { .. })) if options.exist_ok => {
                let tenant = spec.tenant.clone();
                let name = spec.name.clone();
                let table = TableRef::Name { tenant, name };
                let request = CatalogueRequest::GetMap { table };
                let map = self.0.cluster.ask_map(request, deadline).await?;
                let copies = options.replicas.unwrap_or(1);
                let found = self.0.open(&map)?.map();
                if takes_any_rounding {
                    wanted.rounding = found.spec.rounding;
                }
                check_same(&found, &wanted, copies, options.padded)?;
                map
            }
            map => {
                let map = map?;
                self.warn_of_new_tenant(&spec).await;
                map
            }
        };
        let mut table = if to_load {
            self.0.open(&map)
        } else {
            self.0.open_served(&map, deadline).await
        }?;
        table.fence = options.restoring.then_some(0);
        Ok(table)
    }

    /// Removes a table and its rows.
    ///
    /// Open views keep their memory: see [`Client::view_holders`].
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn drop_table(&self, name: &str) -> Result<(), ClientError> {
        let table = self.table(name).await?;
        let request = CatalogueRequest::DropTable {
            table: TableRef::Id(table.id()),
        };
        match self.ask_catalogue(request).await {
            Ok(answer) => done(answer),
            // The table existed a moment ago, so an earlier attempt of this request dropped it,
            // together with this client's grant.
            Err(ClientError::Refused(
                Refusal::UnknownTable { .. } | Refusal::NotPermitted { has: None, .. },
            )) => Ok(()),
            Err(other) => Err(other.of_table(&table.name())),
        }
    }

    /// Empties a mutable or lost table, and waits until it is served again. For a dense table
    /// it waits for as long as the nodes make progress.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`], [`Refusal::TableState`]; [`ClientError::Catalogue`]. The reset
    /// may have taken effect despite a timeout or a failed node, and the message then says so.
    pub async fn reset_table(&self, name: &str) -> Result<Table, ClientError> {
        self.reset_and_mark(name, 0).await
    }

    /// As [`Client::reset_table`]. Unless `restore_id` is 0, the same step marks the table as
    /// incomplete, which needs cluster version 5.
    #[blocking(hidden)]
    pub(crate) async fn reset_and_mark(
        &self,
        name: &str,
        restore_id: u64,
    ) -> Result<Table, ClientError> {
        self.reset_and_keep(name, restore_id, None).await
    }

    /// As `reset_and_mark`. With `kept_bytes`, their size, the nodes first write the table's rows
    /// to disk, for a rollback while it is incomplete. That needs cluster version 6.
    #[blocking(hidden)]
    #[tracing::instrument(name = "reset_table", level = "debug", skip_all, fields(table = name))]
    pub(crate) async fn reset_and_keep(
        &self,
        name: &str,
        restore_id: u64,
        kept_bytes: Option<u64>,
    ) -> Result<Table, ClientError> {
        let request = CatalogueRequest::ResetTable {
            table: self.named(name),
            restore_id,
            keeps_rows: kept_bytes.is_some(),
        };
        let saving = kept_bytes.map_or(Duration::ZERO, |bytes| {
            SAVE_SYNCS_WITHIN + SAVE_FACTOR * made_within(bytes)
        });
        let reset = |deadline| async move {
            let served = async {
                let map = self.0.cluster.ask_map(request, deadline).await?;
                self.0.open_served(&map, deadline).await
            };
            match served.await {
                Ok(mut table) => {
                    table.cached().resets.note_own();
                    table.fence = (restore_id != 0).then(|| table.last_reset());
                    Ok(table)
                }
                Err(error) => Err(self.with_reset_outcome(name, error).await),
            }
        };
        match self.table(name).await {
            Ok(table) if table.spec().kind != TableKind::Hashed => tokio::select! {
                biased;
                table = reset(clock::now() + LONG_WORK_MAX) => table,
                error = self.until_stalled(&table, saving) => Err(error),
            },
            // The reset's own refusal names the grant that it needs.
            Ok(_) | Err(ClientError::Refused(_)) => {
                reset(self.0.cluster.deadline(None) + saving).await
            }
            Err(error) => Err(error),
        }
    }

    /// Adds to the error of a reset what became of the rows. The catalogue commits a reset before
    /// it waits for the nodes, so their failure does not undo it.
    async fn with_reset_outcome(&self, name: &str, mut error: ClientError) -> ClientError {
        let emptied = format!("the reset has removed the rows of table '{name}'");
        let in_doubt = format!("the reset may still empty table '{name}'");
        match &mut error {
            ClientError::Catalogue(CatalogueError::Unreachable { last, .. }) => {
                *last = format!("{last}; {in_doubt}: check its nodes with `mneme status`");
            }
            ClientError::Refused(Refusal::ShardFailed { why, .. }) => {
                *why = format!("{why}; {emptied}");
            }
            // This refusal can come before the commit or after it.
            ClientError::Refused(no_nodes @ Refusal::NoNodes) => {
                let outcome = match self.table(name).await.map(|table| table.state()) {
                    Ok(TableState::Creating) => emptied,
                    Ok(_) => return error,
                    Err(_) => in_doubt,
                };
                *no_nodes = Refusal::unavailable(format!("{outcome}, but {no_nodes}"));
            }
            _ => {}
        }
        error
    }

    /// Returns when the nodes have filled no rows of `table` for the time that a creation may take,
    /// and the time for `saving` its old rows.
    async fn until_stalled(&self, table: &Table, saving: Duration) -> ClientError {
        let patience = self.config().deadline.max(2 * PROGRESS_POLL_INTERVAL)
            + initialization_time(&table.spec())
            + saving;
        let mut progress = 0;
        let mut since = clock::now();
        while clock::since(since) < patience {
            tokio::time::sleep(PROGRESS_POLL_INTERVAL).await;
            let health = self.health().await.unwrap_or_default();
            if let Some(notes) = health.of_table(table.id())
                && notes.progress != progress
            {
                progress = notes.progress;
                since = clock::now();
            }
        }
        Refusal::unavailable(format!(
            "the reset of table '{}' has made no progress for {} s, but may still finish: see \
             `mneme status`",
            table.name(),
            patience.as_secs()
        ))
        .into()
    }

    /// Changes a table's options while pushes continue: the optimizer's `lr`, `min_replicas`,
    /// `max-rows` and `max-bytes`. The value `none` removes a limit.
    ///
    /// `admit-after`, `sketch-bytes`, `ttl` and `evict` set its
    /// [`Retention`](mneme_proto::retention::Retention). A change that would
    /// remove rows is refused with their number, unless the option `yes` is `true`.
    ///
    /// It returns when each node of the table has confirmed the change or has lost its lease, so
    /// every later push uses the new options. Nodes that were not reached are logged as a warning;
    /// [`Client::set_table_with_report`] returns them.
    ///
    /// `optimizer` gives a table that has none its optimizer, with the options beside it.
    /// See [`Optimizer::to_set`]. Nothing changes if a node or the quota lacks room for its state.
    ///
    /// `durability` is `memory` or `disk`. With `disk` the call returns when all rows are on disk.
    /// If the deadline passes first, the nodes keep writing, and repeating the call waits again.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`], [`Refusal::Schema`]; [`ClientError::Catalogue`];
    /// [`ClientError::Unavailable`] if the change is stored, but a node that still has its lease
    /// has not confirmed it by the deadline.
    pub async fn set_table(
        &self,
        name: &str,
        options: &[(String, String)],
    ) -> Result<(), ClientError> {
        let report = self.set_table_with_report(name, options).await?;
        warn_of_unreached(name, &report);
        Ok(())
    }

    /// Like [`Client::set_table`], but also returns which nodes have confirmed the change.
    ///
    /// # Errors
    /// As [`Client::set_table`].
    #[tracing::instrument(name = "set_table", level = "debug", skip_all, fields(table = name))]
    pub async fn set_table_with_report(
        &self,
        name: &str,
        options: &[(String, String)],
    ) -> Result<ChangeReport, ClientError> {
        let names_optimizer = options.iter().any(|(name, _)| name == Optimizer::OPTION);
        if names_optimizer {
            self.table(name).await?.check_state_room(options).await?;
        }
        let request = CatalogueRequest::SetTable {
            table: self.named(name),
            options: self.confirmed(name, options).await?,
        };
        let mut deadline = self.0.cluster.deadline(None);
        done(self.0.cluster.ask(request, deadline).await?)?;
        let table = self.table(name).await?;
        if names_optimizer {
            // This waits while the nodes add the state, and fails if one has lost the room for it.
            table.check_state_room(options).await?;
            deadline = self.0.cluster.deadline(None);
        }
        let report = table.cached().confirm(deadline).await?;
        if options.contains(&Durability::Disk.option()) {
            table.persisted(deadline).await?;
        }
        Ok(report)
    }

    /// Sets another client's access level for a table. `principal` is the name in that client's
    /// certificate, `TENANT/NAME` for that name in one tenant only, or `tenant:NAME` for all
    /// clients of a tenant. `None` revokes the grant, for a bare name also within every tenant. The
    /// call waits for the table's nodes as [`Client::set_table`] does.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`] unless this client is an admin of the table or of the cluster;
    /// [`Refusal::UnknownTable`], [`Refusal::Schema`], [`Refusal::Limit`];
    /// [`ClientError::Catalogue`]; [`ClientError::Unavailable`] as [`Client::set_table`].
    pub async fn grant(
        &self,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Result<(), ClientError> {
        let report = self.grant_with_report(name, principal, level).await?;
        warn_of_unreached(name, &report);
        Ok(())
    }

    /// Like [`Client::grant`], but also returns which nodes have confirmed the change.
    ///
    /// # Errors
    /// As [`Client::grant`].
    #[tracing::instrument(name = "grant", level = "debug", skip_all, fields(table = name))]
    pub async fn grant_with_report(
        &self,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Result<ChangeReport, ClientError> {
        // Open the table first: a client that revokes its own grant cannot get the map afterwards.
        let before = match level {
            None => self.table(name).await.ok(),
            Some(_) => None,
        };
        let request = CatalogueRequest::Grant {
            table: self.named(name),
            principal: principal.into(),
            level,
        };
        let deadline = self.0.cluster.deadline(None);
        done(self.0.cluster.ask(request, deadline).await?)?;
        let table = self
            .table(name)
            .await
            .or_else(|error| before.ok_or(error))?;
        table.cached().confirm(deadline).await
    }

    /// Lists a table's grants: each client's name and access level.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`] unless this client is an admin of the table or of the cluster;
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn grants(&self, name: &str) -> Result<Vec<Grant>, ClientError> {
        let request = CatalogueRequest::Grants {
            table: self.named(name),
        };
        match self.ask_catalogue(request).await? {
            CatalogueResponse::Grants(grants) => Ok(grants),
            other => Err(unexpected(&other)),
        }
    }

    /// All tables of the cluster that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn list_tables(&self) -> Result<Vec<TableSummary>, ClientError> {
        match self.ask_catalogue(CatalogueRequest::ListTables).await? {
            CatalogueResponse::Tables(tables) => Ok(tables),
            other => Err(unexpected(&other)),
        }
    }

    /// The state of the replica sets of all replicated tables that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn list_copies(&self) -> Result<Vec<TableCopies>, ClientError> {
        match self.ask_catalogue(CatalogueRequest::ListCopies).await? {
            CatalogueResponse::Copies(tables) => Ok(tables),
            other => Err(unexpected(&other)),
        }
    }

    /// The problems of nodes, and of the tables that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub async fn health(&self) -> Result<ClusterHealth, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Health).await? {
            CatalogueResponse::Health(health) => Ok(health),
            other => Err(unexpected(&other)),
        }
    }

    /// The catalogue members, the nodes, and the tables that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        match self.ask_catalogue(CatalogueRequest::Status).await? {
            CatalogueResponse::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Closes all links and notifies the peers. Calls in flight fail.
    #[blocking(uninterrupted)]
    pub async fn close(self) {
        self.0.stop_watching();
        self.0.pushers.close_sessions().await;
        (self.0.report_reads(clock::now() + LAST_REPORT_WITHIN)).await;
        let deadline = clock::now() + Duration::from_secs(1);
        self.0.cluster.close(deadline).await;
    }

    pub(crate) fn named(&self, name: &str) -> TableRef {
        let (tenant, name) = split_name(name, &self.0.cluster.config.tenant);
        TableRef::Name {
            tenant: tenant.into(),
            name: name.into(),
        }
    }
}

fn warn_of_unreached(table: &str, report: &ChangeReport) {
    if !report.unreached.is_empty() {
        let nodes = report.unreached.join(", ");
        tracing::warn!(table, nodes, "dead nodes get the change when they return");
    }
}

/// How long nodes may take to initialise the rows of a new table.
fn initialization_time(spec: &TableSpec) -> Duration {
    let rows = match spec.kind {
        TableKind::Hashed => 0,
        TableKind::Dense { rows } => rows,
    };
    let row_bytes = u64::from(spec.row_bytes()) + u64::from(spec.state_bytes());
    made_within(rows.saturating_mul(row_bytes))
}
