//! Views: the rows of a sealed dense table where they lie in the memory of a node on this host, for
//! readers that gather rows with kernels of their own.
//!
//! A view has no lease. It keeps a connection of its own to each of its nodes, and a node keeps the
//! viewed shards until that connection ends (I-7).

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use mneme_host::clock;
use mneme_memory::attached::{AttachSpec, Attached, gather};
use mneme_proto::cache::not_for_caches;
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::dense::DenseLayout;
use mneme_proto::holders::ViewHolder;
use mneme_proto::ids::{ShardId, ShardIndex, TableGeneration, TableId};
use mneme_proto::layout::Layout;
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use crate::client::Client;
use crate::error::{ClientError, NodeFault};
use crate::limits::{HOLDERS_LISTED_WITHIN, TRIES_MAX, VIEWS_REVOKED_WITHIN};
use crate::maps::nodes::unexpected;
use crate::options::PathChoice;
use crate::paths::frames::control::{ControlFault, control};
use crate::paths::frames::socket::SocketSession;
use crate::router::{NodeRoute, Router};
use crate::table::Table;
use crate::view_access::ViewAccess;

/// One version of a sealed dense table, mapped read-only. Its nodes keep that version in memory
/// until the view is dropped, also if another one is published.
///
/// [`DenseLayout::locate`] of [`View::layout`] gives a row's shard and its index there. The row
/// begins `index * stride_bytes` after [`View::shard`]. An operator can take the memory away by
/// force. It then reads as zeros, so bytes count only if [`View::is_valid`] is true afterwards.
#[derive(Debug)]
pub struct View {
    spec: Arc<TableSpec>,
    generation: TableGeneration,
    layout: DenseLayout,
    /// `None` for a shard without rows, and for one on another host.
    shards: Vec<Option<Attached>>,
    access: ViewAccess,
}

impl View {
    /// The table's spec, as of the view's version.
    #[must_use]
    pub fn spec(&self) -> &TableSpec {
        &self.spec
    }

    /// The version.
    #[must_use]
    pub const fn generation(&self) -> TableGeneration {
        self.generation
    }

    /// How the rows are laid over the shards.
    #[must_use]
    pub const fn layout(&self) -> DenseLayout {
        self.layout
    }

    /// The bytes from one row to the next: those of a row, rounded up to a multiple of 8.
    #[must_use]
    pub fn stride_bytes(&self) -> usize {
        Layout::of(&self.spec, true).stride as usize
    }

    /// The address of a shard's first row, which is aligned to 4 KiB. `None` if the shard has no
    /// rows, or is on another host.
    #[must_use]
    pub fn shard(&self, shard: u32) -> Option<*const u8> {
        self.shards.get(shard as usize)?.as_ref()?.first_slot()
    }

    /// Whether the memory still holds the version's rows, and this client may still read them. It
    /// turns false within 2 s of the end of the client's grant or certificate, and then stays so.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.shards.iter().flatten().all(Attached::is_live) && self.access.lasts()
    }

    /// Copies a row. Returns false if the view does not have it, or is not valid.
    ///
    /// # Panics
    /// If `out` does not have the size of a row.
    #[must_use]
    pub fn read(&self, row: u64, out: &mut [u8]) -> bool {
        let (place, row_bytes) = (self.layout.locate(row), self.spec.row_bytes() as usize);
        self.access.lasts()
            && place.is_some_and(|p| {
                gather(&self.shards, &[p][..], row_bytes, out, &mut [0]).found == 1
            })
    }

    /// Maps the shards of a node's answer.
    fn map(
        &mut self,
        router: &Router,
        shards: Vec<AttachedShard>,
        files: Vec<OwnedFd>,
    ) -> Result<(), Refusal> {
        for (found, file) in shards.iter().filter(|shard| shard.has_file).zip(files) {
            let (table, shard) = (router.table, found.shard);
            let spec = AttachSpec {
                cluster: router.cluster,
                shard: ShardId { table, shard },
                region: found.region.region,
                generation: found.region.generation,
                row_bytes: router.spec.row_bytes(),
            };
            let mapped = Attached::open(file, &spec).map_err(|error| Refusal::Unavailable {
                why: error.to_string(),
            })?;
            let place = self.shards.get_mut(shard.0 as usize);
            *place.ok_or(Refusal::NotServed { shard })? = Some(mapped);
        }
        Ok(())
    }
}

fn refused(why: String) -> ClientError {
    let mode = "a view".into();
    ClientError::Refused(Refusal::Mode { mode, why })
}

impl Table {
    /// Maps the published version of a sealed dense table whose shards are all on this host.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if the table is not sealed and dense, has a shard on another host, or is
    /// in a `dax:` pool; [`ClientError::Unavailable`].
    pub async fn view(&self) -> Result<View, ClientError> {
        self.open_view(false).await
    }

    /// Like [`Table::view`], but leaves out the shards on other hosts.
    ///
    /// # Errors
    /// As [`Table::view`]. At least one shard must be on this host.
    pub async fn partial_view(&self) -> Result<View, ClientError> {
        self.open_view(true).await
    }

    async fn open_view(&self, is_partial: bool) -> Result<View, ClientError> {
        let (deadline, mut tries) = (self.cluster().deadline(None), 1);
        loop {
            let router = self.cached().fetch(deadline).await?;
            match self.view_by(&router, is_partial, deadline).await {
                // A version was published or a shard has moved meanwhile.
                Err(ClientError::Refused(refusal))
                    if tries < TRIES_MAX && (refusal.wants_new_map() || refusal.is_transient()) =>
                {
                    tries += 1;
                }
                result => return result,
            }
        }
    }

