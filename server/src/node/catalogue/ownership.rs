//! Checks who owns a data directory. A directory belongs to one node of one cluster, and a process
//! checks this before it writes there. A process with another node's name would otherwise drop
//! every table in the directory as not its own.

use std::collections::BTreeMap;
use std::path::PathBuf;

use mneme_host::clock;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::{ClusterId, Incarnation, NodeId, Revision, TableGeneration, TableId};
use mneme_proto::recovery::NodeState;

use super::registration::{find_majority, wait_for_catalogue};
use super::{AskError, Follower, unexpected};
use crate::limits::{CATALOGUE_DEADLINE, MAJORITY_WAIT, REGISTER_DEADLINE};
use crate::node::directory::{DataDir, DataError, IncarnationRecord, StoredTable};
use crate::node::error::NodeError;

/// What a data directory says of its owner.
#[derive(Debug, Clone)]
pub(crate) struct Ownership {
    root: PathBuf,
    /// The last process that used the directory, or `None` for a new directory.
    pub(crate) last: Option<IncarnationRecord>,
    /// The node's name at that time, if a record has it.
    pub(crate) name: Option<String>,
    has_tables: bool,
    /// The newest revision of the catalogue that a table's record has seen.
    revision: Revision,
    /// The published generation of each table that has a record.
    published: BTreeMap<TableId, TableGeneration>,
}

/// Whether the catalogue that a data directory belongs to is available.
#[derive(Debug, Clone, Copy)]
pub(crate) enum OwnCatalogue {
    /// The catalogue answers. If the directory has been in this cluster, the incarnation identifies
    /// the node's previous process.
    Found(ClusterId, Option<Incarnation>),
    /// The catalogue has no majority, or a new catalogue has replaced it.
    Away(IncarnationRecord),
}

impl Ownership {
    /// Reads the ownership from the records `life` and `owner`. If one of them is missing, the
    /// tables' records supply its contents. Directories of releases up to 0.2.0 have no `owner`.
    ///
    /// # Errors
    /// [`DataError::Record`] for a directory that has tables and neither record.
    pub(crate) fn read(
        directory: &DataDir,
        tables: &[StoredTable],
        damage: &mut Vec<DataError>,
    ) -> Result<Self, DataError> {
        let (last, owner) = directory.identity(damage)?;
        let records = || tables.iter().filter_map(|table| table.record.as_ref());
        let newest_entry = |node: NodeId| {
            let entries = records().flat_map(|record| &record.nodes);
            entries
                .filter(|entry| entry.node == node)
                .max_by_key(|entry| entry.incarnation)
        };
        let revision = records().map(|r| r.revision).max().unwrap_or_default();
        let last = last.or_else(|| {
            let owner = owner.as_ref()?;
            let incarnation = newest_entry(owner.node).map(|entry| entry.incarnation);
            Some(IncarnationRecord {
                cluster: owner.cluster,
                term: revision.term(),
                node: owner.node,
                incarnation: incarnation.unwrap_or_default(),
            })
        });
        let root = directory.root().to_owned();
        if last.is_none() && !tables.is_empty() {
            let why = "it has tables, but neither `owner` nor `life` says whose they are: put \
                       one of these files back, or give the node an empty --data";
            return Err(DataError::record(&root, why));
        }
        let name = last.and_then(|last| match owner {
            Some(o) if (o.cluster, o.node) == (last.cluster, last.node) => Some(o.name),
            _ => newest_entry(last.node).map(|entry| entry.name.clone()),
        });
        Ok(Self {
            root,
            last,
            name,
            has_tables: !tables.is_empty(),
            published: records().map(|r| (r.table, r.generation)).collect(),
            revision,
        })
    }

