//! Tells the holders of views when their grant or their certificate is revoked (I-13), and ends
//! the views whose leases are over (I-7).

use std::sync::Arc;

use futures::future::join_all;
use mneme_host::blocking::spawn_blocking;
use mneme_proto::refusal::Refusal;
use tokio::time::{sleep, timeout};

use super::Node;
use crate::limits::{VIEW_GRANTS_WITHIN, VIEWS_CHECKED_EVERY};
use crate::tables::access::Grants;

impl Node {
    /// Checks the access and the leases of all views periodically, until the node stops.
    pub(super) async fn watch_views(self: Arc<Self>) {
        let sharing = self.sharing();
        let tables = &self.engine().tables;
        loop {
            sleep(VIEWS_CHECKED_EVERY).await;
            let expired = sharing.expire_views();
            if !expired.is_empty() {
                spawn_blocking(move || drop(expired));
            }
            let is_revoked = |certificate: &_| self.catalogue.revoked.holds(certificate);
            let known = |id| Some(Arc::clone(&tables.get(id)?.grants));
            // The node is not notified of changes to a table whose shards have all moved away.
            let fetch = async |id| {
                let map = timeout(VIEW_GRANTS_WITHIN, self.catalogue.map_of(id)).await;
                match map {
                    Ok(Ok(map)) => sharing.set_view_grants(id, &Arc::new(Grants::new(&map.grants))),
                    Ok(Err(Refusal::UnknownTable { .. })) => sharing.note_dropped(id),
                    // The next round asks again.
                    Ok(Err(_)) | Err(_) => {}
                }
            };
            let unknown = sharing.check_views(is_revoked, known);
            if !unknown.is_empty() {
                join_all(unknown.into_iter().map(&fetch)).await;
                sharing.check_views(is_revoked, known);
            }
        }
    }
}
