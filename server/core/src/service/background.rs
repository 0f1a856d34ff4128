//! The work that a serving thread delegates to the background runtime: everything that may wait for
//! the catalogue or a disk, or that handles many rows.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_net::Certificate;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use crate::tables::Table;

/// The part of a node that works in the background. Serving threads know it only as `dyn`, so their
/// code is compiled in this crate, with its optimization.
pub trait Background: Send + Sync + 'static {
    /// Returns the table after a query of the catalogue that starts after this call.
    fn refresh(&self, table: TableId) -> BoxFuture<'_, Result<Arc<Table>, Refusal>>;

    /// Durably records that these shards accept pushes. Called before their first push.
    fn record_first_push<'a>(
        &'a self,
        table: &'a Table,
        shards: Vec<ShardIndex>,
    ) -> BoxFuture<'a, Result<(), Refusal>>;

    /// Stores the rows of a load frame.
    fn load_rows(&self, body: Bytes) -> BoxFuture<'_, Result<(), Refusal>>;

    /// Handles a control request of `peer`, except those about sessions.
    fn control<'a>(
        &'a self,
        peer: &'a Certificate,
        request: NodeRequest,
    ) -> BoxFuture<'a, Result<NodeResponse, Refusal>>;

    /// The cluster version as of the last heartbeat.
    fn cluster_version(&self) -> u32;

    /// Answers the node `joiner`, which asks for the files of a sealed shard.
    fn read_file<'a>(
        &'a self,
        joiner: &'a str,
        table: TableId,
        request: Bytes,
    ) -> BoxFuture<'a, Result<Vec<Bytes>, Refusal>>;

    /// Waits until the node stops by itself.
    fn stopped(&self) -> BoxFuture<'_, ()>;
}
