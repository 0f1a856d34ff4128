//! Views: sealed shards that another process reads with kernels of its own.
//!
//! A view has a session of its own on the local socket, with one connection. Until that connection
//! ends, the view is an owner of its shards. They thus keep their memory, which the pool goes on
//! counting, after the node has given them up (I-7). If its holder loses access, the node ends the
//! session and says so on that connection. The memory stays as it is, since others read it too.
//!
//! A view with shards on a device owns them while its lease is renewed instead, because its holder
//! may be on another host. A holder that loses access is refused the next renewal. Extents are used
//! again only after their header page is emptied, so no reader depends on clocks for that (I-6).

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_memory::{RegionState, SealedShard};
use mneme_net::Certificate;
use mneme_proto::control::{AttachedShard, NodeResponse};
use mneme_proto::grant::Level;
use mneme_proto::holders::{ViewHolder, Viewed};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;

use super::SharedRegions;
use super::attach::file_of;
use super::client_leases::SessionNumber;
use super::tickets::{LocalPeer, Token};
use crate::clock::now_ms;
use crate::limits::{LEASED_VIEWS_MAX, VIEW_LEASE, check_limit};
use crate::tables::access::{self, Grants};
use crate::tables::{SealedSet, Table};

/// All views of a node.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<BTreeMap<ViewId, View>>);

/// The name of a view in its holder's requests.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ViewId {
    /// Its session on the local socket.
    Session(SessionNumber),
    /// Its principal, and the number of its lease. No principal can name another's view (I-13).
    Lease(String, u64),
}

impl ViewId {
    pub(crate) fn of_lease(certificate: &Certificate, lease: u64) -> Self {
        Self::Lease(certificate.qualified().to_string(), lease)
    }
}

/// What keeps a view open.
#[derive(Debug)]
enum Hold {
    /// The connection of the session that has this token.
    Connection(Token),
    Lease {
        until_ms: u64,
    },
}

impl Hold {
    fn new_lease() -> Self {
        let until_ms = now_ms() + VIEW_LEASE.as_millis() as u64;
        Self::Lease { until_ms }
    }
}

/// The process that holds a view, or asks for one.
#[derive(Debug)]
pub(crate) struct Viewer {
    id: ViewId,
    hold: Hold,
    certificate: Arc<Certificate>,
    process: u32,
    yields: bool,
    /// Whether it has asked over the local socket, which passes file descriptors.
    is_local: bool,
}

impl Viewer {
    /// A process that holds its view by a connection to the local socket.
    pub(crate) fn connected(peer: &LocalPeer, process: u32, yields: bool) -> Self {
        Self {
            id: ViewId::Session(peer.session),
            hold: Hold::Connection(peer.token),
            certificate: Arc::clone(&peer.certificate),
            process,
            yields,
            is_local: true,
        }
    }

    /// A process that holds its view by a lease, which begins now.
    pub(crate) fn leasing(
        certificate: &Certificate,
        lease: u64,
        process: u32,
        yields: bool,
        is_local: bool,
    ) -> Self {
        Self {
            id: ViewId::of_lease(certificate, lease),
            hold: Hold::new_lease(),
            certificate: Arc::new(certificate.clone()),
            process,
            yields,
            is_local,
        }
    }

    const fn is_leasing(&self) -> bool {
        matches!(self.hold, Hold::Lease { .. })
    }
}

/// One view. Dropping it may free much memory, which takes long.
#[derive(Debug)]
pub struct View {
    /// The table without its shards. Its grants decide who may end the view after a table drop.
    table: Table,
    generation: TableGeneration,
    viewer: Viewer,
    shards: SealedSet,
    /// Whether the holder's grant or certificate was revoked.
    is_denied: watch::Sender<bool>,
    /// Whether the table is dropped, so that its grants change no more.
    is_dropped: bool,
}

impl Drop for Views {
    fn drop(&mut self) {
        // Leak the views held by connections: dropping them would clear memory that clients still
        // read. The kernel frees it after the last unmap. Leased views are dropped, because a
        // stopping node must unlock its devices.
        std::mem::forget(take(&mut lock(&self.0), |view| !view.viewer.is_leasing()));
    }
}

