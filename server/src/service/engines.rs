//! The requests of inference engines: those about caches and about views.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::cache::{self, CacheRequest, CacheResponse, FillView};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::grant::{AUDIT_TARGET, Level};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::time::timeout;

use super::{Answer, Answered, Asker, Background, Caller, Service, control_answer, malformed};
use crate::limits::CLIENT_LEASE;
use crate::sharing::{ViewId, Viewer};
use crate::tables::{Table, access};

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

impl<B: Background> Service<B> {
    pub(super) async fn fill(&self, asker: &Asker<'_>, body: &[u8]) -> Answered {
        let view = FillView::parse(body).map_err(malformed)?;
        let id = TableId(view.header.table.get());
        let known = self.engine.tables.get(id).filter(|table| {
            let mut parts = view.parts.iter();
            parts.all(|part| table.knows_epoch(part.shard.get(), part.epoch.get()))
        });
        let table = self
            .permitted(asker.caller, id, known, Level::Write)
            .await?;
        // A piece is a row, as it is when a get pulls it.
        let pieces = body.len() / table.spec.row_bytes().max(1) as usize;
        let asked = [pieces.max(view.parts.len()), body.len()];
        self.admit(
            asker,
            &self.tenant_of(asker.caller.certificate),
            asked,
            body.len(),
        )
        .await?;
        let filled = self.engine.fill(&table, &view)?;
        self.count_fill(asker.caller.arrival, &table, &view);
        Ok(control_answer(&NodeResponse::Cache(filled)))
    }

    /// Values that come with the answer count towards the tenant's rates, as pulled ones do.
    async fn about_cache(
        &self,
        asker: &Asker<'_>,
        table: &Table,
        request: &CacheRequest,
    ) -> Result<CacheResponse, Refusal> {
        if !matches!(request, CacheRequest::Fetch(_)) {
            return self.engine.about_cache(table, request);
        }
        let own = self.tenant_of(asker.caller.certificate);
        self.admit(asker, &own, [0, 0], 0).await?;
        let answer = self.engine.about_cache(table, request)?;
        if let CacheResponse::Fetched(found) = &answer
            && let Some(sent) =
                self.count_fetch(asker.caller.arrival, table, &request.shards(), found)
        {
            own.tenant.charge(sent);
        }
        Ok(answer)
    }

    /// Answers a permitted request about a cache or a view, and has the background answer others.
    pub(super) async fn other_control(
        &self,
        asker: &Asker<'_>,
        table: Arc<Table>,
        request: NodeRequest,
    ) -> Answered {
        let open_view = |viewer: Viewer, generation: TableGeneration, shards: Vec<ShardIndex>| {
            let (sharing, table) = (Arc::clone(&self.sharing), Arc::clone(&table));
            async move { sharing.open_view(viewer, &table, generation, &shards) }
        };
        let (answer, files) = match request {
            NodeRequest::Cache { request, .. } => {
                let answer = self.about_cache(asker, &table, &request).await?;
                (NodeResponse::Cache(answer), Vec::new())
            }
            NodeRequest::View {
                generation,
                shards,
                process,
                ..
            } => {
                let viewer = Viewer::connected(asker.caller.local()?, process);
                self.in_background(open_view(viewer, generation, shards))
                    .await?
            }
            NodeRequest::LeaseView {
                process,
                lease,
                generation,
                shards,
                ..
            } => {
                let Caller {
                    certificate, local, ..
                } = asker.caller;
                let viewer = Viewer::leasing(certificate, lease, process, local.is_some());
                self.in_background(open_view(viewer, generation, shards))
                    .await?
            }
            other => (self.control_with_rows(asker, other).await?, Vec::new()),
        };
        Ok(Answer {
            files,
            ..control_answer(&answer)
        })
    }

    /// Ends the caller's view that has this lease, if there is one.
    pub(super) async fn close_view(
        &self,
        caller: Caller<'_>,
        lease: u64,
    ) -> Result<NodeResponse, Refusal> {
        let view = self
            .sharing
            .close_view(&ViewId::of_lease(caller.certificate, lease));
        let free = async move {
            block_in_place(|| drop(view));
            Ok(NodeResponse::Done)
        };
        self.in_background(free).await
    }

    /// Lists the views of `only` or of all tables, as far as the caller administers them (I-13).
    /// With `revoke` it first ends those that keep memory which the node has given up.
    pub(super) async fn view_holders(
        &self,
        caller: Caller<'_>,
        only: Option<TableId>,
        revoke: bool,
    ) -> Result<NodeResponse, Refusal> {
        let peer = caller.certificate;
        let is_wanted = |viewed: &Table| {
            let current = self.engine.tables.get(viewed.id);
            only.is_none_or(|only| only == viewed.id)
                && access::may(peer, current.as_deref().unwrap_or(viewed), Level::Admin)
        };
        let ended = match revoke {
            true => self.sharing.revoke_views(is_wanted),
            false => Vec::new(),
        };
        if !ended.is_empty() {
            let by = peer.qualified();
            for view in &ended {
                let mut holder = view.holder(true);
                holder.split_names();
                let (of, table) = (holder.listed_principal(), holder.full_name());
                tracing::warn!(target: AUDIT_TARGET, "{by} ended a view of {of} on table {table}");
            }
            let sharing = Arc::clone(&self.sharing);
            let free = async move {
                // Readers under a lease keep the memory too. It is cleared before the answer.
                let _ = timeout(2 * CLIENT_LEASE, sharing.until_drained()).await;
                block_in_place(|| drop(ended));
                Ok(())
            };
            self.in_background(free).await?;
        }
        let holders = self.sharing.view_holders(is_wanted, caller.is_current);
        Ok(NodeResponse::Holders(holders))
    }
}
