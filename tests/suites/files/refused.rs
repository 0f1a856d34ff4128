//! Files that are not what they claim, or not what the table takes: each refused in one line, with
//! nothing stored.

use mneme_tests::files::{Tensor, f32_bytes, write_f32_npy, write_npy, write_safetensors};
use serde_json::json;

use super::{Site, kept};

/// A byte of a kept file's rows is flipped, or its end is missing.
#[test]
fn damaged_containers() {
    let site = Site::start();
    let npz = kept("npz", "savez");
    let at = npz
        .windows(4)
        .position(|w| w == 5f32.to_le_bytes())
        .expect("a row");
    let mut flipped = npz.clone();
    flipped[at] ^= 1;
    let file = site.write("x.npz", &flipped);
    site.refused(&file, &[], &["'values.npy'", "checksum"]);
    site.write("x.npz", &npz[..npz.len() - 1]);
    site.refused(&file, &[], &["x.npz"]);
    site.write("x.npz", b"PK\x05\x06");
    site.refused(&file, &[], &["x.npz"]);
    let parquet = kept("parquet", "fixed");
    let file = site.write("x.parquet", &parquet[..parquet.len() - 1]);
    site.refused(&file, &[], &["x.parquet"]);
    site.write("x.parquet", &parquet[1..]);
    site.refused(&file, &[], &["x.parquet"]);
    let file = site.write("x.parquet", &kept("parquet", "nulls"));
    site.refused(&file, &[], &["'values'", "null"]);
    site.write("x.parquet", &kept("parquet", "ragged"));
    site.refused(&file, &[], &["'values'", "lists of several lengths"]);
    site.write("x.parquet", &kept("parquet", "negative_offset"));
    site.refused(&file, &[], &["x.parquet"]);
    site.write("x.parquet", &kept("parquet", "binary"));
    site.refused(&file, &[], &["'values'", "--dtype"]);
    let file = site.write("x.npy", &kept("npy", "pickle"));
    site.refused(&file, &[], &["pickled"]);
}

/// Unknown extensions, Git LFS pointers, missing files and folders without rows are refused.
#[test]
fn paths_that_hold_no_rows_are_refused() {
    let site = Site::start();
    site.refused(&site.write("x.pt", b"x"), &[], &["known format"]);
    let pointer = b"version 1\noid sha256:4d7a2146\nsize 12345\n";
    for name in ["x.safetensors", "x.npy", "x.npz", "x.parquet"] {
        site.refused(&site.write(name, pointer), &[], &["Git LFS pointer"]);
    }
    site.refused(&site.text("gone.npz"), &[], &["gone.npz"]);
    site.write("empty/readme", b"");
    site.refused(&site.text("empty"), &[], &["manifest.json"]);
    let file = site.write("x.npy", &kept("npy", "f4"));
    site.refused(&file, &["--tensor", "w"], &["--tensor"]);
}

/// An unsupported dtype is named in a short error. A mismatch with the table names both dtypes.
#[test]
fn dtypes_that_do_not_fit() {
    let site = Site::start();
    let tensor = |dtype: &str, bytes: usize| Tensor::new("w", dtype, &[2, 2], vec![0; bytes]);
    let file = site.text("x.safetensors");
    for (dtype, bytes) in [("F64", 32), ("F13", 16), ("I32", 16)] {
        write_safetensors(&site.path("x.safetensors"), &[tensor(dtype, bytes)]);
        let import = ["import", "bad", &file, "--create", "--seal"];
        let output = site.mneme.refused(1, &import, &[dtype]);
        assert!(output.stderr.len() < 300, "{output:#?}");
    }
    site.mneme
        .ok("table create t --kind dense --rows 2 --dtype bf16 --dim 2");
    for (dtype, word, bytes) in [("F32", "f32", 16), ("F16", "f16", 8), ("U8", "u8", 4)] {
        write_safetensors(&site.path("x.safetensors"), &[tensor(dtype, bytes)]);
        for seal in [&[][..], &["--seal"]] {
            let import = [&["import", "t", &file], seal].concat();
            site.mneme.refused(1, &import, &[word, "bf16"]);
        }
        let says = [dtype, "bf16"];
        site.mneme.refused(
            1,
            &["import", "t", &file, "--dtype", "bf16"],
            &says[..usize::from(dtype != "U8") * 2],
        );
    }
    assert_eq!(site.values("t", "0"), [json!([0.0, 0.0])]);
}

