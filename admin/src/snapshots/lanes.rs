//! The lanes of a snapshot. A lane is some shards of one table on one node, whose rows go into one
//! file. All lanes are written at once, because each must save the rows that pushes change.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use mneme_client::NodeFault;
use mneme_client::blocking::{Client, Node};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::TAKE_AGAIN;
use mneme_proto::snapshot::{
    FileId, RowShape, SnapshotId, SnapshotRequest, SnapshotResponse, StoredShard, Written,
};
use mneme_snapshot::{Files, LaneWriter, Store, StoredTable};

use super::parallel::Tally;
use super::{SnapshotError, Snapshots};
use crate::limits::{
    ALWAYS_COMPARED_ROWS, LANES_RENEWED_EVERY, LONG_STEP_DEADLINE, SNAPSHOT_REQUESTS_PER_NODE,
};

/// All lanes of one snapshot.
pub(super) struct RemoteLanes {
    client: Client,
    id: SnapshotId,
    deadline: Duration,
    lanes: Vec<RemoteLane>,
    /// Whether nodes may have lanes of this snapshot.
    are_open: bool,
}

/// The client's handle to a lane that a node holds.
struct RemoteLane {
    /// The table's position in the snapshot.
    position: usize,
    table: (TableId, String),
    generation: TableGeneration,
    shape: RowShape,
    node: Node,
    shards: Vec<ShardIndex>,
    bases: Vec<StoredShard>,
    /// The number by which the node knows the lane.
    number: u64,
    file: FileId,
    /// Whether this process has received all the lane's rows, and no longer needs its node.
    is_read: AtomicBool,
    rows: u64,
}

impl RemoteLanes {
    pub(super) fn new(client: &Client, id: SnapshotId, deadline: Option<Duration>) -> Self {
        Self {
            client: client.clone(),
            id,
            deadline: deadline.unwrap_or(LONG_STEP_DEADLINE),
            lanes: Vec::new(),
            are_open: false,
        }
    }

    /// The lanes per table and node, chosen so that each writing process has a few in total.
    pub(super) fn per_node(to: &Snapshots, tables: usize, nodes: usize) -> usize {
        let sharing = if to.directory().is_some() { nodes } else { 1 };
        (SNAPSHOT_REQUESTS_PER_NODE / (tables * sharing).max(1)).max(1)
    }

    /// Splits the shards that each node has of a table into `each` lanes.
    pub(super) fn add(
        &mut self,
        position: usize,
        map: &TableMap,
        nodes: Vec<Node>,
        each: usize,
        bases: &[StoredShard],
    ) {
        let shape = StoredTable::of(map).shape();
        for node in nodes {
            for shards in node.shards().chunks(node.shards().len().div_ceil(each)) {
                let base = |shard: &ShardIndex| bases.get(shard.0 as usize).cloned();
                self.lanes.push(RemoteLane {
                    position,
                    table: (map.table, map.spec.full_name()),
                    generation: map.generation,
                    shape,
                    node: node.clone(),
                    shards: shards.to_vec(),
                    bases: shards.iter().filter_map(base).collect(),
                    number: rand::random(),
                    file: FileId {
                        snapshot: self.id,
                        lane: self.lanes.len() as u32,
                    },
                    is_read: AtomicBool::new(false),
                    rows: 0,
                });
            }
        }
    }

    /// The tables, each once.
    pub(super) fn table_ids(&self) -> Vec<TableId> {
        let mut ids = Vec::from_iter(self.lanes.iter().map(|lane| lane.table.0));
        ids.dedup();
        ids
    }

    /// Numbers the lanes' files from `first`, since earlier rounds of the snapshot have used the
    /// lower numbers. Returns the next free number.
    pub(super) fn number_files(&mut self, first: u32) -> u32 {
        for (lane, number) in self.lanes.iter_mut().zip(first..) {
            lane.file.lane = number;
        }
        first + self.lanes.len() as u32
    }

