//! The per-table state that a client needs to read rows of other hosts by one-sided RDMA.
//!
//! * [`windows`]: the remote keys and addresses of the table's shards, from each node.
//! * [`hints`]: the slots of a hashed table's keys.

pub(crate) mod hints;
pub(crate) mod windows;

use std::sync::{Arc, OnceLock};

use arc_swap::ArcSwapOption;
use mneme_proto::layout::{HEADER_PAGE_BYTES, Layout};
use mneme_proto::map::TableState;

use crate::config::ClientConfig;
use crate::paths::frames::links::NodeLinks;
use crate::paths::lease::Rows;
use crate::router::Router;
use hints::SlotHints;
use windows::{Attached, NodeWindows};

/// The RDMA state that all pulls of one table share.
#[derive(Debug, Default)]
pub(crate) struct RemoteTable {
    shards: ArcSwapOption<RemoteShards>,
    hints: OnceLock<Arc<SlotHints>>,
}

/// A table's shards according to one map, so a sealed table's shards are of one generation (I-8).
#[derive(Debug)]
pub(crate) struct RemoteShards {
    pub(crate) router: Arc<Router>,
    /// The windows of each node, in the order of the router's nodes.
    pub(crate) nodes: Vec<Arc<NodeWindows>>,
    pub(crate) rows: Rows,
    /// The distance from one slot to the next.
    pub(crate) stride_bytes: u64,
    /// The bytes of a slot that precede its row.
    pub(crate) head_bytes: usize,
    /// The slot hints of a hashed table; `None` for a dense one.
    pub(crate) hints: Option<Arc<SlotHints>>,
}

impl RemoteTable {
    /// Whether this client may READ the table.
    pub(crate) fn is_readable(router: &Router, config: &ClientConfig) -> bool {
        router.offers_rdma
            && !router.is_on_disk
            && router.spec.rdma_reads
            && (router.dense().is_some() || config.rdma_hints > 0)
    }

    /// The windows of the node that holds `shard`, if they were attached under exactly this router.
    pub(crate) fn attached(&self, router: &Arc<Router>, shard: u32) -> Option<Arc<Attached>> {
        let shards = self
            .shards
            .load_full()
            .filter(|shards| Arc::ptr_eq(&shards.router, router))?;
        shards.nodes.get(router.node_of(shard) as usize)?.attached()
    }

    /// Returns the shards for `router`, building them if needed. `None` if a newer map was seen.
    pub(crate) fn follow(
        &self,
        router: &Arc<Router>,
        links: &NodeLinks,
        config: &ClientConfig,
    ) -> Option<Arc<RemoteShards>> {
        match self.shards.load_full() {
            Some(shards) if Arc::ptr_eq(&shards.router, router) => return Some(shards),
            Some(shards) if shards.router.revision > router.revision => return None,
            _ => {}
        }
        let is_sealed = router.state == TableState::Sealed;
        let layout = Layout::of(&router.spec, is_sealed);
        let node = |(at, route)| NodeWindows::new(router.clone(), at, links.to(route));
        let hints = || {
            self.hints
                .get_or_init(|| Arc::new(SlotHints::new(config.rdma_hints)))
        };
        let made = Arc::new(RemoteShards {
            router: router.clone(),
            nodes: (0..).zip(&router.nodes).map(node).collect(),
            rows: if is_sealed {
                Rows::Sealed
            } else {
                Rows::Mutable
            },
            stride_bytes: layout.stride.into(),
            head_bytes: (layout.planes.first()?.offset - HEADER_PAGE_BYTES) as usize,
            hints: router.dense().is_none().then(hints).cloned(),
        });
        self.shards.store(Some(made.clone()));
        Some(made)
    }
}
