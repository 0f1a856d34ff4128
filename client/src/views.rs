//! Views: the rows of a sealed dense table where they lie, in the memory of a node on this host or
//! on a device that this host shares, for readers that gather rows with kernels of their own.
//!
//! A view keeps a connection of its own to each of its nodes, and a node keeps the viewed shards
//! until that connection ends. Shards in a `dax:` pool are kept by a [`ViewLease`] instead (I-7).

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use mneme_host::clock;
use mneme_memory::attached::{Attached, gather};
use mneme_memory::header::HeaderMarks;
use mneme_net::background::boxed;
use mneme_proto::cache::not_for_caches;
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::dense::DenseLayout;
use mneme_proto::holders::ViewHolder;
use mneme_proto::ids::{Generation, RegionId, ShardIndex, TableGeneration, TableId};
use mneme_proto::layout::Layout;
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;

use crate::client::Client;
use crate::error::{ClientError, NodeFault};
use crate::limits::{HOLDERS_LISTED_WITHIN, TRIES_MAX, VIEW_CONFIRMED_EVERY, VIEWS_REVOKED_WITHIN};
use crate::maps::nodes::unexpected;
use crate::options::PathChoice;
use crate::paths::frames::exchange::control;
use crate::paths::frames::links::NodeLink;
use crate::paths::frames::socket::SocketSession;
use crate::router::{NodeRoute, Router};
use crate::snapshots::Node;
use crate::table::Table;
use crate::task::AbortOnDrop;
use crate::view_access::ViewAccess;
use crate::view_lease::ViewLease;

/// One version of a sealed dense table, mapped read-only. Its nodes keep that version in memory
/// until the view is dropped, also if another one is published.
///
/// [`DenseLayout::locate`] of [`View::layout`] gives a row's shard and its index there. The row
/// begins `index * stride_bytes` after [`View::shard`]. An operator can take the memory away by
/// force. It then reads as zeros, so bytes may be used only if [`View::is_valid`] is true
/// afterwards.
///
/// A view of a `dax:` pool also ends with its lease, which a thread of the view renews: if the
/// process or a node is silent for 4 s, or a node restarts. The memory may then hold other rows, so
/// check [`View::is_valid`] after every gather.
#[derive(Debug)]
pub struct View {
    spec: Arc<TableSpec>,
    generation: TableGeneration,
    layout: DenseLayout,
    /// `None` for a shard without rows, and for one that this host cannot reach.
    shards: Vec<Option<Attached>>,
    /// The region of each mapped shard.
    regions: Vec<(ShardIndex, RegionId, Generation)>,
    /// See [`ViewHolder::yields`].
    yields: bool,
    /// The task that asks a node whether the version was withdrawn, if the view yields.
    asking: Option<AbortOnDrop<()>>,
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
    /// rows, or this host cannot reach it.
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
        let place = self.layout.locate(row);
        let row_bytes = self.spec.row_bytes() as usize;
        self.access.lasts()
            && place.is_some_and(|p| {
                gather(&self.shards, &[p][..], row_bytes, out, &mut [0]).found == 1
            })
            && self.access.lasts()
    }

    /// Whether the view is valid, and its leases last for at least `time`.
    #[doc(hidden)]
    #[must_use]
    pub fn is_valid_for(&self, time: Duration) -> bool {
        self.is_valid() && self.access.leases.iter().all(|own| own.lasts_for(time))
    }

    /// Whether a node may give the memory to another table while it is mapped.
    #[doc(hidden)]
    #[must_use]
    pub const fn is_leased(&self) -> bool {
        !self.access.leases.is_empty()
    }

    /// See [`Attached::marks`].
    #[doc(hidden)]
    #[must_use]
    pub fn marks(&self, shard: u32) -> Option<HeaderMarks> {
        Some(self.shards.get(shard as usize)?.as_ref()?.marks())
    }

    /// Whether a map has the view's version, in the regions that the view has mapped.
    pub(crate) fn is_listed_in(&self, map: &TableMap) -> bool {
        let is_listed = |&(shard, region, generation): &(ShardIndex, _, _)| {
            let copies = map.shards[shard.0 as usize].replicas.iter();
            let mut regions = copies
                .filter(|copy| !copy.lost)
                .flat_map(|copy| &copy.region);
            regions.any(|own| own.region == region && own.generation == generation)
        };
        map.generation == self.generation && self.regions.iter().all(is_listed)
    }

    /// Whether a shard has rows that are not mapped.
    fn lacks(&self, shard: u32) -> bool {
        self.shards[shard as usize].is_none() && self.layout.rows_of_shard(shard) > 0
    }
}

