//! A node's connection to its catalogue: registration, heartbeats and the lease that they renew,
//! numbers for new regions, and revoked certificates. The connection never creates or drops rows.
//! `local_copies` does that, according to the maps that the connection fetches.

mod activity;
mod certificates;
mod claims;
mod follower;
mod health;
mod heartbeat;
mod lease_renewal;
mod number_block;
mod outbox;
mod ownership;
mod placement;
mod registration;
mod remembered;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Instant;

use bytes::Bytes;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::catalogue::{CatalogueError, MapFetcher};
use mneme_proto::codec::kind_of;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, CopyRemoval, TableRef};
use mneme_proto::heartbeat::{Roster, TableCount};
use mneme_proto::ids::{Revision, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::moves::FinishedMove;
use mneme_proto::recovery::CopyPosition;
use mneme_proto::refusal::Refusal;

use super::directory::DataDir;
use super::error::{NodeError, Stop, internal};
use crate::engine::Engine;
use crate::limits::{CATALOGUE_DEADLINE, REPORTED_SHARDS_AT_ONCE};
use crate::pools::Pools;
use crate::sharing::SharedRegions;
use follower::AskError;
use health::HealthBoard;
use lease_renewal::Assigned;
use outbox::Outbox;

pub(crate) use activity::{ActivityBoard, CopyProgress};
pub(crate) use certificates::Revoked;
pub(crate) use follower::Follower;
pub(crate) use number_block::NumberBlock;
pub(crate) use ownership::{OwnCatalogue, Ownership};
pub(crate) use placement::peer;
pub(crate) use registration::{Registered, Registrant, Registration, find_majority};
pub(crate) use remembered::{FoundCatalogue, RememberedTables, find_catalogue};

/// A running node's connection to its catalogue.
pub(crate) struct CatalogueConnection {
    pub(super) registration: Arc<Registration>,
    pub(super) follower: Follower,
    /// The engine holds the lease and the tables that are served under it.
    engine: Arc<Engine>,
    pub(super) pools: Arc<Pools>,
    directory: Arc<DataDir>,
    /// The newest known term of the catalogue, which counts its rebuilds.
    term: AtomicU64,
    /// Whether the data directory records this process's registration and the term.
    is_recorded: AtomicBool,
    /// Whether a new catalogue has replaced this node's and awaits a rebuild. Nothing is allocated
    /// meanwhile.
    pub(super) awaits_rebuild: AtomicBool,
    numbers: tokio::sync::Mutex<NumberBlock>,
    assigned: Assigned,
    outbox: Outbox,
    fetcher: MapFetcher,
    /// The archived map that was fetched last of each table, to which deltas are applied.
    maps: Mutex<BTreeMap<TableId, (Revision, Bytes)>>,
    /// Notified when tables need new maps because the lease had run out.
    pub(super) lapsed: tokio::sync::Notify,
    /// The list of the cluster's nodes, as stored in the data directory.
    pub(super) roster: tokio::sync::Mutex<Roster>,
    /// The row counts for the next heartbeat.
    counts: Mutex<Option<Vec<TableCount>>>,
    pub(super) activity: ActivityBoard,
    pub(super) health: HealthBoard,
    /// The cluster version as of the last heartbeat; 0 before it.
    pub(super) version: Arc<AtomicU32>,
    pub(super) revoked: Revoked,
    /// Used to end sessions whose certificates have expired or were revoked.
    sharing: Arc<SharedRegions>,
    pub(super) stop: Stop,
}

impl CatalogueConnection {
    pub(super) fn new(
        registered: Registered,
        revoked: Revoked,
        follower: Follower,
        engine: &Arc<Engine>,
        sharing: &Arc<SharedRegions>,
        directory: &Arc<DataDir>,
    ) -> Self {
        let assigned = Assigned::default();
        assigned.begin(registered.revision);
        Self {
            registration: registered.registration,
            follower,
            engine: Arc::clone(engine),
            pools: registered.pools,
            directory: Arc::clone(directory),
            term: registered.term.into(),
            is_recorded: registered.is_recorded.into(),
            awaits_rebuild: false.into(),
            numbers: registered.numbers.into(),
            assigned,
            outbox: Outbox::default(),
            fetcher: MapFetcher::default(),
            maps: Mutex::default(),
            lapsed: tokio::sync::Notify::new(),
            // If the stored roster cannot be read, the first heartbeat replaces it.
            roster: directory.roster().unwrap_or_default().into(),
            counts: Mutex::default(),
            activity: ActivityBoard::default(),
            health: HealthBoard::default(),
            version: Arc::default(),
            revoked,
            sharing: Arc::clone(sharing),
            stop: Stop::default(),
        }
    }

    /// The newest known term of the catalogue, which counts its rebuilds.
    pub(super) fn term(&self) -> u64 {
        self.term.load(Ordering::Relaxed)
    }

    /// The cluster version as of the last heartbeat; 0 before it.
    pub(super) fn cluster_version(&self) -> u32 {
        self.version.load(Ordering::Relaxed)
    }

    /// Asks the catalogue, within the usual deadline.
    pub(super) async fn ask(
        &self,
        request: CatalogueRequest,
    ) -> Result<CatalogueResponse, Refusal> {
        let deadline = clock::now() + CATALOGUE_DEADLINE;
        self.ask_until(deadline, request).await
    }

    /// Sends a request to the catalogue.
    pub(super) async fn ask_until(
        &self,
        deadline: Instant,
        request: CatalogueRequest,
    ) -> Result<CatalogueResponse, Refusal> {
        let answer = self.follower.ask(request, deadline).await;
        #[cfg(mneme_simulation)]
        mneme_host::simulated::host().catalogue_lag().await;
        answer.map_err(|error| self.refusal_of(error))
    }

    /// Sends a request that the catalogue answers with `Done`.
    async fn submit(&self, request: CatalogueRequest) -> Result<(), Refusal> {
        match self.ask(request).await? {
            CatalogueResponse::Done { .. } => Ok(()),
            other => Err(unexpected(&other)),
        }
    }

    /// Converts `error` to a refusal, and stops the node if another process has replaced it or
    /// after `node rejoin`. If the catalogue's history has diverged from the node's, the node keeps
    /// running without a lease, so that its rows stay in memory.
    fn refusal_of(&self, error: AskError) -> Refusal {
        let why = match error {
            AskError::Catalogue(CatalogueError::Refused(refusal)) => {
                if matches!(refusal, Refusal::StaleIncarnation { .. }) {
                    self.stop.request(NodeError::Refused(refusal.clone()));
                }
                return refusal;
            }
            AskError::Catalogue(other) => other.to_string(),
            AskError::OtherHistory(error) => error.to_string(),
            AskError::TakenBack(_) => {
                self.stop.request(error.into());
                "the node starts again".into()
            }
        };
        Refusal::unavailable(why)
    }

    /// Fetches the log positions that the catalogue has recorded for this node's mutable copies.
    pub(super) async fn positions(&self) -> Result<Vec<CopyPosition>, Refusal> {
        let node = self.registration.node;
        match self.ask(CatalogueRequest::NodeState { node }).await? {
            CatalogueResponse::NodeState(state) => Ok(state.positions),
            other => Err(unexpected(&other)),
        }
    }

    /// Reports the log positions of mutable copies to the catalogue.
    pub(super) async fn report_positions(&self, all: &[CopyPosition]) -> Result<(), Refusal> {
        let node = self.registration.node;
        let incarnation = self.registration.incarnation();
        for positions in all.chunks(REPORTED_SHARDS_AT_ONCE).map(<[_]>::to_vec) {
            let request = CatalogueRequest::ReportPositions {
                node,
                incarnation,
                positions,
            };
            self.submit(request).await?;
        }
        Ok(())
    }

    /// Asks the catalogue to remove copies from replica sets whose primary is this process. The
    /// catalogue ignores removals that name an outdated epoch. A later map shows the result.
    pub(super) async fn remove_copies(
        &self,
        table: TableId,
        copies: Vec<CopyRemoval>,
    ) -> Result<(), Refusal> {
        let request = CatalogueRequest::RemoveCopies {
            node: self.registration.node,
            incarnation: self.registration.incarnation(),
            table,
            copies,
        };
        self.submit(request).await
    }

    /// Asks the catalogue to end moves. A later map shows the resulting replica sets.
    pub(super) async fn finish_moves(
        &self,
        table: TableId,
        moves: Vec<FinishedMove>,
    ) -> Result<(), Refusal> {
        let request = CatalogueRequest::FinishMoves {
            node: self.registration.node,
            incarnation: self.registration.incarnation(),
            table,
            moves,
        };
        match self.submit(request).await {
            Err(Refusal::UnknownTable { .. }) => Ok(()),
            outcome => outcome,
        }
    }

    /// A table's staged versions as of now.
    pub(super) async fn staged_of(&self, table: TableId) -> Result<Vec<TableGeneration>, Refusal> {
        let table = TableRef::Id(table);
        match self.ask(CatalogueRequest::Versions { table }).await? {
            CatalogueResponse::Versions(all) => {
                Ok(all.staged.iter().map(|v| v.generation).collect())
            }
            other => Err(unexpected(&other)),
        }
    }

    /// A table's map as of now.
    pub(super) async fn map_of(&self, table: TableId) -> Result<TableMap, Refusal> {
        let known = lock(&self.maps).get(&table).cloned();
        let known = known.as_ref().map(|(revision, map)| (*revision, &map[..]));
        let deadline = clock::now() + CATALOGUE_DEADLINE;
        let ask = |request| self.ask_until(deadline, request);
        let archive = self.fetcher.fetch(table, known, ask);
        self.decode_map(archive.await?)
    }

    /// Decodes a map that the catalogue has sent, and keeps its archive.
    pub(super) fn decode_map(&self, archive: Bytes) -> Result<TableMap, Refusal> {
        let map = TableMap::from_bytes(&archive).map_err(internal)?;
        let own = self.registration.node;
        if map.nodes.iter().any(|entry| entry.node == own) {
            lock(&self.maps).insert(map.table, (map.revision, archive));
        }
        Ok(map)
    }

    /// Forgets the archived map of a table that has left this node.
    pub(super) fn forget_map(&self, table: TableId) {
        lock(&self.maps).remove(&table);
    }
}

/// Builds the internal error for a catalogue response of the wrong type.
pub(super) fn unexpected(answer: &CatalogueResponse) -> Refusal {
    Refusal::internal(format!("the catalogue answered with {}", kind_of(answer)))
}
