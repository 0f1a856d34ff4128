//! Writes the tables of a snapshot in rounds, because a node limits its concurrent lanes (streams
//! of rows into one file each). The tables of one round are captured at one point in time.
//!
//! A table that is not served, or whose round keeps failing, is tried alone at the end. So one
//! failing table does not keep others out of the snapshot.

use std::time::{Duration, Instant};

use mneme_client::blocking::{Client, Node};
use mneme_client::{ClusterStatus, TableMap, TableSummary};
use mneme_host::sort::SharedSort;
use mneme_proto::ids::TableId;
use mneme_proto::snapshot::{PlaceRequest, StoredFile};
use mneme_snapshot::{Manifest, StoredTable};

use crate::Progress;
use crate::limits::{SNAPSHOT_PAUSES, SNAPSHOT_ROUND_LANES_HERE_MAX, SNAPSHOT_ROUND_TABLES_MAX};
use crate::progress::{OnProgress, report};
use crate::snapshots::create::{attempts, base_shards};
use crate::snapshots::lanes::RemoteLanes;
use crate::snapshots::parallel::Tally;
use crate::snapshots::{LeftOut, Place, Snapshot, SnapshotError};

/// The rounds of one snapshot, and what has become of its tables.
pub(super) struct Rounds<'a> {
    client: &'a Client,
    options: &'a Snapshot,
    base: Option<Manifest>,
    status: &'a ClusterStatus,
    /// The number of the next lane's files.
    next_file: u32,
    done_rows: u64,
    pub(super) taken: Vec<TableId>,
    pub(super) left_out: Vec<(TableId, LeftOut)>,
    pub(super) caches: Vec<String>,
    pub(super) warnings: Vec<String>,
    pub(super) points: u32,
    /// The longest time that a round took to fix its point in time on all shards.
    pub(super) begin_time: Duration,
}

/// A table with the nodes that serve it now.
struct Served {
    map: TableMap,
    nodes: Vec<Node>,
}

/// Splits sorted tables into rounds of at most `most`. A tenant that fits one round is not split.
fn split<T: Copy>(tables: &[T], most: usize, is_same_tenant: fn(&T, &T) -> bool) -> Vec<Vec<T>> {
    let mut rounds = Vec::<Vec<T>>::new();
    let tenants = tables.chunk_by(is_same_tenant);
    for part in tenants.flat_map(|own| own.chunks(most)) {
        match rounds.last_mut() {
            Some(last) if last.len() + part.len() <= most => last.extend(part),
            _ => rounds.push(part.to_vec()),
        }
    }
    rounds
}

impl<'a> Rounds<'a> {
    pub(super) fn new(
        client: &'a Client,
        options: &'a Snapshot,
        base: Option<Manifest>,
        status: &'a ClusterStatus,
    ) -> Self {
        Self {
            client,
            options,
            base,
            status,
            next_file: 0,
            done_rows: 0,
            taken: Vec::new(),
            left_out: Vec::new(),
            caches: Vec::new(),
            warnings: Vec::new(),
            points: 0,
            begin_time: Duration::ZERO,
        }
    }

    /// Writes all tables that can be taken, and adds them to `manifest`.
    ///
    /// # Errors
    /// The caller has interrupted it, or the place or the catalogue does not answer.
    pub(super) fn write(
        &mut self,
        manifest: &mut Manifest,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let mut tables = Vec::from_iter(&self.status.tables);
        tables.shared_sort_by_key(|table| (&table.spec.tenant, &table.spec.name));
        let most = match self.options.place {
            Place::Directory(_) => SNAPSHOT_ROUND_LANES_HERE_MAX / self.status.nodes.len().max(1),
            Place::Repository(_) => usize::MAX,
        };
        let most = most.clamp(1, SNAPSHOT_ROUND_TABLES_MAX);
        let mut alone = Vec::new();
        for round in split(&tables, most, |a, b| a.spec.tenant == b.spec.tenant) {
            alone.extend(self.write_together(round, manifest, progress)?);
        }
        for table in alone {
            if let Err(why) = self.write_alone(table, manifest, progress)? {
                let id = table.table;
                let table = table.spec.full_name();
                self.left_out.push((id, LeftOut { table, why }));
            }
        }
        if !self.left_out.is_empty() {
            // A table dropped meanwhile counts as left out only if it exists again, as in a
            // restore.
            let listed = self.client.list_tables()?;
            self.left_out.retain_mut(|(id, left_out)| {
                let found = listed.iter().find(|t| t.spec.full_name() == left_out.table);
                found.inspect(|table| *id = table.table).is_some()
            });
        }
        (manifest.tables).sort_by_cached_key(|table| table.spec.full_name());
        Ok(())
    }

