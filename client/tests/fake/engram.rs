//! Engram lookups: which rows are fetched, when, and what happens if they are late.

use std::assert_matches;
use std::time::Duration;

use mneme_client::{ClientError, Engram, PullOptions, Tokens, Vocabulary, blocking};
use mneme_proto::engram::{EngramGeometry, EngramSpec, VocabularyDigest};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;

use crate::calls::{assign, floats};
use crate::cluster::{Cluster, until};

/// A small Engram model.
fn numbers(layers: &[u32], vocabulary: Option<VocabularyDigest>) -> EngramSpec {
    let geometry = EngramGeometry {
        vocab: 1000,
        orders: vec![2, 3],
        heads: 2,
        sizes: vec![100, 100],
        layers: layers.to_vec(),
        pad: 2,
        seed: 0,
        vocabulary,
    };
    geometry.spec().expect("legal")
}

fn make(cluster: &Cluster, numbers: EngramSpec) {
    let kind = TableKind::Dense {
        rows: numbers.rows(),
    };
    cluster.table(kind, 2, 4);
    cluster.change_spec(|spec| spec.engram = Some(Box::new(numbers)));
}

/// Starts nodes with a table of these layers, whose row `i` is `[i, i + 0.5]`.
async fn filled(nodes: usize, layers: &[u32]) -> (Cluster, Engram) {
    let cluster = Cluster::start(nodes).await;
    let numbers = numbers(layers, None);
    let keys = Vec::from_iter(0..numbers.rows());
    make(&cluster, numbers);
    let table = cluster.open(cluster.config()).await;
    let pushed = assign(&table, &keys, &rows_of(&keys)).await;
    assert_eq!(pushed.expect("applied").rows, keys.len() as u64);
    let engram = table.engram(Vocabulary::Plain).expect("it has numbers");
    (cluster, engram)
}

fn row(id: u64) -> [f32; 2] {
    [id as f32, id as f32 + 0.5]
}

fn rows_of(ids: &[u64]) -> Vec<f32> {
    ids.iter().flat_map(|&id| row(id)).collect()
}

