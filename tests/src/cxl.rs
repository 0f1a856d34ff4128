//! Checks of a `dax:` pool. The same steps run on a regular file on the host and on a device in a
//! guest. Every function panics if its check fails.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};

use mneme_client::blocking::Client;
use mneme_client::{LoadAt, LoadRows, Optimizer, PathChoice, PushMode, Tokens, View, Vocabulary};
use serde_json::{Value, json};

use crate::files::{Tensor, f32_bytes, write_npy, write_safetensors};
use crate::limits::SOON;
use crate::rows::{Rows, dense, hashed, push_within, with_shards};
use crate::{Dev, Fleet, Mneme, http, wait_until};

/// Rows of the tables that [`import`] makes.
pub const ROWS: u64 = 10_000;
const DIM: usize = 8;

/// The row ids for the tokens 5, 9 and 2 in the table that [`import_engram`] creates.
pub const ENGRAM_ROWS: [u64; 4] = [42, 147, 260, 374];

/// The sum of a metric over all nodes. `name` omits the prefix `mneme_`.
pub fn metric(dev: &mut Fleet, name: &str) -> u64 {
    let (text, name) = (dev.process().metrics(), format!("mneme_{name}"));
    assert!(
        text.lines().any(|line| line.starts_with(&name)),
        "no metric {name}"
    );
    http::total(&text, &name) as u64
}

/// Builds rows whose elements alternate between `version` and the row's key.
fn values(keys: impl IntoIterator<Item = u64>, version: u32) -> Vec<f32> {
    let row = |key| [[version as f32, key as f32]; DIM / 2];
    let rows = Vec::from_iter(keys.into_iter().map(row));
    rows.into_flattened().into_flattened()
}

/// Imports a sealed version of the table `dense` or `hashed`; version 1 makes the table.
pub fn import(dev: &Fleet, table: &str, version: u32) {
    let (rows, keys) = (dev.path("rows.npy"), dev.path("keys.npy"));
    write_npy(
        &rows,
        "<f4",
        &[ROWS as usize, DIM],
        &f32_bytes(&values(0..ROWS, version)),
    );
    let named: Vec<u8> = (0..ROWS).flat_map(u64::to_le_bytes).collect();
    write_npy(&keys, "<u8", &[ROWS as usize], &named);
    let keys = if table == "hashed" {
        "--keys keys.npy"
    } else {
        ""
    };
    let create = if version == 1 {
        "--create --tier cxl --shards 2"
    } else {
        ""
    };
    dev.ok(&format!("import {table} rows.npy --seal {keys} {create}"));
}

/// Pulls all rows of an imported table, checks that they have one version (I-5, I-8), and returns
/// it.
pub fn version(rows: &Rows) -> u32 {
    let keys: Vec<u64> = (0..ROWS).map(|at| at * 7919 % ROWS).collect();
    let pulled = rows.pull(&keys);
    assert!(
        pulled == values(keys, pulled[0] as u32),
        "rows of one version"
    );
    pulled[0] as u32
}

/// Like [`version`], but reads a view, which must be valid.
pub fn viewed_version(view: &View) -> u32 {
    let mut rows = vec![0; ROWS as usize * DIM * 4];
    for (row, out) in (0..).zip(rows.chunks_mut(DIM * 4)) {
        assert!(view.read(row, out), "row {row}");
    }
    let version = f32::from_le_bytes(*rows.first_chunk().expect("a row")) as u32;
    assert!(rows == f32_bytes(&values(0..ROWS, version)), "one version");
    version
}

/// The views of the table `dense`.
pub fn holders(dev: &Fleet) -> Vec<Value> {
    let listed = dev.ok("table views dense");
    listed["views"].as_array().expect("a list").clone()
}

/// Imports the Engram table `engram`.
pub fn import_engram(dev: &Fleet) {
    let rows = Tensor::f32("emb", &[420, DIM], values(0..420, 1));
    write_safetensors(&dev.path("model.safetensors"), &[rows]);
    let line = "engram import engram model.safetensors --create --tier cxl \
                --vocab 1000 --heads 2 --sizes 100,100 --pad 2 --layers 1";
    dev.ok(line);
}

/// Looks tokens up in the table `engram`, with the command and with a prefetch.
pub fn look_up_engram(mneme: &Mneme, client: &Client) {
    let found = mneme.json("engram lookup engram --tokens 5,9,2");
    assert_eq!(
        found["layers"][0]["values"][2],
        json!(ENGRAM_ROWS.map(|row| values([row], 1)))
    );
    let engram = client
        .table("engram")
        .and_then(|table| table.engram(Vocabulary::Plain));
    let ticket = engram.and_then(|engram| engram.prefetch(&[Tokens::last(&[5, 9, 2], 1)], None));
    let mut out = [0; ENGRAM_ROWS.len() * DIM * 4];
    ticket
        .and_then(|ticket| ticket.wait_into(&mut out, None))
        .expect("rows");
    assert_eq!(out[..], f32_bytes(&values(ENGRAM_ROWS, 1)));
}

