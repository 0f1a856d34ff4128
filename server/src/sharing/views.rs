//! Views: sealed shards that a process on this host reads without a lease.
//!
//! A view has a session of its own on the local socket, with one connection. Until that connection
//! ends, the view is an owner of its shards. They thus keep their memory, which the pool goes on
//! counting, after the node has given them up (I-7). If its holder loses access, the node ends the
//! session and says so on that connection. The memory stays as it is, since others read it too.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex};

use mneme_memory::{RegionState, SealedShard};
use mneme_net::Certificate;
use mneme_proto::control::{AttachedShard, NodeResponse};
use mneme_proto::grant::Level;
use mneme_proto::holders::{ViewHolder, Viewed};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::LOCAL_FILES_MAX;
use mneme_proto::refusal::Refusal;
use tokio::sync::watch;

use super::attach::file_of;
use super::client_leases::SessionNumber;
use super::tickets::LocalPeer;
use super::{Sharing, lock};
use crate::tables::access::{self, Grants};
use crate::tables::{SealedSet, Table};

/// All views of a node, by their sessions.
#[derive(Debug, Default)]
pub(super) struct Views(Mutex<BTreeMap<SessionNumber, View>>);

/// One view. Dropping it may free much memory, which takes long.
#[derive(Debug)]
pub(crate) struct View {
    /// The table without its shards. It says who may end the view after the table is dropped.
    table: Table,
    generation: TableGeneration,
    peer: LocalPeer,
    process: u32,
    shards: SealedSet,
    /// Whether the holder's grant or certificate was revoked.
    is_denied: watch::Sender<bool>,
    /// Whether the table is dropped, so that its grants change no more.
    is_dropped: bool,
}

impl Drop for Views {
    fn drop(&mut self) {
        // A node that stops would clear the memory under its readers. The kernel frees it instead,
        // when the last of them has unmapped it.
        std::mem::forget(std::mem::take(&mut *lock(&self.0)));
    }
}

impl View {
    /// The shards that the node has given up.
    fn retired(&self) -> impl Iterator<Item = &Arc<SealedShard>> {
        self.shards.values().filter(|shard| is_retired(shard))
    }

    /// See [`ViewHolder`] for `with_tenants`.
    pub(crate) fn holder(&self, with_tenants: bool) -> ViewHolder {
        let mut holder = ViewHolder::default();
        let (spec, certificate) = (&self.table.spec, &self.peer.certificate);
        (holder.table, holder.principal) = match with_tenants {
            true => (spec.full_name(), certificate.grantee().to_string()),
            false => (spec.name.clone(), certificate.principal.name.clone()),
        };
        (holder.generation, holder.process) = (self.generation, self.process);
        holder.bytes = self.shards.values().map(|shard| shard.bytes()).sum();
        holder.is_retired = self.retired().next().is_some();
        holder
    }
}

fn is_retired(shard: &SealedShard) -> bool {
    shard.header().state != RegionState::Sealed
}

fn refused(why: String) -> Refusal {
    let mode = "a view".into();
    Refusal::Mode { mode, why }
}

/// A shard that can be viewed.
fn viewed(
    table: &Table,
    generation: TableGeneration,
    shard: ShardIndex,
) -> Result<&Arc<SealedShard>, Refusal> {
    let name = &table.spec.full_name();
    table.check_restored()?;
    table.current_source(generation, shard)?;
    let set = table.sealed.get(&generation);
    let set = set.filter(|_| table.rules.dense.is_some());
    let sealed = set.and_then(|set| set.get(&shard));
    let sealed = sealed.ok_or_else(|| refused(format!("'{name}' is not sealed and dense")))?;
    if sealed.pool().spec().device.is_some() {
        return Err(refused(format!(
            "'{name}' is in a dax: pool, whose memory is used again: pull its rows, or move it \
             with `mneme table set {name} --tier dram`"
        )));
    }
    // Reading a released huge page needs a free one, and ends the reader with SIGBUS without it.
    if sealed.pool().spec().huge {
        return Err(refused(format!(
            "'{name}' is in a pool with huge=2M: pull its rows"
        )));
    }
    Ok(sealed)
}

