//! The blocking client, for callers without an async runtime.
//!
//! It owns a current-thread runtime and drives it from within each call, so that a call makes
//! no hop to another thread or task. A pull of rows that are mapped here does not even enter the
//! runtime. Between calls a thread of the client keeps its links and maps alive.
//!
//! Create one [`Client`] for all threads of a process, because every client costs each node a link.
//! If the threads move more rows than one core can decrypt, set [`ClientConfig::io_threads`]. Do
//! not use or drop it within an async runtime.

mod audit;
mod backups;
mod caches;
mod changes;
mod drive;
mod engram;
mod maintenance;
mod many;
mod observe;
mod rdma;
mod recover;
mod resume;
mod scan;
mod snapshots;
mod strings;
mod tenants;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use mneme_proto::control::{ClusterStatus, SealedReplica, TableSummary, TableVersions};
use mneme_proto::frame::{PushMode, Status};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::ids::{Revision, TableGeneration, TableId};
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::schema::TableSpec;
use tokio::runtime::{Builder, Runtime};
use zerocopy::IntoBytes;

use crate::config::{ClientConfig, ConfigError};
use crate::error::ClientError;
use crate::interrupt::{Interrupts, interruptible};
use crate::options::{PartialPull, PullOptions, PushOptions, PushReport, Values, WhereReport};
use crate::pull::check_missing;
use crate::pull::direct::DirectPull;
use crate::pull::in_place::FastPull;
use crate::settings::{ClientSettings, PushSettings};
use crate::table::describe::TableReport;
use crate::versions::load::{LoadAt, LoadRows};

#[doc(hidden)] // for `mneme_admin`
pub use crate::snapshots::Node;
pub use caches::Cache;
use drive::Driver;
pub use engram::{Engram, Ticket};
pub use scan::Scan;

/// [`crate::Client`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Client {
    inner: crate::Client,
    drive: Arc<Driver>,
}

/// [`crate::Table`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Table {
    inner: crate::Table,
    drive: Arc<Driver>,
}

/// [`crate::Loader`] for blocking callers.
#[derive(Debug)]
pub struct Loader {
    inner: crate::Loader,
    runtime: Arc<Runtime>,
}

impl Client {
    /// See [`crate::Client::connect`].
    ///
    /// # Errors
    /// As the async method; [`ClientError::Config`] if the runtime cannot be created.
    pub fn connect(config: ClientConfig) -> Result<Self, ClientError> {
        Self::connect_with_settings(config.into())
    }

    /// See [`crate::Client::connect_with_settings`].
    ///
    /// # Errors
    /// As [`Client::connect`].
    pub fn connect_with_settings(settings: ClientSettings) -> Result<Self, ClientError> {
        let runtime = Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(|e| ConfigError::Value {
                field: "runtime",
                why: e.to_string(),
            })?;
        let busy_poll = Duration::from_micros(settings.config.busy_poll_us);
        let inner = drive::block_on(
            &runtime,
            interruptible(
                &Interrupts::of(&settings.config),
                crate::Client::connect_with_settings(settings),
            ),
        )?;
        Ok(Self {
            inner,
            drive: Arc::new(Driver::new(runtime, busy_poll)),
        })
    }

    /// See [`crate::Client::config`].
    #[must_use]
    pub fn config(&self) -> &ClientConfig {
        self.inner.config()
    }

    /// See [`crate::Client::cache_stats`].
    #[must_use]
    pub fn cache_stats(&self) -> crate::CacheStats {
        self.inner.cache_stats()
    }

