//! The lease under which a node's memory is read, renewed by the calls that read.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use mneme_proto::control::NodeResponse;
use mneme_proto::map::PathKind;
use tokio::time::timeout_at;

use super::MappedTable;
use super::mapped::MappedShards;
use super::session::ReadSession;
use crate::clock::{halfway, now_ns};
use crate::limits::{POOL_RENEWAL_WITHIN, RENEWAL_WITHIN};
use crate::paths::frames::links::NodeLink;
use crate::paths::lease::Rows;

impl MappedTable {
    /// Renews the leases under which these shards are read, where that is due.
    pub(crate) async fn renew_leases(self: &Arc<Self>, read: Arc<MappedShards>, by: Instant) {
        let (rows, nodes) = (read.rows, read.nodes.clone());
        drop(read); // what is to be taken out must not be held here
        for (node, session) in nodes {
            let ReadSession::Pool(pool) = &session else {
                self.renew(
                    &session,
                    &node,
                    rows,
                    by.min(Instant::now() + RENEWAL_WITHIN),
                )
                .await;
                continue;
            };
            // A round trip does not fit a prefetch window: no pull waits for it while the lease is
            // valid, and none that has little time cuts it short.
            let renew = || {
                let (table, session, node) = (self.clone(), session.clone(), node.clone());
                let by = Instant::now() + POOL_RENEWAL_WITHIN;
                async move { table.renew(&session, &node, rows, by).await }
            };
            let lease = &pool.holder.lease;
            if !lease.is_due(rows, now_ns()) || !pool.is_open() {
                continue;
            }
            if lease.is_valid(rows, now_ns()) {
                drop(pool.renewing.begin(node.background(), renew));
            } else {
                pool.renewing
                    .join(node.background(), halfway(by), renew)
                    .await;
            }
        }
    }

    /// Renews the lease if that is due. What the node wants back is taken out of the client's
    /// tables before the new lease counts, and the node told as soon as nobody reads it.
    async fn renew(&self, session: &ReadSession, to: &Arc<NodeLink>, rows: Rows, by: Instant) {
        let holder = session.holder();
        // While it is valid one call renews it, and no other waits for that.
        let held = match holder.lease.is_valid(rows, now_ns()) {
            true => holder.applied.try_lock().ok(),
            false => timeout_at(by.into(), holder.applied.lock()).await.ok(),
        };
        let Some(mut applied) = held else {
            return;
        };
        if !holder.lease.is_due(rows, now_ns()) {
            return;
        }
        // The second round tells that the regions of the first are free.
        for _ in 0..2 {
            let sent_ns = now_ns();
            let answer = session.renew(to, *applied, by).await;
            let Ok(NodeResponse::Lease {
                sealed_ms,
                mutable_ms,
                drained,
                detach,
            }) = answer
            else {
                tracing::debug!(node = %to.route.name, ?answer, "the lease was not renewed");
                holder.lease.tried(sent_ns);
                to.local.chooser().failed(PathKind::Local, now_ns());
                return;
            };
            // Before tables are looked at: whoever attaches now sees it afterwards.
            holder.drained.fetch_max(drained, Ordering::SeqCst);
            let free = self.all.detach(session, &detach);
            let time = |ms: u32| Duration::from_millis(ms.into());
            to.local.chooser().worked(PathKind::Local);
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
