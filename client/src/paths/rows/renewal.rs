//! The lease under which a node's memory is read. Pulls begin its renewals in the background.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use mneme_host::clock;
use mneme_proto::control::NodeResponse;

use super::mapped::MappedShards;
use super::session::ReadSession;
use super::{MappedTable, MappedTables};
use crate::clock::now_ns;
use crate::limits::RENEWAL_TIMEOUT;
use crate::paths::frames::links::NodeLink;

impl MappedTable {
    /// Begins to renew those leases on `read` that are due. The future waits for that, and may be
    /// dropped. It does not keep drained regions in use.
    pub(crate) fn renew_leases(&self, read: &MappedShards) -> impl Future<Output = ()> + use<> {
        let mut renewals = Vec::new();
        for (node, session) in &read.nodes {
            let holder = session.holder();
            if holder.lease.is_due(read.rows, now_ns()) && session.is_open() {
                if holder.lease.is_valid(read.rows, now_ns()) {
                    holder.lease.tried(now_ns()); // so that other pulls do not come here
                }
                let renew = || self.all.clone().renew(session.clone(), node.clone());
                renewals.push(holder.renewing.begin(node.quic.background(), renew));
            }
        }
        async move {
            for mut renewal in renewals {
                // An error says that the runtime has ended.
                let _ = renewal.wait_for(Option::is_some).await;
            }
        }
    }
}

impl MappedTables {
    /// Renews a lease. Regions that the node is draining are removed from all
    /// tables before the new lease takes effect. If no reader still uses them, a second request
    /// tells the node so; otherwise a later renewal does.
    async fn renew(self: Arc<Self>, session: ReadSession, to: Arc<NodeLink>) {
        let holder = session.holder();
        let deadline = clock::now() + RENEWAL_TIMEOUT;
        // The second round tells the node that the regions drained in the first are free.
        for _ in 0..2 {
            let sent_ns = now_ns();
            let applied = holder.applied.load(Ordering::Relaxed);
            let answer = session.renew(&to, applied, deadline).await;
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
            let free = self.detach(&session, &detach);
            let time = |ms: u32| Duration::from_millis(ms.into());
            to.local.breaker.worked();
            holder
                .lease
                .renewed(sent_ns, time(sealed_ms), time(mutable_ms));
            if free {
                holder.applied.store(drained, Ordering::Relaxed);
            }
            if detach.is_empty() || !free {
                return;
            }
        }
    }
}