    /// Looks for the directory's catalogue, and checks that the node `name` may use the directory.
    /// A directory without tables may go over to another cluster.
    ///
    /// # Errors
    /// [`NodeError::Data`] if the directory is another node's or another cluster's, or newer than
    /// the catalogue; [`NodeError::Catalogue`] if a node that has nothing to serve finds no
    /// catalogue.
    pub(crate) async fn find_catalogue(
        &self,
        follower: &Follower,
        name: &str,
    ) -> Result<OwnCatalogue, NodeError> {
        let catalogue = &follower.link;
        let Some(last) = self.last else {
            let found = wait_for_catalogue(catalogue).await?;
            return Ok(OwnCatalogue::Found(found.cluster, None));
        };
        catalogue.outgrow(last.cluster, last.term);
        let offline = self.check_name(self.name.as_deref(), name);
        // If the name differs from the recorded one, only the catalogue can confirm that the node
        // was renamed.
        let wait_max = match offline {
            Ok(()) => MAJORITY_WAIT,
            Err(_) => CATALOGUE_DEADLINE,
        };
        let found = if self.has_tables {
            find_majority(catalogue, wait_max).await?
        } else {
            Some(wait_for_catalogue(catalogue).await?)
        };
        match found {
            Some(found) if found.cluster == last.cluster => {
                follower.enter(last.cluster);
                match self.node_state(follower, last.node).await {
                    Err(AskError::TakenBack(lineage)) => {
                        offline?;
                        follower.change_history(lineage)?;
                    }
                    state => self.check_state(state?, name)?,
                }
                Ok(OwnCatalogue::Found(found.cluster, Some(last.incarnation)))
            }
            Some(found) if !found.young && self.has_tables => Err(DataError::OtherCluster {
                path: self.root.clone(),
                found: last.cluster,
                wanted: found.cluster,
            }
            .into()),
            Some(found) if !found.young => Ok(OwnCatalogue::Found(found.cluster, None)),
            _ => Ok(offline.map(|()| OwnCatalogue::Away(last))?),
        }
    }

    /// Compares the directory with what its own catalogue knows.
    pub(super) async fn verify(&self, catalogue: &Follower, name: &str) -> Result<(), NodeError> {
        let Some(IncarnationRecord { node, .. }) = self.last else {
            return Ok(());
        };
        let state = self.node_state(catalogue, node).await?;
        Ok(self.check_state(state, name)?)
    }

    /// Fetches what the catalogue knows of the node. A directory without a recorded history is
    /// compared by revision, tables and versions before it adopts the catalogue's history.
    async fn node_state(&self, catalogue: &Follower, node: NodeId) -> Result<NodeState, AskError> {
        let request = CatalogueRequest::NodeState { node };
        let has_history = catalogue.position().is_some();
        let deadline = clock::now() + REGISTER_DEADLINE;
        match catalogue.ask(request, deadline).await? {
            CatalogueResponse::NodeState(state) if !has_history && self.is_newer_than(&state) => {
                catalogue.forget_history();
                let error = older_catalogue(self.root.clone(), state.revision, self.revision);
                Err(AskError::OtherHistory(error))
            }
            CatalogueResponse::NodeState(state) => Ok(state),
            other => Err(unexpected(&other).into()),
        }
    }

    fn check_state(&self, state: NodeState, name: &str) -> Result<(), DataError> {
        let recorded = || self.name.clone().filter(|_| self.has_tables);
        self.check_name(state.name.or_else(recorded).as_deref(), name)
    }

    /// Returns whether the directory has seen changes that the catalogue does not know. Comparing
    /// revisions is not enough, because the catalogue's revision rises whenever a node dies or
    /// registers.
    fn is_newer_than(&self, state: &NodeState) -> bool {
        let has_newer_table = self.published.keys().any(|table| *table > state.last_table);
        let has_newer_version = state.allocated.iter().any(|(table, allocated)| {
            self.published
                .get(table)
                .is_some_and(|published| published > allocated)
        });
        let same_term = state.revision.term() == self.revision.term();
        state.revision < self.revision || same_term && (has_newer_table || has_newer_version)
    }

    fn check_name(&self, owner: Option<&str>, name: &str) -> Result<(), DataError> {
        let Some(owner) = owner.filter(|owner| *owner != name) else {
            return Ok(());
        };
        let why = format!(
            "it is the data directory of node '{owner}', and the certificate is that of '{name}': \
             give each node its own --data and --cert. If '{name}' is a new name for this node, \
             run `mneme node rename {owner} {name}`"
        );
        Err(DataError::record(&self.root, why))
    }
}

/// The error for a catalogue that was started over an earlier copy of its directory. A node that
/// followed it would drop the tables and versions that were made since.
pub(super) fn older_catalogue(path: PathBuf, found: Revision, seen: Revision) -> DataError {
    let why = format!(
        "the catalogue is older than this node: at its revision {found} it lacks changes that the \
         node saw up to revision {seen}. Start the catalogue over its newest --data, or found a \
         new one and run `mneme catalogue rebuild`"
    );
    DataError::Record { path, why }
}
