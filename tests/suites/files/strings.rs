//! String ids: through commands, files, versions and restarts.

use mneme_client::{Missing, PullOptions, PushMode, PushOptions, string_key};
use serde_json::json;

use super::Site;

/// Two ids of one hash: XXH3 multiplies the two halves of a block, and these swap the factors.
const TWINS: [&str; 2] = [
    "!aaa%1a1!aaa%1a1-has-a-twin-hash",
    "\u{578c}t\u{741d3}\u{578c}t\u{741d3}-has-a-twin-hash",
];

const CREATE: &str = "table create t --kind hashed --key-type string --dtype f32 --dim 1";

fn ids(site: &Site, table: &str) -> Vec<String> {
    let scanned = site.mneme.json(&["table", "scan", table]);
    let rows = scanned["rows"].as_array().expect("rows").iter();
    let mut ids: Vec<String> = rows
        .map(|row| row["key"].as_str().expect("text").into())
        .collect();
    ids.sort();
    ids
}

/// I-1: ids are in the log and in sealed files.
#[test]
fn ids_come_back_from_files_and_after_restarts() {
    let mut site = Site::start();
    site.line(&format!("{CREATE} --init constant:7"));
    site.line(r#"push t --mode add --keys ü,"a,b",gone,ü --values [[1],[2],[3],[4]]"#);
    site.line("push t --mode delete --keys gone");
    site.line("pull t --keys new,ü --missing init");
    site.mneme
        .refused(1, "pull t --keys gone --missing error", &["gone"]);
    for format in ["npz", "safetensors", "parquet"] {
        site.line(&format!("export t t.{format}"));
        site.line(&format!("import {format} t.{format} --create --seal"));
    }
    site.line("export t t.npy");
    site.line("import npy t.npy --keys t.keys.npy --create");
    site.line("table seal npy");
    site.dev.restart_all();
    for table in ["t", "npz", "safetensors", "parquet", "npy"] {
        assert_eq!(ids(&site, table), ["a,b", "new", "ü"], "{table}");
        assert_eq!(site.values(table, "ü,new"), [json!([12.0]), json!([7.0])]);
    }
}

/// The log is shortened several times, so the first ids are in checkpoints only.
#[test]
fn ids_are_in_checkpoints() {
    let options = ["--nodes", "1", "--checkpoint-after", "1MiB"];
    let mut site = Site::of(mneme_tests::Dev::start_with(&options));
    site.line(&format!("{CREATE} --shards 2"));
    let ids: Vec<String> = (0..8000).map(|n| format!("{n:01024}")).collect();
    let table = site.dev.client().table("t").expect("made");
    for ids in ids.chunks(200) {
        table
            .push_strings(PushMode::Add, ids, &[1.0; 200], &PushOptions::default())
            .expect("pushed");
    }
    site.dev.restart_all();
    let scan = site
        .dev
        .client()
        .table("t")
        .and_then(|t| t.scan(None))
        .expect("served");
    let mut found: Vec<String> = scan.flat_map(|piece| piece.expect("rows").ids).collect();
    found.sort();
    assert!(found == ids, "{} ids came back", found.len());
}

#[test]
fn an_id_with_the_hash_of_another_is_refused() {
    assert_eq!(string_key(TWINS[0]), string_key(TWINS[1]));
    let site = Site::start();
    site.line(CREATE);
    let both = [TWINS[0], "\u{578c}"];
    let add = |keys, values| {
        [
            "push", "t", "--mode", "add", "--keys", keys, "--values", values,
        ]
    };
    let joined = TWINS.join(",");
    site.mneme.refused(1, &add(&joined, "[[1],[2]]"), &both);
    site.mneme.ok(&add(TWINS[0], "[[1]]"));
    site.mneme.refused(1, &add(TWINS[1], "[[2]]"), &both);
    site.mneme.refused(
        1,
        &["push", "t", "--mode", "delete", "--keys", TWINS[1]],
        &both,
    );
    assert_eq!(site.values("t", TWINS[0]), [json!([1.0])]);
    site.mneme
        .ok(&["push", "t", "--mode", "delete", "--keys", TWINS[0]]);
    site.mneme.ok(&add(TWINS[1], "[[2]]"));
    assert_eq!(ids(&site, "t"), [TWINS[1]]);
    let file = site.write(
        "w.vec",
        TWINS.map(|id| format!("{id} 1\n")).concat().as_bytes(),
    );
    site.refused(&file, &["--on-duplicate", "last"], &both);
}

#[test]
fn no_row_is_made_without_its_id() {
    let site = Site::start();
    site.line(CREATE);
    let (table, push) = (
        site.dev.client().table("t").expect("made"),
        PushOptions::default(),
    );
    let refused = [
        (
            table.push(PushMode::Add, &[1], &[1.0], &push).err(),
            "string keys",
        ),
        (
            table
                .pull(&[1], &mut [0; 4], &PullOptions::missing(Missing::Init))
                .err(),
            "string keys",
        ),
        (
            table
                .push_strings(PushMode::Add, &["x".repeat(1025)], &[1.0], &push)
                .err(),
            "1024 B",
        ),
    ];
    for (error, says) in refused {
        let line = error.expect("refused").to_string();
        assert_contains!(line, says);
    }
    assert_eq!(table.describe().expect("served").rows, 0);
}

#[test]
fn a_pull_reads_keys_from_a_file_and_writes_through_a_symlink() {
    let site = Site::start();
    site.write("w.vec", b"a 1\nb 2\n, 3\n");
    site.write("keys", b",\r\nnone\r\na\r\n");
    std::os::unix::fs::symlink("behind.npz", site.path("link.npz")).expect("a link");
    site.line("import words w.vec --create --seal");
    let said = site.line("pull words --keys-file keys --out link.npz");
    assert_contains!(said, "the default row for 1 key");
    assert!(site.path("link.npz").is_symlink());
    site.line(CREATE);
    site.line("push t --mode assign --file behind.npz");
    assert_eq!(site.values("t", r#"a,",""#), [json!([1.0]), json!([3.0])]);
}
