//! A storage node: the memory and the shards of one process, and its membership in a cluster.
//!
//! `storage` has the shards in memory and on disk, `local_copies` keeps them as the catalogue's
//! maps require, `replication` starts the senders to backups, `loads` builds sealed versions, and
//! `recovery` reads mutable shards after a start. `saving` writes closed copies to their files,
//! `relocation` gives shards new regions, and `fetcher` and `offers` are the two sides of copying a
//! sealed shard. All of them work in the background. Serving threads find the results in the
//! engine, so that no pull waits for them.
//!
//! ```text
//! directory <- catalogue <- storage, replication <- saving, fetcher <- local_copies
//!           <- offers, relocation <- loads, recovery, scrub <- Node
//! ```

mod audit;
mod catalogue;
mod check;
mod control;
mod digests;
pub mod directory;
mod disk_watch;
mod error;
mod fetcher;
mod housekeeping;
mod loads;
mod local_copies;
mod offers;
mod open_loads;
mod positions;
mod rebuild;
mod recovery;
mod relocation;
mod replication;
mod retry;
mod saving;
mod scan;
mod scrub;
mod sealed_files;
mod snapshots;
mod stop;
mod storage;
mod unregistered;
mod verify_sealed;
mod views;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use mneme_memory::Pool;
use mneme_net::background::boxed;
use mneme_net::catalogue::CatalogueLink;
use mneme_net::tcp::TcpMode;
use mneme_net::{Endpoint, Guard};
use mneme_proto::health::Sickness;
use tokio::runtime::Handle;
use tokio::task::JoinSet;

use crate::clock::{Lease, now_ms};
use crate::engine::Engine;
use crate::limits::Budget;
use crate::log::{Log, LogThreads};
use crate::pools::Pools;
use crate::sharing::SharedRegions;
use crate::sharing::rdma::RdmaSharing;
use catalogue::{CatalogueConnection, Follower, Ownership, Registrant, Revoked};
use directory::{DataDir, StoredTable};
use loads::Loads;
use local_copies::LocalCopies;
use offers::Offers;
use positions::PositionReporter;
use recovery::Recovery;
use relocation::Relocator;
use scrub::Scrubber;
use snapshots::Snapshots;
use storage::{HeldTable, Storage};
use unregistered::Pending;
use verify_sealed::verify_adopted;

pub use check::{Damage, DirectoryCheck, check_directory};
pub use error::NodeError;

/// A running node.
pub struct Node {
    /// This field is declared first, so that the threads stop before the data directory is
    /// unlocked.
    log_threads: LogThreads,
    catalogue: Arc<CatalogueConnection>,
    storage: Arc<Storage>,
    local_copies: Arc<LocalCopies>,
    loads: Loads,
    offers: Offers,
    relocator: Arc<Relocator>,
    snapshots: Snapshots,
    recovery: Arc<Recovery>,
    positions: Arc<PositionReporter>,
    scrubber: Arc<Scrubber>,
    /// The outstanding registration of a process that started unregistered.
    pending: Option<Pending>,
}

/// The identity and resources with which a process becomes a node.
pub(crate) struct Process {
    /// The node's name, as in its certificate.
    pub(crate) name: String,
    /// The address at which others reach the node.
    pub(crate) address: String,
    /// The node's failure domain.
    pub(crate) domain: String,
    /// The host's identity, if clients on the host may read the node's memory directly.
    pub(crate) host: Option<String>,
    /// The local socket for those clients.
    pub(crate) socket: Option<String>,
    /// What the node offers over TCP.
    pub(crate) tcp: TcpMode,
    pub(crate) rdma: RdmaSharing,
    pub(crate) pools: Vec<Arc<Pool>>,
    pub(crate) directory: DataDir,
    pub(crate) cache_dir: Option<std::path::PathBuf>,
    pub(crate) budget: Budget,
    /// The bytes of log between two checkpoints of a shard, if an operator has set them.
    pub(crate) checkpoint_after: Option<u64>,
    pub(crate) catalogue: CatalogueLink,
    /// The endpoint from which other nodes are dialled.
    pub(crate) dialer: Endpoint,
    /// The guards of the listening and the dialling endpoint, which refuse revoked certificates.
    pub(crate) guards: [Arc<Guard>; 2],
}

