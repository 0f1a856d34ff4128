//! The removal of a dead node, and what is lost with it.

use mneme_host::sort::SharedSort;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, TableRef, TableSummary};
use mneme_proto::map::{TableMap, TableState};

use crate::client::Client;
use crate::error::ClientError;

/// What the removal of a node has cost. Tables are named as `TENANT/TABLE`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeRemoval {
    /// All tables that are lost afterwards.
    pub lost: Vec<String>,
    /// The tables with a shard that has no live copy, and of which the node kept an outdated copy.
    pub earlier_copies_lost: Vec<String>,
    /// The tables whose previous version is lost.
    pub rollbacks_lost: Vec<String>,
    /// The other nodes that keep earlier copies of the lost tables. A recovery uses these copies
    /// only while their nodes run.
    pub earlier_copies_on: Vec<String>,
}

#[mneme_macros::blocking]
impl Client {
    /// Removes a dead node permanently. Rows that only this node held are lost. The call needs the
    /// role `admin`.
    ///
    /// # Errors
    /// [`ClientError::Refused`] for a node that is unknown or not dead; [`ClientError::Catalogue`].
    pub async fn remove_node(&self, node: &str) -> Result<NodeRemoval, ClientError> {
        let mut removal = NodeRemoval::default();
        let mut with_previous = Vec::new();
        for table in self.list_tables().await? {
            if table.generation.0 != 0 {
                with_previous.extend(self.has_previous(&table).await?.then_some(table.table));
            } else if self.keepers(&table).await?.iter().any(|name| name == node) {
                removal.earlier_copies_lost.push(table.spec.full_name());
            }
        }
        let name = node.into();
        let request = CatalogueRequest::RemoveNode { name };
        self.ask_catalogue(request).await?;
        for table in self.list_tables().await? {
            if with_previous.contains(&table.table) && !self.has_previous(&table).await? {
                removal.rollbacks_lost.push(table.spec.full_name());
            }
            if table.state == TableState::Lost {
                removal.lost.push(table.spec.full_name());
                let keepers = self.keepers(&table).await?;
                removal.earlier_copies_on.extend(keepers);
            }
        }
        removal.earlier_copies_on.shared_sort();
        removal.earlier_copies_on.dedup();
        Ok(removal)
    }

    async fn has_previous(&self, table: &TableSummary) -> Result<bool, ClientError> {
        let table = TableRef::Id(table.table);
        let answer = self
            .ask_if_known(CatalogueRequest::GetMap { table })
            .await?;
        let Some(CatalogueResponse::Map(map)) = answer else {
            return Ok(false);
        };
        Ok(TableMap::from_bytes(&map).is_ok_and(|map| map.previous.0 != 0))
    }

    /// The nodes that keep copies which were removed from the table's replica sets. A dead node is
    /// named only if a shard has no live copy.
    async fn keepers(&self, table: &TableSummary) -> Result<Vec<String>, ClientError> {
        let table = TableRef::Id(table.table);
        let request = CatalogueRequest::ListRemovedCopies { table };
        let Some(CatalogueResponse::RemovedCopies(copies)) = self.ask_if_known(request).await?
        else {
            return Ok(Vec::new());
        };
        Ok(copies.into_iter().map(|copy| copy.node.name).collect())
    }

    /// Asks the catalogue, and turns any refusal into `None`. Refusals are expected if the table
    /// was dropped meanwhile.
    async fn ask_if_known(
        &self,
        request: CatalogueRequest,
    ) -> Result<Option<CatalogueResponse>, ClientError> {
        match self.ask_catalogue(request).await {
            Err(ClientError::Refused(_)) => Ok(None),
            answer => answer.map(Some),
        }
    }
}
