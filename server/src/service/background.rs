//! The work that a serving thread delegates to the background runtime: everything that may wait for
//! the catalogue or a disk, or that handles many rows.

use std::sync::Arc;

use bytes::Bytes;
use mneme_net::Certificate;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use crate::tables::Table;

/// The part of a node that works in the background.
pub(crate) trait Background: Send + Sync + 'static {
    /// Returns the table after a query of the catalogue that starts after this call.
    fn refresh(&self, table: TableId) -> impl Future<Output = Result<Arc<Table>, Refusal>> + Send;

    /// Durably records that these shards accept pushes. Called before their first push.
    fn record_first_push(
        &self,
        table: &Table,
        shards: Vec<ShardIndex>,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Stores the rows of a load frame.
    fn load_rows(&self, body: Bytes) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Handles a control request of `peer`, except those about sessions.
    fn control(
        &self,
        peer: &Certificate,
        request: NodeRequest,
    ) -> impl Future<Output = Result<NodeResponse, Refusal>> + Send;

    /// The name for `peer` in the grant that a permission error suggests.
    fn grantee_of(&self, peer: &Certificate) -> String;

    /// The cluster version as of the last heartbeat.
    fn cluster_version(&self) -> u32;

    /// Answers the node `joiner`, which asks for the files of a sealed shard.
    fn read_file(
        &self,
        joiner: &str,
        table: TableId,
        request: Bytes,
    ) -> impl Future<Output = Result<Vec<Bytes>, Refusal>> + Send;

    /// Waits until the node stops by itself.
    fn stopped(&self) -> impl Future<Output = ()> + Send;
}
