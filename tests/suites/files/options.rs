//! `--dry-run`, `--values`, `--skip-bad-rows` and `--replace`, and the advice of refusals.

use mneme_tests::files::write_npy;
use serde_json::json;

use super::Site;

const HASHED: &str = "--kind hashed --dtype f32 --dim 1";

impl Site {
    /// Runs a command line that must be refused with these words.
    fn refuses(&self, line: &str, says: &[&str]) {
        self.dev
            .mneme()
            .in_folder(self.path(""))
            .refused(1, line, says);
    }

    fn rows(&self, table: &str) -> serde_json::Value {
        self.mneme.json(&["table", "describe", table])["rows"].clone()
    }
}

#[test]
fn a_dry_run_says_what_would_be_taken_and_stores_nothing() {
    let site = Site::start();
    let file = site.write("x.csv", b"sku,title,price,e0,e1\n-7,a,9.5,0.5,nan\n");
    let said = site
        .mneme
        .json(&["import", "t", &file, "--create", "--dry-run"]);
    let wanted = json!({
        "table": "t", "rows": 1, "bytes": 8, "state": "dry run", "generation": 0, "dim": 2,
        "key_column": "sku", "value_columns": ["e0", "e1"], "left_out": ["title", "price"],
        "files": [file], "first_rows": [{"key": "-7", "values": [0.5, "NaN"]}],
        "warnings": ["NaN or infinity in 1 row"],
    });
    assert_eq!(said, wanted);
    let said = site.line("import t x.csv --create --dry-run --values price,e0");
    assert_contains!(said, "9.5 0.5", "nothing was stored");
    site.mneme.assert_no_tables();
    let said = site.line("import t x.csv --create");
    assert_contains!(said, "values from 'e0', 'e1': dim 2 (2 x f32), 1 file");
    assert_contains!(said, "NaN or infinity in 1 row");
    let said = site.line("import t x.csv --seal --replace-previous --dry-run --force");
    assert_contains!(said, "ends its pushes");
    assert_eq!(site.mneme.json("table describe t")["state"], "mutable");
}

#[test]
fn skipped_rows_leave_the_ids_of_the_others_alone() {
    let site = Site::start();
    site.write("x.csv", b"x,y\n0.5,1.5\n,2.5\n3.5,4.5\n");
    site.write("keys", b"7\n8\n9\n");
    site.refuses(
        "import t x.csv --create",
        &["line 3", "'x'", "--skip-bad-rows"],
    );
    let said = site.line("import t x.csv --create --skip-bad-rows");
    assert_contains!(said, "skipped 1 bad row");
    site.line("import u x.csv --create --skip-bad-rows --keys keys");
    assert_eq!(
        [site.values("t", "2"), site.values("u", "9")],
        [[json!([3.5, 4.5])], [json!([3.5, 4.5])]]
    );
    site.line("table create d --kind dense --rows 3 --dtype f32 --dim 2");
    site.refuses(
        "import d x.csv --skip-bad-rows --seal",
        &["needs every row"],
    );
    site.line("import d x.csv --skip-bad-rows");
    assert_eq!(
        site.values("d", "1,2"),
        [json!([0.0, 0.0]), json!([3.5, 4.5])]
    );
}

#[test]
fn replace_empties_the_table_only_after_all_checks() {
    let site = Site::with("dram:16MiB");
    site.line(&format!("table create t {HASHED} --shards 1"));
    site.write("old.csv", b"id,x\n1,0.5\n2,1.5\n");
    site.write("new.csv", b"id,x\n3,2.5\n");
    site.write("bad.csv", b"id,x\n3,2.5\n4,\n");
    write_npy(
        &site.path("large.npy"),
        "<f4",
        &[1 << 20, 1],
        &vec![0; 4 << 20],
    );
    site.line("import t old.csv");
    site.refuses("import t bad.csv --replace", &["null"]);
    site.refuses("import t large.npy --no-keys --replace", &["free"]);
    site.line("import t new.csv --replace --dry-run");
    site.line("table set t --protect");
    site.refuses("import t new.csv --replace", &["protected"]);
    assert_eq!(site.rows("t"), 2);
    site.line("table set t --no-protect");
    assert_contains!(site.line("import t new.csv --replace"), "emptied first");
    assert_eq!(
        (site.rows("t"), site.values("t", "3")),
        (json!(1), vec![json!([2.5])])
    );
}

#[test]
fn replace_counts_on_the_memory_that_it_frees() {
    let site = Site::with("dram:16MiB");
    write_npy(
        &site.path("x.npy"),
        "<f4",
        &[9000, 256],
        &vec![0; 9000 * 1024],
    );
    let keys =
        |first: u64| Vec::from_iter((first..first + 9000).map(|key| format!("{key}\n"))).concat();
    site.write("a", keys(0).as_bytes());
    site.write("b", keys(9000).as_bytes());
    site.line("import t x.npy --keys a --key-type u64 --create");
    site.refuses("import t x.npy --keys b", &["free"]);
    site.line("import t x.npy --keys b --replace");
    assert_eq!(site.rows("t"), 9000);
}

/// Each refusal is followed by the command that it advises.
#[test]
fn the_advice_in_refusals_about_optimizer_state_works() {
    let site = Site::start();
    site.line(&format!("table create t {HASHED} --optimizer adagrad"));
    site.line("push t --mode gradient --keys 1 --values [[1]]");
    site.line("export t x.npz --state");
    site.refuses(
        "import s x.npz --state --create --seal",
        &["leave --state out"],
    );
    site.line("import s x.npz --create --seal");
    site.refuses(
        "push s --mode gradient --keys 1 --values [[1]]",
        &["sealed"],
    );
    for line in [
        "s x.npz --state",
        "u x.npz --state",
        "u x.npz --state --create",
    ] {
        site.refuses(&format!("import {line}"), &["`mneme table create`"]);
    }
    site.line(&format!("table create u {HASHED} --optimizer adagrad"));
    site.line("import u x.npz --state");
    site.refuses(
        "import s x.npz --replace",
        &["--seal, in place of --replace"],
    );
    site.line("import s x.npz --seal");
}

#[test]
fn messages_name_the_tenant_and_keys_as_they_were_given() {
    let site = Site::start();
    site.write("x.csv", b"id,x\n-5,0.5\n-5,1.5\n");
    for line in ["import t x.csv", "export t x.npz", "table drop t"] {
        site.refuses(line, &["no table 't'", "in tenant 'default'"]);
    }
    site.refuses(
        "import t x.csv --create",
        &["key -5 at positions 0 and 1", "--on-duplicate"],
    );
    site.line("import t x.csv --create --on-duplicate last");
}