/// Removes and returns the views that are due.
fn take(views: &mut BTreeMap<ViewId, View>, is_due: impl Fn(&View) -> bool) -> Vec<View> {
    let due = views.values().filter(|view| is_due(view));
    let due = Vec::from_iter(due.map(|view| view.viewer.id.clone()));
    due.iter().filter_map(|id| views.remove(id)).collect()
}

impl View {
    /// The view's shards that the node itself has dropped.
    fn retired(&self) -> impl Iterator<Item = &Arc<SealedShard>> {
        self.shards.values().filter(|shard| is_retired(shard))
    }

    /// Describes the view, with the tenants before the names of table and principal.
    pub(crate) fn holder(&self) -> ViewHolder {
        let mut holder = ViewHolder::default();
        holder.table = self.table.spec.full_name();
        holder.principal = self.viewer.certificate.grantee().to_string();
        holder.generation = self.generation;
        holder.process = self.viewer.process;
        holder.yields = self.viewer.yields;
        holder.bytes = self.shards.values().map(|shard| shard.bytes()).sum();
        holder.is_retired = self.retired().next().is_some();
        holder
    }
}

fn is_retired(shard: &SealedShard) -> bool {
    shard.header().state != RegionState::Sealed
}

fn refused(why: impl Into<String>) -> Refusal {
    Refusal::mode("a view", why)
}

/// The refusal for the holder of a view whose grant or certificate was revoked.
pub(crate) fn view_denied(holder: &Certificate) -> Refusal {
    Refusal::permission_denied(holder.qualified().to_string(), "read its view any more")
}

/// Returns the shard if it can be viewed, or `None` if the viewer's host cannot reach its memory.
fn viewed<'a>(
    viewer: &Viewer,
    table: &'a Table,
    generation: TableGeneration,
    shard: ShardIndex,
) -> Result<Option<&'a Arc<SealedShard>>, Refusal> {
    let name = &table.spec.full_name();
    table.check_restored()?;
    table.current_source(generation, shard)?;
    let set = table.sealed.get(&generation);
    let set = set.filter(|_| table.rules.dense.is_some());
    let sealed = set.and_then(|set| set.get(&shard));
    let sealed = sealed.ok_or_else(|| refused(format!("'{name}' is not sealed and dense")))?;
    if sealed.disk().is_some() {
        return Err(refused(format!(
            "'{name}' is served from disk: pull its rows, or load it into memory with `mneme table \
             set {name} --tier auto --wait`"
        )));
    }
    let pool = sealed.pool().spec();
    if !viewer.is_local {
        return Ok(pool.coherence().reaches_hosts(true).then_some(sealed));
    }
    if pool.device.is_some() && !pool.is_shared() {
        return Err(refused(format!(
            "'{name}' is in a dax: pool without trust=shared: pull its rows, give the pool that \
             option, or move the table with `mneme table set {name} --tier dram`"
        )));
    }
    // The client retries with a lease.
    if pool.device.is_some() && !viewer.is_leasing() {
        return Err(refused(format!(
            "'{name}' is in a dax: pool, whose views need a lease"
        )));
    }
    // Reading a released huge page allocates a new one, and raises SIGBUS if none is free.
    if pool.huge {
        return Err(refused(format!(
            "'{name}' is in a pool with huge=2M: pull its rows"
        )));
    }
    Ok(Some(sealed))
}

/// Checks that a new view's principal holds fewer leases than remain free for others (I-12, I-13).
fn check_room(views: &BTreeMap<ViewId, View>, id: &ViewId) -> Result<(), Refusal> {
    let principal = match id {
        ViewId::Lease(principal, _) if !views.contains_key(id) => principal,
        _ => return Ok(()),
    };
    let leased = views.values().filter(|view| view.viewer.is_leasing());
    let left = LEASED_VIEWS_MAX - leased.count();
    let is_own = |id: &&ViewId| matches!(id, ViewId::Lease(holder, _) if holder == principal);
    let own = views.keys().filter(is_own).count();
    let what = "views of one principal on dax: pools";
    check_limit(what, 1, own as u64, left as u64)
}

