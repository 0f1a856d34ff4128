//! Loads a new generation (table version) beside the one that is served. Readers see none of it
//! until it is published as a whole (I-8), which [`super::seal`] does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_host::{clock, limit};
use mneme_net::background::boxed;
use mneme_proto::control::{CatalogueRequest, NodeRequest, SealedReplica};
use mneme_proto::dense::DenseLayout;
use mneme_proto::ids::{ShardIndex, TableGeneration};
use mneme_proto::limits::FRAME_KEYS_MAX;
use mneme_proto::publish::{MergeStep, Source, VersionNote};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{TableKind, TableSpec};
use mneme_proto::snapshot::SnapshotRequest;
use mneme_proto::string_ids;
use tokio::task::JoinSet;

use super::checks::{RowCounts, VersionChecks};
use super::copies::{Participant, Participants};
use super::frame::{self, LoadFrame};
use super::seal::sealed_of;
use crate::cluster::done;
use crate::error::ClientError;
use crate::limits::{
    FRAMES_IN_FLIGHT, MERGE_STEPS_PER_NODE, PUSH_FRAME_BYTES, SEAL_RENEWED_EVERY, made_within,
};
use crate::maps::patience::Patience;
use crate::router::Router;
use crate::snapshots::Node;
use crate::table::Table;
use crate::table::strings::to_store;

