//! The sink for a sealed version: it begins a load, puts rows, and publishes or abandons it.

use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Loader, Table};
use mneme_client::{ClientError, LoadAt, LoadRows};
use mneme_proto::control::NodeRequest;
use mneme_proto::ids::{TableGeneration, TableId};
use mneme_proto::schema::TableKind;
use mneme_proto::snapshot::SnapshotRequest;

use super::{Batch, Keys};
use crate::limits::LOAD_RENEWED_EVERY;

/// What to do with a sealed version once all its rows are loaded.
#[derive(Clone, Copy)]
pub(crate) enum LoadEnd {
    Publish,
    Stage,
}

/// A version that is being loaded. Readers see none of it before it is published (I-8).
pub(crate) struct Load {
    table: TableId,
    pub(crate) loader: Loader,
    is_sealed: bool,
}

impl Load {
    /// Begins a load, for which the nodes reserve memory. A dense table is sized by `rows`, and a
    /// hashed table by `rows_per_shard`.
    pub(crate) fn begin(
        table: &Table,
        rows: u64,
        rows_per_shard: &[u64],
        deadline: Option<Duration>,
    ) -> Result<Self, ClientError> {
        let loader = match table.spec().kind {
            TableKind::Dense { .. } => table.load_dense(rows, deadline)?,
            TableKind::Hashed => table.load(LoadRows::PerShard(rows_per_shard), deadline)?,
        };
        Ok(Self {
            table: table.id(),
            loader,
            is_sealed: false,
        })
    }

    /// Calls `fill`, which puts all rows, and then publishes or stages the version. If it cannot be
    /// filled or sealed, the nodes are told to discard it before this returns.
    pub(crate) fn run<E: From<ClientError>>(
        mut self,
        end: LoadEnd,
        fill: impl FnOnce(&mut Self) -> Result<(), E>,
    ) -> Result<TableGeneration, E> {
        if let Err(error) = fill(&mut self).and_then(|()| Ok(self.seal()?)) {
            self.loader.abandon();
            return Err(error);
        }
        Ok(match end {
            LoadEnd::Publish => self.loader.publish()?,
            LoadEnd::Stage => self.loader.stage()?,
        })
    }

    /// Sends a batch. Its last frames are still in flight while the source reads the next one.
    pub(crate) fn put<E: From<ClientError>>(&mut self, batch: &Batch<'_>) -> Result<(), E> {
        let rows = batch.rows.clone();
        Ok(match &batch.keys {
            _ if rows.is_empty() => Ok(()),
            Keys::Range(ids) => self.loader.put_bytes(LoadAt::Row(ids.start), rows),
            Keys::Integers(keys) => self.loader.put_bytes(LoadAt::Keys(keys), rows),
            Keys::Strings(ids) => self.loader.put_strings(ids, &rows),
        }?)
    }

    /// Seals the rows on the nodes, which may take long. `run` does this itself, so its `fill`
    /// callback calls this only to make a last check between sealing and publishing.
    pub(crate) fn seal(&mut self) -> Result<(), ClientError> {
        if !self.is_sealed {
            self.loader.finish()?;
            self.is_sealed = true;
        }
        Ok(())
    }

    /// Returns a function to call often, which keeps the nodes from discarding the load as idle. A
    /// source that goes shard by shard needs it, because a node may get no rows for a long time.
    pub(crate) fn keep_alive<'a>(&self, client: &'a Client) -> impl FnMut() + use<'a> {
        let generation = self.loader.generation();
        let request = NodeRequest::Snapshot {
            table: self.table,
            request: SnapshotRequest::RenewLoad { generation },
        };
        let nodes = self.loader.nodes();
        let mut renewed = Instant::now();
        move || {
            if renewed.elapsed() >= LOAD_RENEWED_EVERY {
                let requests = Vec::from_iter(nodes.iter().map(|node| (node, request.clone())));
                // The load's next step reports a node that has failed.
                let _ = client.ask_nodes(&requests, client.config().deadline);
                renewed = Instant::now();
            }
        }
    }
}