async fn take(engram: &Engram, texts: &[Tokens<'_>], layer: Option<u32>) -> Vec<f32> {
    let ticket = engram.prefetch(texts, layer).expect("begun");
    let mut out = vec![0; ticket.shape().bytes()];
    ticket.wait_into(&mut out, None).await.expect("delivered");
    floats(&out)
}

/// Rows of tokens [5, 9, 2] in layer 1, token after token.
const ROWS: [u64; 12] = [58, 199, 259, 418, 58, 172, 207, 383, 42, 147, 260, 374];

/// Rows arrive ordered by token and head. A row that two tokens share is fetched once.
#[tokio::test]
async fn a_shared_row_travels_once_and_is_delivered_to_each() {
    let (cluster, engram) = filled(2, &[1]).await;
    let text = [5, 9, 2];
    let ticket = engram
        .prefetch(&[Tokens::all(&text)], Some(1))
        .expect("begun");
    let shape = ticket.shape();
    assert_eq!(
        (shape.layers, shape.tokens, shape.heads, shape.row_bytes),
        (1, 3, 4, 8)
    );
    let mut out = vec![0; shape.bytes()];
    ticket.wait_into(&mut out, None).await.expect("delivered");
    assert_eq!(floats(&out), rows_of(&ROWS));
    let mut sent: Vec<u64> = cluster
        .nodes
        .iter()
        .flat_map(|n| n.pulls())
        .flatten()
        .collect();
    sent.sort_unstable();
    let mut once = ROWS.to_vec();
    once.sort_unstable();
    once.dedup();
    assert_eq!((sent.len(), sent), (11, once));

    // A direct pull and a single decoding step return the same rows.
    let step = [Tokens::all(&text)];
    let direct = engram.pull_into(&step, None, &mut out, None).await;
    assert_eq!(direct.expect("pulled"), shape);
    assert_eq!(floats(&out), rows_of(&ROWS));
    let last = take(&engram, &[Tokens::last(&text, 1)], None).await;
    assert_eq!(last, rows_of(&ROWS[8..]));
    assert!(take(&engram, &[], None).await.is_empty());
}

/// All layers and several texts in one batch: layer by layer, text after text.
#[tokio::test]
async fn a_step_is_one_batch() {
    let (cluster, engram) = filled(1, &[1, 15]).await;
    let (long, short) = ([5, 9, 2], [7]);
    let step = [Tokens::last(&long, 1), Tokens::all(&short)];
    let before = cluster.nodes[0].pulls().len();
    let rows = take(&engram, &step, None).await;
    assert_eq!(cluster.nodes[0].pulls().len(), before + 1);
    let first = [42, 147, 260, 374, 12, 143, 251, 393];
    let second = [103, 122, 311, 406, 36, 171, 247, 378].map(|row| row + 420);
    assert_eq!(rows, rows_of(&[first, second].concat()));
    assert_eq!(take(&engram, &step, Some(15)).await, rows_of(&second));

    let error = engram.prefetch(&step, Some(2)).expect_err("no such layer");
    assert_contains!(error, "layer 2, the table wants one of 1, 15");
}

/// A late prefetch fails at its deadline, without affecting other prefetches.
#[tokio::test]
async fn late_rows_are_given_up() {
    let (cluster, engram) = filled(1, &[1]).await;
    let text = [5, 9, 2];
    cluster.nodes[0].hold(true);
    let late = engram.prefetch(&[Tokens::all(&text)], None).expect("begun");
    let dropped = engram.prefetch(&[Tokens::all(&text)], None).expect("begun");
    let kept = engram.prefetch(&[Tokens::all(&text)], None).expect("begun");
    let mut out = vec![0; late.shape().bytes()];
    let error = late
        .wait_into(&mut out, Some(Duration::from_millis(5)))
        .await;
    let error = error.expect_err("held");
    assert_matches!(error, ClientError::Prefetch { .. } if error.is_deadline());
    drop(dropped);
    cluster.nodes[0].hold(false);
    kept.wait_into(&mut out, None).await.expect("delivered");
    assert_eq!(floats(&out), rows_of(&ROWS));

    let ticket = engram.prefetch(&[Tokens::all(&text)], None).expect("begun");
    let error = ticket
        .wait_into(&mut out[1..], None)
        .await
        .expect_err("short");
    assert_matches!(error.refusal(), Some(Refusal::Shape { .. }));
}

/// Rows travel while a blocking caller does something else.
#[test]
fn a_blocking_caller_need_not_wait() {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let (cluster, _) = runtime.block_on(filled(1, &[1]));
    let client = blocking::Client::connect(cluster.config()).expect("connected");
    let engram = client.table("t").expect("there").engram(Vocabulary::Plain);
    let engram = engram.expect("it has numbers");
    let text = [5, 9, 2];
    let mut out = vec![0; 12 * 8];
    for turn in 1..=20 {
        let tickets = [0, 1].map(|_| engram.prefetch(&[Tokens::all(&text)], None).expect("begun"));
        // The node receives the requests although nobody waits for the tickets.
        let asked = || cluster.nodes[0].pulls().iter().map(Vec::len).sum::<usize>();
        runtime.block_on(until("the frames", || asked() == turn * 33 - 11));
        for ticket in tickets {
            out.fill(0);
            ticket.wait_into(&mut out, None).expect("delivered");
            assert_eq!(floats(&out), rows_of(&ROWS));
        }
        engram
            .pull_into(&[Tokens::all(&text)], None, &mut out, None)
            .expect("pulled");
        assert_eq!(floats(&out), rows_of(&ROWS));
    }
}

/// A tokenizer's ids can be compressed only with the table's own vocabulary map.
#[tokio::test]
async fn only_the_tables_own_vocabulary_map_is_taken() {
    let cluster = Cluster::start(1).await;
    // Ids 0..1200, every fifth a variant of the one before it.
    let map: Vec<u64> = (0..1200)
        .map(|id| id - id / 5 - u64::from(id % 5 == 4))
        .collect();
    make(&cluster, numbers(&[1], Some(VocabularyDigest::of(&map))));
    let table = cluster.client().await.table("t").await.expect("there");
    let own = table
        .engram(Vocabulary::Map(map.clone().into()))
        .expect("the map");
    let compressed = table.engram(Vocabulary::Compressed).expect("no map needed");
    let (raw, ids) = ([4, 3, -1, 1199], [3, 3, -1, 959]);
    assert_eq!(
        own.row_ids(&[Tokens::all(&raw)], None).expect("known ids"),
        compressed
            .row_ids(&[Tokens::all(&ids)], None)
            .expect("any ids"),
    );
    let error = own
        .row_ids(&[Tokens::all(&[1200])], None)
        .expect_err("unknown");
    assert_contains!(error, "id 1200");

    let mut other = map.clone();
    other.swap(0, 1);
    for wrong in [Vocabulary::Plain, Vocabulary::Map(other.into())] {
        let error = table.engram(wrong).expect_err("another vocabulary");
        assert_contains!(error, "vocabulary map", "1200 ids");
    }
}

/// A table without Engram parameters refuses lookups by tokens, but serves pulls by row id.
#[tokio::test]
async fn a_table_without_hash_parameters_is_refused() {
    let cluster = Cluster::start(1).await;
    cluster.table(TableKind::Dense { rows: 10 }, 2, 1);
    let table = cluster.client().await.table("t").await.expect("there");
    let error = table.engram(Vocabulary::Plain).expect_err("no numbers");
    assert_contains!(error, "no multipliers");
    let mut out = [0; 8];
    table
        .pull(&[9], &mut out, &PullOptions::default())
        .await
        .expect("pulled");
}