/// The rows that a load will send, so that every node can reserve memory, or refuse, in advance.
#[derive(Debug, Clone, Copy)]
pub enum LoadRows<'a> {
    /// All rows of a dense table, as many as it has; [`Table::load_dense`] takes another number.
    Dense,
    /// These keys of a hashed table, in any order, none twice.
    Keys(&'a [u64]),
    /// This many rows per shard, in order of shards (see [`Table::rows_per_shard`]).
    PerShard(&'a [u64]),
}

/// Which rows a [`Loader::put`] sends.
#[derive(Debug, Clone, Copy)]
pub enum LoadAt<'a> {
    /// Rows of a dense table from this id on.
    Row(u64),
    /// The rows of these keys of a hashed table.
    Keys(&'a [u64]),
}

/// A generation being loaded. Readers see none of it before [`Loader::publish`]. The nodes keep the
/// load for as long as the loader lives. Dropping an unfinished loader tells them to discard it.
#[derive(Debug)]
pub struct Loader {
    table: Table,
    router: Arc<Router>,
    nodes: Arc<Participants>,
    generation: TableGeneration,
    /// The layout of the new version, if the table is dense.
    dense: Option<DenseLayout>,
    deadline: Option<Duration>,
    /// The rows of the new version.
    rows: u64,
    /// The rows with a NaN or an infinity among those that were put.
    non_finite_rows: u64,
    /// Whether the caller has given the version its note.
    is_noted: AtomicBool,
    /// The extra time of the steps that process all rows.
    whole: Duration,
    /// The number of rows put so far, per shard. For a hashed shard it is the next row's slot.
    put: Vec<u64>,
    /// The frames in flight. They are sent while the caller prepares the next rows.
    sending: JoinSet<Result<(), ClientError>>,
    /// Keeps the load from expiring at nodes that get no rows for a long time. It ends when it is
    /// dropped.
    renewing: JoinSet<!>,
    replicas: Vec<SealedReplica>,
    over: bool,
}

#[mneme_macros::blocking]
impl Table {
    /// Counts keys by shard, for [`LoadRows::PerShard`]; feed it all keys, in any portions.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`].
    pub fn rows_per_shard<'k>(
        &self,
        keys: impl IntoIterator<Item = &'k u64>,
    ) -> Result<Vec<u64>, ClientError> {
        let router = self.cached().router();
        let mut rows = vec![0; router.shards() as usize];
        for &key in keys {
            rows[router.shard(key).map_err(Refusal::from)? as usize] += 1;
        }
        Ok(rows)
    }

    /// Begins to load a new generation. `deadline` applies to each step, and `None` means the
    /// client's default. Steps that process all rows get extra time according to their size, and by
    /// default go on while the nodes make progress.
    ///
    /// # Errors
    /// [`Refusal::Limit`] if a node has no room; [`Refusal::TableState`]; [`Refusal::Shape`] for
    /// rows that do not fit the table's kind.
    pub async fn load(
        &self,
        rows: LoadRows<'_>,
        deadline: Option<Duration>,
    ) -> Result<Loader, ClientError> {
        let dense = self.cached().router().dense().copied();
        self.begin_load(rows, dense, false, deadline).await
    }

    /// Like [`Table::load`], for the version of an erasure, which the table's protection allows.
    /// A dense one has `dense_rows` rows.
    #[doc(hidden)]
    pub async fn load_to_erase(
        &self,
        rows: LoadRows<'_>,
        dense_rows: u64,
        deadline: Option<Duration>,
    ) -> Result<Loader, ClientError> {
        let dense = self.spec().dense_layout();
        let dense = dense.map(|layout| layout.with_rows(dense_rows));
        self.begin_load(rows, dense, true, deadline).await
    }

    /// Like [`Table::load`] for a dense table, but the new version has `rows` rows, which may
    /// differ from the current number. The table has that size while this version is published.
    ///
    /// # Errors
    /// As [`Table::load`]; [`Refusal::Schema`] if the table's limits, padding key or Engram
    /// geometry do not allow that number.
    pub async fn load_dense(
        &self,
        rows: u64,
        deadline: Option<Duration>,
    ) -> Result<Loader, ClientError> {
        let mut spec = TableSpec::clone(&self.spec());
        if spec.kind != TableKind::Hashed {
            spec.kind = TableKind::Dense { rows };
            spec.validate().map_err(Refusal::from)?;
        }
        self.begin_load(LoadRows::Dense, spec.dense_layout(), false, deadline)
            .await
    }

    #[tracing::instrument(level = "debug", skip_all, fields(table = self.spec().name))]
    async fn begin_load(
        &self,
        rows: LoadRows<'_>,
        dense: Option<DenseLayout>,
        is_erasure: bool,
        deadline: Option<Duration>,
    ) -> Result<Loader, ClientError> {
        let counts = self.load_counts(rows, dense)?;

        let (generation, router) = self
            .begin_generation(true, is_erasure, self.cluster().deadline(deadline))
            .await?;
        // A live node stands in for a shard whose nodes are all dead. A lost copy is recreated.
        let nodes = router.copies_by_node(|node, _| !node.dead);
        let put = vec![0; router.shards() as usize];
        let row_bytes = router.spec.row_bytes().into();
        let all_rows: u64 = counts.iter().sum();
        let mut loader = Loader {
            table: self.clone(),
            router,
            nodes: Arc::new(Participants::new(self.cached(), nodes)),
            generation,
            dense,
            deadline,
            rows: all_rows,
            non_finite_rows: 0,
            is_noted: false.into(),
            whole: made_within(all_rows.saturating_mul(row_bytes)),
            put,
            sending: JoinSet::new(),
            renewing: JoinSet::new(),
            replicas: Vec::new(),
            over: false,
        };
        let renew = keep_open(self.clone(), Arc::clone(&loader.nodes), generation);
        loader
            .renewing
            .spawn_on(boxed(renew), &self.cluster().runtime);
        let rows = |shard: &ShardIndex| (*shard, counts[shard.0 as usize]);
        let begin = |node: &Participant| NodeRequest::BeginLoad {
            table: self.id(),
            generation,
            shards: node.shards.iter().map(rows).collect(),
        };
        let patience = &Patience::new(self.cluster(), deadline, loader.whole);
        match loader.nodes.ask_all(begin, patience).await {
            Ok(_) => Ok(loader),
            Err(error) => {
                loader.abandon().await;
                Err(error)
            }
        }
    }
}

