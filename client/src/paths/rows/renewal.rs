//! The lease under which a node's memory is read, renewed by the calls that read.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_host::clock;
use mneme_proto::control::NodeResponse;
use tokio::time::timeout_at;

use super::MappedTable;
use super::mapped::MappedShards;
use super::session::ReadSession;
use crate::clock::{halfway, now_ns};
use crate::limits::{POOL_RENEWAL_WITHIN, RENEWAL_WITHIN};
use crate::paths::frames::links::NodeLink;
use crate::paths::lease::Rows;

impl MappedTable {
    /// Renews the leases that cover `read`, for each node where a renewal is due.
    pub(crate) async fn renew_leases(self: &Arc<Self>, read: Arc<MappedShards>, deadline: Instant) {
        let rows = read.rows;
        let nodes = read.nodes.clone();
        drop(read); // holding it would keep drained regions in use
        for (node, session) in nodes {
            let ReadSession::Pool(pool) = &session else {
                self.renew(
                    &session,
                    &node,
                    rows,
                    deadline.min(clock::now() + RENEWAL_WITHIN),
                )
                .await;
                continue;
            };
            // A network round trip is too slow for a prefetch, so renew in the background. A pull
            // waits only if the lease has expired, and its deadline does not cancel the renewal.
            let renew = || {
                let table = self.clone();
                let session = session.clone();
                let node = node.clone();
                let deadline = clock::now() + POOL_RENEWAL_WITHIN;
                async move { table.renew(&session, &node, rows, deadline).await }
            };
            let lease = &pool.holder.lease;
            if !lease.is_due(rows, now_ns()) || !pool.is_open() {
                continue;
            }
            if lease.is_valid(rows, now_ns()) {
                drop(pool.renewing.begin(node.background(), renew));
            } else {
                pool.renewing
                    .join(node.background(), halfway(deadline), renew)
                    .await;
            }
        }
    }

    /// Renews the lease if that is due. Regions that the node is draining are removed from all
    /// tables before the new lease takes effect. If no reader still uses them, a second request
    /// tells the node so; otherwise a later renewal does.
    async fn renew(
        &self,
        session: &ReadSession,
        to: &Arc<NodeLink>,
        rows: Rows,
        deadline: Instant,
    ) {
        let holder = session.holder();
        // While the lease is valid, one call renews it and the others do not wait.
        let held = match holder.lease.is_valid(rows, now_ns()) {
            true => holder.applied.try_lock().ok(),
            false => timeout_at(deadline.into(), holder.applied.lock())
                .await
                .ok(),
        };
        let Some(mut applied) = held else {
            return;
        };
        if !holder.lease.is_due(rows, now_ns()) {
            return;
        }
        // The second round tells the node that the regions drained in the first are free.
        for _ in 0..2 {
            let sent_ns = now_ns();
            let answer = session.renew(to, *applied, deadline).await;
            let Ok(NodeResponse::Lease {
                sealed_ms,
                mutable_ms,
                drained,
                detach,
            }) = answer
            else {
                tracing::debug!(node = %to.route.name, ?answer, "the lease was not renewed");
                holder.lease.tried(sent_ns);
                to.local.breaker.failed(now_ns());
                return;
            };
            // Store this before scanning the tables, so that a concurrent attach sees it
            // afterwards.
            holder.drained.fetch_max(drained, Ordering::SeqCst);
            let free = self.all.detach(session, &detach);
            let time = |ms: u32| Duration::from_millis(ms.into());
            to.local.breaker.worked();
            holder
                .lease
                .renewed(sent_ns, time(sealed_ms), time(mutable_ms));
            if free {
                *applied = drained;
            }
            if detach.is_empty() || !free {
                return;
            }
        }
    }
}
