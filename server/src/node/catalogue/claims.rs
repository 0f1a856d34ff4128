//! Sends claims, the node's requests for more of a tenant's byte quota, to the catalogue.

use std::sync::Arc;

use mneme_host::clock;
use mneme_net::background::boxed;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::refusal::Refusal;
use mneme_proto::tenant::{Claim, TenantRequest};
use tokio::task::JoinSet;

use super::{CatalogueConnection, unexpected};
use crate::limits::CLAIM_DEADLINE;

impl CatalogueConnection {
    /// Sends the queued claims concurrently, until the node stops.
    pub(crate) async fn deliver_claims(self: Arc<Self>) {
        let mut sending = JoinSet::new();
        while let Some((claim, outcome)) = self.engine.tenants.claims.next().await {
            while sending.try_join_next().is_some() {}
            let connection = Arc::clone(&self);
            // The request that waits for the outcome may have ended with its link.
            sending.spawn(boxed(async move {
                drop(outcome.send(connection.claim(claim).await))
            }));
        }
    }

    async fn claim(&self, claim: Claim) -> Result<u64, Refusal> {
        let request = CatalogueRequest::Tenant(TenantRequest::Claim {
            node: self.registration.node,
            incarnation: self.registration.incarnation(),
            claim,
        });
        let deadline = clock::now() + CLAIM_DEADLINE;
        match self.ask_until(deadline, request).await? {
            CatalogueResponse::Claimed { spare_rows } => Ok(spare_rows),
            other => Err(unexpected(&other)),
        }
    }
}
