//! The client: connects, opens tables, and does what concerns whole tables.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, ClusterStatus, TableRef, TableSummary,
};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Durability, TableKind, TableSpec};
use mneme_proto::table_options::{RowSeed, TableOptions};

use crate::cluster::{ClusterLinks, unexpected};
use crate::config::ClientConfig;
use crate::error::ClientError;
use crate::limits::made_within;
use crate::options::ChangeReport;
use crate::push::PushOrder;
use crate::settings::ClientSettings;
use crate::table::Table;
use crate::table::open::Tables;

/// How a table is made, beside what it is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CreateOptions {
    expected_rows: Option<u64>,
    to_load: bool,
    protected: bool,
    row_seed: Option<RowSeed>,
}

impl CreateOptions {
    /// The rows that a hashed table will grow to. They decide its nodes and shards, and are no
    /// limit. Without them it gets up to 8 nodes.
    #[must_use]
    pub const fn expected_rows(mut self, rows: Option<u64>) -> Self {
        self.expected_rows = rows;
        self
    }

    /// Whether the table is made as by [`Client::create_table_to_load`].
    #[must_use]
    pub const fn to_load(mut self, to_load: bool) -> Self {
        self.to_load = to_load;
        self
    }

    /// Whether the table is protected: it then cannot be dropped, reset or replaced by another
    /// version until the option `protect` is set to `false` ([`Client::set_table`]).
    #[must_use]
    pub const fn protected(mut self, protected: bool) -> Self {
        self.protected = protected;
        self
    }

    /// Gives the table the initial rows of another table, whose seed this is. By default initial
    /// rows depend on the seed in the spec and on the table's name.
    #[must_use]
    pub const fn row_seed(mut self, seed: Option<RowSeed>) -> Self {
        self.row_seed = seed;
        self
    }

    fn table_options(&self) -> TableOptions {
        let mut options = TableOptions::default();
        (options.protected, options.row_seed) = (self.protected, self.row_seed);
        options
    }
}

/// A client of one cluster. Clones are cheap and share everything: one client serves all threads
/// and tasks of a process. [`ClientConfig::io_threads`] lets it move more than one core can.
#[derive(Debug, Clone)]
pub struct Client(Arc<Tables>);