fn refused(why: String) -> ClientError {
    ClientError::Refused(Refusal::mode("a view", why))
}

#[mneme_macros::blocking]
impl Table {
    /// Maps the published version of a sealed dense table whose shards are all on this host, or on
    /// a device that it shares.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if the table is not sealed and dense, has a shard out of reach, or is in a
    /// `dax:` pool without `trust=shared`; [`ClientError::Unavailable`].
    pub async fn view(&self) -> Result<View, ClientError> {
        self.open_view(false, false).await
    }

    /// Like [`Table::view`], but leaves out the shards that this host cannot reach.
    ///
    /// # Errors
    /// As [`Table::view`]. At least one shard must be within reach.
    pub async fn partial_view(&self) -> Result<View, ClientError> {
        self.open_view(true, false).await
    }

    /// Like [`Table::view`], for a holder that [yields](ViewHolder::yields).
    #[doc(hidden)]
    pub async fn yielding_view(&self) -> Result<View, ClientError> {
        self.open_view(false, true).await
    }

    fn open_view(
        &self,
        is_partial: bool,
        yields: bool,
    ) -> BoxFuture<'_, Result<View, ClientError>> {
        Box::pin(async move {
            let mut tries = 1;
            loop {
                let router = self.cached().fetch(self.cluster().deadline(None)).await?;
                match self.view_by(&router, is_partial, yields).await {
                    // A version was published or a shard has moved meanwhile.
                    Err(ClientError::Refused(refusal))
                        if tries < TRIES_MAX
                            && (refusal.wants_new_map() || refusal.is_transient()) =>
                    {
                        tries += 1;
                    }
                    result => return result,
                }
            }
        })
    }

    async fn view_by(
        &self,
        router: &Router,
        is_partial: bool,
        yields: bool,
    ) -> Result<View, ClientError> {
        router.check_served()?;
        router.check_restored()?;
        let name = &router.spec.full_name();
        let Some(&layout) = router.dense() else {
            return Err(refused(format!(
                "'{name}' is hashed, so its rows have no fixed places"
            )));
        };
        if router.is_cache {
            return Err(not_for_caches("a view", name).into());
        }
        if router.state != TableState::Sealed {
            let why = format!("the rows of '{name}' may change: run `mneme table seal {name}`");
            return Err(refused(why));
        }
        if router.map().options.on_disk {
            return Err(refused(format!(
                "'{name}' is served from disk: pull its rows, or load it into memory with `mneme \
                 table set {name} --tier auto --wait`"
            )));
        }
        let mut view = View {
            spec: router.spec.clone(),
            generation: router.generation,
            layout,
            shards: vec![None; router.shards() as usize],
            regions: Vec::new(),
            yields,
            asking: None,
            access: ViewAccess::new(self.cluster().endpoint.identity()),
        };
        let mut copies = router.shards_by_node();
        if router.reads_any_copy() {
            // Pulls may be routed to another copy than the one whose device this host has.
            let all = router.copies_by_node(|_, copy| !copy.lost && copy.region.is_some());
            copies.extend(all.into_iter().filter(|(route, _)| !route.dead));
        }
        let mut fault = None;
        for (route, mut shards) in copies {
            shards.retain(|shard| view.lacks(shard.0));
            let node = ViewedNode {
                table: self,
                router,
                link: self.cluster().nodes.to(&route),
                route,
                shards,
            };
            let is_away = node.link.local.offer().is_none();
            match node.add_to(&mut view).await {
                // A silent remote node matters only if no other node has its shards.
                Err(why @ ClientError::Unavailable(_)) if is_away => fault = Some(why),
                // Another copy may be in a pool that has views.
                Err(why @ ClientError::Refused(Refusal::Mode { .. })) if !is_partial => {
                    fault = Some(why);
                }
                added => added?,
            }
            if yields && view.asking.is_none() && !view.regions.is_empty() {
                let asking = node.ask_for_withdrawal();
                view.asking = Some(AbortOnDrop(self.cluster().runtime.spawn(boxed(asking))));
            }
        }
        let is_enough = is_partial && view.shards.iter().any(Option::is_some);
        match (0..router.shards()).find(|shard| view.lacks(*shard)) {
            Some(shard) if !is_enough => Err(fault.unwrap_or_else(|| out_of_reach(router, shard))),
            _ => Ok(view),
        }
    }
}

