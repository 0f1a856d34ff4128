//! The tables of a node. [`LocalCopies`] follows the catalogue's maps: it has [`Storage`] create
//! and drop shards, reports them to the catalogue and hands them to the engine. It works in the
//! background, and makes one change of a table at a time. No table is locked while its mutable rows
//! are made, copied, saved or read.

mod added_state;
mod durability;
mod empty_shards;
mod follow;
mod joining;
mod on_record;
mod preparing;
mod publish;
mod recovering;
mod refresh;
mod removed;
mod replaced;
mod sealed_join;
mod search;
mod unexplained;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, Weak};

use mneme_host::blocking::block_in_place;
use mneme_host::sync::lock;
use mneme_net::Endpoint;
use mneme_proto::ids::{Revision, TableId};
use mneme_proto::map::NodeEntry;
use mneme_proto::schema::Durability;
use tokio::sync::{Notify, watch};

use super::catalogue::CatalogueConnection;
use super::fetcher::Fetcher;
use super::open_loads::OpenLoads;
use super::replication::Replication;
use super::saving::Saver;
use super::storage::{HeldTable, HeldTables, Storage};
use crate::engine::Engine;
use crate::limits::MAPPINGS_PER_REGION;
use crate::metrics::copies::CopyMetrics;
use crate::resources::{check_disk, check_files, check_mappings};
use crate::senders::Links;
use crate::tables::{Outage, Table};
use refresh::Lookups;

pub(crate) use joining::without_rows;
pub(crate) use recovering::{Recovered, RecoveringTables, note_results, targets};
pub(crate) use replaced::state_of;

/// This node's copies of shards, by table.
pub(crate) struct LocalCopies {
    /// A handle for the spawned tasks that copy shards to this node.
    this: Weak<Self>,
    pub(super) catalogue: Arc<CatalogueConnection>,
    pub(super) engine: Arc<Engine>,
    pub(super) storage: Arc<Storage>,
    replication: Replication,
    pub(super) held: Arc<HeldTables>,
    pub(super) open_loads: Arc<OpenLoads>,
    pub(super) recovering: RecoveringTables,
    lookups: Lookups,
    /// The numbers of regions that have passed [`LocalCopies::check_resources`] and are being made.
    promised: Mutex<Vec<Weak<u64>>>,
    pub(super) fetcher: Fetcher,
    pub(super) saver: Saver,
    pub(crate) metrics: CopyMetrics,
    /// Whether every table's map has been applied at least once.
    pub(super) followed: watch::Sender<bool>,
    /// Tables whose record a full disk has kept from being written.
    unwritten: Mutex<BTreeSet<TableId>>,
    /// Notified when a table may have rows that need new regions.
    pub(super) relocation_due: Notify,
}

impl LocalCopies {
    /// The copies of a process that found `tables` in its data directory.
    pub(super) fn new(
        catalogue: Arc<CatalogueConnection>,
        engine: Arc<Engine>,
        storage: Arc<Storage>,
        dialer: Endpoint,
        tables: Vec<(TableId, HeldTable)>,
    ) -> Arc<Self> {
        let recovering = RecoveringTables::of(&tables);
        let held = Arc::new(HeldTables::new(tables));
        let links = Arc::new(Links::new(dialer));
        Arc::new_cyclic(|this| Self {
            this: Weak::clone(this),
            relocation_due: Notify::new(),
            replication: Replication::new(&engine, &catalogue, &storage.sharing, &links),
            fetcher: Fetcher {
                catalogue: Arc::clone(&catalogue),
                engine: Arc::clone(&engine),
                storage: Arc::clone(&storage),
                links,
            },
            saver: Saver::new(&held, &storage),
            catalogue,
            engine,
            storage,
            held,
            open_loads: Arc::default(),
            recovering,
            lookups: Lookups::default(),
            promised: Mutex::default(),
            metrics: CopyMetrics::new(),
            followed: watch::Sender::new(false),
            unwritten: Mutex::default(),
        })
    }

