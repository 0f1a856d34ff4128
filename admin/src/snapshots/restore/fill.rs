//! Moves the rows of a snapshot into a table: through this process from a directory, and at the
//! nodes from a repository. Shards are read in parallel, so this module uses the sinks of `bulk`
//! but not its copy loop.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_client::ClientError;
use mneme_client::blocking::{Client, Node, Table};
use mneme_host::sort::SharedSort;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::conversion::Errors;
use mneme_proto::ids::{Revision, ShardIndex, TableGeneration};
use mneme_proto::publish::RowSums;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::{
    PlaceRequest, PlaceResponse, RowShape, SnapshotRequest, SnapshotResponse, StoredShard, Survey,
};
use mneme_snapshot::{Files, Index, Row, StoredTable, group_of, read_rows};

use super::target::Target;
use crate::bulk::{self, Batch};
use crate::error::table_conflict;
use crate::incomplete::Mark;
use crate::limits::SNAPSHOT_REQUESTS_PER_NODE;
use crate::progress::OnProgress;
use crate::snapshots::parallel::{Tally, threads_for};
use crate::snapshots::stored::ask;
use crate::snapshots::{SnapshotError, Snapshots};

/// What the tables of one restore have in common.
#[derive(Clone)]
pub(super) struct Filler<'a> {
    pub(super) client: &'a Client,
    pub(super) snapshots: &'a Snapshots,
    pub(super) tally: Arc<Tally>,
    pub(super) deadline: Duration,
}

/// What the nodes have found in the rows of a sealed version.
#[derive(Default)]
pub(super) struct Found {
    /// The errors of the rows that they have quantized.
    pub(super) errors: Errors,
    /// The sums over one copy of each shard.
    pub(super) sums: BTreeMap<ShardIndex, RowSums>,
}

/// Rows in the files of a snapshot. Shards without rows may be missing.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) spec: &'a TableSpec,
    pub(super) shape: RowShape,
    pub(super) shards: &'a [StoredShard],
    /// The keys of the rows that are left out, in ascending order. Only this process can do that.
    pub(super) left_out: &'a [u64],
}

impl Source<'_> {
    /// The rows that a table gets. A dense one has a row for each key that is left out, too.
    pub(super) fn rows(&self) -> u64 {
        let stored: u64 = self.shards.iter().map(|shard| shard.rows).sum();
        let is_hashed = self.spec.dense_layout().is_none();
        stored - u64::from(is_hashed) * self.left_out.len() as u64
    }
}

impl<'a> From<&'a StoredTable> for Source<'a> {
    fn from(stored: &'a StoredTable) -> Self {
        Self {
            spec: &stored.spec,
            shape: stored.shape(),
            shards: &stored.shards,
            left_out: &[],
        }
    }
}

/// Shards of two tables share keys exactly if this gives them the same number. A dense table takes
/// its shard from some bits of the row id, and which they are depends on the size of its rows.
fn group(own: &TableSpec, shard: u32, other: &TableSpec) -> u64 {
    match own.dense_layout().zip(other.dense_layout()) {
        Some((own, layout)) => own.row_of(shard, 0) & layout.row_of(other.shards - 1, 0),
        None => group_of(own, shard, other.shards).into(),
    }
}

/// The shards of one node that take their rows from the same shards of the snapshot.
struct Task<'a> {
    source: Source<'a>,
    table: &'a Table,
    /// The version that is being loaded, or 0 for a mutable table.
    generation: TableGeneration,
    /// The mark of a mutable table.
    mark: Option<Mark>,
    node: &'a Node,
    targets: Vec<ShardIndex>,
    sources: Vec<&'a StoredShard>,
    found: &'a Mutex<Found>,
    /// The revision of the table's map after the last failure. Each repeat needs a newer one.
    failed_at: Option<Revision>,
}