    /// Writes one round, and returns those of its tables that it has not taken.
    fn write_together(
        &mut self,
        mut round: Vec<&'a TableSummary>,
        manifest: &mut Manifest,
        progress: OnProgress<'_>,
    ) -> Result<Vec<&'a TableSummary>, SnapshotError> {
        let mut rest = Vec::new();
        let mut pauses = SNAPSHOT_PAUSES.into_iter();
        loop {
            let mut served = Vec::new();
            for table in std::mem::take(&mut round) {
                self.show(0, progress)?;
                match self.look_up(table) {
                    Ok(None) => {}
                    Ok(Some(found)) => {
                        served.push(found);
                        round.push(table);
                    }
                    Err(_) => rest.push(table),
                }
            }
            let Err(error) = self.attempt(&served, true, manifest, progress) else {
                return Ok(rest);
            };
            let is_transient = attempts::is_transient(&error, true);
            let Some(pause) = pauses.next().filter(|_| is_transient) else {
                self.fault_of_tables(error, manifest)?;
                rest.append(&mut round);
                return Ok(rest);
            };
            self.warnings.push(attempts::warning(&error));
            attempts::wait(pause, progress)?;
            // Check that the storage is reachable, so that the retry does not stall pushes.
            self.fault_of_tables(error, manifest)?;
        }
    }

    /// Writes one table in a round of its own; the inner error says why that failed. A second
    /// attempt writes the table in full, because the base snapshot's files may be damaged.
    fn write_alone(
        &mut self,
        table: &TableSummary,
        manifest: &mut Manifest,
        progress: OnProgress<'_>,
    ) -> Result<Result<(), String>, SnapshotError> {
        let mut outcome = Ok(());
        for with_base in [true, false] {
            self.show(0, progress)?;
            let served = match self.look_up(table) {
                Ok(served) => Vec::from_iter(served),
                Err(error) => return Ok(Err(error.to_string())),
            };
            match self.attempt(&served, with_base, manifest, progress) {
                Ok(()) => {
                    if let (Err(why), Some(_)) = (outcome, &self.base) {
                        let name = table.spec.full_name();
                        (self.warnings).push(format!("table '{name}' was written in full: {why}"));
                    }
                    return Ok(Ok(()));
                }
                Err(error) => outcome = Err(self.fault_of_tables(error, manifest)?),
            }
        }
        Ok(outcome)
    }

    /// Finds the nodes that serve a table. Returns `None` for a cache.
    fn look_up(&mut self, table: &TableSummary) -> Result<Option<Served>, SnapshotError> {
        let name = table.spec.full_name();
        let table = self.client.table(&name)?;
        if table.map().options.cache_layout.is_some() {
            self.caches.push(name);
            return Ok(None);
        }
        let served = table.serving_nodes();
        table.check_restored()?;
        let (map, nodes) = served?;
        Ok(Some(Served { map, nodes }))
    }

    /// Decides whether the snapshot can go on after `error`, and returns its text if so. Fails
    /// after an interrupt, or if storage is unreachable: each further table would fail slowly too.
    fn fault_of_tables(
        &self,
        error: SnapshotError,
        manifest: &Manifest,
    ) -> Result<String, SnapshotError> {
        let snapshots = self.options.open(self.client)?;
        let read = |turn| {
            let request = PlaceRequest::Read {
                file: StoredFile::Manifest(manifest.name.clone()),
                offset: 0,
                bytes: 1,
            };
            snapshots.execute_at(turn, request).is_ok()
        };
        // The first node may be the one that has failed.
        let is_interrupted = matches!(error.root(), SnapshotError::Interrupted);
        if is_interrupted || !(0..snapshots.executors().min(2)).any(read) {
            Err(error)
        } else {
            Ok(error.to_string())
        }
    }

    /// Shows the progress, with `rows` of the current round.
    fn show(&self, rows: u64, progress: OnProgress<'_>) -> Result<(), SnapshotError> {
        let total_rows = self.status.tables.iter().map(|table| table.rows).sum();
        let done_rows = (self.done_rows + rows).min(total_rows);
        let now = Progress::new(done_rows, total_rows);
        report(progress, now, SnapshotError::Interrupted)
    }

    /// Captures tables at one point in time. A failed attempt's files are deleted with the
    /// snapshot.
    fn attempt(
        &mut self,
        served: &[Served],
        with_base: bool,
        manifest: &mut Manifest,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        if served.is_empty() {
            return Ok(());
        }
        let snapshots = self.options.open(self.client)?;
        let mut lanes = RemoteLanes::new(self.client, manifest.id, self.options.deadline);
        let mut tables = Vec::new();
        let mut warnings = Vec::new();
        for Served { map, nodes, .. } in served {
            let table = StoredTable::of(map);
            let has_it = |base: &&Manifest| base.table(&map.spec.full_name()).is_some();
            let base = self.base.as_ref().filter(|_| with_base).filter(has_it);
            let bases = base_shards(base, &table, &mut warnings);
            let each = RemoteLanes::per_node(&snapshots, served.len(), nodes.len());
            lanes.add(tables.len(), map, nodes.clone(), each, bases);
            tables.push(table);
        }
        self.next_file = lanes.number_files(self.next_file);
        let began = Instant::now();
        let written = lanes.begin().and_then(|rows| {
            self.begin_time = self.begin_time.max(began.elapsed());
            let tally = Tally::new(rows);
            let show = || self.show(tally.progress().done_rows, progress);
            tally.run(&[()], 1, show, |()| lanes.write(&snapshots, &tally))
        });
        lanes.end();
        let written = written?.concat();
        warnings.extend(lanes.full_shard_warning(&written));
        for (table, written) in written {
            tables[table].shards.extend(written.shards);
            manifest.needs.extend(written.needs);
            manifest.written_bytes += written.bytes;
        }
        self.done_rows += tables.iter().map(StoredTable::rows).sum::<u64>();
        self.points += 1;
        self.taken.extend(lanes.table_ids());
        self.warnings.extend(warnings);
        manifest.tables.extend(tables);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tenant_that_fits_one_round_is_not_split() {
        let rounds = split(b"abbcccddddde", 4, u8::eq);
        assert_eq!(rounds, [&b"abb"[..], b"ccc", b"dddd", b"de"]);
    }
}