impl Sharing {
    /// Adds shards to the view of `peer`, whose read access has been checked. Returns the answer,
    /// and a file descriptor for each shard that has rows.
    ///
    /// # Errors
    /// The refusals of a pull of these shards; [`Refusal::Mode`] if they cannot be viewed.
    pub(crate) fn open_view(
        &self,
        (peer, process): (&LocalPeer, u32),
        table: &Table,
        generation: TableGeneration,
        shards: &[ShardIndex],
    ) -> Result<(NodeResponse, Vec<OwnedFd>), Refusal> {
        if shards.len() > LOCAL_FILES_MAX {
            return Err(refused(format!(
                "a request has up to {LOCAL_FILES_MAX} shards"
            )));
        }
        let (mut held, mut attached, mut files) = (SealedSet::new(), Vec::new(), Vec::new());
        for &shard in shards {
            let sealed = viewed(table, generation, shard)?;
            let file = sealed.region().map(|region| file_of(region)).transpose()?;
            attached.push(AttachedShard {
                shard,
                epoch: table.epoch_of(shard),
                region: self.pools.describe_sealed(sealed),
                has_file: file.is_some(),
                entry: None,
            });
            files.extend(file);
            held.insert(shard, Arc::clone(sealed));
        }
        let mut views = lock(&self.views.0);
        let view = views.entry(peer.session).or_insert_with(|| View {
            table: Table {
                places: Vec::new(),
                sealed: BTreeMap::new(),
                ..table.clone()
            },
            generation,
            peer: peer.clone(),
            process,
            shards: SealedSet::new(),
            is_denied: watch::Sender::new(false),
            is_dropped: false,
        });
        if (view.table.id, view.generation) != (table.id, generation) {
            return Err(refused("a session has one view, of one version".into()));
        }
        view.shards.append(&mut held);
        let (drained, shards) = (0, attached);
        Ok((NodeResponse::Attached { drained, shards }, files))
    }

    /// Takes the view of a session whose connection has ended.
    pub(crate) fn close_view(&self, peer: &LocalPeer) -> Option<View> {
        lock(&self.views.0).remove(&peer.session)
    }

    /// If the session has a view: whether its holder's access is revoked, now and later.
    pub(crate) fn view_denial(&self, peer: &LocalPeer) -> Option<watch::Receiver<bool>> {
        let views = lock(&self.views.0);
        Some(views.get(&peer.session)?.is_denied.subscribe())
    }

    /// Ends the sessions of the views whose holders have lost access. `grants_of` gives the grants
    /// of a table that the node has. Returns the other tables whose grants still matter.
    pub(crate) fn check_views(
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
            let holder = &view.peer.certificate;
            let may_read = access::may(holder, &view.table, Level::Read) && !is_revoked(holder);
            if !may_read && !is_denied {
                view.is_denied.send_replace(true);
                lock(&self.tickets).end_session(&view.peer.token);
            }
        }
        unknown
    }

    /// Gives the views of a table that the node no longer has its current grants.
    pub(crate) fn set_view_grants(&self, table: TableId, grants: &Arc<Grants>) {
        self.for_views_of(table, |view| view.table.grants = Arc::clone(grants));
    }

    /// Notes that a table with views is dropped.
    pub(crate) fn note_dropped(&self, table: TableId) {
        self.for_views_of(table, |view| view.is_dropped = true);
    }

    fn for_views_of(&self, table: TableId, change: impl Fn(&mut View)) {
        let mut views = lock(&self.views.0);
        let of_table = views.values_mut().filter(|view| view.table.id == table);
        of_table.for_each(change);
    }

    /// The views of the tables that `is_wanted`. See [`ViewHolder`] for `with_tenants`.
    pub(crate) fn view_holders(
        &self,
        is_wanted: impl Fn(&Table) -> bool,
        with_tenants: bool,
    ) -> Vec<ViewHolder> {
        let views = lock(&self.views.0);
        let wanted = views.values().filter(|view| is_wanted(&view.table));
        wanted.map(|view| view.holder(with_tenants)).collect()
    }

    /// What views hold of each version. A shard counts once, however many views it has.
    pub(crate) fn viewed(&self) -> Vec<Viewed> {
        let (mut versions, mut counted) = (BTreeMap::new(), BTreeSet::new());
        for view in lock(&self.views.0).values() {
            let (table, generation, spec) = (view.table.id, view.generation, &view.table.spec);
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

    /// Takes the views of the tables that `is_wanted`, if they hold shards which the node has given
    /// up. These are marked dead first, so that their readers can tell (I-6).
    pub(crate) fn revoke_views(&self, is_wanted: impl Fn(&Table) -> bool) -> Vec<View> {
        let mut views = lock(&self.views.0);
        let is_due = |view: &View| is_wanted(&view.table) && view.retired().next().is_some();
        let due = views.iter().filter(|(_, view)| is_due(view));
        let due = Vec::from_iter(due.map(|(session, _)| *session));
        let ended = Vec::from_iter(due.iter().filter_map(|session| views.remove(session)));
        for shard in ended.iter().flat_map(View::retired) {
            shard.set_state(RegionState::Dead);
        }
        ended
    }
}
