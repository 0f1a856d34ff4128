//! Incremental snapshots, and deltas that lead another cluster from one snapshot to the next.

use super::*;

/// Changes 10 rows, deletes 5 and adds 5. A dense table gets 20 changed rows instead.
fn change(client: &Client, name: &str, round: u64) {
    let first = round * 100;
    train(client, name, first..first + 10, round);
    train(client, name, first + 10..first + 15, 0);
    train(client, name, first + 1000..first + 1005, round);
}

#[test]
fn incremental_snapshots_hold_the_changes_and_outlive_their_bases() {
    let fleet = cluster(&[256; 2]);
    let client = fleet.client();
    create_kinds(&fleet, &client);
    for (round, place) in [(2, "./local"), (3, "shared")] {
        let create = format!("snapshot create ints words dense --to {place} --since latest");
        assert_eq!(fleet.ok(&create)["written_rows"], 3500);
        KINDS
            .iter()
            .for_each(|(name, _)| change(&client, name, round));
        assert_eq!(fleet.ok(&create)["written_rows"], 15 + 15 + 20);
        assert_eq!(fleet.ok(&create)["written_rows"], 0);
        let other = fleet.ok(&format!("snapshot create ints --to {place} --name other"));
        let planned = fleet.ok(&format!("snapshot prune {place} --keep 1 --dry-run"));
        let pruned = fleet.ok(&format!("snapshot prune {place} --keep 1"));
        assert_eq!(planned["removed"], pruned["removed"]);
        assert_eq!(pruned["removed"].as_array().unwrap().len(), 2, "{other}");
        fleet.ok(&format!("snapshot delete {place}@other"));
        for (name, _) in KINDS {
            let copy = format!("{name}{round}");
            fleet.ok(&format!(
                "snapshot restore {place} --table {name} --as {copy}"
            ));
            assert!(
                contents(&client, &copy) == contents(&client, name),
                "{name}"
            );
        }
    }
}

#[test]
fn deltas_lead_mutable_and_sealed_tables_to_the_later_snapshot() {
    let (training, serving) = (cluster(&[256; 2]), Fleet::start(&[256]));
    let (client, other) = (training.client(), serving.client());
    create_kinds(&training, &client);
    training.ok("snapshot create ints words dense --to shared --name a");
    KINDS.iter().for_each(|(name, _)| change(&client, name, 2));
    training.ok("snapshot create ints words dense --to shared --name b --since a");
    let first = training.path("shared@a");
    for ((name, _), format) in KINDS
        .into_iter()
        .zip(["safetensors", "parquet", "safetensors"])
    {
        let all = contents(&client, name);
        let row_bytes = client.table(name).unwrap().spec().row_bytes() as usize;
        let rows = rows_only(all.clone(), row_bytes);
        for (copy, restore, export) in [("m", "", "--state"), ("s", "--seal", "")] {
            let (copy, file) = (
                format!("{name}-{copy}"),
                serving.path(&format!("d.{format}")),
            );
            let (first, file) = (first.display(), file.display());
            serving.ok(&format!(
                "snapshot restore {first} --table {name} --as {copy} --shards 2 {restore}"
            ));
            let delta = training.ok(&format!(
                "export {name} {file} --since shared@a --until shared@b {export}"
            ));
            let expected = if name == "dense" { (20, 0) } else { (15, 5) };
            assert_eq!(
                (&delta["rows"], &delta["deleted_rows"]),
                (&expected.0.into(), &expected.1.into())
            );
            serving.refused(
                &format!("import plain {file} --create"),
                &["is a delta", "--delta"],
            );
            let import = format!("import {copy} {file} --delta");
            serving.ok(&format!("{import} --dry-run"));
            assert_eq!(serving.ok(&import)["rows"], expected.0);
            assert!(
                contents(&other, &copy) == *if restore.is_empty() { &all } else { &rows },
                "{copy}"
            );
            assert_eq!(serving.ok(&import)["already_applied"], true);
        }
    }
}

#[test]
fn a_delta_applies_only_to_a_table_at_its_earlier_snapshot() {
    let fleet = cluster(&[256; 2]);
    let client = fleet.client();
    fleet.ok("table create t --kind hashed --dtype f32 --dim 4 --optimizer sgd --shards 4");
    train(&client, "t", 0..100, 1);
    // The same keys change in each round, so that any delta would overwrite all traces of another.
    for (name, round) in [("a", 2), ("b", 3), ("c", 4)] {
        fleet.ok(&format!("snapshot create t --to ./local --name {name}"));
        train(&client, "t", 0..10, round);
    }
    for (file, since, until) in [("ab", "a", "b"), ("bc", "b", "c"), ("cc", "c", "c")] {
        fleet.ok(&format!(
            "export t {file}.parquet --since ./local@{since} --until ./local@{until}"
        ));
    }
    let restore =
        |name: &str| fleet.ok(&format!("snapshot restore ./local@{name} --as s --replace"));
    restore("a");
    fleet.refused("import s bc.parquet --delta", &["not at snapshot 'b'"]);
    fleet.ok("import s ab.parquet --delta");
    fleet.ok("import s bc.parquet --delta");
    fleet.ok("import s cc.parquet --delta");
    fleet.refused("import s ab.parquet --delta", &["not at snapshot 'a'"]);
    for other_write in [3..4, 50..51, 500..501] {
        restore("a");
        train(&client, "s", other_write, 9);
        fleet.refused("import s ab.parquet --delta", &["not at snapshot 'a'"]);
    }
    // An import that was interrupted has stored some of its rows.
    restore("a");
    train(&client, "s", 0..4, 2);
    fleet.ok("import s ab.parquet --delta");
    fleet.ok("snapshot restore ./local@b --as b");
    assert!(contents(&client, "s") == contents(&client, "b"));

    fleet.ok("export t plain.safetensors");
    fleet.refused("import s plain.safetensors --delta", &["is not a delta"]);
    fleet.ok("export t bc.safetensors --since ./local@b --until ./local@c");
    let mut bytes = std::fs::read(fleet.path("bc.safetensors")).unwrap();
    *bytes.iter_mut().nth_back(100).unwrap() ^= 1;
    std::fs::write(fleet.path("bc.safetensors"), bytes).unwrap();
    fleet.refused("import s bc.safetensors --delta", &["is damaged"]);
}