    async fn view_by(
        &self,
        router: &Router,
        is_partial: bool,
        deadline: Instant,
    ) -> Result<View, ClientError> {
        router.check_served()?;
        router.check_restored()?;
        let name = &router.spec.full_name();
        let Some(&layout) = router.dense() else {
            return Err(refused(format!(
                "'{name}' is hashed, so its rows have no fixed places"
            )));
        };
        if router.map().options.cache_layout.is_some() {
            return Err(not_for_caches("a view", name).into());
        }
        if router.state != TableState::Sealed {
            let why = format!("the rows of '{name}' may change: run `mneme table seal {name}`");
            return Err(refused(why));
        }
        let (mut here, mut away) = (Vec::new(), None);
        for (route, shards) in router.shards_by_node() {
            let link = self.cluster().nodes.to(&route);
            match link.local.offer() {
                Some(_) => here.push((link, shards)),
                None => away = Some(route),
            }
        }
        if let Some(route) = away.filter(|_| !is_partial || here.is_empty()) {
            let node = &route.name;
            return Err(refused(format!(
                "'{name}' has shards on node '{node}', which is on another host or has --no-local: \
                 pull its rows instead"
            )));
        }
        let mut view = View {
            spec: router.spec.clone(),
            generation: router.generation,
            layout,
            shards: vec![None; router.shards() as usize],
            access: ViewAccess::new(self.cluster().endpoint.identity()),
        };
        for (link, shards) in here {
            let failed = |fault| self.cached().node_error(&link.route, fault);
            let session = SocketSession::open(&link, deadline).await;
            let session = session.map_err(|fault| failed(fault.into()))?;
            for shards in shards.chunks(LOCAL_FILES_MAX) {
                let request = request(router, shards);
                match session.control(&link, &request, deadline).await {
                    Ok((NodeResponse::Attached { shards, .. }, files)) => {
                        view.map(router, shards, files)?;
                    }
                    Ok((other, _)) => return Err(unexpected(&link.route, &other)),
                    Err(fault) => return Err(failed(fault)),
                }
            }
            let held = session.into_held().map_err(|fault| failed(fault.into()))?;
            view.access.hold(held);
        }
        Ok(view)
    }
}

fn request(router: &Router, shards: &[ShardIndex]) -> NodeRequest {
    NodeRequest::View {
        table: router.table,
        generation: router.generation,
        shards: shards.to_vec(),
        process: std::process::id(),
    }
}

impl Client {
    /// The views of one table or of all, at one node or at all. Only the views of tables that this
    /// client administers are listed. A node that is dead is left out, and so is a silent one
    /// unless `node` names it.
    ///
    /// With `revoke`, the views that keep memory which their node has given up are ended first:
    /// those of dropped tables, of released versions and of shards that have moved.
    ///
    /// # Errors
    /// [`ClientError::Catalogue`]; [`ClientError::Node`] if the named node does not answer.
    pub async fn view_holders(
        &self,
        table: Option<TableId>,
        node: Option<&str>,
        revoke: bool,
    ) -> Result<Vec<ViewHolder>, ClientError> {
        let mut nodes = self.live_nodes().await?;
        nodes.retain(|found| node.is_none_or(|node| *found.route.name == *node));
        let within = match (revoke, node) {
            (true, _) => VIEWS_REVOKED_WITHIN,
            (false, None) => HOLDERS_LISTED_WITHIN,
            (false, Some(_)) => self.config().deadline,
        };
        let mut asking = Vec::new();
        for node in &nodes {
            asking.push(self.holders_at(&node.route, table, revoke, within));
        }
        let mut all = Vec::new();
        for (found, holders) in nodes.iter().zip(join_all(asking).await) {
            match (holders, node) {
                (Ok(holders), _) => all.extend(holders),
                (Err(why), Some(node))
                    if self
                        .live_nodes()
                        .await?
                        .iter()
                        .any(|live| live.route.id == found.route.id) =>
                {
                    return Err(ClientError::Node {
                        node: node.into(),
                        why,
                    });
                }
                (Err(why), _) => {
                    tracing::debug!(node = %found.route.name, %why, "its views are not known")
                }
            }
        }
        Ok(all)
    }

    async fn holders_at(
        &self,
        route: &Arc<NodeRoute>,
        table: Option<TableId>,
        revoke: bool,
        within: Duration,
    ) -> Result<Vec<ViewHolder>, NodeFault> {
        let (link, request) = (
            self.cluster().nodes.to(route),
            NodeRequest::Holders { table, revoke },
        );
        let deadline = clock::now() + within;
        let mut holders = match control(&link, PathChoice::Quic, &request, deadline).await {
            Ok(NodeResponse::Holders(holders)) => holders,
            Err(ControlFault::Node(why)) => return Err(why),
            Err(ControlFault::Refused(why)) if why.is_transient() => {
                return Err(NodeFault::Refused(why));
            }
            // A node of an earlier release has no views.
            _ => Vec::new(),
        };
        for holder in &mut holders {
            holder.node = route.name.to_string();
            holder.split_names();
        }
        Ok(holders)
    }
}