    /// See [`crate::Client::table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn table(&self, name: &str) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.table(name))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::table_by_id`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn table_by_id(&self, id: TableId) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.table_by_id(id))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::create_table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn create_table(&self, spec: TableSpec) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.create_table(spec))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::create_table_to_load`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn create_table_to_load(&self, spec: TableSpec) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.create_table_to_load(spec))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::create_table_with`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn create_table_with(
        &self,
        spec: TableSpec,
        options: crate::CreateOptions,
    ) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.create_table_with(spec, options))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::drop_table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn drop_table(&self, name: &str) -> Result<(), ClientError> {
        self.drive(self.inner.drop_table(name))
    }

    /// See [`crate::Client::reset_table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn reset_table(&self, name: &str) -> Result<Table, ClientError> {
        let inner = self.drive(self.inner.reset_table(name))?;
        Ok(self.handle(inner))
    }

    /// See [`crate::Client::set_table`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn set_table(&self, name: &str, options: &[(String, String)]) -> Result<(), ClientError> {
        self.drive(self.inner.set_table(name, options))
    }

    /// See [`crate::Client::grant`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn grant(
        &self,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Result<(), ClientError> {
        self.drive(self.inner.grant(name, principal, level))
    }

    /// See [`crate::Client::grants`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn grants(&self, name: &str) -> Result<Vec<Grant>, ClientError> {
        self.drive(self.inner.grants(name))
    }

    /// See [`crate::Client::list_tables`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn list_tables(&self) -> Result<Vec<TableSummary>, ClientError> {
        self.drive(self.inner.list_tables())
    }

    /// See [`crate::Client::status`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn status(&self) -> Result<ClusterStatus, ClientError> {
        self.drive(self.inner.status())
    }

    /// See [`crate::Client::close`].
    pub fn close(self) {
        drive::block_on(&self.drive.runtime, self.inner.close());
    }

    fn drive<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.drive.call(self.inner.cluster(), call)
    }

    fn handle(&self, inner: crate::Table) -> Table {
        let drive = self.drive.clone();
        Table { inner, drive }
    }
}

impl Table {
    /// Drives a call whose responses are expected soon, with busy polling.
    fn wait<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.drive.wait(self.inner.cluster(), call)
    }

    /// Drives a call without busy polling.
    fn drive<T>(
        &self,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        self.drive.call(self.inner.cluster(), call)
    }

    /// See [`crate::Table::spec`].
    #[must_use]
    pub fn spec(&self) -> Arc<TableSpec> {
        self.inner.spec()
    }

    /// See [`crate::Table::id`].
    #[must_use]
    pub fn id(&self) -> TableId {
        self.inner.id()
    }

    /// See [`crate::Table::cached_version`].
    #[doc(hidden)]
    #[must_use]
    pub fn cached_version(&self) -> (Revision, TableGeneration) {
        self.inner.cached_version()
    }

    /// See [`crate::Table::state`].
    #[must_use]
    pub fn state(&self) -> TableState {
        self.inner.state()
    }

    /// See [`crate::Table::map`].
    #[must_use]
    pub fn map(&self) -> TableMap {
        self.inner.map()
    }

    /// See [`crate::Table::pulled_row_bytes`].
    #[must_use]
    pub fn pulled_row_bytes(&self, options: &PullOptions) -> usize {
        self.inner.pulled_row_bytes(options)
    }

    /// See [`crate::Table::pull`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let mut statuses = vec![Status::Missing; keys.len()];
        self.pull_into(keys, out, &mut statuses, options)?;
        Ok(statuses)
    }

    /// See [`crate::Table::pull_into`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_into(
        &self,
        keys: &[u64],
        out: &mut [u8],
        statuses: &mut [Status],
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        let _span = self.inner.pull_span(keys).entered();
        // Rows that are mapped here need no runtime.
        let begun = match self.inner.pull_now(keys, out, statuses, options) {
            FastPull::Done(result, at_ns) => {
                self.drive.tend(at_ns);
                return result;
            }
            FastPull::Begun(begun) => Some(begun),
            FastPull::Miss => None,
        };
        let (table, mut options) = (&self.inner, *options);
        if begun.is_none() {
            match table.pull_direct(keys, out, statuses, &options, &self.drive.busy) {
                DirectPull::Done => {
                    self.drive.called_directly();
                    return check_missing(keys, statuses, options.missing);
                }
                DirectPull::Failed(took) => {
                    options.deadline = Some(table.deadline_of(&options).saturating_sub(took));
                }
                DirectPull::Skipped => {}
            }
        }
        self.wait(table.pull_on(keys, out, statuses, &options, begun))
    }

    /// See [`crate::Table::pull_f32`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_f32(
        &self,
        keys: &[u64],
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        let Some(widening) = self.inner.widening(keys.len(), out.len(), options)? else {
            return self.pull(keys, out.as_mut_bytes(), options);
        };
        let mut rows = widening.rows();
        let statuses = self.pull(keys, &mut rows, options)?;
        widening.widen(&rows, out);
        Ok(statuses)
    }

    /// See [`crate::Table::pull_partial`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn pull_partial(
        &self,
        keys: &[u64],
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<PartialPull, ClientError> {
        self.wait(self.inner.pull_partial(keys, out, options))
    }

    /// See [`crate::Table::push`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn push<'v>(
        &self,
        mode: PushMode,
        keys: &[u64],
        values: impl Into<Values<'v>>,
        options: &PushOptions,
    ) -> Result<PushReport, ClientError> {
        self.push_with_settings(mode, keys, values, &(*options).into())
    }

    /// See [`crate::Table::push_with_settings`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn push_with_settings<'v>(
        &self,
        mode: PushMode,
        keys: &[u64],
        values: impl Into<Values<'v>>,
        settings: &PushSettings,
    ) -> Result<PushReport, ClientError> {
        self.wait(self.inner.push_with_settings(mode, keys, values, settings))
    }

    /// See [`crate::Table::where_key`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn where_key(&self, key: u64) -> Result<WhereReport, ClientError> {
        self.drive(self.inner.where_key(key))
    }

    /// See [`crate::Table::describe`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn describe(&self) -> Result<TableReport, ClientError> {
        self.drive(self.inner.describe())
    }

    /// See [`crate::Table::rows_per_shard`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn rows_per_shard<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k u64>,
    ) -> Result<Vec<u64>, ClientError> {
        self.inner.rows_per_shard(keys)
    }

    /// See [`crate::Table::load`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn load(
        &self,
        rows: LoadRows<'_>,
        deadline: Option<Duration>,
    ) -> Result<Loader, ClientError> {
        let inner = self.drive(self.inner.load(rows, deadline))?;
        Ok(Loader {
            inner,
            runtime: self.drive.runtime.clone(),
        })
    }

    /// See [`crate::Table::load_dense`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn load_dense(&self, rows: u64, deadline: Option<Duration>) -> Result<Loader, ClientError> {
        let inner = self.drive(self.inner.load_dense(rows, deadline))?;
        Ok(Loader {
            inner,
            runtime: self.drive.runtime.clone(),
        })
    }

    /// See [`crate::Table::seal`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn seal(&self, deadline: Option<Duration>) -> Result<TableGeneration, ClientError> {
        self.drive(self.inner.seal(deadline))
    }

    /// See [`crate::Table::versions`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn versions(&self) -> Result<TableVersions, ClientError> {
        self.drive(self.inner.versions())
    }

    /// See [`crate::Table::publish`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn publish(&self, deadline: Option<Duration>) -> Result<TableGeneration, ClientError> {
        self.drive(self.inner.publish(deadline))
    }

    /// See [`crate::Table::rollback`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn rollback(&self, deadline: Option<Duration>) -> Result<TableGeneration, ClientError> {
        self.drive(self.inner.rollback(deadline))
    }

    /// See [`crate::Table::rollback_to_mutable`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn rollback_to_mutable(&self, deadline: Option<Duration>) -> Result<u64, ClientError> {
        self.drive(self.inner.rollback_to_mutable(deadline))
    }

    /// See [`crate::Table::release_mutable`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn release_mutable(&self) -> Result<(), ClientError> {
        self.drive(self.inner.release_mutable())
    }

    /// See [`crate::Table::release_staged`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn release_staged(&self) -> Result<(), ClientError> {
        self.drive(self.inner.release_staged())
    }

    /// See [`crate::Table::release_previous`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn release_previous(&self) -> Result<(), ClientError> {
        self.drive(self.inner.release_previous())
    }
}

