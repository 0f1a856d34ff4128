//! A snapshot that only carries a version's rows to the nodes.
//!
//! It never gets a manifest. It is thus not a backup: no restore chooses it, no `prune` counts it,
//! and its creator removes it with the grant `write`.

use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::{FileId, PlaceRequest, RowShape, SnapshotId, StoredFile, StoredShard};
use mneme_snapshot::{Files, STAGING};
use serde::{Deserialize, Serialize};

use super::fill::{Filler, Source};
use super::version::StoredRows;
use crate::limits::LONG_STEP_DEADLINE;
use crate::snapshots::parallel::Tally;
use crate::snapshots::{Place, SnapshotError, Snapshots};

/// An unfinished snapshot in a repository.
pub(crate) struct Staging<'a> {
    client: &'a Client,
    pub(in crate::snapshots) snapshots: Snapshots,
    pub(crate) id: SnapshotId,
    deadline: Option<Duration>,
}

/// The rows that were written into a [`Staging`].
pub(crate) struct StagedRows<'a> {
    pub(crate) staging: Staging<'a>,
    pub(crate) spec: TableSpec,
    pub(crate) shape: RowShape,
    pub(crate) shards: Vec<StoredShard>,
}

/// What each attempt to publish the rows records beside them, before it loads any.
#[derive(Serialize, Deserialize)]
struct Attempt {
    table: TableId,
    load: TableGeneration,
    /// The table's version at that time.
    published: TableGeneration,
}

const ATTEMPT_BYTES_MAX: u64 = 1024;

/// What has become of the earlier attempts.
pub(crate) enum Earlier {
    Published(TableGeneration),
    /// The next attempt is recorded in this file.
    Unpublished(FileId),
}

impl<'a> Staging<'a> {
    /// Begins a new staging snapshot.
    pub(crate) fn begin(
        client: &'a Client,
        repository: &str,
        deadline: Option<Duration>,
    ) -> Result<Self, SnapshotError> {
        let id = SnapshotId(rand::random());
        let staging = Self::open(client, repository, id, deadline)?;
        let name = staging.name();
        staging.snapshots.execute(PlaceRequest::Begin {
            id,
            name,
            base: None,
        })?;
        Ok(staging)
    }

    /// Opens an existing staging snapshot through the nodes that are alive now.
    pub(crate) fn open(
        client: &'a Client,
        repository: &str,
        id: SnapshotId,
        deadline: Option<Duration>,
    ) -> Result<Self, SnapshotError> {
        let known = client.repositories()?;
        if known.iter().all(|known| known.name != repository) {
            return Err(SnapshotError::Options(format!(
                "--through: '{repository}' is not a repository that this client may use: see \
                 `mneme repository list`"
            )));
        }
        let snapshots =
            Snapshots::open(client, &Place::Repository(repository.into()))?.deadline(deadline);
        Ok(Self {
            client,
            snapshots,
            id,
            deadline,
        })
    }

    fn name(&self) -> String {
        format!("{STAGING}{}", self.id)
    }

    /// Whether the snapshot has been neither removed nor pruned.
    pub(crate) fn exists(&self) -> Result<bool, SnapshotError> {
        let listed = self.snapshots.list()?;
        Ok(listed.iter().any(|info| info.name == self.name()))
    }

    /// Removes all its files, also those of failed writers.
    pub(crate) fn remove(&self) -> Result<(), SnapshotError> {
        self.snapshots.abandon(self.id).map_err(|error| {
            let name = self.snapshots.reference(&self.name());
            error.during(format!(
                "the files of {name} may be left until `mneme snapshot delete` or a later prune"
            ))
        })
    }

    /// Ends the loads of earlier commits, so that none of them can publish these rows from now on.
    pub(crate) fn settle(&self, table: &Table) -> Result<Earlier, SnapshotError> {
        let mut file = FileId {
            snapshot: self.id,
            lane: 0,
        };
        let mut attempts = Vec::<Attempt>::new();
        while let Some(bytes) =
            self.snapshots
                .read(&StoredFile::Part(file), 0, ATTEMPT_BYTES_MAX)?
        {
            let damaged = |error: serde_json::Error| mneme_snapshot::Error::Io {
                file: self.snapshots.path(&StoredFile::Part(file)),
                cause: error.into(),
            };
            attempts.push(serde_json::from_slice(&bytes).map_err(damaged)?);
            file.lane += 1;
        }
        attempts.retain(|attempt| attempt.table == table.id());
        attempts
            .iter()
            .try_for_each(|attempt| table.abandon_load(attempt.load))?;
        let map = self.client.table_by_id(table.id())?.map();
        let why = match attempts.last() {
            Some(last) if [map.generation, map.previous].contains(&last.load) => {
                return Ok(Earlier::Published(last.load));
            }
            Some(last) if map.loads.contains(&last.load) => {
                "another commit is under way: try again"
            }
            Some(last) if last.published != map.generation => {
                "the table got another version since an earlier commit, which may have succeeded"
            }
            _ => return Ok(Earlier::Unpublished(file)),
        };
        Err(Refusal::conflict("the commit", why).into())
    }

    /// Makes `load` the only one that may publish these rows.
    pub(crate) fn claim(&self, table: &Table, load: TableGeneration) -> Result<(), SnapshotError> {
        let Earlier::Unpublished(file) = self.settle(table)? else {
            return Err(Refusal::conflict("the commit", "another commit has succeeded").into());
        };
        let attempt = Attempt {
            table: table.id(),
            load,
            published: table.map().generation,
        };
        let bytes = serde_json::to_vec(&attempt).expect("numbers are JSON");
        // No file is replaced, so this fails if another commit has come in between.
        let request = PlaceRequest::WritePart { file, bytes };
        self.snapshots.execute(request).map(drop)
    }
}

impl StagedRows<'_> {
    pub(crate) fn rows(&self) -> u64 {
        self.shards.iter().map(|shard| shard.rows).sum()
    }

    /// The rows as the source of a version whose shards have so many copies.
    pub(crate) fn for_nodes(&self, copies: u32) -> StoredRows<'_> {
        StoredRows {
            filler: Filler {
                client: self.staging.client,
                snapshots: &self.staging.snapshots,
                tally: Tally::new(self.rows() * u64::from(copies)).into(),
                deadline: self.staging.deadline.unwrap_or(LONG_STEP_DEADLINE),
            },
            source: Source {
                spec: &self.spec,
                shape: self.shape,
                shards: &self.shards,
                left_out: &[],
            },
            is_verified: false,
        }
    }
}