    /// Sends a request for each of these lanes at once, and returns their answers in order.
    fn ask<'a>(
        &self,
        lanes: impl IntoIterator<Item = &'a RemoteLane>,
        deadline: Duration,
        request: impl Fn(&RemoteLane) -> SnapshotRequest,
    ) -> Result<Vec<SnapshotResponse>, SnapshotError> {
        let lanes = Vec::from_iter(lanes);
        let addressed = |lane: &&'a RemoteLane| {
            let table = lane.table.0;
            let request = request(lane);
            (&lane.node, NodeRequest::Snapshot { table, request })
        };
        let requests = Vec::from_iter(lanes.iter().map(addressed));
        let answers = self.client.ask_nodes(&requests, deadline)?;
        let answer = |(lane, answer): (&&RemoteLane, _)| match answer {
            Ok(NodeResponse::Snapshot(answer)) => Ok(answer),
            Ok(_) => Err(SnapshotError::unexpected(lane.node.name())),
            Err(NodeFault::Refused(refusal @ Refusal::UnknownTable { .. })) => {
                Err(refusal.of_table(&lane.table.1).into())
            }
            Err(fault) => Err(SnapshotError::of_node(lane.node.name(), fault)
                .during(format!("table '{}'", lane.table.1))),
        };
        lanes.iter().zip(answers).map(answer).collect()
    }

    /// Fixes the snapshot's point in time on all shards, and returns the number of rows.
    pub(super) fn begin(&mut self) -> Result<u64, SnapshotError> {
        self.are_open = true;
        let begin = |lane: &RemoteLane| SnapshotRequest::Begin {
            lane: lane.number,
            generation: lane.generation,
            shards: lane.shards.clone(),
            with_usage: lane.shape.has_usage,
            state_bytes: lane.shape.state_bytes,
        };
        let answers = self.ask(&self.lanes, self.client.config().deadline, begin)?;
        for (lane, answer) in self.lanes.iter_mut().zip(answers) {
            if let SnapshotResponse::Rows(rows) = answer {
                lane.rows = rows;
            }
        }
        Ok(self.lanes.iter().map(|lane| lane.rows).sum())
    }

    /// Fails if a table has got optimizer state that its entry in the manifest would lack.
    fn check_shapes(&self) -> Result<(), SnapshotError> {
        let tables = self.client.list_tables()?.into_iter();
        let with_state =
            BTreeSet::from_iter(tables.filter(|t| t.spec.state_bytes() > 0).map(|t| t.table));
        let lacks_state =
            |lane: &&RemoteLane| lane.generation.0 == 0 && lane.shape.state_bytes == 0;
        let mut without = self.lanes.iter().filter(lacks_state);
        let Some(lane) = without.find(|lane| with_state.contains(&lane.table.0)) else {
            return Ok(());
        };
        let (_, name) = &lane.table;
        let why =
            format!("table '{name}' was given an optimizer during the snapshot: {TAKE_AGAIN}");
        let fault = NodeFault::Refused(Refusal::Snapshot { why });
        Err(SnapshotError::of_node(lane.node.name(), fault))
    }

    /// Closes the lanes at the nodes. A node that misses the request closes them after a minute.
    pub(super) fn end(&mut self) {
        if std::mem::take(&mut self.are_open) {
            let end = |lane: &RemoteLane| SnapshotRequest::End { lane: lane.number };
            let _ = self.ask(&self.lanes, self.client.config().deadline, end);
        }
    }

    /// Writes all lanes. Returns what each has written, with the position of its table.
    pub(super) fn write(
        &self,
        to: &Snapshots,
        tally: &Tally,
    ) -> Result<Vec<(usize, Written)>, SnapshotError> {
        let Some(store) = to.directory() else {
            self.check_shapes()?;
            return self.write_at_nodes(to.place(), tally);
        };
        // The writer threads may all block on the disk, so this thread sends the keep-alives.
        let mut renewed = Instant::now();
        let renew = || {
            if renewed.elapsed() >= LANES_RENEWED_EVERY {
                renewed = Instant::now();
                let is_open = |lane: &&RemoteLane| !lane.is_read.load(Ordering::Relaxed);
                self.ask(self.lanes.iter().filter(is_open), self.deadline, poll)?;
            }
            Ok(())
        };
        let write = |lane: &RemoteLane| Ok((lane.position, self.write_here(lane, store, tally)?));
        tally.run(&self.lanes, self.lanes.len(), renew, write)
    }

    /// A warning for the first large shard that a node may have written in full for lack of memory.
    pub(super) fn full_shard_warning(&self, written: &[(usize, Written)]) -> Option<String> {
        let mut shards = written.iter().flat_map(|(_, written)| &written.shards);
        shards.find_map(|new| {
            let lane = self.lanes.iter().find(|lane| lane.file == new.file)?;
            let base = lane.bases.iter().find(|base| base.shard == new.shard)?;
            let is_suspect = new.written_rows == new.rows && !lane.is_read.load(Ordering::Relaxed);
            (is_suspect && base.rows.min(new.rows) > ALWAYS_COMPARED_ROWS).then(|| {
                let shard = new.shard;
                let table = &lane.table.1;
                let node = lane.node.name();
                format!(
                    "shard {shard} of table '{table}' was written in full: most of its rows have \
                     changed, or node '{node}' lacks the free memory to compare them (see its log)"
                )
            })
        })
    }

    fn write_here(
        &self,
        lane: &RemoteLane,
        store: &Store,
        tally: &Tally,
    ) -> Result<Written, SnapshotError> {
        let bases = lane.bases.clone();
        let mut writer = LaneWriter::new(store, lane.file, (lane.shape, lane.rows), bases)?;
        let read = |lane: &RemoteLane| SnapshotRequest::Read { lane: lane.number };
        while let [SnapshotResponse::Piece(Some(piece))] =
            &self.ask([lane], self.deadline, read)?[..]
        {
            writer.add(piece)?;
            tally.add(piece.rows.keys.len() as u64)?;
        }
        lane.is_read.store(true, Ordering::Relaxed);
        Ok(writer.finish()?)
    }

    fn write_at_nodes(
        &self,
        repository: &str,
        tally: &Tally,
    ) -> Result<Vec<(usize, Written)>, SnapshotError> {
        self.ask(&self.lanes, self.deadline, |lane| SnapshotRequest::Write {
            lane: lane.number,
            repository: repository.to_owned(),
            file: lane.file,
            bases: lane.bases.clone(),
        })?;
        // Each lane that is being written, with the rows that have been counted for it.
        let mut open = Vec::from_iter(self.lanes.iter().map(|lane| (lane, 0)));
        let mut done = Vec::new();
        while !open.is_empty() {
            let answers = self.ask(open.iter().map(|(lane, _)| *lane), self.deadline, poll)?;
            for ((lane, counted), answer) in std::mem::take(&mut open).into_iter().zip(answers) {
                let rows = match answer {
                    SnapshotResponse::Rows(rows) => {
                        open.push((lane, rows));
                        rows
                    }
                    SnapshotResponse::Written(written) => {
                        let rows = written.shards.iter().map(|shard| shard.rows).sum();
                        done.push((lane.position, written));
                        rows
                    }
                    _ => return Err(SnapshotError::unexpected(lane.node.name())),
                };
                tally.add(rows.saturating_sub(counted))?;
            }
        }
        Ok(done)
    }
}

const fn poll(lane: &RemoteLane) -> SnapshotRequest {
    SnapshotRequest::Poll { lane: lane.number }
}