impl Table {
    /// The number of rows that each shard will receive.
    fn load_counts(
        &self,
        rows: LoadRows<'_>,
        dense: Option<DenseLayout>,
    ) -> Result<Vec<u64>, ClientError> {
        let shards = self.cached().router().shards();
        match (rows, dense) {
            (LoadRows::Dense, Some(layout)) => {
                Ok((0..shards).map(|s| layout.rows_of_shard(s)).collect())
            }
            (LoadRows::Dense, None) => Err(shape_error("dense rows", "keys: it is hashed")),
            (_, Some(_)) => Err(shape_error("keys", "rows: it is dense")),
            (LoadRows::Keys(keys), None) => self.rows_per_shard(keys),
            (LoadRows::PerShard(counts), None) if counts.len() == shards as usize => {
                Ok(counts.to_vec())
            }
            (LoadRows::PerShard(counts), None) => {
                let found = format!("{} counts", counts.len());
                Err(shape_error(found, format!("{shards} shards")))
            }
        }
    }
}

#[mneme_macros::blocking]
impl Loader {
    /// The generation being loaded.
    #[must_use]
    pub fn generation(&self) -> TableGeneration {
        self.generation
    }

    /// The rows with a NaN or an infinity among those that were put.
    #[doc(hidden)]
    #[must_use]
    pub fn non_finite_rows(&self) -> u64 {
        self.non_finite_rows
    }

    /// The nodes that make copies of the version.
    #[blocking(hidden)]
    pub(crate) fn nodes(&self) -> Vec<Node> {
        let node = |node: &Participant| Node {
            route: node.route.clone(),
            table: Some(self.table.clone()),
            shards: node.shards.clone(),
        };
        self.nodes.all().map(node).collect()
    }

    /// Sends rows, `row_bytes` each; they are copied. See [`Loader::put_bytes`].
    ///
    /// # Errors
    /// As `Loader::put_bytes`.
    pub async fn put(&mut self, at: LoadAt<'_>, rows: &[u8]) -> Result<(), ClientError> {
        self.put_bytes(at, Bytes::copy_from_slice(rows)).await
    }

    /// Sends rows of `row_bytes` each. Rows of a dense table are not copied. Call it as often as
    /// needed, and send every row of the load exactly once. It returns when few enough frames are
    /// in flight for the next call; [`Loader::finish`] waits for all of them.
    ///
    /// # Errors
    /// [`Refusal::Shape`], [`Refusal::RowOutOfRange`], refusals of nodes,
    /// [`ClientError::Unavailable`], of these rows or of earlier ones. The load cannot be finished
    /// after an error.
    pub async fn put_bytes(&mut self, at: LoadAt<'_>, rows: Bytes) -> Result<(), ClientError> {
        self.put_with(at, &[], rows).await
    }

    /// Sends rows of a table of string ids. The load was begun with their keys
    /// ([`crate::string_key`]).
    ///
    /// # Errors
    /// As [`Loader::put_bytes`].
    pub async fn put_strings(
        &mut self,
        ids: &[impl AsRef<str>],
        rows: &[u8],
    ) -> Result<(), ClientError> {
        let (ids, keys) = to_store(ids)?;
        self.put_with(LoadAt::Keys(&keys), &ids, Bytes::copy_from_slice(rows))
            .await
    }

    async fn put_with(
        &mut self,
        at: LoadAt<'_>,
        ids: &[&str],
        rows: Bytes,
    ) -> Result<(), ClientError> {
        let row_bytes = self.router.spec.row_bytes() as usize;
        let count = match at {
            LoadAt::Row(_) => rows.len() / row_bytes,
            LoadAt::Keys(keys) => keys.len(),
        };
        if rows.len() != count * row_bytes {
            let found = format!("{} B", rows.len());
            return Err(shape_error(found, format!("{row_bytes} B a row")));
        }
        self.non_finite_rows += self.router.spec.schema.non_finite_rows(&rows, row_bytes);
        let frames = match (at, self.dense) {
            (LoadAt::Row(first), Some(layout)) => self.dense_frames(&layout, first, rows)?,
            (LoadAt::Keys(keys), None) => self.keyed_frames(keys, ids, &rows)?,
            (LoadAt::Row(_), None) => return Err(shape_error("row ids", "keys: it is hashed")),
            (LoadAt::Keys(_), Some(_)) => return Err(shape_error("keys", "row ids: it is dense")),
        };
        // The copies of a shard share the memory of its frames, and keyed rows go to all nodes at
        // once.
        let spread = if self.dense.is_none() {
            2 * self.nodes.all().count()
        } else {
            0
        };
        let window = spread.max(FRAMES_IN_FLIGHT * self.nodes.positions(0).count().max(1));
        for (node, frames) in frame::requests(frames, &self.nodes, self.table.id(), self.generation)
        {
            while self.sending.len() >= window {
                self.sent().await?;
            }
            let table = self.table.clone();
            let nodes = Arc::clone(&self.nodes);
            let until = self.until();
            let send = async move {
                let node = nodes.at(node);
                nodes
                    .run(node, frame::send(&table, &node.route, &frames, until))
                    .await
                    .map(drop)
            };
            self.sending
                .spawn_on(boxed(send), &self.table.cluster().runtime);
        }
        Ok(())
    }