/// Why a shard is not in a view.
fn out_of_reach(router: &Router, shard: u32) -> ClientError {
    let name = router.spec.full_name();
    let map = router.map();
    // A restarted node's regions, and so its pools, appear only in a later map.
    let mut copies = map.shards[shard as usize].replicas.iter();
    let has_region = copies.any(|copy| copy.region.is_some());
    let Some(route) = router.node(shard).filter(|_| has_region) else {
        let why = format!("no node has shard {shard} of '{name}' in memory at present");
        return Refusal::unavailable(why).into();
    };
    let remedy = if route.shared.is_empty() {
        "keep them in a dax: pool with a `coherence` that lets hosts share it"
    } else {
        "keep all of them on a shared device that this user can read, within `devices`"
    };
    refused(format!(
        "'{name}' has shards on node '{}', which is on another host or has --no-local: \
         pull its rows instead, or {remedy}",
        route.name
    ))
}

/// A node, and the shards that a view maps from it. Each request gets a fresh deadline, because
/// mapping memory without cache coherence takes as long as reading all of it.
struct ViewedNode<'a> {
    table: &'a Table,
    router: &'a Router,
    route: Arc<NodeRoute>,
    link: Arc<NodeLink>,
    shards: Vec<ShardIndex>,
}

impl ViewedNode<'_> {
    /// Maps and holds those of the shards that this host can reach.
    async fn add_to(&self, view: &mut View) -> Result<(), ClientError> {
        if self.shards.is_empty() {
            return Ok(());
        }
        if self.link.local.offer().is_none() {
            if self.table.mapped().pools_here(&self.route).is_empty() {
                return Ok(());
            }
            return self.hold_by_lease(view, None).await;
        }
        // This refusal reveals that the shards are in a `dax:` pool, which the map does not show.
        match self.hold_by_connection(view).await {
            Err(ClientError::Refused(Refusal::Mode { .. })) => {
                self.hold_by_lease(view, Some(&self.session().await?)).await
            }
            result => result,
        }
    }

    async fn hold_by_connection(&self, view: &mut View) -> Result<(), ClientError> {
        let session = self.session().await?;
        for shards in self.shards.chunks(LOCAL_FILES_MAX) {
            let request = NodeRequest::View {
                table: self.router.table,
                generation: self.router.generation,
                shards: shards.to_vec(),
                process: std::process::id(),
                yields: view.yields,
            };
            let (found, files) = self.ask(Some(&session), &request).await?;
            self.map(view, &found, files).await?;
        }
        let held = session.into_held().map_err(|fault| self.failed(fault))?;
        view.access.links.push(held);
        Ok(())
    }

    async fn hold_by_lease(
        &self,
        view: &mut View,
        session: Option<&SocketSession>,
    ) -> Result<(), ClientError> {
        let lease: u64 = mneme_host::random();
        let mut is_renewed = false;
        for shards in self.shards.chunks(LOCAL_FILES_MAX) {
            let request = NodeRequest::LeaseView {
                process: std::process::id(),
                lease,
                table: self.router.table,
                generation: self.router.generation,
                shards: shards.to_vec(),
                yields: view.yields,
            };
            let (found, files) = self.ask(session, &request).await?;
            // Renewals begin before the mapping, which may take longer than a lease.
            if !is_renewed && !found.is_empty() {
                let started = ViewLease::start(self.table.cluster(), &self.route, lease).await;
                let started = started.map_err(|fault| self.failed(fault))?;
                view.access.leases.push(started);
                is_renewed = true;
            }
            self.map(view, &found, files).await?;
        }
        Ok(())
    }

    /// Has the map refreshed once the node has withdrawn the version. The catalogue's announcement
    /// may be late, as after the loss of its leader, and the view's reader makes no pull that the
    /// node could refuse.
    fn ask_for_withdrawal(&self) -> impl Future<Output = ()> + use<> {
        let (link, map) = (self.link.clone(), self.table.cached().clone());
        let generation = self.router.generation;
        // A view of no shards holds nothing.
        let request = NodeRequest::LeaseView {
            process: std::process::id(),
            lease: 0,
            table: self.router.table,
            generation,
            shards: Vec::new(),
            yields: true,
        };
        async move {
            while map.router().generation == generation {
                tokio::time::sleep(VIEW_CONFIRMED_EVERY).await;
                let deadline = clock::now() + VIEW_CONFIRMED_EVERY;
                let answer = control(&link, PathChoice::Quic, &request, deadline).await;
                if matches!(answer, Err(NodeFault::Refused(why)) if why.wants_new_map()) {
                    map.refresh_soon(&map.router());
                }
            }
        }
    }

    async fn session(&self) -> Result<SocketSession, ClientError> {
        let opened =
            SocketSession::open(&self.link.quic, self.table.cluster().deadline(None)).await;
        opened.map_err(|fault| self.failed(fault))
    }

    /// Asks for shards over a session of the local socket, or else over the network.
    async fn ask(
        &self,
        session: Option<&SocketSession>,
        request: &NodeRequest,
    ) -> Result<(Vec<AttachedShard>, Vec<OwnedFd>), ClientError> {
        let deadline = self.table.cluster().deadline(None);
        let answer = match session {
            Some(session) => session.control(&self.link.quic, request, deadline).await,
            None => {
                let answer = control(&self.link, PathChoice::Quic, request, deadline).await;
                answer.map(|answer| (answer, Vec::new()))
            }
        };
        match answer.map_err(|fault| self.failed(fault))? {
            (NodeResponse::Attached { shards, .. }, files) => Ok((shards, files)),
            (other, _) => Err(unexpected(&self.route, &other)),
        }
    }

    async fn map(
        &self,
        view: &mut View,
        shards: &[AttachedShard],
        files: Vec<OwnedFd>,
    ) -> Result<(), Refusal> {
        let mut files = files.into_iter();
        for found in shards {
            let file = found.has_file.then(|| files.next()).flatten();
            let mappings = self.table.mapped();
            let mapping = mappings.map(self.router, &self.route, found, file);
            let mapped = mapping.await.transpose();
            let mapped = mapped.map_err(|error| Refusal::unavailable(error.to_string()))?;
            let shard = found.shard;
            let region = (shard, found.region.region, found.region.generation);
            view.regions.extend(mapped.is_some().then_some(region));
            let place = view.shards.get_mut(shard.0 as usize);
            *place.ok_or(Refusal::NotServed { shard })? = mapped;
        }
        Ok(())
    }

    fn failed(&self, fault: NodeFault) -> ClientError {
        self.table.cached().node_error(&self.route, fault)
    }
}