impl Loader {
    /// See [`crate::Loader::generation`].
    #[must_use]
    pub fn generation(&self) -> TableGeneration {
        self.inner.generation()
    }

    /// See [`crate::Loader::put`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn put(&mut self, at: LoadAt<'_>, rows: &[u8]) -> Result<(), ClientError> {
        drive::block_on(&self.runtime, self.inner.put(at, rows))
    }

    /// See [`crate::Loader::put_bytes`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn put_bytes(&mut self, at: LoadAt<'_>, rows: Bytes) -> Result<(), ClientError> {
        drive::block_on(&self.runtime, self.inner.put_bytes(at, rows))
    }

    /// See [`crate::Loader::finish`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn finish(&mut self) -> Result<&[SealedReplica], ClientError> {
        drive::block_on(&self.runtime, self.inner.finish())
    }

    /// See [`crate::Loader::publish`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn publish(self) -> Result<TableGeneration, ClientError> {
        drive::block_on(&self.runtime, self.inner.publish())
    }

    /// See [`crate::Loader::stage`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn stage(self) -> Result<TableGeneration, ClientError> {
        drive::block_on(&self.runtime, self.inner.stage())
    }

    /// See [`crate::Loader::abandon`].
    pub fn abandon(self) {
        drive::block_on(&self.runtime, self.inner.abandon());
    }
}