impl Node {
    /// Starts a node and registers it. It starts unregistered if its catalogue is unavailable.
    ///
    /// # Errors
    /// [`NodeError`]: the data directory, the log or a pool cannot be used, or the catalogue is
    /// silent or refuses the node.
    pub(crate) async fn enter(process: Process) -> Result<Arc<Self>, NodeError> {
        let directory = Arc::new(process.directory);
        let revoked = Revoked::new(directory.revocations()?, process.guards);
        let began_ms = now_ms();
        let found = directory.stored_tables()?;
        let mut damage = Vec::new();
        let ownership = Ownership::read(&directory, &found, &mut damage)?;
        let link = Follower::new(process.catalogue, &process.name, &directory, &mut damage)?;
        // Nothing is written until `find_catalogue` has confirmed that the directory belongs to
        // this node.
        let own = ownership.find_catalogue(&link, &process.name).await?;
        for error in damage.iter().chain(found.iter().flat_map(|t| &t.damage)) {
            tracing::warn!("{error}: the node goes on without this record");
        }
        let journals: Vec<_> = found.iter().flat_map(StoredTable::journals).collect();
        let (log, log_threads) =
            Log::start(directory.log_folder()?, &journals, process.checkpoint_after)?;
        log.await_acknowledged();
        let hold = |stored: StoredTable| (stored.table, HeldTable::found(stored, &log));
        let tables: Vec<_> = found.into_iter().map(hold).collect();
        let registrant = Registrant {
            name: process.name,
            address: process.address,
            domain: process.domain,
            host: process.host,
            rdma: process.rdma.offer(),
            tcp: process.tcp,
            pools: &process.pools,
            directory: &directory,
            ownership: &ownership,
            held: tables.iter().flat_map(|(id, t)| t.contents(*id)).collect(),
        };
        let mut registered = registrant.register(&link, own).await?;
        // Clients may still read the memory of an earlier process in this directory.
        let lease = ownership
            .last
            .map_or_else(Lease::default, |_| Lease::after_readers(began_ms));
        let pending = registered.pending.take();
        let pending = pending.map(|registration| Pending {
            registration,
            ownership,
        });
        let pools = Arc::clone(&registered.pools);
        let sharing = Arc::new(SharedRegions::new(process.socket, pools, process.rdma));
        let engine = Arc::new(Engine::within(process.budget, lease, Arc::clone(&log)));
        if let Some(path) = process.cache_dir {
            engine.cache_dir.open(path);
        }
        let catalogue =
            CatalogueConnection::new(registered, revoked, link, &engine, &sharing, &directory);
        let catalogue = Arc::new(catalogue);
        let cluster = catalogue.registration.cluster;
        let pools = Arc::clone(&catalogue.pools);
        let disk = Arc::clone(&engine.disk_reads.shared);
        let storage = Arc::new(Storage::new(cluster, pools, directory, log, sharing, disk));
        let local_copies = LocalCopies::new(catalogue, engine, storage, process.dialer, tables);
        let relocator = Arc::new(Relocator::new(&local_copies));
        let loads = Loads::new(&local_copies, &relocator);
        Ok(Arc::new(Self {
            log_threads,
            catalogue: Arc::clone(&local_copies.catalogue),
            storage: Arc::clone(&local_copies.storage),
            offers: Offers::new(&local_copies),
            snapshots: Snapshots::new(&local_copies, loads.clone()),
            loads,
            recovery: Arc::new(Recovery::new(&local_copies)),
            positions: Arc::new(PositionReporter::new(&local_copies)),
            scrubber: Arc::new(Scrubber::new(&local_copies, &relocator)),
            relocator,
            local_copies,
            pending,
        }))
    }

