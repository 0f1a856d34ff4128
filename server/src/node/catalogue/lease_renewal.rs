//! When a lease renewal takes effect: after the node has stopped serving every shard that was
//! reassigned, or that has another primary (I-3).
//!
//! The answer to a renewal lists, for each table that changed for this node, the shards that the
//! node keeps. This module fetches nothing and creates no rows, so a renewal takes effect as soon
//! as it arrives.

use std::sync::{Arc, Mutex};

use mneme_host::sync::lock;
use mneme_proto::heartbeat::{AssignedShard, Assignments};
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::TableMap;
use rustc_hash::FxHashMap;

use super::CatalogueConnection;
use crate::tables::access::Grants;
use crate::tables::{ShardRole, Table};

/// The assignments from lease renewals, which may be newer than the maps that the node has applied.
#[derive(Debug, Default)]
pub(super) struct Assigned(Mutex<KnownAssignments>);

#[derive(Debug, Default)]
struct KnownAssignments {
    /// All assignments up to this revision are applied.
    revision: Revision,
    /// The revision of the last complete list of assignments.
    complete: Revision,
    /// The latest assignment of each table since the revision `complete`.
    tables: FxHashMap<TableId, (Revision, Vec<AssignedShard>)>,
    /// The revision of the map by which each table is served.
    served: FxHashMap<TableId, Revision>,
    /// The grants of maps that wait to be applied.
    grants: FxHashMap<TableId, (Revision, Arc<Grants>)>,
    /// The last renewal before the lease last ran out, and the revision of the next one.
    lapse: (u64, Revision),
}

impl KnownAssignments {
    /// Returns a copy of `table` with the assignments applied. Returns `None` if the assignments
    /// are no newer than the table's map, or change nothing.
    fn applied_to(&self, table: &Table) -> Option<Arc<Table>> {
        let (revision, kept) = match self.tables.get(&table.id) {
            Some((revision, kept)) => (*revision, kept.as_slice()),
            None => (self.complete, &[][..]),
        };
        let served = self.served.get(&table.id).copied().unwrap_or_default();
        if served >= revision {
            return None;
        }
        keep_only(table, kept).map(Arc::new)
    }
}

/// Stops the shards that are not in `kept` or were reset, demotes those that have another primary,
/// and moves the others to their new epochs. Nothing is promoted here, because a new primary needs
/// the table's current options and grants. Returns `None` if nothing changes.
fn keep_only(table: &Table, kept: &[AssignedShard]) -> Option<Table> {
    let mut changed = None;
    for (index, before) in table.places.iter().enumerate().filter(|(_, p)| p.mine) {
        let found = kept.binary_search_by_key(&index, |kept| kept.shard.0 as usize);
        let now = found.ok().map(|at| (kept[at].epoch, kept[at].began));
        if now == Some((before.epoch, before.began)) {
            continue;
        }
        let local = &mut changed.get_or_insert_with(|| table.clone()).places[index];
        match now {
            Some(now) => (local.epoch, local.began) = now,
            None => local.mine = false,
        }
        if local.mine && local.began == before.began {
            local.is_ahead_of_map = true;
            let is_backup = table.is_replicated && found.is_ok_and(|at| !kept[at].is_primary);
            if is_backup {
                local.role = ShardRole::Backup(None);
            }
            if let Some(rows) = &local.mutable {
                rows.change(|core| {
                    if is_backup {
                        core.follow(local.epoch)
                    } else {
                        core.enter_alone(local.epoch)
                    }
                });
            }
            continue;
        }
        local.lost = false;
        local.outage = None;
        if let Some(rows) = local.mutable.take() {
            rows.replace(local.epoch);
        }
    }
    changed
}

impl Assigned {
    /// Records that the process registered at `revision`. It serves no mutable rows by an older
    /// map.
    pub(super) fn begin(&self, revision: Revision) {
        lock(&self.0).revision = revision;
    }

    /// The revision up to which all assignments are applied.
    pub(super) fn revision(&self) -> Revision {
        lock(&self.0).revision
    }
}

impl CatalogueConnection {
    /// Stops serving the shards that were reassigned up to `revision`.
    pub(super) fn release_reassigned(&self, revision: Revision, assignments: Assignments) {
        let mut heard = lock(&self.assigned.0);
        // Renewals overlap, and a newer answer has already been applied.
        if revision <= heard.revision {
            return;
        }
        heard.revision = revision;
        let tables = &self.engine.tables;
        let concerned = if assignments.complete {
            heard.complete = revision;
            heard.tables.clear();
            tables.all()
        } else {
            let listed = assignments.tables.iter();
            listed.filter_map(|(id, _)| tables.get(*id)).collect()
        };
        for (id, kept) in assignments.tables {
            heard.tables.insert(id, (revision, kept));
        }
        let changed = Vec::from_iter(concerned.iter().filter_map(|table| heard.applied_to(table)));
        tables.replace(&changed);
        // RDMA READs ignore region headers, so deregister now: the next heartbeat confirms that
        // these copies have stopped, and their successors may then serve.
        for table in &changed {
            for (_, shard) in table.shards().filter(|(_, shard)| !shard.is_serving()) {
                let region = shard.core().rows().header().region;
                self.sharing.rdma().deregister(table.id, region);
            }
        }
    }

    /// Marks all tables with [`Table::note_lapse`], also those whose older maps are being applied.
    pub(super) fn note_lapse(&self, renewed_ms: u64, revision: Revision) {
        let mut heard = lock(&self.assigned.0);
        // Before its first renewal, the catalogue counts on the lease of the registration.
        if renewed_ms > 0 {
            heard.lapse = (renewed_ms, revision);
        }
        for table in self.engine.tables.all() {
            table.note_lapse(renewed_ms);
        }
        self.lapsed.notify_one();
    }

    /// Applies the grants of a map ahead of the rest of it.
    pub(crate) fn apply_grants(&self, map: &TableMap) {
        let mut heard = lock(&self.assigned.0);
        let early = heard.grants.get(&map.table).map(|(revision, _)| revision);
        let is_newer = early.or(heard.served.get(&map.table)) < Some(&map.revision);
        if let Some(table) = self.engine.tables.get(map.table).filter(|_| is_newer) {
            let grants = Arc::new(Grants::new(&map.grants));
            heard
                .grants
                .insert(map.table, (map.revision, Arc::clone(&grants)));
            self.engine.tables.replace(&[Arc::new(Table {
                grants,
                ..Table::clone(&table)
            })]);
        }
    }

    /// Starts serving a table, without the shards that were reassigned since its map.
    pub(crate) fn serve(&self, table: Arc<Table>) -> Arc<Table> {
        let revision = table.revision;
        let mut heard = lock(&self.assigned.0);
        heard.served.insert(table.id, revision);
        let mut table = heard.applied_to(&table).unwrap_or(table);
        match heard.grants.get(&table.id) {
            Some((newer, grants)) if *newer > revision => {
                Arc::make_mut(&mut table).grants = Arc::clone(grants)
            }
            _ => drop(heard.grants.remove(&table.id)),
        }
        let (renewed_ms, lapsed_until) = heard.lapse;
        if revision < lapsed_until {
            table.note_lapse(renewed_ms);
        }
        self.engine.tables.put(Arc::clone(&table));
        if table.is_mutable() && table.has_lapsed() {
            self.lapsed.notify_one();
        }
        table
    }
}
