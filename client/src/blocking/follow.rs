//! Undocumented calls for readers that follow a table's version without pulls, as a GPU does.

use std::sync::Arc;

use mneme_proto::ids::{ClusterId, TableGeneration};
use mneme_proto::map::TableState;

use super::{Client, Table};
use crate::error::ClientError;
use crate::maps::Listen;
use crate::options::PathChoice;
use crate::views::View;

/// A listener of [`Table::before_switch`], which is called until this is dropped.
pub type SwitchListener = Arc<Listen>;

#[doc(hidden)]
impl Client {
    /// Whether an interrupt of the configuration asks this thread to stop waiting.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.driver.interrupts.shall_end()
    }

    /// Whether the client was closed, and so hears of no change any more.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.inner.cluster().is_closed()
    }
}

#[doc(hidden)]
impl Table {
    /// Whether both are handles of one client to one table.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(self.inner.cached(), other.inner.cached())
    }

    /// Calls `listener` with [`Table::version_switches`] now, and with the new count before any
    /// pull uses another version. It runs under the map's lock, so it must not call the client.
    #[must_use]
    pub fn before_switch(&self, listener: impl Fn(u64) + Send + Sync + 'static) -> SwitchListener {
        let listener: SwitchListener = Arc::new(listener);
        self.inner.cached().listen(&listener);
        listener
    }

    /// The cluster, the version and its [`switched_at`](crate::TableOptions::switched_at) in the
    /// cached map.
    #[must_use]
    pub fn term(&self) -> (ClusterId, TableGeneration, u64) {
        let router = self.inner.cached().router();
        (router.cluster, router.generation, router.switched_at)
    }

    /// Whether a view might stand in for this client's pulls, judged by the cached map.
    #[must_use]
    pub fn may_view(&self) -> bool {
        let (cluster, router) = (self.inner.cluster(), self.inner.cached().router());
        let is_near = router.is_all_near || router.is_near && router.is_replicated;
        let is_open = !cluster.is_closed() && !self.is_gone();
        let is_sealed = router.state == TableState::Sealed && !router.is_restoring;
        let may_map = matches!(cluster.config.path, PathChoice::Auto | PathChoice::Local);
        is_open && is_near && may_map && is_sealed && router.dense().is_some() && !router.is_on_disk
    }

    /// Whether the cached map has a view's version, in the regions that the view has mapped.
    #[must_use]
    pub fn lists(&self, view: &View) -> bool {
        view.is_listed_in(&self.map())
    }

    /// Brings the cached map up to date with the catalogue.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`], or the refusal for a table that is gone.
    pub fn fetch_map(&self) -> Result<(), ClientError> {
        let deadline = self.inner.cluster().deadline(None);
        self.driver
            .call(async { self.inner.cached().fetch(deadline).await.map(drop) })
    }
}