impl SharedRegions {
    /// Adds shards to the view of `viewer`, whose read access has been checked. Returns the answer,
    /// and on this host a file descriptor for each shard that has rows.
    ///
    /// # Errors
    /// The refusals of a pull of these shards; [`Refusal::Mode`] if they cannot be viewed;
    /// [`Refusal::Limit`].
    pub(crate) fn open_view(
        &self,
        viewer: Viewer,
        table: &Table,
        generation: TableGeneration,
        shards: &[ShardIndex],
    ) -> Result<(NodeResponse, Vec<OwnedFd>), Refusal> {
        if shards.len() > LOCAL_FILES_MAX {
            let why = format!("one request may name at most {LOCAL_FILES_MAX} shards");
            return Err(refused(why));
        }
        // A holder that yields names no shards to ask only for this.
        if shards.is_empty() && !table.knows_generation(generation) {
            let (asked, current) = (generation, table.generation);
            return Err(Refusal::GenerationGone { asked, current });
        }
        let mut held = SealedSet::new();
        let mut attached = Vec::new();
        let mut files = Vec::new();
        for &shard in shards {
            let Some(sealed) = viewed(&viewer, table, generation, shard)? else {
                continue;
            };
            let passed = sealed.region().filter(|_| viewer.is_local);
            let file = passed.map(|region| file_of(region)).transpose()?;
            attached.push(AttachedShard {
                shard,
                epoch: table.epoch_of(shard),
                region: self.pools.describe_sealed(sealed),
                has_file: file.is_some(),
                entry: sealed.region().and_then(|region| region.entry()),
            });
            files.extend(file);
            held.insert(shard, Arc::clone(sealed));
        }
        let answer = NodeResponse::Attached {
            drained: 0,
            shards: attached,
        };
        if held.is_empty() {
            return Ok((answer, files));
        }
        let mut views = lock(&self.views.0);
        check_room(&views, &viewer.id)?;
        let view = views.entry(viewer.id.clone()).or_insert_with(|| View {
            table: Table {
                places: Vec::new(),
                sealed: BTreeMap::new(),
                ..table.clone()
            },
            generation,
            viewer,
            shards: SealedSet::new(),
            is_denied: watch::Sender::new(false),
            is_dropped: false,
        });
        if (view.table.id, view.generation) != (table.id, generation) {
            return Err(refused("its shards must be of one version of one table"));
        }
        view.shards.append(&mut held);
        Ok((answer, files))
    }

    /// Renews the lease of a view. `certificate` may be newer than the one that opened it.
    ///
    /// # Errors
    /// [`Refusal::Mode`] if its principal has no such view; [`Refusal::PermissionDenied`].
    pub(crate) fn renew_view(
        &self,
        certificate: &Certificate,
        lease: u64,
    ) -> Result<NodeResponse, Refusal> {
        let mut views = lock(&self.views.0);
        let Some(view) = views.get_mut(&ViewId::of_lease(certificate, lease)) else {
            let why = "its lease is over, it was ended by force, or the node has restarted";
            return Err(refused(why));
        };
        if *view.is_denied.borrow() {
            return Err(view_denied(certificate));
        }
        view.viewer.certificate = Arc::new(certificate.clone());
        view.viewer.hold = Hold::new_lease();
        let ms = VIEW_LEASE.as_millis() as u32;
        Ok(NodeResponse::ViewLease { ms })
    }

    /// Removes and returns a view that its holder has closed.
    pub(crate) fn close_view(&self, id: &ViewId) -> Option<View> {
        lock(&self.views.0).remove(id)
    }

    /// Removes and returns the views whose leases have expired.
    pub fn expire_views(&self) -> Vec<View> {
        let now_ms = now_ms();
        let has_expired =
            |view: &View| matches!(view.viewer.hold, Hold::Lease { until_ms } if until_ms < now_ms);
        take(&mut lock(&self.views.0), has_expired)
    }

