//! A node's link to its catalogue. It rejects a catalogue whose *history*, its sequence of leaders
//! and revisions, does not continue the one that the node has followed.
//!
//! Each request names how far the node has come, and the catalogue carries it out only if its
//! history went through that point. A catalogue that was started from an old copy of its directory
//! thus gives the node no lease and no map, however far its revision has risen since (I-1, I-4).

use std::sync::{Arc, Mutex};
use std::time::Instant;

use mneme_host::sync::lock;
use mneme_net::catalogue::{CatalogueError, CatalogueLink};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::health::NodeHealth;
use mneme_proto::ids::ClusterId;
use mneme_proto::lineage::{Lineage, NodeCall, Position};
use mneme_proto::map::NodeEntry;

use super::unexpected;
use crate::node::directory::{DataDir, DataError};
use crate::node::error::NodeError;

/// The link, and the history that the node has followed.
pub(crate) struct Follower {
    pub(crate) link: CatalogueLink,
    name: String,
    directory: Arc<DataDir>,
    /// The cluster, and how far its history has been followed.
    followed: Mutex<(ClusterId, Lineage)>,
    /// The history position stored in the data directory. Locked while it is being written.
    stored: Mutex<Option<Position>>,
}

/// Why a request was not carried out.
#[derive(Debug)]
pub(crate) enum AskError {
    Catalogue(CatalogueError),
    /// The catalogue has another history.
    OtherHistory(DataError),
    /// The catalogue has this other history, and an operator has run `mneme node rejoin`.
    TakenBack(Lineage),
}

impl<E: Into<CatalogueError>> From<E> for AskError {
    fn from(error: E) -> Self {
        Self::Catalogue(error.into())
    }
}

impl From<AskError> for NodeError {
    fn from(error: AskError) -> Self {
        match error {
            AskError::Catalogue(error) => error.into(),
            AskError::OtherHistory(error) => error.into(),
            AskError::TakenBack(_) => {
                tracing::warn!("the node restarts after `mneme node rejoin`");
                Self::Rebuilt
            }
        }
    }
}

impl Follower {
    /// Reads the history from the data directory. A damaged record is added to `damage`, and the
    /// node then adopts the first history that it meets.
    pub(crate) fn new(
        link: CatalogueLink,
        name: &str,
        directory: &Arc<DataDir>,
        damage: &mut Vec<DataError>,
    ) -> Result<Self, DataError> {
        let followed = directory.lineage(damage)?.unwrap_or_default();
        Ok(Self {
            link,
            name: name.into(),
            directory: Arc::clone(directory),
            stored: followed.1.end().into(),
            followed: followed.into(),
        })
    }

    /// Sets the node's cluster, and forgets the history of any other.
    pub(super) fn enter(&self, cluster: ClusterId) {
        let mut followed = lock(&self.followed);
        if followed.0 != cluster {
            *followed = (cluster, Lineage::default());
        }
    }

    /// Clears the history in memory, when a newly contacted catalogue turns out to be outdated.
    pub(super) fn forget_history(&self) {
        lock(&self.followed).1 = Lineage::default();
    }

    /// The history as far as the node has followed it.
    pub(crate) fn lineage(&self) -> Lineage {
        lock(&self.followed).1.clone()
    }

    /// How far the node has followed a history.
    pub(super) fn position(&self) -> Option<Position> {
        lock(&self.followed).1.end()
    }

    /// Writes the history to the data directory if it has changed since the last write. Blocks.
    pub(crate) fn store(&self) -> Result<(), DataError> {
        let mut stored = lock(&self.stored);
        let position = self.position();
        if position.is_some() && position != *stored {
            let followed = lock(&self.followed).clone();
            self.directory.put_lineage(&followed)?;
            *stored = followed.1.end();
        }
        Ok(())
    }

    /// Copies the data directory to its folder `aside` as a backup, then adopts and stores the
    /// history `lineage`. Nothing else may be writing to the directory.
    pub(super) fn change_history(&self, lineage: Lineage) -> Result<(), DataError> {
        let folder = self.directory.copy_all_aside()?;
        let folder = folder.display();
        tracing::warn!("the node has rejoined this catalogue; its former files are in {folder}");
        lock(&self.followed).1 = lineage;
        self.store()
    }

    /// Sends a request.
    pub(crate) async fn ask(
        &self,
        request: CatalogueRequest,
        deadline: Instant,
    ) -> Result<CatalogueResponse, AskError> {
        Ok(self.ask_with(request, None, deadline).await?.0)
    }

    /// Sends a request with the node's health. Also returns the nodes to probe.
    pub(super) async fn ask_with(
        &self,
        request: CatalogueRequest,
        health: Option<NodeHealth>,
        deadline: Instant,
    ) -> Result<(CatalogueResponse, Vec<NodeEntry>), AskError> {
        loop {
            let position = self.position();
            let call = CatalogueRequest::Following(NodeCall {
                position,
                health: health.clone(),
                request: request.to_bytes().into(),
            });
            let reply = match self.link.ask(call, deadline).await? {
                CatalogueResponse::Followed(reply) => reply,
                other => return Err(unexpected(&other).into()),
            };
            match (reply.response, position) {
                (Some(response), _) if self.advance(position, &reply.lineage) => {
                    return Ok((CatalogueResponse::from_bytes(&response)?, reply.probe));
                }
                (None, Some(position)) if !self.adopt_rebuilt(&reply.lineage) => {
                    return Err(self.refuse(position, reply.lineage, deadline).await);
                }
                // Retry: the node's position has advanced past the one the catalogue checked.
                _ => {}
            }
        }
    }

    /// Merges the catalogue's history `told` into the node's. `told` is known to include the
    /// request's position `sent`. Returns false if the two histories may have diverged.
    fn advance(&self, sent: Option<Position>, told: &Lineage) -> bool {
        let (_, own) = &mut *lock(&self.followed);
        let leader = |lineage: &Lineage| lineage.end().map(|end| end.leader);
        if leader(told) == leader(own) {
            own.revision = own.revision.max(told.revision);
        } else if sent == own.end() || told.continues(own) {
            own.clone_from(told);
        } else {
            // Accept a late answer from an earlier leader in the node's own history.
            return told.end().is_some() && own.continues(told);
        }
        true
    }

    fn adopt_rebuilt(&self, told: &Lineage) -> bool {
        let (_, own) = &mut *lock(&self.followed);
        let is_chosen = told.continues(own) || told.was_rebuilt_without(own);
        if is_chosen {
            own.clone_from(told);
        }
        is_chosen
    }

    /// Reports that the node rejects the catalogue's history, so that the catalogue promotes no
    /// possibly stale copy. Returns `TakenBack` if an operator has told the node to rejoin.
    async fn refuse(&self, position: Position, told: Lineage, deadline: Instant) -> AskError {
        let name = self.name.clone();
        let refuses = CatalogueRequest::Refuses { name, position };
        match self.link.ask(refuses, deadline).await {
            Ok(CatalogueResponse::Rejoins(true)) => AskError::TakenBack(told),
            _ => self.other_history(position),
        }
    }

    fn other_history(&self, seen: Position) -> AskError {
        let name = &self.name;
        let seen = seen.revision;
        let why = format!(
            "the catalogue is older than this node, or has another history: it lacks changes that \
             the node saw up to revision {seen}. Start the catalogue over its newest --data, or \
             found a new one and run `mneme catalogue rebuild`. If the node has followed the wrong \
             catalogue, run `mneme node rejoin {name}`"
        );
        AskError::OtherHistory(DataError::record(self.directory.root(), why))
    }
}