    /// Has each copy of a shard copy rows of the published version into the load. It returns when
    /// few enough steps are under way for the next call.
    #[doc(hidden)]
    pub async fn merge(&mut self, step: MergeStep) -> Result<(), ClientError> {
        let copies = Vec::from_iter(self.nodes.positions(step.shard.0));
        let request = Arc::new(NodeRequest::MergeRows {
            table: self.table.id(),
            generation: self.generation,
            step: Box::new(step),
        });
        for node in copies {
            while self.sending.len() >= MERGE_STEPS_PER_NODE * self.nodes.all().count().max(1) {
                self.sent().await?;
            }
            let table = self.table.clone();
            let nodes = Arc::clone(&self.nodes);
            let request = Arc::clone(&request);
            let until = self.until();
            let send = async move {
                let node = nodes.at(node);
                let ask = table
                    .cached()
                    .ask_node_with_retries(&node.route, &request, until);
                nodes.run(node, ask).await.map(drop)
            };
            self.sending
                .spawn_on(boxed(send), &self.table.cluster().runtime);
        }
        Ok(())
    }

    /// Has the catalogue record a note of this version. It needs cluster version 4, and with
    /// `sources` 5.
    #[doc(hidden)]
    #[blocking(uninterrupted)]
    pub async fn note(&self, note: VersionNote, sources: Vec<Source>) -> Result<(), ClientError> {
        self.is_noted.store(true, Ordering::Relaxed);
        let request = CatalogueRequest::NoteVersion {
            table: self.table.id(),
            generation: self.generation,
            note,
            sources,
        };
        done(self.table.cached().ask(request, self.until()).await?)
    }

    /// Drops the loader without discarding its finished load. The caller publishes or abandons it.
    #[doc(hidden)]
    pub fn keep(mut self) {
        self.over = true;
    }

    /// Waits until one frame in flight has completed.
    async fn sent(&mut self) -> Result<(), ClientError> {
        match self.sending.join_next().await {
            // Discard the load now: the caller may load again, and needs the memory and the quota.
            Some(Ok(Err(refused @ ClientError::Refused(_)))) => {
                self.discard().await;
                Err(refused)
            }
            Some(Ok(sent)) => sent,
            Some(Err(ended)) => match ended.try_into_panic() {
                Ok(panic) => std::panic::resume_unwind(panic),
                // The runtime is ending, and with it the client.
                Err(_) => Err(ClientError::Unexpected {
                    from: "the client's runtime".into(),
                    what: "its end".into(),
                }),
            },
            None => Ok(()),
        }
    }

    /// Waits for all frames, then has every node verify, seal and keep the rows that it received.
    ///
    /// # Errors
    /// Refusals of nodes: rows missing, a key twice; [`ClientError::Unavailable`].
    pub async fn finish(&mut self) -> Result<&[SealedReplica], ClientError> {
        while !self.sending.is_empty() {
            self.sent().await?;
        }
        if self.non_finite_rows > 0 && !self.is_noted.load(Ordering::Relaxed) {
            let note = VersionNote {
                non_finite_rows: self.non_finite_rows,
                ..VersionNote::default()
            };
            self.note(note, Vec::new()).await?;
        }
        let table = self.router.table;
        let generation = self.generation;
        let finish = |_: &Participant| NodeRequest::FinishLoad { table, generation };
        let patience = &Patience::new(self.table.cluster(), self.deadline, self.whole);
        let answers = self.nodes.ask_all(finish, patience).await?;
        self.replicas = sealed_of(answers)?;
        Ok(&self.replicas)
    }

