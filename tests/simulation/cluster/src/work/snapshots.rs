//! Snapshots and restores, by the requests that `mneme_admin` sends to nodes.

use std::collections::BTreeMap;

use mneme_client::blocking::Node;
use mneme_client::{Client, CreateOptions, RepositoryChange, Table, together};
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::ids::TableGeneration;
use mneme_proto::snapshot::{
    FileId, PlaceRequest, RowShape, SnapshotId, SnapshotRequest, SnapshotResponse, StoredShard,
};
use mneme_snapshot::{Index, Store, StoredTable, read_rows};

use super::{KEYS, Outcome, counters, number_in, numbers, spec, versions};
use crate::ledger::{Ledger, below, pause};
use crate::plan::Feature;

const REPOSITORY: &str = "shared";

pub async fn add_repository(client: &Client, ledger: &Ledger) -> Outcome {
    std::fs::create_dir_all(&ledger.repository)?;
    let (name, url) = (REPOSITORY.into(), ledger.repository.display().to_string());
    Ok((client.change_repository(RepositoryChange::Add { name, url })).await?)
}

/// Takes a snapshot of some table, and checks that it shows each shard at one position of its log
/// (I-11). A snapshot of a table of counters is then restored.
pub async fn take_and_restore(client: &Client, ledger: &Ledger) -> Outcome {
    let number = below(2) as usize;
    let name = match below(4) {
        0 if ledger.plan.has(Feature::Eviction) => counters::EVICTING.into(),
        1 if ledger.plan.has(Feature::Publishing) => versions::NAME.into(),
        _ => counters::name(number),
    };
    let table = client.table(&name).await?;
    let before = ledger.counters.borrow().clone();
    let (map, nodes) = table.serving_nodes().await?;
    let (shape, lane) = (StoredTable::of(&map).shape(), mneme_host::random());
    let (id, base) = (SnapshotId(lane), None);
    let announce = PlaceRequest::Begin {
        id,
        name: id.to_string(),
        base,
    };
    Store::directory(&ledger.repository).execute("operator", announce)?;
    let lanes = Lanes {
        client,
        table: &table,
        nodes,
        lane,
    };
    let begun = lanes.begin(map.generation, shape).await;
    let after = ledger.counters.borrow().clone();
    let written = match begun {
        Ok(()) => lanes.write().await,
        Err(error) => Err(error),
    };
    // A node that misses this request drops its part of the snapshot after a minute.
    let _ = lanes.ask_all(|_| SnapshotRequest::End { lane }).await;
    let shards = written?;
    if client.table(&name).await?.spec().state_bytes() != map.spec.state_bytes() {
        return Err("the table has got an optimizer".into());
    }
    let rows = read(&table, &shards, shape, ledger);
    ledger.count(format_args!("a snapshot of {name}"));
    let found = (0..KEYS).map(|key| (key, rows.get(&key).copied().unwrap_or(0)));
    if name == versions::NAME {
        versions::check_one(&Vec::from_iter(found.map(|(_, number)| number)), ledger);
    } else if name != counters::EVICTING {
        counters::check_between([&before, &after], number, found.clone(), ledger);
        let restored = restore(client, (number, &shards, shape), ledger).await;
        let restored = ledger.called("restore", restored).ok_or("no restore")?;
        let rule = || format!("{restored:?} were restored from {rows:?}");
        ledger.require(found.eq((0..).zip(restored.iter().copied())), rule);
    }
    Ok(())
}

/// One *lane*, a group of shards written to the same files, on each node with a table's primaries.
struct Lanes<'a> {
    client: &'a Client,
    table: &'a Table,
    nodes: Vec<Node>,
    lane: u64,
}

async fn ask(
    (client, table): (&Client, &Table),
    node: &Node,
    request: SnapshotRequest,
) -> Outcome<SnapshotResponse> {
    let table = table.id();
    let requests = [(node, NodeRequest::Snapshot { table, request })];
    let mut answers = client.ask_nodes(&requests, client.config().deadline).await;
    match answers.remove(0)? {
        NodeResponse::Snapshot(answer) => Ok(answer),
        other => panic!("{other:?} answers a request about a snapshot"),
    }
}

