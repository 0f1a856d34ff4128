//! Files that pandas, polars, pyarrow, DuckDB and `datasets` wrote (`tests/data/write.py`).

use super::*;

fn items() -> Rows {
    let rows = [
        ("22", [1.5, -1.25, 0.0]),
        ("7", [0.5, 0.0, -2.0]),
        ("9", [3.0, 4.5, 8.0]),
    ];
    rows.map(|(key, row)| (key.to_owned(), row.to_vec())).into()
}

#[test]
fn the_same_rows_give_the_same_table() {
    let entries = std::fs::read_dir(kept("same")).expect("a folder");
    let paths: Vec<PathBuf> = entries
        .map(|entry| entry.expect("an entry").path())
        .collect();
    assert!(paths.len() > 25, "{paths:?}");
    for path in paths {
        let (mut rows, _) = table(&path, &importing()).unwrap_or_else(|why| panic!("{why}"));
        rows.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(rows, items(), "{}", path.display());
    }
}

/// Each of these files has a column `price` that must not take the vector's place, or ids that
/// positions must not replace.
#[test]
fn unreadable_columns_are_refused_by_name() {
    for (name, says) in [
        ("matrix.parquet", &["'embedding' is nested"][..]),
        ("blob.parquet", &["'embedding'", "--dtype"]),
        ("base64.parquet", &["'embedding'", "no number"]),
        ("text_beside_list.parquet", &["--values: features, box"]),
        ("shortened.csv", &["'embedding'", "shortened"]),
        (
            "null.parquet",
            &["'emb_2' has a null in row 1", "--skip-bad-rows"],
        ),
        ("binary_ids.parquet", &["'uuid'", "--keys", "--no-keys"]),
        (
            "fraction_ids.parquet",
            &["'item_id' has 1.5", "--keys", "--no-keys"],
        ),
        (
            "pickled_ids.npz",
            &["'ids'", "--keys", "--no-keys", "astype(str)"],
        ),
    ] {
        let why = table(&kept(&format!("refused/{name}")), &importing()).expect_err(name);
        assert!(says.iter().all(|words| why.contains(words)), "{why}");
    }
}

#[test]
fn the_advised_options_make_refused_files_readable() {
    let read = |name: &str, change: fn(&mut ReadOptions<'_>)| {
        let mut options = importing();
        change(&mut options);
        table(&kept(&format!("refused/{name}")), &options).expect(name)
    };
    let (rows, _) = read("blob.parquet", |options| {
        options.wanted.dtype = Some(Dtype::F32)
    });
    assert_eq!(rows[1], items()[0]);
    let (rows, selection) = read("null.parquet", |options| options.skip_bad_rows = true);
    assert_eq!(
        (&rows[..], selection.skipped_rows),
        (&items()[1..], vec![1])
    );
    let (rows, _) = read("binary_ids.parquet", |options| {
        options.wanted.keys = KeysFrom::Position
    });
    assert_eq!(rows[1], ("1".into(), items()[0].1.clone()));
    let (rows, _) = read("fraction_ids.parquet", |options| {
        options.wanted.keys = KeysFrom::Column("title")
    });
    assert_eq!(rows[2].0, "d");
}

#[test]
fn doubles_need_a_cast() {
    let mut options = importing();
    options.wanted.cast = None;
    for name in [
        "datasets",
        "spark_struct.parquet",
        "duckdb_decimals.parquet",
    ] {
        let why = table(&kept(&format!("same/{name}")), &options).expect_err(name);
        assert!(why.contains("--cast f32"), "{why}");
    }
    table(&kept("same/pandas_hive"), &options).expect("a price of f64 is no element");
}
