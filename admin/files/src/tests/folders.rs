//! A folder of parts is read whole or refused.

use super::*;

/// Writes a part with one row: its key, and a value in each of the named columns.
fn part(dir: &Dir, name: &str, key: u64, cells: &[(&str, f32)]) {
    use ::parquet::data_type::{FloatType, Int64Type};
    let columns: String = cells
        .iter()
        .map(|(name, _)| format!("required float {name};"))
        .collect();
    let schema = ::parquet::schema::parser::parse_message_type(&format!(
        "message m {{ required int64 id; {columns} }}"
    ));
    let file = std::fs::File::create(dir.file(name, b"")).expect("a file");
    let writer = ::parquet::file::writer::SerializedFileWriter::new(
        file,
        schema.expect("a schema").into(),
        Default::default(),
    );
    let mut writer = writer.expect("a writer");
    let mut group = writer.next_row_group().expect("a group");
    for value in [None].into_iter().chain(cells.iter().map(Some)) {
        let mut column = group.next_column().expect("a column").expect("one more");
        match value {
            None => column
                .typed::<Int64Type>()
                .write_batch(&[key as i64], None, None),
            Some((_, value)) => column
                .typed::<FloatType>()
                .write_batch(&[*value], None, None),
        }
        .expect("written");
        column.close().expect("closed");
    }
    group.close().expect("closed");
    writer.close().expect("closed");
}

/// Reads a folder of these parts, and of other files that hold a word.
fn folder(parts: &[&str], others: &[&str]) -> Result<(Rows, Selection), String> {
    let dir = Dir::new();
    for (name, key) in parts.iter().zip(0..) {
        part(&dir, name, key, &[("x", key as f32)]);
    }
    others.iter().for_each(|name| drop(dir.file(name, b"word")));
    table(dir.0.path(), &importing())
}

#[test]
fn columns_are_matched_by_name() {
    let dir = Dir::new();
    part(&dir, "a.parquet", 1, &[("x", 1.0), ("y", 10.0)]);
    part(&dir, "b.parquet", 2, &[("y", 20.0), ("x", 2.0)]);
    let (rows, _) = table(dir.0.path(), &importing()).expect("rows");
    assert_eq!(rows[1], ("2".into(), vec![2.0, 20.0]));
    for cells in [
        &[("x", 3.0), ("z", 30.0)][..],
        &[("x", 3.0), ("y", 30.0), ("z", 1.0)],
    ] {
        part(&dir, "c.parquet", 3, cells);
        let why = table(dir.0.path(), &importing()).expect_err("other columns");
        assert!(
            why.contains("c.parquet: its columns are not those of"),
            "{why}"
        );
    }
}

#[test]
fn all_parts_are_found() {
    let parts = [
        "day=1/000000_0",
        "day=2/part.2.parquet",
        "day=2/part.10.parquet",
        "day=10/h=1/x.parq",
    ];
    let others = [
        "_SUCCESS",
        "day=1/.000000_0.crc",
        "README.md",
        "day=2/old.parquet.bak",
    ];
    let (rows, selection) = folder(&parts, &others).expect("rows");
    assert_eq!(
        Vec::from_iter(rows.iter().map(|row| row.1[0])),
        [0.0, 1.0, 2.0, 3.0]
    );
    assert_eq!(
        (selection.files.len(), selection.left_out_files.len()),
        (4, 2)
    );
    assert_eq!(selection.left_out, ["day", "h"]);
    folder(
        &["a-00001-of-00002.parquet", "a-00002-of-00002.parquet"],
        &[],
    )
    .expect("counted from 1");
}

#[test]
fn incomplete_and_versioned_folders_are_refused() {
    let one = &["part-0.parquet"][..];
    for (parts, others, says) in [
        (
            &["t-00000-of-00003.parquet", "t-00002-of-00003.parquet"][..],
            &[][..],
            "00001",
        ),
        (&["t-00000-of-00002.parquet"], &[], "1 of 2"),
        (&["t-00001-of-00002.parquet"], &[], "1 of 2"),
        (
            &["t-00000-of-00001.parquet", "t-00001-of-00002.parquet"],
            &[],
            "two different writes",
        ),
        (one, &["_delta_log/0.json"], "Delta"),
        (one, &[".hoodie/hoodie.properties"], "Hudi"),
        (
            &["data/0.parquet"],
            &["metadata/v1.metadata.json"],
            "Iceberg",
        ),
        (one, &["_temporary/0/x"], "_temporary"),
        (one, &["part-1.parquet.incomplete"], "not finished"),
        (one, &["part-1.parquet"], "part-1.parquet is not a valid"),
        (&["a.parquet", "backup/a.parquet"], &[], "'backup'"),
    ] {
        let why = folder(parts, others).expect_err(says);
        assert!(why.contains(says), "{why}");
    }
}

#[test]
fn a_partition_of_a_versioned_table_is_refused() {
    let dir = Dir::new();
    part(&dir, "day=1/0.parquet", 1, &[("x", 1.0)]);
    dir.file("_delta_log/0.json", b"{}");
    let why = table(&dir.0.path().join("day=1"), &importing()).expect_err("a refusal");
    assert!(why.contains("Delta"), "{why}");
}

#[test]
fn positions_in_an_unexpected_order_of_parts_come_with_a_warning() {
    let mut options = importing();
    options.wanted.keys = KeysFrom::Position;
    for (names, warnings) in [
        (["0_electronics.parquet", "1_toys.parquet"], 1),
        (["part.2.parquet", "part.10.parquet"], 0),
        (["09.parquet", "0a.parquet"], 0),
    ] {
        let dir = Dir::new();
        for name in names {
            part(&dir, name, 0, &[("x", 1.0)]);
        }
        let (_, selection) = table(dir.0.path(), &options).expect("rows");
        assert_eq!(selection.warnings.len(), warnings, "{names:?}");
    }
}