    /// Subscribes to the flag that says that access to `peer`'s view is revoked, if it has a view.
    pub(crate) fn view_denial(&self, peer: &LocalPeer) -> Option<watch::Receiver<bool>> {
        let views = lock(&self.views.0);
        let view = views.get(&ViewId::Session(peer.session))?;
        Some(view.is_denied.subscribe())
    }

    /// Ends the sessions of views whose holders have lost access. Returns the viewed tables that
    /// `grants_of` does not know, whose grants the caller must fetch from the catalogue.
    pub fn check_views(
        &self,
        is_revoked: impl Fn(&Certificate) -> bool,
        grants_of: impl Fn(TableId) -> Option<Arc<Grants>>,
    ) -> BTreeSet<TableId> {
        let mut unknown = BTreeSet::new();
        for view in lock(&self.views.0).values_mut() {
            let is_denied = *view.is_denied.borrow();
            match grants_of(view.table.id) {
                Some(grants) => view.table.grants = grants,
                None if is_denied || view.is_dropped => {}
                None => drop(unknown.insert(view.table.id)),
            }
            let holder = &view.viewer.certificate;
            let may_read = access::may(holder, &view.table, Level::Read) && !is_revoked(holder);
            if !may_read && !is_denied {
                view.is_denied.send_replace(true);
                if let Hold::Connection(token) = &view.viewer.hold {
                    lock(&self.tickets).end_session(token);
                }
            }
        }
        unknown
    }

    /// Updates the grants in a table's views. Used for tables that are no longer on this node.
    pub fn set_view_grants(&self, table: TableId, grants: &Arc<Grants>) {
        self.for_views_of(table, |view| view.table.grants = Arc::clone(grants));
    }

    /// Notes that a table with views is dropped.
    pub fn note_dropped(&self, table: TableId) {
        self.for_views_of(table, |view| view.is_dropped = true);
    }

    fn for_views_of(&self, table: TableId, change: impl Fn(&mut View)) {
        let mut views = lock(&self.views.0);
        let of_table = views.values_mut().filter(|view| view.table.id == table);
        of_table.for_each(change);
    }

    /// The views of the tables that `is_wanted`.
    pub(crate) fn view_holders(&self, is_wanted: impl Fn(&Table) -> bool) -> Vec<ViewHolder> {
        let views = lock(&self.views.0);
        let wanted = views.values().filter(|view| is_wanted(&view.table));
        wanted.map(|view| view.holder()).collect()
    }

    /// Sums the bytes that views hold of each version. A shard in several views counts once.
    pub fn viewed(&self) -> Vec<Viewed> {
        let mut versions = BTreeMap::new();
        let mut counted = BTreeSet::new();
        for view in lock(&self.views.0).values() {
            let table = view.table.id;
            let generation = view.generation;
            let spec = &view.table.spec;
            let version = versions.entry((table, generation));
            let version = version.or_insert_with(|| Viewed {
                tenant: spec.tenant.clone(),
                table,
                generation,
                bytes: 0,
                retired_bytes: 0,
            });
            let shards = view.shards.values();
            for shard in shards.filter(|shard| counted.insert(Arc::as_ptr(shard))) {
                let bytes = (shard.rows() * spec.quota_row_bytes(true)).max(shard.bytes());
                version.bytes += bytes;
                version.retired_bytes += if is_retired(shard) { bytes } else { 0 };
            }
        }
        versions.into_values().collect()
    }

    /// Removes and returns the views of wanted tables that hold shards which the node has dropped.
    /// These shards are marked dead first, so that their readers notice (I-6).
    pub(crate) fn revoke_views(&self, is_wanted: impl Fn(&Table) -> bool) -> Vec<View> {
        let mut views = lock(&self.views.0);
        let is_due = |view: &View| is_wanted(&view.table) && view.retired().next().is_some();
        let ended = take(&mut views, is_due);
        for shard in ended.iter().flat_map(View::retired) {
            shard.set_state(RegionState::Dead);
        }
        ended
    }
}