impl Filler<'_> {
    /// Assigns all rows to a mutable table.
    pub(super) fn fill(
        &self,
        target: &Target<'_>,
        table: &Table,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let source = target.source();
        if target.rows_only {
            let sink = bulk::assign_to(table, bulk::push_settings(false, Some(self.deadline)));
            let stride = target.spec.row_bytes() as usize;
            return self.read_here(source, progress, |_, rows| {
                target.mark.check(table)?;
                sink(&Batch::gather(rows, stride, None))
            });
        }
        if self.nodes_can_read(source) && target.foreign_steps.is_none() {
            let (_, nodes) = table.serving_nodes()?;
            let mark = Some(target.mark);
            self.read_at_nodes(source, table, TableGeneration(0), mark, &nodes, progress)?;
            return Ok(());
        }
        let shape = target.stored.shape();
        let with_state = shape.record_bytes() > table.spec().row_bytes() as usize;
        let mut settings = bulk::push_settings(with_state, Some(self.deadline));
        settings.with_usage = shape.has_usage;
        let sink = bulk::assign_to(table, settings);
        self.read_here(source, progress, |shard, rows| {
            target.mark.check(table)?;
            let clock = shape.has_usage.then_some(shard.clock);
            let batch = Batch::gather(rows, shape.record_bytes(), clock);
            match &target.foreign_steps {
                Some(steps) => sink(&steps.cleared(&batch)),
                None => sink(&batch),
            }
        })
    }

    pub(super) fn nodes_can_read(&self, source: Source<'_>) -> bool {
        self.snapshots.directory().is_none() && source.left_out.is_empty()
    }

    /// Those of the ascending `keys` that have a row.
    pub(super) fn find(
        &self,
        source: Source<'_>,
        keys: &[u64],
        progress: OnProgress<'_>,
    ) -> Result<Vec<u64>, SnapshotError> {
        let found = Mutex::new(BTreeSet::new());
        self.read_here(source, progress, |_, rows| {
            let own = rows.iter().map(|row| row.key);
            let own = Vec::from_iter(own.filter(|key| keys.binary_search(key).is_ok()));
            found.lock().expect("no thread panics").extend(own);
            Ok(())
        })?;
        Ok(Vec::from_iter(
            found.into_inner().expect("no thread panics"),
        ))
    }

    /// The exact number of rows that each shard of a hashed table gets, with those left out.
    pub(super) fn rows_per_shard(
        &self,
        source: Source<'_>,
        to: &TableSpec,
        progress: OnProgress<'_>,
    ) -> Result<Vec<u64>, SnapshotError> {
        if to.shards > source.spec.shards {
            // Only the keys tell how a shard splits.
            return self.survey(source, to, false, progress);
        }
        let mut counts = vec![0; to.shards as usize];
        for shard in source.shards {
            counts[group_of(source.spec, shard.shard.0, to.shards) as usize] += shard.rows;
        }
        Ok(counts)
    }

    /// Counts the keys on the hosts that read the files. `with_rows` also checks that all rows are
    /// intact and fit.
    pub(super) fn survey(
        &self,
        source: Source<'_>,
        to: &TableSpec,
        with_rows: bool,
        progress: OnProgress<'_>,
    ) -> Result<Vec<u64>, SnapshotError> {
        let count = |shard: &StoredShard| {
            let asked = Survey {
                shard: shard.clone(),
                shape: source.shape,
                shards: to.dense_layout().map_or(to.shards, |_| 1),
                schemas: with_rows.then(|| (source.spec.schema.clone(), to.schema.clone())),
            };
            let request = PlaceRequest::Survey(asked.into());
            match self.snapshots.execute_at(shard.shard.0 as usize, request)? {
                PlaceResponse::Counts(counts) => Ok(counts),
                _ => Err(SnapshotError::unexpected(self.snapshots.place())),
            }
        };
        let threads = threads_for(self.snapshots.executors());
        let shown = self.tally.shown(progress);
        let found = self.tally.run(source.shards, threads, shown, count)?;
        let mut counts = vec![0; to.shards as usize];
        for (shard, rows) in found.concat() {
            counts[shard as usize] += rows;
        }
        Ok(counts)
    }

    pub(super) fn read_here(
        &self,
        source: Source<'_>,
        progress: OnProgress<'_>,
        store: impl Fn(&StoredShard, &mut [Row<'_>]) -> Result<(), SnapshotError> + Sync,
    ) -> Result<(), SnapshotError> {
        let tally = &self.tally;
        let threads = SNAPSHOT_REQUESTS_PER_NODE;
        let read = tally.run(source.shards, threads, tally.shown(progress), |shard| {
            let index = Index::read(self.snapshots, shard)?;
            let chunks = 0..index.chunks();
            read_rows(self.snapshots, &index, source.shape, chunks, |rows| {
                if source.left_out.is_empty() {
                    store(shard, rows)?;
                } else {
                    let is_kept = |row: &Row<'_>| source.left_out.binary_search(&row.key).is_err();
                    let mut kept = Vec::from_iter(rows.iter().copied().filter(is_kept));
                    if !kept.is_empty() {
                        store(shard, &mut kept)?;
                    }
                }
                tally.add(rows.len() as u64)
            })
        });
        read.map(drop)
    }

    pub(super) fn read_at_nodes(
        &self,
        source: Source<'_>,
        table: &Table,
        generation: TableGeneration,
        mark: Option<Mark>,
        nodes: &[Node],
        progress: OnProgress<'_>,
    ) -> Result<Found, SnapshotError> {
        let found = Mutex::default();
        let from = source.spec;
        let to = &table.spec();
        let mut sources = BTreeMap::<u64, Vec<&StoredShard>>::new();
        for shard in source.shards {
            let group = group(from, shard.shard.0, to);
            sources.entry(group).or_default().push(shard);
        }
        let mut tasks = Vec::new();
        for node in nodes {
            let mut groups = BTreeMap::<u64, Vec<ShardIndex>>::new();
            for shard in node.shards() {
                let group = group(to, shard.0, from);
                groups.entry(group).or_default().push(*shard);
            }
            let task = |(group, targets)| Task {
                source,
                table,
                generation,
                mark,
                node,
                targets,
                sources: sources.get(&group).cloned().unwrap_or_default(),
                found: &found,
                failed_at: None,
            };
            tasks.extend(groups.into_iter().map(task).enumerate());
        }
        // Every node's first task comes before any node's second one.
        tasks.shared_sort_by_key(|(turn, _)| *turn);
        let threads = threads_for(nodes.len());
        let shown = self.tally.shown(progress);
        let work = |(_, task): &(usize, Task<'_>)| self.run_task(task);
        self.tally.run(&tasks, threads, shown, work)?;
        Ok(found.into_inner().expect("no thread panics"))
    }

    /// Runs a task. If it fails because mutable shards have changed their primary or their epoch,
    /// it is repeated on the current primaries. That is safe, because assigning rows is idempotent.
    fn run_task(&self, task: &Task<'_>) -> Result<(), SnapshotError> {
        let error = match self.send_steps(task) {
            Err(error @ SnapshotError::Node { .. }) if task.generation.0 == 0 => error,
            // The end of the load leaves a dead node out, if each shard has another copy.
            Err(error) if error.is_node_gone() && task.table.map().options.copies() > 1 => {
                return Ok(());
            }
            ended => return ended,
        };
        let Ok((map, nodes)) = task.table.serving_nodes() else {
            return Err(error);
        };
        let parts = nodes.iter().map(|node| {
            let is_served = |shard: &&ShardIndex| node.shards().binary_search(shard).is_ok();
            Task {
                node,
                targets: task.targets.iter().filter(is_served).copied().collect(),
                sources: task.sources.clone(),
                failed_at: Some(map.revision),
                ..*task
            }
        });
        let parts = Vec::from_iter(parts.filter(|part| !part.targets.is_empty()));
        let has_moved = |part: &Task<'_>| part.node.name() != task.node.name();
        let has_new_epoch = matches!(error.refusal(), Some(Refusal::WrongEpoch { .. }))
            && task.failed_at != Some(map.revision);
        if !has_new_epoch && !parts.iter().any(has_moved) {
            return Err(error);
        }
        parts.iter().try_for_each(|part| self.run_task(part))
    }

    /// Sends the steps of a task one after the other, so that all copies of a sealed shard get
    /// their rows in the same order.
    fn send_steps(&self, task: &Task<'_>) -> Result<(), SnapshotError> {
        let mut counts = vec![0; task.targets.len()];
        let mut all_sums = vec![RowSums::default(); task.targets.len()];
        let found = || task.found.lock().expect("no thread panics");
        let schema = &task.source.spec.schema;
        let is_converted = !schema.is_stored_like(&task.table.spec().schema);
        for source in &task.sources {
            let mut next = Some(0);
            while let Some(first_chunk) = next {
                // A node takes rows in any epoch, also after another command has emptied the table.
                if let Some(mark) = task.mark {
                    mark.check_now(self.client, task.table)?;
                }
                let request = SnapshotRequest::Restore {
                    repository: self.snapshots.place().to_owned(),
                    source: (*source).clone(),
                    shape: task.source.shape,
                    converted_from: is_converted.then(|| schema.clone().into()),
                    first_chunk,
                    generation: task.generation,
                    targets: task.targets.iter().copied().zip(counts.clone()).collect(),
                };
                let table = task.table.id();
                let request = NodeRequest::Snapshot { table, request };
                let NodeResponse::Snapshot(SnapshotResponse::Restored {
                    rows,
                    next_chunk,
                    errors,
                    sums,
                }) = ask(self.client, task.node, request, self.deadline)?
                else {
                    return Err(SnapshotError::unexpected(task.node.name()));
                };
                let before: u64 = counts.iter().sum();
                let after: u64 = rows.iter().sum();
                self.tally.add(after.saturating_sub(before))?;
                counts = rows;
                found().errors += errors;
                for (all, more) in all_sums.iter_mut().zip(sums) {
                    *all += more;
                }
                next = next_chunk;
            }
        }
        let shard_sums = task.targets.iter().copied().zip(all_sums);
        found().sums.extend(shard_sums);
        Ok(())
    }
}

/// Checks that a mutable table has the snapshot's number of rows. They differ if somebody has
/// pushed new keys or reset the table meanwhile. If the rows cannot be counted, it only returns a
/// warning, because each row was acknowledged.
pub(super) fn check_rows(
    target: &Target<'_>,
    table: &Table,
) -> Result<Option<String>, SnapshotError> {
    let uncounted =
        |why: &dyn Display| Some(format!("all rows were stored, but not counted: {why}"));
    let report = match table.describe() {
        Err(ClientError::Unavailable(why)) => return Ok(uncounted(&why)),
        report => report?,
    };
    if let Err(why) = report.check_counted() {
        return Ok(uncounted(&why));
    }
    let found = report.rows;
    let wanted = target.source().rows();
    if found == wanted || target.spec.dense_layout().is_some() {
        return Ok(None);
    }
    let why = format!("it has {found} rows, and the snapshot {wanted}: stop its writers first");
    Err(table_conflict(&target.spec, why).into())
}
