//! Scans for blocking callers.

use std::time::Duration;

use mneme_proto::refusal::Refusal;

use super::Table;
use crate::error::ClientError;
use crate::table::missing::MissingShard;
use crate::table::scan::ScanRows;

/// [`crate::Scan`] for blocking callers. As an [`Iterator`] it brings the largest pieces that nodes
/// send, and ends after its first error.
#[derive(Debug)]
pub struct Scan {
    inner: crate::Scan,
    table: Table,
    failed: bool,
}

impl Table {
    /// See [`crate::Table::check_restored`].
    ///
    /// # Errors
    /// The same as that method.
    pub fn check_restored(&self) -> Result<(), Refusal> {
        self.inner.check_restored()
    }

    /// See [`crate::Table::scan`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn scan(&self, deadline: Option<Duration>) -> Result<Scan, ClientError> {
        Ok(Scan {
            inner: self.drive(self.inner.scan(deadline))?,
            table: self.clone(),
            failed: false,
        })
    }

    /// See [`crate::Table::scan_partial`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn scan_partial(&self, deadline: Option<Duration>) -> Result<Scan, ClientError> {
        Ok(Scan {
            inner: self.drive(self.inner.scan_partial(deadline))?,
            table: self.clone(),
            failed: false,
        })
    }

    /// See [`crate::Table::scan_shard`].
    #[must_use]
    pub fn scan_shard(&self, shard: u32, deadline: Option<Duration>) -> Scan {
        Scan {
            inner: self.inner.scan_shard(shard, deadline),
            table: self.clone(),
            failed: false,
        }
    }
}

impl Scan {
    /// See [`crate::Scan::with_state`].
    #[must_use]
    pub fn with_state(self, with_state: bool) -> Self {
        Self {
            inner: self.inner.with_state(with_state),
            ..self
        }
    }

    /// See [`crate::Scan::min_count`].
    #[must_use]
    pub fn min_count(self, min_count: u32) -> Self {
        Self {
            inner: self.inner.min_count(min_count),
            ..self
        }
    }

    /// See [`crate::Scan::missing`].
    #[must_use]
    pub fn missing(&self) -> &[MissingShard] {
        self.inner.missing()
    }

    /// See [`crate::Scan::restart_shard`].
    pub const fn restart_shard(&mut self) {
        self.inner.restart_shard();
        self.failed = false;
    }

    /// See [`crate::Scan::next`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn next(&mut self, rows_max: u32) -> Result<Option<ScanRows>, ClientError> {
        self.table.drive(self.inner.next(rows_max))
    }
}

impl Iterator for Scan {
    type Item = Result<ScanRows, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.failed {
            return None;
        }
        let next = self.next(u32::MAX);
        self.failed = next.is_err();
        next.transpose()
    }
}
