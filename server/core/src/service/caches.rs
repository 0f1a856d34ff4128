//! Handles the requests about caches of values: `Fill` frames and [`CacheRequest`]s.

use mneme_proto::cache::{self, CacheRequest, CacheResponse, FillView};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;

use super::{Answered, RequestContext, Service, control_answer, malformed};
use crate::tables::Table;

/// Refuses a request that would write or copy the pieces of a cache as if they were rows.
pub(super) fn check_not_cache(table: &Table, request: &NodeRequest) -> Result<(), Refusal> {
    let what = match request {
        _ if table.rules.cache.is_none() => return Ok(()),
        NodeRequest::OpenSessions { .. } => "a push",
        NodeRequest::BeginLoad { .. } | NodeRequest::SealShards { .. } => "a sealed version",
        NodeRequest::Scan { .. } => "a scan or an export",
        NodeRequest::Snapshot { .. } => "a snapshot",
        _ => return Ok(()),
    };
    Err(cache::not_for_caches(what, &table.spec.full_name()))
}

impl Service {
    pub(super) async fn fill(&self, context: &RequestContext<'_>, body: &[u8]) -> Answered {
        let view = FillView::parse(body).map_err(malformed)?;
        let id = TableId(view.header.table.get());
        let known = self.engine.tables.get(id).filter(|table| {
            let mut parts = view.parts.iter();
            parts.all(|part| table.knows_epoch(part.shard.get(), part.epoch.get()))
        });
        let table = self
            .permitted(context.caller, id, known, Level::Write)
            .await?;
        // Each piece of a value counts as one row for rate limits, as it does in a get.
        let pieces = body.len() / table.spec.row_bytes().max(1) as usize;
        let asked = [pieces.max(view.parts.len()), body.len()];
        let own = self.tenant_of(context.caller.certificate);
        self.admit(context, &own, asked, body.len()).await?;
        let filled = self.engine.fill(&table, &view)?;
        self.count_fill(context.caller, &table, &view);
        Ok(control_answer(&NodeResponse::Cache(filled)))
    }

    /// Answers a cache request. Values returned inline count towards the tenant's rate limits.
    pub(super) async fn answer_cache(
        &self,
        context: &RequestContext<'_>,
        table: &Table,
        request: &CacheRequest,
    ) -> Result<CacheResponse, Refusal> {
        let (CacheRequest::Fetch(items) | CacheRequest::Locate(items)) = request else {
            return self.engine.answer_cache(table, request);
        };
        let own = self.tenant_of(context.caller.certificate);
        if matches!(request, CacheRequest::Fetch(_)) {
            self.admit(context, &own, [0, 0], 0).await?;
        }
        let has_disk = table.rules.cache.is_some_and(|cache| cache.has_disk());
        if has_disk && items.iter().any(|(_, _, room)| *room > 0) {
            Box::pin(self.engine.load_values(table, items, &own.tenant)).await?;
        }
        let answer = self.engine.answer_cache(table, request)?;
        if let CacheResponse::Fetched(found) = &answer
            && let Some(sent) = self.count_fetch(context.caller, table, &request.shards(), found)
        {
            own.tenant.charge(sent);
        }
        Ok(answer)
    }
}