impl Lanes<'_> {
    async fn ask_all(
        &self,
        request: impl Fn(usize) -> SnapshotRequest,
    ) -> Outcome<Vec<SnapshotResponse>> {
        let ask = |(at, node)| ask((self.client, self.table), node, request(at));
        let answers = together(self.nodes.iter().enumerate().map(ask)).await;
        answers.into_iter().collect()
    }

    async fn begin(&self, generation: TableGeneration, shape: RowShape) -> Outcome {
        let begin = |at: usize| SnapshotRequest::Begin {
            lane: self.lane,
            generation,
            shards: self.nodes[at].shards().to_vec(),
            with_usage: shape.has_usage,
            state_bytes: shape.state_bytes,
        };
        self.ask_all(begin).await.map(drop)
    }

    /// Lets pushes change the rows for a while, then has each node write its snapshot files.
    async fn write(&self) -> Outcome<Vec<StoredShard>> {
        pause(2000).await;
        let (lane, snapshot) = (self.lane, SnapshotId(self.lane));
        let write = |at| SnapshotRequest::Write {
            lane,
            repository: REPOSITORY.into(),
            file: FileId {
                snapshot,
                lane: at as u32,
            },
            bases: Vec::new(),
        };
        self.ask_all(write).await?;
        loop {
            let answers = self.ask_all(|_| SnapshotRequest::Poll { lane }).await?;
            let shards = |answer| match answer {
                SnapshotResponse::Written(written) => Some(written.shards),
                _ => None,
            };
            if let Some(all) = answers.into_iter().map(shards).collect::<Option<Vec<_>>>() {
                return Ok(all.concat());
            }
        }
    }
}

/// The numbers in a snapshot's rows, by key.
fn read(
    table: &Table,
    shards: &[StoredShard],
    shape: RowShape,
    ledger: &Ledger,
) -> BTreeMap<u64, u32> {
    let (store, mut found) = (Store::directory(&ledger.repository), BTreeMap::new());
    for shard in shards {
        let index = Index::read(&store, shard).expect("a written shard has its index");
        let read = read_rows(&store, &index, shape, 0..index.chunks(), |rows| {
            for row in rows {
                let values =
                    std::array::from_fn(|at| f32::from_le_bytes(row.record.as_chunks().0[at]));
                let is_new =
                    (found.insert(row.key, number_in(values, table, row.key, ledger))).is_none();
                ledger.require(is_new, || {
                    format!("I-11: a snapshot has key {} twice", row.key)
                });
            }
            Ok(())
        });
        read.expect("a written shard has its rows");
    }
    found
}

/// Restores counters into a new table, and returns the numbers that it then has.
async fn restore(
    client: &Client,
    (number, shards, shape): (usize, &[StoredShard], RowShape),
    ledger: &Ledger,
) -> Outcome<Vec<u32>> {
    let (like, name) = (
        ledger.plan.counters[number],
        format!("restored-{}", shards[0].file.snapshot),
    );
    let options = CreateOptions::default().replicas(ledger.plan.replicas);
    let mut spec = spec(&name, like.is_dense, like.shards);
    spec.optimizer = client
        .table(&counters::name(number))
        .await?
        .spec()
        .optimizer;
    let table = client.create_table_with(spec, options).await?;
    let (_, nodes) = table.serving_nodes().await?;
    for source in shards {
        let node = nodes
            .iter()
            .find(|node| node.shards().contains(&source.shard));
        let request = SnapshotRequest::Restore {
            converted_from: None,
            repository: REPOSITORY.into(),
            source: source.clone(),
            shape,
            first_chunk: 0,
            generation: TableGeneration(0),
            targets: vec![(source.shard, 0)],
        };
        ask((client, &table), node.expect("a primary"), request).await?;
    }
    pause(2000).await;
    let restored = numbers(&table, &Vec::from_iter(0..KEYS), ledger).await?;
    ledger.called("drop", client.drop_table(&name).await);
    Ok(restored)
}
