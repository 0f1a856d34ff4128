//! A node's part in snapshots: it gives their rows to clients, writes them into repositories, and
//! restores them from there.

mod digest;
mod restore;

use std::sync::{Arc, Mutex};
use std::thread;

use mneme_net::{Certificate, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::grant::Level;
use mneme_proto::ids::TableId;
use mneme_proto::refusal::Refusal;
use mneme_proto::snapshot::{
    FileId, PlaceRequest, PlaceResponse, SnapshotRequest, SnapshotResponse, StoredShard, Written,
};
use mneme_snapshot::{LaneWriter, Store};
use rustc_hash::FxHashMap;
use tokio::sync::Semaphore;
use tokio::task::{block_in_place, spawn_blocking};

use super::catalogue::unexpected;
use super::error::internal;
use super::holdings::Holdings;
use crate::contention::lock;
use crate::engine::Engine;
use crate::limits::{LANE_NICENESS, REPOSITORY_READERS_MAX};
use crate::snapshots::Lane;
use restore::Restore;

/// Answers the requests about snapshots and repositories.
pub(crate) struct Snapshots {
    holdings: Arc<Holdings>,
    /// The repositories that have been used, by name and URL, so that S3 keeps its connections.
    stores: Mutex<FxHashMap<(String, String), Arc<Store>>>,
    /// Permits to read many rows from a repository.
    readers: Semaphore,
}

impl Snapshots {
    pub(super) fn new(holdings: &Arc<Holdings>) -> Self {
        Self {
            holdings: Arc::clone(holdings),
            stores: Mutex::default(),
            readers: Semaphore::new(REPOSITORY_READERS_MAX),
        }
    }

    /// Answers a request whose grant on the table has been checked.
    pub(super) async fn answer(
        &self,
        peer: &Certificate,
        table: TableId,
        request: SnapshotRequest,
    ) -> Result<SnapshotResponse, Refusal> {
        let (engine, table) = (&self.holdings.engine, self.holdings.table(table).await?);
        let owner = peer.qualified();
        let own = |lane| (&*table, &owner, lane);
        match request {
            SnapshotRequest::Begin {
                lane,
                generation,
                shards,
                with_usage,
            } => {
                let what = (generation, with_usage);
                let begun = block_in_place(|| engine.lanes.begin(own(lane), what, &shards))?;
                // Checked afterwards: a node that was paused may have a successor by now (I-3).
                if let (0, Err(refusal)) = (generation.0, engine.moment().check_lease()) {
                    engine.lanes.end(own(lane));
                    return Err(refusal);
                }
                Ok(SnapshotResponse::Rows(begun.rows))
            }
            SnapshotRequest::Read { lane } => {
                let lane = engine.lanes.get(own(lane))?;
                block_in_place(|| lane.next(&engine.tables)).map(SnapshotResponse::Piece)
            }
            SnapshotRequest::Write {
                lane,
                repository,
                file,
                bases,
            } => {
                let store = self.open(peer, &repository, Level::Write).await?;
                self.start_writing(engine.lanes.get(own(lane))?, store, file, bases);
                Ok(SnapshotResponse::Done)
            }
            SnapshotRequest::Poll { lane } => engine.lanes.get(own(lane))?.poll().await,
            SnapshotRequest::End { lane } => {
                engine.lanes.end(own(lane));
                Ok(SnapshotResponse::Done)
            }
            SnapshotRequest::RenewLoad { generation } => {
                let load = self.holdings.open_loads.get((table.id, generation));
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
            } => {
                let store = self.open(peer, &repository, Level::Read).await?;
                let restore = Restore::new(&self.holdings, table, generation, targets).await?;
                self.read(move || restore.run(&store, &source, shape, first_chunk))
                    .await
            }
        }
    }

    /// Executes a request about the snapshots in a repository.
    pub(super) async fn answer_about(
        &self,
        peer: &Certificate,
        repository: &str,
        request: PlaceRequest,
    ) -> Result<PlaceResponse, Refusal> {
        let store = self.open(peer, repository, request.needs()).await?;
        if let Some(action) = request.only_for_admins()
            && peer.principal.role != Role::Admin
        {
            return Err(Refusal::PermissionDenied {
                principal: peer.qualified().to_string(),
                action: format!("{action} repository '{repository}'"),
            });
        }
        let is_long = matches!(
            request,
            PlaceRequest::Verify { .. } | PlaceRequest::Read { .. }
        );
        let caller = peer.qualified().to_string();
        let execute = move || Ok(store.execute(&caller, request)?);
        match is_long {
            true => self.read(execute).await,
            false => spawn_blocking(execute).await.map_err(internal)?,
        }
    }

    /// Runs work that reads many rows from a repository, when it is its turn.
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
    ) -> Result<Arc<Store>, Refusal> {
        let catalogue = &self.holdings.catalogue;
        let all = match catalogue.ask(CatalogueRequest::ListRepositories).await? {
            CatalogueResponse::Repositories(all) => all,
            other => return Err(unexpected(&other)),
        };
        let client = peer.grantee().to_string();
        let mut permitted = all.into_iter().filter(|repository| {
            peer.principal.role == Role::Admin || repository.level(&client) >= Some(needs)
        });
        let Some(repository) = permitted.find(|repository| repository.name == name) else {
            return Err(Refusal::PermissionDenied {
                principal: peer.qualified().to_string(),
                action: format!(
                    "{} repository '{name}': if it exists, an admin can run `mneme repository \
                     grant {name} {} {needs}`",
                    needs.verb(),
                    catalogue.grantee_of(peer)
                ),
            });
        };
        let key = (repository.name, repository.url);
        if let Some(store) = lock(&self.stores).get(&key) {
            return Ok(Arc::clone(store));
        }
        let store = Arc::new(block_in_place(|| Store::repository(&key.0, &key.1))?);
        let mut stores = lock(&self.stores);
        stores.retain(|(of, _), _| of != name);
        stores.insert(key, Arc::clone(&store));
        Ok(store)
    }

    /// Starts the thread that writes a lane, unless a repeated request has started it.
    fn start_writing(
        &self,
        lane: Arc<Lane>,
        store: Arc<Store>,
        file: FileId,
        bases: Vec<StoredShard>,
    ) {
        if !lane.start_writing() {
            return;
        }
        let (engine, own) = (Arc::clone(&self.holdings.engine), Arc::clone(&lane));
        let write = move || {
            // On Linux this lowers the priority of the calling thread only.
            let _ = rustix::process::nice(LANE_NICENESS);
            let writer = LaneWriter::new(&store, file, own.shape, bases).map_err(Refusal::from);
            own.finish(writer.and_then(|writer| write_lane(&engine, &own, writer)));
        };
        let thread = thread::Builder::new().name("mneme-snapshot".into());
        if let Err(error) = thread.spawn(write) {
            lane.finish(Err(internal(error)));
        }
    }
}

fn write_lane(engine: &Engine, lane: &Lane, mut to: LaneWriter<'_>) -> Result<Written, Refusal> {
    while let Some(piece) = lane.next(&engine.tables)? {
        to.add(&piece)?;
    }
    Ok(to.finish()?)
}
