//! What a serving thread leaves to the background: everything that may wait for the catalogue,
//! for a disk or for many rows.

use std::sync::Arc;

use bytes::Bytes;
use mneme_net::Principal;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableId};
use mneme_proto::refusal::Refusal;

use crate::tables::Table;

/// The part of a node that works in the background.
pub(crate) trait Background: Send + Sync + 'static {
    /// The table after a look at the catalogue that begins now.
    fn refresh(&self, table: TableId) -> impl Future<Output = Result<Arc<Table>, Refusal>> + Send;

    /// Records durably that pushes are let in to these shards, before the first one is.
    fn record_first_push(
        &self,
        table: &Table,
        shards: Vec<ShardIndex>,
    ) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Takes the rows of a load frame.
    fn load_rows(&self, body: Bytes) -> impl Future<Output = Result<(), Refusal>> + Send;

    /// Works on a control request of `peer`, other than those about sessions.
    fn control(
        &self,
        peer: &Principal,
        request: NodeRequest,
    ) -> impl Future<Output = Result<NodeResponse, Refusal>> + Send;

    /// Waits until the node stops by itself.
    fn stopped(&self) -> impl Future<Output = ()> + Send;
}
