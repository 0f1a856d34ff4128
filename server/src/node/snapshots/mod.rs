//! A node's part in snapshots: it gives their rows to clients, writes them into repositories, and
//! restores them from there.

mod memory;
mod writer;

use std::sync::{Arc, Mutex};

use mneme_host::blocking::{NiceThreads, block_in_place, spawn_blocking};
use mneme_net::{Certificate, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::conversion::Conversion;
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::TAKE_AGAIN;
use mneme_proto::snapshot::{
    PlaceRequest, PlaceResponse, Probe, SnapshotRequest, SnapshotResponse,
};
use mneme_snapshot::{Manifest, Store};
use rustc_hash::FxHashMap;
use tokio::sync::Semaphore;

use super::catalogue::unexpected;
use super::error::internal;
use super::loads::Loads;
use super::local_copies::LocalCopies;
use crate::bulk::digest;
use crate::bulk::restore::Restore;
use crate::contention::lock;
use crate::limits::{LANE_NICENESS, LANES_WORKING_MAX, REPOSITORY_READERS_MAX};
use memory::Memory;
use writer::Writer;

/// Answers the requests about snapshots and repositories.
pub(crate) struct Snapshots {
    local_copies: Arc<LocalCopies>,
    loads: Loads,
    /// The repositories that have been used, by name, so that S3 keeps its connections.
    opened: Mutex<FxHashMap<String, Arc<Opened>>>,
    /// Permits to read many rows from a repository.
    readers: Semaphore,
    memory: Arc<Memory>,
}

/// A repository that has been used.
struct Opened {
    url: String,
    store: Store,
    /// Limits how many lanes (a snapshot's parallel streams of rows) write at once.
    permits: Semaphore,
    /// The threads of its writers. They have a low priority, so that pulls come first.
    threads: NiceThreads,
}

impl Snapshots {
    pub(super) fn new(local_copies: &Arc<LocalCopies>, loads: Loads) -> Self {
        let storage = &local_copies.storage;
        let pools = Vec::from_iter(storage.pools.iter().cloned());
        Self {
            local_copies: Arc::clone(local_copies),
            loads,
            opened: Mutex::default(),
            readers: Semaphore::new(REPOSITORY_READERS_MAX),
            memory: Memory::new(&pools, storage.directory.root()).into(),
        }
    }

    /// The bytes in use for hashes, upload buffers, and rows saved before a push overwrote them.
    pub(super) fn used_bytes(&self) -> u64 {
        self.memory.used_bytes() + self.local_copies.engine.lanes.saved_bytes() as u64
    }

    /// Answers a request whose grant on the table has been checked.
    pub(super) async fn answer(
        &self,
        peer: &Certificate,
        table: TableId,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, Refusal> {
        let engine = &self.local_copies.engine;
        let table = self.local_copies.table(table).await?;
        let owner = peer.qualified();
        let catalogue = &self.local_copies.catalogue;
        let may_get_state = table.is_mutable() && table.rules.state_bytes == 0;
        // The manifest may name an optimizer whose state this node has yet to add.
        if may_get_state
            && matches!(request, SnapshotRequest::Write { .. })
            && catalogue.map_of(table.id).await?.spec.state_bytes() > 0
        {
            let why = format!("the node has not added its optimizer state yet: {TAKE_AGAIN}");
            return Err(Refusal::Snapshot { why });
        }
        match request {
            SnapshotRequest::Begin {
                lane,
                generation,
                shards,
                with_usage,
                ..
            } => {
                let lanes = &engine.lanes;
                let begin = || lanes.begin(&table, &owner, lane, generation, with_usage, &shards);
                let begun = block_in_place(begin)?;
                // Check the lease last: during a pause, another node may have taken over (I-3).
                if let (0, Err(refusal)) = (generation.0, engine.moment().check_lease()) {
                    engine.lanes.end(&table, &owner, lane);
                    return Err(refusal);
                }
                Ok(SnapshotResponse::Rows(begun.rows))
            }
            SnapshotRequest::Read { lane } => {
                let lane = engine.lanes.get(&table, &owner, lane)?;
                engine.pace_lane(&lane).await;
                block_in_place(|| lane.next(&engine.tables)).map(SnapshotResponse::Piece)
            }
            SnapshotRequest::Write {
                lane,
                repository,
                file,
                bases,
            } => {
                let writer = Writer {
                    repository: self.open(peer, &repository, Level::Write).await?,
                    lane: engine.lanes.get(&table, &owner, lane)?,
                    engine: Arc::clone(engine),
                    memory: Arc::clone(&self.memory),
                };
                writer.start(file, bases);
                Ok(SnapshotResponse::Done)
            }
            SnapshotRequest::Poll { lane } => engine.lanes.get(&table, &owner, lane)?.poll().await,
            SnapshotRequest::End { lane } => {
                engine.lanes.end(&table, &owner, lane);
                Ok(SnapshotResponse::Done)
            }
            SnapshotRequest::RenewLoad { generation } => {
                let load = self.local_copies.open_loads.get((table.id, generation));
                load.map(|_| SnapshotResponse::Done)
            }
            SnapshotRequest::Digest {
                generation,
                shards,
                with_state,
            } => block_in_place(|| digest::of_shards(&table, generation, &shards, with_state))
                .map(SnapshotResponse::Digest),
            SnapshotRequest::Restore {
                repository,
                source,
                shape,
                first_chunk,
                generation,
                targets,
                converted_from,
            } => {
                let from = self.open(peer, &repository, Level::Read).await?;
                let conversion = converted_from.filter(|_| generation.0 != 0).map(|from| {
                    Conversion::checked(*from, table.spec.schema.clone(), shape.row_bytes)
                });
                let restore = Restore::new(
                    Arc::clone(&self.local_copies.engine),
                    Box::new(self.loads.clone()),
                    table,
                    generation,
                    targets,
                    conversion.transpose()?,
                )
                .await?;
                self.read(move || restore.run(&from.store, &source, shape, first_chunk))
                    .await
            }
        }
    }

    /// Executes a request about the snapshots in a repository.
    pub(super) async fn answer_repository(
        &self,
        peer: &Certificate,
        repository: &str,
        request: PlaceRequest,
    ) -> Result<PlaceResponse, Refusal> {
        let mut opened = self.open(peer, repository, request.needs()).await?;
        let caller = peer.qualified().to_string();
        if let Some(action) = request.only_for_admins()
            && peer.principal.role != Role::Admin
        {
            let action = format!("{action} repository '{repository}'");
            return Err(Refusal::permission_denied(caller, action));
        }
        match request {
            // Connect anew, so that a probe of a wrong address fails at once.
            PlaceRequest::Probe(Probe::Read) => {
                opened = self.connect(repository, &opened.url, false)?;
            }
            PlaceRequest::Probe(_) | PlaceRequest::Share { .. } => {}
            _ if request.is_read() => {}
            _ => self.check_writable(repository).await?,
        }
        if let PlaceRequest::Commit { manifest } = &request {
            check_series(peer, manifest)?;
        }
        let is_long = matches!(
            request,
            PlaceRequest::Verify { .. }
                | PlaceRequest::Survey(_)
                | PlaceRequest::Read { .. }
                | PlaceRequest::Prune { .. }
        );
        let execute = move || Ok(opened.store.execute(&caller, request)?);
        if is_long {
            self.read(execute).await
        } else {
            spawn_blocking(execute).await.map_err(internal)?
        }
    }

    async fn check_writable(&self, name: &str) -> Result<(), Refusal> {
        let catalogue = &self.local_copies.catalogue;
        match catalogue.ask(CatalogueRequest::ListReadOnly).await {
            Ok(CatalogueResponse::ReadOnly(all)) if all.iter().any(|other| other == name) => {
                let why = format!(
                    "repository '{name}' is read-only: an admin can run `mneme repository add` \
                     again, which makes it writable or shows why it cannot"
                );
                Err(Refusal::Snapshot { why })
            }
            Ok(_) => Ok(()),
            Err(refusal) => Err(refusal),
        }
    }

    /// Runs work that reads many rows from a repository, once a reader permit is free.
    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Refusal> + Send + 'static,
    ) -> Result<T, Refusal> {
        let _turn = self.readers.acquire().await.map_err(internal)?;
        spawn_blocking(work).await.map_err(internal)?
    }

    /// Opens a repository if the principal has the level `needs` for it. The catalogue is asked
    /// each time, so a revoked grant ends with the request that is running (I-13).
    async fn open(
        &self,
        peer: &Certificate,
        name: &str,
        needs: Level,
    ) -> Result<Arc<Opened>, Refusal> {
        let catalogue = &self.local_copies.catalogue;
        let all = match catalogue.ask(CatalogueRequest::ListRepositories).await? {
            CatalogueResponse::Repositories(all) => all,
            other => return Err(unexpected(&other)),
        };
        let client = peer.grantee().to_string();
        let mut permitted = all.into_iter().filter(|repository| {
            peer.principal.role == Role::Admin || repository.level(&client) >= Some(needs)
        });
        let Some(repository) = permitted.find(|repository| repository.name == name) else {
            return Err(Refusal::permission_denied(
                peer.qualified().to_string(),
                format!(
                    "{} repository '{name}': if it exists, an admin can run `mneme repository \
                     grant {name} {} {needs}`",
                    needs.verb(),
                    peer.qualified().name
                ),
            ));
        };
        let known = lock(&self.opened).get(name).cloned();
        if let Some(opened) = known.filter(|opened| opened.url == repository.url) {
            return Ok(opened);
        }
        let opened = self.connect(name, &repository.url, true)?;
        let mut all = lock(&self.opened);
        all.retain(|other, known| other != name || known.url == repository.url);
        Ok(Arc::clone(all.entry(repository.name).or_insert(opened)))
    }

    fn connect(
        &self,
        name: &str,
        url: &str,
        is_server_known: bool,
    ) -> Result<Arc<Opened>, Refusal> {
        let buffers = &self.memory.buffers;
        Ok(Arc::new(Opened {
            url: url.to_owned(),
            store: block_in_place(|| Store::repository(name, url, buffers, is_server_known))?,
            permits: Semaphore::new(LANES_WORKING_MAX),
            threads: NiceThreads::start("mneme-snapshot", LANE_NICENESS).map_err(internal)?,
        }))
    }
}

/// Refuses a manifest that adds a snapshot to another principal's series, unless `peer` is an
/// admin. Pruning that series would otherwise delete its owner's snapshots early (I-13).
fn check_series(peer: &Certificate, manifest: &[u8]) -> Result<(), Refusal> {
    let all = Manifest::decode("the manifest that was sent", manifest)?.all;
    let own = Some(peer.grantee().to_string());
    if peer.principal.role == Role::Admin || all.is_none_or(|all| all.client == own) {
        return Ok(());
    }
    Err(Refusal::permission_denied(
        peer.qualified().to_string(),
        "add a snapshot to the series of another principal",
    ))
}