#[mneme_macros::blocking]
impl Client {
    /// Lists the holders of open views, optionally filtered by `table` and `node`. Only tables that
    /// this client administers are included. Dead nodes are skipped, and so is an unresponsive node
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
        let ask = |route| self.holders_at(route, table, revoke, within);
        let answers = join_all(nodes.iter().map(|found| ask(&found.route))).await;
        let mut all = Vec::new();
        for (found, holders) in nodes.iter().zip(answers) {
            let is_same = |live: &Node| live.route.id == found.route.id;
            match (holders, node) {
                (Ok(holders), _) => all.extend(holders),
                (Err(why), Some(node)) if self.live_nodes().await?.iter().any(is_same) => {
                    let node = node.into();
                    return Err(ClientError::Node { node, why });
                }
                (Err(why), _) => {
                    tracing::debug!(node = %found.route.name, %why, "cannot list the node's views")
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
        let link = self.cluster().nodes.to(route);
        let request = NodeRequest::Holders { table, revoke };
        let deadline = clock::now() + within;
        let mut holders = match control(&link, PathChoice::Quic, &request, deadline).await {
            Ok(NodeResponse::Holders(holders)) => holders,
            // The caller may not see them, or the table has been dropped.
            Err(NodeFault::Refused(why)) if !why.is_transient() => Vec::new(),
            Ok(_) => Vec::new(),
            Err(why) => return Err(why),
        };
        for holder in &mut holders {
            holder.node = route.name.to_string();
            holder.split_names();
        }
        Ok(holders)
    }
}
