//! Loads build sealed versions on a node, from a client's rows, from the published version or from
//! the table's own mutable shards. A load is discarded if its client abandons it or its node
//! restarts.

mod load;
mod merge;
mod other_versions;
mod seal;
mod stage;

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use mneme_proto::ids::ShardIndex;
use mneme_proto::refusal::Refusal;

use super::catalogue::CatalogueConnection;
use super::local_copies::LocalCopies;
use super::open_loads::{OpenLoads, conflict};
use super::relocation::Relocator;
use super::storage::Storage;
use crate::bulk::restore::RestoredRows;
use crate::bulk::seal::seal_refused;
use crate::engine::Engine;
use crate::tables::Table;

/// Builds sealed versions and stages them until the catalogue publishes them.
#[derive(Clone)]
pub(crate) struct Loads {
    local_copies: Arc<LocalCopies>,
    catalogue: Arc<CatalogueConnection>,
    engine: Arc<Engine>,
    storage: Arc<Storage>,
    relocator: Arc<Relocator>,
    /// Shared with [`LocalCopies`], which ends the loads that a newer map does not list.
    open: Arc<OpenLoads>,
}

impl Loads {
    pub(super) fn new(local_copies: &Arc<LocalCopies>, relocator: &Arc<Relocator>) -> Self {
        Self {
            local_copies: Arc::clone(local_copies),
            catalogue: Arc::clone(&local_copies.catalogue),
            engine: Arc::clone(&local_copies.engine),
            storage: Arc::clone(&local_copies.storage),
            relocator: Arc::clone(relocator),
            open: Arc::clone(&local_copies.open_loads),
        }
    }
}

impl RestoredRows for Loads {
    fn record_first_push<'a>(
        &'a self,
        table: &'a Table,
        shards: Vec<ShardIndex>,
    ) -> BoxFuture<'a, Result<(), Refusal>> {
        Box::pin(self.local_copies.record_first_push(table, shards))
    }

    fn load(&self, body: Bytes) -> BoxFuture<'_, Result<(), Refusal>> {
        Box::pin(self.load_rows(body))
    }
}

/// The reason for refusing a load whose version number is already staged.
const FINISHED: &str = "this version is already staged: begin a new load";
