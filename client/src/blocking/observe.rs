//! Blocking questions for monitoring.

use std::time::Duration;

use mneme_proto::control::{MemberStatus, NodeStatus};
use mneme_proto::traffic::TableTraffic;

use super::Client;
use crate::error::ClientError;

impl Client {
    /// See [`crate::Client::members`].
    ///
    /// # Errors
    /// The same as the async method.
    pub fn members(&self) -> Result<Vec<MemberStatus>, ClientError> {
        self.drive(self.inner.members())
    }

    /// See [`crate::Client::traffic`].
    ///
    /// # Errors
    /// [`ClientError::Interrupted`].
    pub fn traffic(
        &self,
        nodes: &[NodeStatus],
        within: Duration,
    ) -> Result<Vec<Option<Vec<TableTraffic>>>, ClientError> {
        self.drive(async { Ok(self.inner.traffic(nodes, within).await) })
    }
}
