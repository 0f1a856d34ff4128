//! Missing shards, their recovery and the comparison of copies, for blocking callers.

use std::time::Duration;

use mneme_proto::control::TableCopies;
use mneme_proto::health::ClusterHealth;

use super::{Client, Table};
use crate::error::ClientError;
use crate::table::missing::MissingShard;
use crate::table::recover::RecoveryReport;
use crate::table::scrub::ScrubReport;
use crate::table::verify::VerifyReport;

impl Client {
    /// See [`crate::Client::list_copies`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn list_copies(&self) -> Result<Vec<TableCopies>, ClientError> {
        self.drive(self.inner.list_copies())
    }

    /// See [`crate::Client::health`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn health(&self) -> Result<ClusterHealth, ClientError> {
        self.drive(self.inner.health())
    }
}

impl Table {
    /// See [`crate::Table::verify`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn verify(&self, deadline: Option<Duration>) -> Result<VerifyReport, ClientError> {
        self.drive(self.inner.verify(deadline))
    }

    /// See [`crate::Table::scrub`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn scrub(&self, deadline: Option<Duration>) -> Result<ScrubReport, ClientError> {
        self.drive(self.inner.scrub(deadline))
    }

    /// See [`crate::Table::missing_shards`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn missing_shards(&self) -> Result<Vec<MissingShard>, ClientError> {
        self.drive(self.inner.missing_shards())
    }

    /// See [`crate::Table::plan_recovery`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn plan_recovery(&self, deadline: Option<Duration>) -> Result<RecoveryReport, ClientError> {
        self.drive(self.inner.plan_recovery(deadline))
    }

    /// See [`crate::Table::recover_accepting_loss`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn recover_accepting_loss(
        &self,
        deadline: Option<Duration>,
    ) -> Result<RecoveryReport, ClientError> {
        self.drive(self.inner.recover_accepting_loss(deadline))
    }
}