/// A refused import leaves a table that is there as it was: rows, state, generation.
#[test]
fn a_refused_import_leaves_its_table_unchanged() {
    let site = Site::start();
    let rows = site.path("rows.npy");
    let keys = site.path("keys.npy");
    let (rows_text, keys_text) = (site.text("rows.npy"), site.text("keys.npy"));
    let write_keys = |list: &[u64]| {
        let bytes: Vec<u8> = list.iter().flat_map(|key| key.to_le_bytes()).collect();
        write_npy(&keys, "<u8", &[list.len()], &bytes);
    };
    write_f32_npy(&rows, &[3, 1], &[10.0, 20.0, 30.0]);
    write_keys(&[1, 2, 3]);
    let import = ["import", "t", &rows_text, "--keys", &keys_text];
    site.mneme.ok(&[&import[..], &["--create"]].concat());
    let before = site.mneme.json("table describe t");
    write_f32_npy(&rows, &[3, 1], &[11.0, 21.0, 31.0]);
    // A duplicate key, two keys for three rows, and rows without keys.
    write_keys(&[1, 2, 1]);
    site.mneme.refused(
        1,
        &import,
        &["key 1 at positions 0 and 2", "--on-duplicate"],
    );
    write_keys(&[1, 2]);
    site.mneme.refused(1, &import, &["2 keys", "3 rows"]);
    site.mneme.refused(1, &import[..3], &["--keys"]);
    assert_eq!(site.mneme.json("table describe t"), before);
    assert_eq!(
        site.values("t", "1,2,3"),
        [json!([10.0]), json!([20.0]), json!([30.0])]
    );
    // The user chooses which of two duplicate rows counts, also for an existing table.
    write_keys(&[1, 2, 1]);
    for (policy, value) in [("first", 11.0), ("last", 31.0)] {
        site.mneme
            .ok(&[&import[..], &["--on-duplicate", policy]].concat());
        assert_eq!(
            site.values("t", "1,2,3"),
            [json!([value]), json!([21.0]), json!([30.0])]
        );
    }
}

/// An npy file or a manifest whose rows exceed the free memory is refused before a table is made.
#[test]
fn a_file_larger_than_the_free_memory_is_refused() {
    let site = Site::with("dram:16MiB");
    let rows = 40_000;
    let bytes = vec![0; rows * 1024];
    write_npy(&site.path("x.npy"), "<f4", &[rows, 256], &bytes);
    site.refused(&site.text("x.npy"), &[], &["free"]);
    site.write("r/rows.bin", &bytes);
    let manifest = format!(
        r#"{{"mneme_rows": 1, "rows": {rows}, "dtype": "f32", "dim": 256,
            "values": {{"file": "rows.bin"}}}}"#
    );
    let file = site.write("r/manifest.json", manifest.as_bytes());
    site.refused(&file, &[], &["free"]);
}

/// An import may reuse the memory of the rows that it overwrites, and that of a table just dropped.
#[test]
fn an_import_may_reuse_the_memory_of_overwritten_or_dropped_rows() {
    let site = Site::with("dram:16MiB");
    let rows = 9_000;
    let file = site.text("x.npy");
    let write = |value: f32| {
        let bytes = f32_bytes(&vec![value; rows * 256]);
        write_npy(&site.path("x.npy"), "<f4", &[rows, 256], &bytes);
    };
    write(1.0);
    site.mneme.ok(&["import", "t", &file, "--create"]);
    write(2.0);
    site.mneme.ok(&["import", "t", &file]);
    let last = (rows - 1).to_string();
    assert_eq!(site.values("t", &last), [json!(vec![2.0; 256])]);
    site.refused(&file, &[], &["free"]);
    site.drop_table("t");
    site.mneme
        .ok(&["import", "again", &file, "--create", "--seal"]);
    assert_eq!(site.values("again", &last), [json!(vec![2.0; 256])]);
}
