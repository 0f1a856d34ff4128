//! Sealed tables: loaded, published, and read in one generation.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::Duration;

use mneme_client::{ClientError, LoadAt, LoadRows, Table, blocking};
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;

use crate::calls::{SENT_WITHIN_MS, add, pull_within, rows};
use crate::cluster::{Cluster, lock};
use crate::node::Seen;

/// Five blocks (of 2048 rows of 1 KiB) over two shards. The last block is partial.
const ROWS: u64 = 10_000;
const DIM: usize = 256;

fn row(row: u64, value: f32) -> [f32; DIM] {
    [row as f32 + value; DIM]
}

async fn load_all(table: &Table, value: f32) -> u64 {
    let mut loader = table.load(LoadRows::Dense, None).await.expect("begun");
    let numbers = (0..ROWS).flat_map(|id| row(id, value));
    let bytes: Vec<u8> = numbers.flat_map(f32::to_le_bytes).collect();
    let half = ROWS / 2;
    let (first, second) = bytes.split_at(half as usize * DIM * 4);
    loader.put(LoadAt::Row(0), first).await.expect("sent");
    loader.put(LoadAt::Row(half), second).await.expect("sent");
    assert!(!loader.finish().await.expect("sealed").is_empty());
    loader.publish().await.expect("published").0
}

#[tokio::test]
async fn a_dense_table_is_loaded_and_read() {
    let cluster = Cluster::start(2).await;
    cluster.table(TableKind::Dense { rows: ROWS }, DIM as u32, 2);
    let client = cluster.client().await;
    let table = client.table("t").await.expect("there");
    load_all(&table, 0.5).await;
    assert_eq!(table.state(), TableState::Sealed);
    let keys = [0, ROWS - 1, 2047, 2048, 7];
    let out = rows(&table, &keys).await.expect("pulled");
    assert_eq!(out[..], keys.map(|key| row(key, 0.5)).concat());

    let error = add(&table, &[1], &[1.0; DIM]).await;
    let error = error.expect_err("sealed");
    assert_matches!(error.refusal(), Some(Refusal::TableState { .. }));
    let error = table
        .load(LoadRows::Keys(&[1]), None)
        .await
        .expect_err("dense");
    assert_matches!(error, ClientError::Refused(Refusal::Shape { .. }));
}

#[tokio::test]
async fn a_hashed_table_is_loaded_and_sealed() {
    let (cluster, table) = Cluster::with_table(2, 4).await;
    add(&table, &[1, 2], &[1.0, 2.0]).await.expect("ok");
    let sealed = table.seal(None).await.expect("sealed");
    let out = rows(&table, &[2, 1, 3]).await.expect("pulled");
    assert_eq!(out, [2.0, 1.0, 0.0]);

    let keys: Vec<u64> = (0..1000).map(|i| i * i).collect();
    let bytes: Vec<u8> = keys
        .iter()
        .flat_map(|&key| (key as f32).to_le_bytes())
        .collect();
    let mut loader = table
        .load(LoadRows::Keys(&keys), None)
        .await
        .expect("begun");
    loader
        .put(LoadAt::Keys(&keys[..300]), &bytes[..1200])
        .await
        .expect("sent");
    loader
        .put(LoadAt::Keys(&keys[300..]), &bytes[1200..])
        .await
        .expect("sent");
    assert!(loader.publish().await.expect("published") > sealed);
    assert_eq!(
        *cluster.nodes[0].state.load_frames.lock().unwrap(),
        2,
        "one for each put, not for each shard"
    );
    let out = rows(&table, &keys).await.expect("pulled");
    assert!(keys.iter().zip(&out).all(|(&key, &row)| row == key as f32));
}

/// I-8: a pull that meets a generation that is gone starts over; it never mixes two.
#[tokio::test]
async fn one_pull_sees_one_generation() {
    let cluster = Cluster::start(2).await;
    cluster.table(TableKind::Dense { rows: ROWS }, DIM as u32, 2);
    let writer = cluster.client().await.table("t").await.expect("there");
    let old = load_all(&writer, 0.25).await;
    let reader = cluster.client().await.table("t").await.expect("there");
    let seen = reader.map();
    load_all(&writer, 0.75).await;
    // One node still holds the old generation, the other does not.
    lock(&cluster.nodes[1].state.held).remove(&old);
    let keys: Vec<u64> = (0..ROWS).step_by(177).collect();
    let out = rows(&reader, &keys).await.expect("pulled");
    for (found, &key) in out.chunks(DIM).zip(&keys) {
        assert_eq!(found, row(key, 0.75));
    }
    assert!(reader.map().revision > seen.revision);
}

/// A node abandons a seal that is not renewed, so the client must renew it.
#[tokio::test]
async fn a_seal_is_renewed_while_another_node_is_slow() {
    let (cluster, table) = Cluster::with_table(2, 4).await;
    cluster.nodes[1].hold(true);
    let renewed = async {
        let mut look = tokio::time::interval(Duration::from_millis(50));
        while cluster.nodes[0].seen() != [Seen::Seal, Seen::Seal] {
            look.tick().await;
        }
        cluster.nodes[1].hold(false);
        Ok(())
    };
    tokio::try_join!(table.seal(Some(Duration::from_secs(15))), renewed).expect("sealed");
}

/// A large blocking pull may be cut into ranges of its keys for several threads.
#[test]
fn a_large_pull_names_the_positions_that_a_silent_node_has_not_served() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let cluster = runtime.block_on(async {
        let cluster = Cluster::start(2).await;
        cluster.table(TableKind::Dense { rows: ROWS }, DIM as u32, 2);
        load_all(&cluster.open(cluster.config()).await, 0.5).await;
        cluster
    });
    let client = blocking::Client::connect(cluster.config()).expect("connected");
    let table = client.table("t").expect("there");
    let keys = Vec::from_iter((0..3000).map(|at| at * 7 % ROWS));
    let mut out = vec![0.0; keys.len() * DIM];
    cluster.nodes[1].hold(true);
    let error = table.pull_f32(&keys, &mut out, &pull_within(SENT_WITHIN_MS));
    let Err(ClientError::Unavailable(all)) = error else {
        panic!("{error:?}")
    };
    assert!(all.faults.iter().all(|own| own.positions.is_sorted()));
    let unserved = BTreeSet::from_iter(all.faults.iter().flat_map(|own| &own.positions));
    assert!(unserved.len() >= 1000, "{}", unserved.len());
    for ((key, own), at) in keys.iter().zip(out.chunks(DIM)).zip(0..) {
        assert!(unserved.contains(&at) || own == row(*key, 0.5), "{at}");
    }
    assert_eq!(client.stats().tables["t"].pulls.failures, 1);
}
