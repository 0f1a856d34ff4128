//! Blocking calls that change a table's options or grants, and report on its nodes.

use mneme_proto::grant::Level;

use super::Client;
use crate::error::ClientError;
use crate::options::ChangeReport;

impl Client {
    /// See [`crate::Client::set_table_with_report`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn set_table_with_report(
        &self,
        name: &str,
        options: &[(String, String)],
    ) -> Result<ChangeReport, ClientError> {
        self.drive(self.inner.set_table_with_report(name, options))
    }

    /// See [`crate::Client::grant_with_report`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn grant_with_report(
        &self,
        name: &str,
        principal: &str,
        level: Option<Level>,
    ) -> Result<ChangeReport, ClientError> {
        self.drive(self.inner.grant_with_report(name, principal, level))
    }
}
