//! Missing shards and their recovery, for blocking callers.

use std::time::Duration;

use super::Table;
use crate::error::ClientError;
use crate::table::missing::MissingShard;
use crate::table::recover::RecoveryReport;

impl Table {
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