    /// Finishes the load unless that was done. A refused load's memory is free on return.
    async fn finish_or_discard(&mut self) -> Result<(), ClientError> {
        if !self.replicas.is_empty() {
            return Ok(());
        }
        let finished = self.finish().await.map(drop);
        if matches!(finished, Err(ClientError::Refused(_))) {
            self.discard().await;
        }
        finished
    }

    /// Publishes the generation atomically to all readers (I-8). Calls `finish` first if needed.
    ///
    /// # Errors
    /// [`Refusal::Schema`] if it fails the [`VersionChecks`], and is discarded;
    /// [`Refusal::Conflict`] if a replica changed since it was finished.
    #[blocking(uninterrupted)]
    pub async fn publish(self) -> Result<TableGeneration, ClientError> {
        self.publish_with(VersionChecks::default()).await
    }

    /// Like [`Loader::publish`], with other checks. It logs their warnings.
    ///
    /// # Errors
    /// As [`Loader::publish`].
    #[blocking(uninterrupted)]
    pub async fn publish_with(
        mut self,
        checks: VersionChecks,
    ) -> Result<TableGeneration, ClientError> {
        self.finish_or_discard().await?;
        let warnings = match self.check(checks).await {
            Ok(warnings) => warnings,
            Err(refusal) => {
                self.discard().await;
                return Err(refusal.into());
            }
        };
        let replicas = std::mem::take(&mut self.replicas);
        let published = self
            .table
            .publish_replicas(self.generation, replicas, self.until())
            .await;
        // Unless the catalogue refused, the generation may be published and must not be discarded.
        self.over = !matches!(published, Err(ClientError::Refused(_)));
        let generation = self.generation;
        if !self.over {
            self.abandon().await;
        }
        published?;
        for warning in warnings.into_iter().flatten() {
            tracing::warn!("{warning}");
        }
        Ok(generation)
    }

    async fn check(&self, checks: VersionChecks) -> Result<[Option<String>; 2], Refusal> {
        let name = self.table.name();
        let before = self.table.replaced_by_version().await;
        let new = RowCounts {
            rows: self.rows,
            non_finite_rows: self.non_finite_rows,
        };
        let few_rows = checks.rows(&name, new.rows, before.rows)?;
        Ok([few_rows, checks.values(&name, new, before)?])
    }

    /// Cancels the load and tells the nodes to discard it.
    #[blocking(uninterrupted)]
    pub async fn abandon(mut self) {
        self.discard().await;
    }

    async fn discard(&mut self) {
        if !self.over {
            self.sending.shutdown().await;
            self.table
                .abandon(&self.nodes.routes(), self.generation)
                .await;
            self.over = true;
        }
    }

    /// Stages the generation for a later [`Table::publish`], and discards any generation that was
    /// staged before. Calls `finish` first if needed. It stays staged for as long as its nodes run.
    ///
    /// # Errors
    /// As [`Loader::finish`].
    #[blocking(uninterrupted)]
    pub async fn stage(mut self) -> Result<TableGeneration, ClientError> {
        self.finish_or_discard().await?;
        self.over = true;
        self.table.forget_staged_before(self.generation).await?;
        Ok(self.generation)
    }

    fn until(&self) -> Instant {
        self.table.cluster().deadline(self.deadline)
    }

