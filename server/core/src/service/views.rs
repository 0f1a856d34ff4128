//! Opens, lists and ends views, which are sealed versions that clients keep mapped.

use std::sync::Arc;

use mneme_host::blocking::block_in_place;
use mneme_proto::control::NodeResponse;
use mneme_proto::grant::{AUDIT_TARGET, Level};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use tokio::time::timeout;

use super::{Answered, Caller, Service, answer_with_files};
use crate::limits::CLIENT_LEASE;
use crate::sharing::{ViewId, Viewer};
use crate::tables::{Table, access};

impl Service {
    pub(super) async fn open_view(
        &self,
        viewer: Viewer,
        table: &Arc<Table>,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
    ) -> Answered {
        let sharing = Arc::clone(&self.sharing);
        let table = Arc::clone(table);
        let opening = async move { sharing.open_view(viewer, &table, generation, &shards) };
        self.in_background(opening).await.map(answer_with_files)
    }

    /// Ends the caller's view that has this lease, if there is one.
    pub(super) async fn close_view(
        &self,
        caller: Caller<'_>,
        lease: u64,
    ) -> Result<NodeResponse, Refusal> {
        let id = ViewId::of_lease(caller.certificate, lease);
        let view = self.sharing.close_view(&id);
        let free = async move {
            block_in_place(|| drop(view));
            Ok(NodeResponse::Done)
        };
        self.in_background(free).await
    }

    /// Lists the views of the tables that the caller administers (I-13), limited to `only` if set.
    /// With `revoke`, first ends the views that still pin the memory of dropped shards.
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
        let ended = if revoke {
            self.sharing.revoke_views(is_wanted)
        } else {
            Vec::new()
        };
        if !ended.is_empty() {
            let by = peer.qualified();
            for view in &ended {
                let mut holder = view.holder();
                holder.split_names();
                let of = holder.listed_principal();
                let table = holder.full_name();
                tracing::warn!(target: AUDIT_TARGET, "{by} ended a view of {of} on table {table}");
            }
            let sharing = Arc::clone(&self.sharing);
            let free = async move {
                // Wait for leased readers too, so that the memory is cleared before the answer.
                let _ = timeout(2 * CLIENT_LEASE, sharing.until_drained()).await;
                block_in_place(|| drop(ended));
                Ok(())
            };
            self.in_background(free).await?;
        }
        let holders = self.sharing.view_holders(is_wanted);
        Ok(NodeResponse::Holders(holders))
    }
}
