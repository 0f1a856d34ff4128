//! Stored records are read back, in the format of any release, and damage is reported.

use std::assert_matches;

use mneme_proto::ids::Epoch;

use mneme_proto::ids::Revision;
use mneme_proto::map::TableState;

use super::*;
use crate::testing::spec;

/// What a node records of a test table.
fn record(table: TableId) -> TableRecord {
    TableRecord {
        table,
        revision: Revision(3),
        spec: spec("t"),
        state: TableState::Mutable,
        generation: TableGeneration(0),
        previous: TableGeneration(0),
        nodes: vec![],
        shards: vec![],
        grants: vec![],
        options: Default::default(),
    }
}

const TABLE: TableId = TableId(7);

#[test]
fn stored_tables_are_found_until_they_are_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    let refused = DataDir::open(dir.path()).unwrap_err();
    assert_matches!(refused, DataError::Locked { .. });
    assert!(refused.to_string().contains("stop it first"), "{refused}");
    data.put_table(&record(TABLE)).unwrap();
    let mutable = MutableRecord {
        began: Epoch(2),
        touched: true,
        journal: None,
    };
    data.put_mutable(TABLE, &[(ShardIndex(3), mutable)].into())
        .unwrap();
    for generation in [1, 2] {
        let generation = TableGeneration(generation);
        let path = data
            .sealed_path(TABLE, generation, ShardIndex(0), 0xF00D)
            .unwrap();
        fs::write(&path, b"rows").unwrap();
        fs::write(path.with_extension("f00d.partial"), b"ro").unwrap();
    }
    data.drop_sealed(TABLE, TableGeneration(1)).unwrap();
    drop(data);

    let data = DataDir::open(dir.path()).unwrap();
    let found = data.tables().unwrap().remove(0);
    assert_eq!((found.table, found.record), (TABLE, record(TABLE)));
    assert_eq!(found.mutable[&ShardIndex(3)], mutable);
    let sealed = &found.sealed[&TableGeneration(2)];
    assert_eq!((found.sealed.len(), sealed.len()), (1, 1));
    assert_eq!(sealed[&ShardIndex(0)].digest, 0xF00D);
    data.drop_table(TABLE).unwrap();
    data.drop_table(TABLE).unwrap();
    assert!(data.tables().unwrap().is_empty());

    data.put_table(&record(TABLE)).unwrap();
    let aside = data.set_aside(TABLE).unwrap();
    assert!(data.tables().unwrap().is_empty() && aside.join("table").is_file());
}

/// `golden/` has a table's record as a node of version 1 left it.
#[test]
fn records_of_format_1_are_read() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    let table = dir.path().join("tables/7");
    fs::create_dir(&table).unwrap();
    fs::write(
        table.join("table"),
        include_bytes!("../../../golden/table-1.bin"),
    )
    .unwrap();
    let mut expected = record(TABLE);
    expected.spec.durability = mneme_proto::schema::Durability::Memory;
    assert_eq!(data.tables().unwrap().remove(0).record, expected);
}

#[test]
fn errors_name_damage_and_unknown_formats() {
    let dir = tempfile::tempdir().unwrap();
    let data = DataDir::open(dir.path()).unwrap();
    data.put_table(&record(TABLE)).unwrap();
    let path = dir.path().join("tables/7/table");
    let whole = fs::read(&path).unwrap();
    let mut flipped = whole.clone();
    *flipped.last_mut().unwrap() ^= 1;
    let mut newer = whole.clone();
    newer[4] = 9;
    for (bytes, part) in [
        (&flipped[..], "damaged"),
        (&newer[..], "format 9"),
        (&whole[..whole.len() - 1], "damaged"),
        (&whole[..7], "too few for a record"),
        (b"something else", "not a record"),
    ] {
        fs::write(&path, bytes).unwrap();
        let error = data.tables().unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
    }
}