impl Client {
    /// Loads the identity and greets the catalogue. Must be called within a tokio runtime, which
    /// then carries the client's links.
    ///
    /// # Errors
    /// [`ClientError::Config`], [`ClientError::Identity`], [`ClientError::Socket`];
    /// [`ClientError::Catalogue`] if no member answers within `connect_timeout`, or one turns this
    /// identity away.
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        Self::connect_with_settings(config.into()).await
    }

    /// Like [`Client::connect`], with settings of a type that later releases extend.
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub async fn connect_with_settings(settings: ClientSettings) -> Result<Self, ClientError> {
        let cluster = ClusterLinks::new(settings.config)?;
        // However little time calls have: there is no later one that would find the link made.
        let deadline = Instant::now() + cluster.config.connect_timeout;
        let hello = cluster.ask(CatalogueRequest::Hello, deadline).await?;
        let CatalogueResponse::Hello { revision, .. } = hello else {
            return Err(unexpected(&hello));
        };
        Ok(Self(Tables::new(cluster, revision)))
    }

    pub(crate) fn cluster(&self) -> &ClusterLinks {
        &self.0.cluster
    }

    /// The configuration in use.
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        &self.0.cluster.config
    }

    /// Keeps the pushes of this client and of another one from overtaking a push that the other has
    /// given up. It is for bindings that present two clients as one, and works for one such pair.
    #[doc(hidden)]
    pub fn share_push_order(&self, other: &PushOrder) {
        self.0.pushers.share_order(other);
    }

    pub(crate) fn push_order(&self) -> PushOrder {
        self.0.pushers.order()
    }

    /// A table of the client's tenant, by name.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn table(&self, name: &str) -> Result<Table, ClientError> {
        let request = CatalogueRequest::GetMap {
            table: self.named(name),
        };
        let map = self
            .0
            .cluster
            .ask_map(request, self.0.cluster.deadline(None))
            .await?;
        self.0.open(&map)
    }

    /// A table by its id, of whichever tenant: lists name tables of all tenants to an admin.
    ///
    /// # Errors
    /// As [`Client::table`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = %id))]
    pub async fn table_by_id(&self, id: TableId) -> Result<Table, ClientError> {
        let table = TableRef::Id(id);
        let request = CatalogueRequest::GetMap { table };
        let map = self
            .0
            .cluster
            .ask_map(request, self.0.cluster.deadline(None))
            .await?;
        self.0.open(&map)
    }

    /// Makes a table and waits until its nodes serve it; a dense one's rows are all made then, for
    /// which the deadline is longer the more they are. An empty tenant in `spec` means the
    /// client's own; `shards` 0 asks for the default. [`Table::spec`] then tells what is
    /// effective.
    ///
    /// # Errors
    /// [`Refusal::Schema`] before anything is sent; [`Refusal::TableExists`] and the catalogue's
    /// other refusals; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = spec.name))]
    pub async fn create_table(&self, spec: TableSpec) -> Result<Table, ClientError> {
        self.create_table_with(spec, CreateOptions::default()).await
    }

    /// Makes a table that takes no memory and serves nothing until a generation is loaded and
    /// published ([`Table::load`]), or until it is reset, which makes it a mutable one.
    ///
    /// # Errors
    /// As [`Client::create_table`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = spec.name))]
    pub async fn create_table_to_load(&self, spec: TableSpec) -> Result<Table, ClientError> {
        self.create_table_with(spec, CreateOptions::default().to_load(true))
            .await
    }

    /// Makes a table in one of these two ways, and places it for an expected size.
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
        spec.validate().map_err(Refusal::from)?;
        let deadline = self.0.cluster.deadline(None) + making(&spec);
        // The same number in every retry, so that one table is made.
        let request = CatalogueRequest::CreateTable {
            request: rand::random(),
            spec,
            loading: options.to_load,
            expected_rows: options.expected_rows,
            options: options.table_options(),
        };
        let map = self.0.cluster.ask_map(request, deadline).await?;
        match options.to_load {
            true => self.0.open(&map),
            false => self.0.open_served(&map, deadline).await,
        }
    }

    /// Removes a table and its rows.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn drop_table(&self, name: &str) -> Result<(), ClientError> {
        let request = CatalogueRequest::DropTable {
            table: TableRef::Id(self.table(name).await?.id()),
        };
        match self
            .0
            .cluster
            .ask(request, self.0.cluster.deadline(None))
            .await
        {
            Ok(CatalogueResponse::Done { .. }) => Ok(()),
            Ok(other) => Err(unexpected(&other)),
            // It was there a moment ago: an earlier try of this request dropped it, and with it
            // this client's grant.
            Err(ClientError::Refused(
                Refusal::UnknownTable { .. } | Refusal::NotPermitted { has: None, .. },
            )) => Ok(()),
            Err(ClientError::Refused(refusal)) => Err(refusal.of_table(name).into()),
            Err(other) => Err(other),
        }
    }

    /// Empties a mutable or lost table, and waits until it is served again.
    ///
    /// # Errors
    /// [`Refusal::UnknownTable`], [`Refusal::TableState`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn reset_table(&self, name: &str) -> Result<Table, ClientError> {
        let request = CatalogueRequest::ResetTable {
            table: self.named(name),
        };
        let deadline = self.0.cluster.deadline(None);
        let map = self.0.cluster.ask_map(request, deadline).await?;
        self.0.open_served(&map, deadline).await
    }

    /// Changes options of a table while pushes run: of its optimizer's `lr`, and `max-rows` and
    /// `max-bytes`, which `none` lifts.
    ///
    /// It returns when each node of the table has confirmed the change or has lost its lease, so
    /// every later push uses the new options. Nodes that were not reached are logged as a warning;
    /// [`Client::set_table_with_report`] returns them.
    ///
    /// `durability` is `memory` or `disk`. With `disk` the call returns when all rows are on disk.
    /// The nodes go on writing them beyond its deadline, and the same call waits again.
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

    /// [`Client::set_table`], and which nodes have confirmed the change.
    ///
    /// # Errors
    /// As [`Client::set_table`].
    #[tracing::instrument(name = "set_table", level = "debug", skip_all, fields(table = name))]
    pub async fn set_table_with_report(
        &self,
        name: &str,
        options: &[(String, String)],
    ) -> Result<ChangeReport, ClientError> {
        let request = CatalogueRequest::SetTable {
            table: self.named(name),
            options: options.to_vec(),
        };
        let deadline = self.0.cluster.deadline(None);
        self.store_change(request, deadline).await?;
        let table = self.table(name).await?;
        let report = table.cached().confirm(deadline).await?;
        if options.contains(&Durability::Disk.option()) {
            table.persisted(deadline).await?;
        }
        Ok(report)
    }

    async fn store_change(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        match self.0.cluster.ask(request, deadline).await? {
            CatalogueResponse::Done { .. } => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Says what another client may do with a table, by the name in its certificate. Without a
    /// level the grant is taken back. It waits for the table's nodes as [`Client::set_table`] does.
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

    /// [`Client::grant`], and which nodes have confirmed the change.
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
        // A client that takes back its own grant gets no map afterwards.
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
        self.store_change(request, deadline).await?;
        let table = self
            .table(name)
            .await
            .or_else(|error| before.ok_or(error))?;
        table.cached().confirm(deadline).await
    }

    /// What clients may do with a table, by their names.
    ///
    /// # Errors
    /// [`Refusal::NotPermitted`] unless this client is an admin of the table or of the cluster;
    /// [`Refusal::UnknownTable`]; [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all, fields(table = name))]
    pub async fn grants(&self, name: &str) -> Result<Vec<Grant>, ClientError> {
        let request = CatalogueRequest::Grants {
            table: self.named(name),
        };
        match self
            .0
            .cluster
            .ask(request, self.0.cluster.deadline(None))
            .await?
        {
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
        match self
            .0
            .cluster
            .ask(CatalogueRequest::ListTables, self.0.cluster.deadline(None))
            .await?
        {
            CatalogueResponse::Tables(tables) => Ok(tables),
            other => Err(unexpected(&other)),
        }
    }

    /// The cluster's members, nodes, and the tables that this client may read.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    #[tracing::instrument(level = "debug", skip_all)]
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        match self
            .0
            .cluster
            .ask(CatalogueRequest::Status, self.0.cluster.deadline(None))
            .await?
        {
            CatalogueResponse::Status(status) => Ok(status),
            other => Err(unexpected(&other)),
        }
    }

    /// Closes all links and tells the peers. Calls under way fail.
    pub async fn close(self) {
        self.0.stop_watching();
        let deadline = Instant::now() + Duration::from_secs(1);
        self.0.cluster.close(deadline).await;
    }

    fn named(&self, name: &str) -> TableRef {
        TableRef::Name {
            tenant: self.0.cluster.config.tenant.clone(),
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

/// How long nodes may take to make the rows of a new table.
fn making(spec: &TableSpec) -> Duration {
    let rows = match spec.kind {
        TableKind::Hashed => 0,
        TableKind::Dense { rows } => rows,
    };
    let row_bytes = u64::from(spec.row_bytes()) + u64::from(spec.state_bytes());
    made_within(rows.saturating_mul(row_bytes))
}
