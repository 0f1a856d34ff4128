//! Blocking calls about pushes that have failed.

use std::time::Duration;

use super::{Client, Table};
use crate::error::{ClientError, PushFailure};
use crate::options::PushReport;
use crate::push::{PushOrder, resume};

impl Table {
    /// See [`crate::Table::resume`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn resume(
        &self,
        failure: &PushFailure,
        deadline: Option<Duration>,
    ) -> Result<PushReport, ClientError> {
        self.drive(self.inner.resume(failure, deadline))
    }
}

impl Client {
    /// [`Table::resume`] for bindings that have no handle of the table.
    #[doc(hidden)]
    pub fn resume(
        &self,
        failure: &PushFailure,
        deadline: Option<Duration>,
    ) -> Result<PushReport, ClientError> {
        let deadline = self.inner.cluster().deadline(deadline);
        self.drive(resume(failure, None, deadline))
    }

    /// For [`crate::Client::share_push_order`].
    #[doc(hidden)]
    #[must_use]
    pub fn push_order(&self) -> PushOrder {
        self.inner.push_order()
    }
}