    /// Spawns the background tasks that run for the node's lifetime.
    pub(crate) fn spawn_tasks(
        self: &Arc<Self>,
        background: &Handle,
        scrub_interval: Duration,
    ) -> JoinSet<()> {
        let mut tasks = JoinSet::new();
        if let Some(pending) = self.pending.clone() {
            let serve = Arc::clone(self).serve_unregistered(pending);
            tasks.spawn_on(boxed(serve), background);
        }
        let after_registration: [BoxFuture<()>; _] = [
            Box::pin(Arc::clone(&self.catalogue).heartbeats()),
            Box::pin(self.catalogue.follower.link.clone().keep_links()),
            Box::pin(Arc::clone(&self.catalogue).deliver_reports()),
            Box::pin(Arc::clone(&self.catalogue).deliver_claims()),
            Box::pin(Arc::clone(self).watch()),
            Box::pin(Arc::clone(self).watch_disk()),
            Box::pin(Arc::clone(self).keep_records()),
            Box::pin(Arc::clone(&self.local_copies).probe_peers()),
            Box::pin(Arc::clone(&self.recovery).run()),
            Box::pin(Arc::clone(&self.positions).run()),
            Box::pin(Arc::clone(self).housekeeping()),
            Box::pin(Arc::clone(self).free_memory()),
            Box::pin(Arc::clone(self).remove_rows()),
            Box::pin(Arc::clone(&self.relocator).run()),
            Box::pin(Arc::clone(&self.scrubber).run(scrub_interval)),
            Box::pin(Arc::clone(&self.scrubber).renew_log(scrub_interval)),
            Box::pin(Arc::clone(self).watch_for_rebuild()),
        ];
        for task in after_registration {
            let registration = Arc::clone(&self.catalogue.registration);
            let task = async move {
                registration.registered().await;
                task.await;
            };
            tasks.spawn_on(boxed(task), background);
        }
        let sharing = Arc::clone(self.sharing());
        let releasing = Arc::clone(self.sharing());
        let engine = Arc::clone(self.engine());
        let at_once: [BoxFuture<()>; _] = [
            Box::pin(Arc::clone(&self.scrubber).mend_blocks()),
            Box::pin(Arc::clone(&self.scrubber).close_files()),
            Box::pin(Arc::clone(&self.scrubber).keep_versions()),
            Box::pin(verify_adopted(Arc::clone(&self.local_copies))),
            Box::pin(Arc::clone(&self.catalogue).maintain_sessions()),
            Box::pin(Arc::clone(self).watch_views()),
            Box::pin(Arc::clone(self).watch_devices()),
            Box::pin(async move { sharing.rdma().maintain(&engine.tables).await }),
            Box::pin(async move { releasing.release().await }),
        ];
        for task in at_once {
            tasks.spawn_on(task, background);
        }
        tasks
    }

    /// The engine that answers requests.
    #[must_use]
    pub fn engine(&self) -> &Arc<Engine> {
        &self.local_copies.engine
    }

    /// The regions and leases of clients that read this node's memory directly.
    #[must_use]
    pub fn sharing(&self) -> &Arc<SharedRegions> {
        &self.storage.sharing
    }

    /// The node's write-ahead log.
    #[must_use]
    pub fn log(&self) -> &Log {
        &self.storage.log
    }

    /// Ends all writing to the log, and any recovery.
    pub(crate) fn close_log(&self) {
        self.log_threads.close();
    }

    /// Records where the closed log ends: in the data directory, and in the catalogue.
    pub(crate) async fn record_final_positions(&self) {
        self.positions.record_final().await;
    }

    /// The node's memory pools.
    #[must_use]
    pub fn pools(&self) -> &Pools {
        &self.storage.pools
    }

    /// The address that the node advertises to clients and the catalogue.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.catalogue.registration.address
    }

    /// The node's copies of shards.
    pub(crate) fn local_copies(&self) -> &LocalCopies {
        &self.local_copies
    }

    /// The memory of the snapshots that are being taken.
    pub(crate) fn snapshot_bytes(&self) -> u64 {
        self.snapshots.used_bytes()
    }

    /// Whether all shards that belong here are made or recovered, and the lease is live.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        *self.local_copies.followed.borrow()
            && self.local_copies.recovering.is_empty()
            && self.engine().moment().lease_live
    }

    /// Checks that the node serves and takes new shards.
    ///
    /// # Errors
    /// The reason why it does not, for example that it has no lease or is still loading its shards.
    pub fn health(&self) -> Result<(), String> {
        if !self.engine().moment().lease_live {
            return Err("not ready: it has no lease from the catalogue".into());
        }
        if !self.is_ready() {
            return Err("not ready: it is loading its shards".into());
        }
        match self.engine().disk_fault() {
            Some((Sickness::DiskFull, _)) => Err("the disk is full".into()),
            Some((_, what)) => Err(what),
            None => Ok(()),
        }
    }

    /// Waits until the node stops by itself, and says why.
    pub async fn failed(&self) -> Arc<NodeError> {
        self.catalogue.stop.reason().await
    }
}
