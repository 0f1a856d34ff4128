//! Caches and views for blocking callers.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_proto::cache::CacheGeometry;
use mneme_proto::control::TableSummary;
use mneme_proto::holders::ViewHolder;
use mneme_proto::ids::TableId;

use super::{Client, Table};
use crate::caches::{CacheOptions, CacheReport, ValueLocation};
use crate::error::ClientError;
use crate::views::View;

/// [`crate::Cache`] for blocking callers.
#[derive(Debug, Clone)]
pub struct Cache {
    inner: crate::Cache,
    table: Table,
}

impl Client {
    /// See [`crate::Client::create_cache`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn create_cache(&self, name: &str, options: &CacheOptions) -> Result<Cache, ClientError> {
        Ok(self.cache_handle(self.drive(self.inner.create_cache(name, options))?))
    }

    /// See [`crate::Client::cache`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn cache(&self, name: &str, layout: Option<&str>) -> Result<Cache, ClientError> {
        Ok(self.cache_handle(self.drive(self.inner.cache(name, layout))?))
    }

    /// See [`crate::Client::list_caches`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn list_caches(&self) -> Result<Vec<Cache>, ClientError> {
        let all = self.drive(self.inner.list_caches())?.into_iter();
        Ok(all.map(|cache| self.cache_handle(cache)).collect())
    }

    /// The caches among `tables`, with what their nodes say of them within `time`.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`].
    pub fn cache_reports(
        &self,
        tables: &[TableSummary],
        time: Duration,
    ) -> Result<Vec<(Cache, CacheReport)>, ClientError> {
        let all = self.drive(self.inner.cache_reports(tables, time))?;
        let blocking = |(cache, report)| (self.cache_handle(cache), report);
        Ok(all.into_iter().map(blocking).collect())
    }

    /// See [`crate::Client::view_holders`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn view_holders(
        &self,
        table: Option<TableId>,
        node: Option<&str>,
        revoke: bool,
    ) -> Result<Vec<ViewHolder>, ClientError> {
        self.drive(self.inner.view_holders(table, node, revoke))
    }

    fn cache_handle(&self, inner: crate::Cache) -> Cache {
        let table = self.handle(inner.table().clone());
        Cache { inner, table }
    }
}

impl Table {
    /// See [`crate::Table::view`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn view(&self) -> Result<View, ClientError> {
        self.drive(self.inner.view())
    }

    /// See [`crate::Table::partial_view`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn partial_view(&self) -> Result<View, ClientError> {
        self.drive(self.inner.partial_view())
    }
}

impl Cache {
    /// See [`crate::Cache::table`].
    #[must_use]
    pub const fn table(&self) -> &Table {
        &self.table
    }

    /// See [`crate::Cache::layout`].
    #[must_use]
    pub fn layout(&self) -> &str {
        self.inner.layout()
    }

    /// See [`crate::Cache::geometry`].
    #[must_use]
    pub const fn geometry(&self) -> CacheGeometry {
        self.inner.geometry()
    }

    /// See [`crate::Cache::failures`].
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.inner.failures()
    }

    /// The last message of each kind of failure: see [`crate::Cache::last_failures`].
    #[must_use]
    pub fn last_failures(&self) -> BTreeMap<&'static str, String> {
        self.inner.last_failures()
    }

    /// See [`crate::Cache::put`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn put(
        &self,
        names: &[impl AsRef<[u8]>],
        values: &[&[&[u8]]],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        self.table.wait(self.inner.put(names, values, deadline))
    }

    /// See [`crate::Cache::get`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn get(
        &self,
        names: &[impl AsRef<[u8]>],
        into: &mut [&mut [&mut [u8]]],
        deadline: Option<Duration>,
    ) -> Result<Vec<Option<u64>>, ClientError> {
        self.table.wait(self.inner.get(names, into, deadline))
    }

    /// See [`crate::Cache::exists`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn exists(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        self.table.wait(self.inner.exists(names, deadline))
    }

    /// Counts a use of each value, but no hit or miss: see [`crate::Cache::touch`].
    ///
    /// # Errors
    /// As [`crate::Cache::exists`].
    pub fn touch(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        self.table.wait(self.inner.touch(names, deadline))
    }

    /// See [`crate::Cache::locate`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn locate(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<Option<ValueLocation>>, ClientError> {
        self.table.wait(self.inner.locate(names, deadline))
    }

    /// See [`crate::Cache::delete`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn delete(
        &self,
        names: &[impl AsRef<[u8]>],
        deadline: Option<Duration>,
    ) -> Result<Vec<bool>, ClientError> {
        self.table.wait(self.inner.delete(names, deadline))
    }

    /// See [`crate::Cache::describe`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn describe(&self) -> Result<CacheReport, ClientError> {
        self.table.drive(self.inner.describe())
    }
}