    /// Cuts consecutive dense rows into frames: blocks stay together on their shard.
    fn dense_frames(
        &self,
        layout: &DenseLayout,
        first: u64,
        rows: Bytes,
    ) -> Result<Vec<LoadFrame>, ClientError> {
        let row_bytes = self.router.spec.row_bytes() as usize;
        let out_of_range = |row| Refusal::RowOutOfRange {
            row,
            rows: layout.rows(),
        };
        let count = (rows.len() / row_bytes) as u64;
        let last = first.saturating_add(count).saturating_sub(1);
        if count > 0 && last >= layout.rows() {
            return Err(out_of_range(last).into());
        }
        let mut frames = Vec::new();
        let mut id = first;
        let mut left = rows;
        while !left.is_empty() {
            let (shard, local) = layout.locate(id).ok_or_else(|| out_of_range(id))?;
            let in_block = layout.block_rows() - (id & (layout.block_rows() - 1));
            let run = (in_block as usize)
                .min(self.frame_rows())
                .min(left.len() / row_bytes);
            let here = left.split_to(run * row_bytes);
            frames.push(LoadFrame::new(shard, local, run, here));
            id += run as u64;
        }
        Ok(frames)
    }

    /// Groups keyed rows by shard; each takes the next slot of its shard.
    fn keyed_frames(
        &mut self,
        keys: &[u64],
        ids: &[&str],
        rows: &[u8],
    ) -> Result<Vec<LoadFrame>, ClientError> {
        let row_bytes = self.router.spec.row_bytes() as usize;
        let frame_rows = self.frame_rows();
        let mut open: Vec<Option<usize>> = vec![None; self.router.shards() as usize];
        let mut frames: Vec<(LoadFrame, Vec<u8>)> = Vec::new();
        let has_capacity = |frame: &LoadFrame| {
            frame.count < frame_rows && frame.ids.len() < limit!(PUSH_FRAME_BYTES)
        };
        let mut ids = ids.iter();
        for (&key, row) in keys.iter().zip(rows.chunks_exact(row_bytes)) {
            let shard = self.router.shard(key).map_err(Refusal::from)?;
            let next = &mut self.put[shard as usize];
            let place = match open[shard as usize] {
                Some(place) if has_capacity(&frames[place].0) => place,
                _ => {
                    frames.push((LoadFrame::new(shard, *next, 0, Bytes::new()), Vec::new()));
                    open[shard as usize] = Some(frames.len() - 1);
                    frames.len() - 1
                }
            };
            *next += 1;
            let (frame, gathered) = &mut frames[place];
            frame.keys.push(key.into());
            if let Some(id) = ids.next() {
                string_ids::append(&mut frame.ids, id);
            }
            gathered.extend_from_slice(row);
            frame.count += 1;
        }
        let whole = |(frame, rows): (LoadFrame, Vec<u8>)| LoadFrame {
            rows: rows.into(),
            ..frame
        };
        Ok(frames.into_iter().map(whole).collect())
    }

    fn frame_rows(&self) -> usize {
        let row_bytes = self.router.spec.row_bytes() as usize + 8;
        (limit!(PUSH_FRAME_BYTES) / row_bytes).clamp(1, FRAME_KEYS_MAX as usize)
    }
}

/// Renews a load at each of its nodes, for ever. A node that hangs delays no other's renewal for
/// longer than one interval.
async fn keep_open(table: Table, nodes: Arc<Participants>, generation: TableGeneration) -> ! {
    let request = NodeRequest::Snapshot {
        table: table.id(),
        request: SnapshotRequest::RenewLoad { generation },
    };
    loop {
        tokio::time::sleep(SEAL_RENEWED_EVERY).await;
        let until = clock::now() + SEAL_RENEWED_EVERY;
        // The load's next step reports a node that has failed.
        let _ = table
            .cached()
            .ask_nodes(&nodes.routes(), &request, until)
            .await;
    }
}

impl Drop for Loader {
    fn drop(&mut self) {
        if self.over {
            return;
        }
        let table = self.table.clone();
        let nodes = self.nodes.routes();
        let generation = self.generation;
        self.table.cluster().runtime.spawn(boxed(async move {
            table.abandon(&nodes, generation).await;
        }));
    }
}

fn shape_error(found: impl Into<String>, wanted: impl Into<String>) -> ClientError {
    ClientError::shape("the load", found.into(), wanted.into())
}