    /// Checks that the disk is not full, and that the process has the files and mappings for more
    /// `regions`. Other checks count these until the result is dropped.
    pub(super) fn check_resources(&self, regions: u64) -> Result<Arc<u64>, String> {
        check_disk(self.storage.directory.root())?;
        check_files(regions)?;
        // A hashed shard is mapped with its first row.
        let unmapped = |table: &Arc<Table>| {
            let empty = table.shards().filter(|(_, shard)| shard.reader.rows() == 0);
            empty.count() as u64 * (1 + u64::from(table.rules.state_bytes > 0))
        };
        let mut promised = lock(&self.promised);
        promised.retain(|regions| regions.strong_count() > 0);
        let making = promised.iter().filter_map(Weak::upgrade);
        let making: u64 = making.map(|regions| *regions).sum();
        let later = making + self.engine.tables.all().iter().map(unmapped).sum::<u64>();
        check_mappings(MAPPINGS_PER_REGION * regions, MAPPINGS_PER_REGION * later)?;
        let own = Arc::new(regions);
        promised.push(Arc::downgrade(&own));
        Ok(own)
    }

    /// Notes that all maps were applied, and frees the leftover regions that no table adopted.
    pub(super) fn all_followed(&self) {
        if !self.followed.send_replace(true) {
            let pools = &self.storage.pools;
            block_in_place(|| pools.iter().for_each(|pool| pool.discard_kept()));
            self.storage.unverified.begin();
        }
    }

    /// Waits until every table's map has been applied and every table is recovered.
    pub(super) async fn until_recovered(&self) {
        // The sender is in `self`, so the channel cannot close.
        let _ = self.followed.subscribe().wait_for(|done| *done).await;
        self.recovering.emptied().await;
    }

    /// Drops a table that was absent from the catalogue at revision `missed`, unless the node has
    /// applied a newer map of it. An older map that arrives late does not recreate the table.
    pub(crate) async fn forget(&self, table: TableId, missed: Revision) {
        let mut held = self.held.lock(table).await;
        if held.revision <= missed {
            self.engine.given_away.forget(table);
            block_in_place(|| self.drop_held(table, &mut held, missed, false));
        }
    }

    /// Drops a table that has no shard on this node at `revision`. Its files are moved to the
    /// folder `aside` instead of deleted if they may be a shard's last copy (`may_be_last`), or if
    /// the catalogue may merely have forgotten the table: it was rebuilt since, or knows this node
    /// by another id.
    fn drop_held(
        &self,
        table: TableId,
        held: &mut HeldTable,
        revision: Revision,
        may_be_last: bool,
    ) {
        self.engine.tables.remove(table);
        self.replication.forget(table);
        self.catalogue.forget_map(table);
        self.open_loads.forget_table(table);
        let is_ours = |node: &NodeEntry| node.node == self.catalogue.registration.node;
        let keep_files = held.record.as_ref().map_or(revision.term() > 0, |record| {
            record.revision.term() < revision.term() || !record.nodes.iter().any(is_ours)
        });
        let kept_in = (keep_files || may_be_last).then_some(revision);
        self.storage
            .drop_table(table, std::mem::take(held), kept_in);
        held.revision = revision;
    }

    /// Probes the nodes that the catalogue names, until the node stops.
    pub(super) async fn probe_peers(self: Arc<Self>) {
        self.replication.probe_peers().await;
    }

    /// Lets the log delete files that belong to no known shard, unless a shard may need them to
    /// recover missing rows. Returns whether such a shard keeps the log from being renewed.
    pub(super) fn release_unclaimed(&self) -> bool {
        if !*self.followed.borrow() || !self.recovering.is_empty() {
            return false;
        }
        let (mut may_miss_rows, mut misses_rows, mut pins_log) = (false, false, false);
        for table in self.engine.tables.all() {
            let misses_replaced = self.misses_replaced(&table);
            may_miss_rows |= misses_replaced.unwrap_or(table.is_sealed());
            misses_rows |= misses_replaced == Some(true);
            let on_disk = table.spec.durability == Durability::Disk;
            for (_, local) in table.own_shards().filter(|_| table.is_mutable()) {
                may_miss_rows |= local.outage.is_some();
                misses_rows |= local.lost && on_disk;
                pins_log |= matches!(local.outage, Some(Outage::Failed(_))) && on_disk;
            }
        }
        if !may_miss_rows && !misses_rows {
            self.storage.log.release_unclaimed();
        }
        pins_log || misses_rows && self.storage.log.has_unclaimed()
    }
}