/// Checks that imported tables survive when the node is killed during an import, the release of a
/// version, and a table's growth. `device` must have at least 32 MiB.
pub fn survives_kills(device: &Path) {
    let memory = format!("dax:{},size=32MiB,trust=shared", device.display());
    let mut dev = Dev::start_with(&["--memory", &memory]);
    for table in ["dense", "hashed"] {
        import(&dev, table, 1);
    }
    let sealed_bytes = metric(&mut dev, "pool_used_bytes");
    assert_eq!(dev.ok("where dense 7")["tier"], "cxl");
    // From here on the rows can come from the device alone.
    assert_eq!(spoil_copies(&dev.path("nodes/node-1/tables")), 3);
    for kill in [kill_in_an_import, kill_in_a_release, kill_while_growing] {
        kill(&mut dev);
        wait_until(SOON, "nothing is leaked", || {
            metric(&mut dev, "pool_used_bytes") == sealed_bytes
        });
        loads_equal_frames(&mut dev);
        assert_eq!(metric(&mut dev, "pool_damaged_regions"), 0);
    }
    // All memory that the metrics report as free can really be allocated.
    let rows = (metric(&mut dev, "pool_limit_bytes") - sealed_bytes) / 4096 - 1;
    let rest = dev
        .client()
        .create_table_to_load(with_shards(1, dense("rest", rows, 1024, Optimizer::None)));
    let loader = rest.and_then(|table| table.load(LoadRows::Dense, Some(SOON)));
    assert!(loader.is_ok(), "{loader:?}");
    assert_eq!(metric(&mut dev, "pool_resident_bytes"), 30 << 20);
    loads_equal_frames(&mut dev);
}

fn loads_equal_frames(dev: &mut Fleet) {
    for path in [PathChoice::Local, PathChoice::Quic] {
        let client = dev.client_by(path);
        let tables = ["dense", "hashed"].map(|name| Rows::open(&client, name));
        // On a busy machine a lease may arrive late, so that one pull falls back to frames.
        wait_until(SOON, "rows come by the path that is asked for", || {
            let before = metric(dev, "pulls_total");
            assert_eq!(tables.each_ref().map(version), [1, 1]);
            (metric(dev, "pulls_total") == before) == (path == PathChoice::Local)
        });
    }
}

/// Corrupts the rows of all sealed files under `path`, and returns the number of files.
fn spoil_copies(path: &Path) -> usize {
    if let Ok(entries) = path.read_dir() {
        return entries
            .flatten()
            .map(|entry| spoil_copies(&entry.path()))
            .sum();
    }
    if path.metadata().expect("a file").len() < 20_000 {
        return 0;
    }
    let file = std::fs::File::options().write(true).open(path);
    file.and_then(|file| file.write_all_at(b"spoilt", 10_000))
        .expect("writable");
    1
}

fn kill_in_an_import(dev: &mut Fleet) {
    let table = dev.client().table("dense").expect("it was imported");
    let mut loader = table.load(LoadRows::Dense, None).expect("room");
    loader
        .put(LoadAt::Row(0), &f32_bytes(&values(0..ROWS / 2, 2)))
        .expect("rows");
    dev.restart_all();
}

fn kill_in_a_release(dev: &mut Fleet) {
    let client = dev.client_by(PathChoice::Local);
    wait_until(SOON, "a release waits for its reader", || {
        let rows = Rows::create(
            &client,
            with_shards(1, dense("gone", 100, 1, Optimizer::None)),
        );
        rows.table.seal(None).expect("room");
        assert_eq!(rows.lane(5), 0.0);
        let used = metric(dev, "pool_used_bytes");
        client.drop_table("gone").expect("it is there");
        let mut drains = false;
        wait_until(SOON, "the node hears of it", || {
            drains = metric(dev, "draining_regions") > 0;
            drains || metric(dev, "pool_used_bytes") < used
        });
        drains
    });
    dev.restart_all();
}

/// I-1: what was acknowledged comes back from the log, into extents that held other rows.
fn kill_while_growing(dev: &mut Fleet) {
    const BATCH: u64 = 32;
    const WIDE: usize = 1024;
    let wide =
        |keys: &[u64]| Vec::from_iter(keys.iter().map(|key| [*key as f32; WIDE])).into_flattened();
    let rows = Rows::create(
        &dev.client(),
        with_shards(1, hashed("grows", WIDE as u32, Optimizer::None)),
    );
    let acknowledged = AtomicU64::new(0);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for first in (0..).step_by(BATCH as usize) {
                let keys: Vec<u64> = (first..first + BATCH).collect();
                // The push that the kill interrupts takes its whole deadline.
                let options = push_within(SOON / 3);
                let pushed = rows
                    .table
                    .push(PushMode::Assign, &keys, &wide(&keys), &options);
                if pushed.is_err() {
                    return;
                }
                acknowledged.store(first + BATCH, Ordering::Relaxed);
            }
        });
        wait_until(SOON, "a second extent", || {
            acknowledged.load(Ordering::Relaxed) > 512
        });
        dev.restart_all();
    });
    let (client, count) = (dev.client(), acknowledged.into_inner());
    let (rows, keys) = (Rows::open(&client, "grows"), (0..count).collect::<Vec<_>>());
    assert!(rows.pull(&keys) == wide(&keys));
    assert!(rows.count() <= count + BATCH);
    client.drop_table("grows").expect("it is there");
}
