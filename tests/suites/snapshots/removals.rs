//! A load warns if the table's own options remove its rows again.

use super::*;

const NEW: &str = "--kind hashed --dtype f32 --dim 1 --optimizer sgd --shards 4";

fn said(fleet: &Fleet, line: &str) -> String {
    let output = fleet.mneme().ok(line);
    output.stdout + &output.stderr
}

#[test]
fn an_import_a_restore_and_a_delta_name_the_option_that_removes_rows() {
    let fleet = cluster(&[64, 64]);
    let client = fleet.client();
    fleet.ok(&format!("table create t {NEW}"));
    train(&client, "t", 0..500, 1);
    fleet.ok("snapshot create t --to ./s --name a");
    train(&client, "t", 500..1000, 1);
    fleet.ok("snapshot create t --to ./s --name b");
    fleet.ok("export t rows.npz");
    fleet.ok("export t delta.safetensors --since ./s@a --until ./s@b");
    for (name, rules, remedy) in [
        (
            "full",
            "--max-rows 1000 --evict lru",
            "set default/full --evict none --max-rows none",
        ),
        ("aging", "--ttl 1h", "set default/aging --ttl none"),
        ("roomy", "--max-rows 9000 --evict lru", ""),
    ] {
        fleet.ok(&format!("table create {name} {NEW} {rules}"));
        let check = |line: String| {
            let said = said(&fleet, &line);
            let is_right = said.contains("warning") != remedy.is_empty() && said.contains(remedy);
            assert!(is_right, "{line}: {said}");
        };
        check(format!("import {name} rows.npz"));
        check(format!("snapshot restore ./s@b --as {name} --replace"));
        fleet.ok(&format!("snapshot restore ./s@a --as {name} --replace"));
        check(format!("import {name} delta.safetensors --delta"));
    }
}
