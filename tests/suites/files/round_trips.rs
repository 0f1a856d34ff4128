//! What comes in goes out the same, whatever the format on the way.

use mneme_tests::files::{Tensor, read_safetensors, write_safetensors};
use mneme_tests::limits::short_or_soak;
use serde_json::json;

use super::Site;

/// dtypes with their safetensors word and bytes.
const DTYPES: [(&str, &str, usize); 7] = [
    ("f32", "F32", 4),
    ("f16", "F16", 2),
    ("bf16", "BF16", 2),
    ("f8e4m3", "F8_E4M3", 1),
    ("f8e5m2", "F8_E5M2", 1),
    ("i8", "I8", 1),
    ("u8", "U8", 1),
];

const ROWS: usize = 300;
const DIM: usize = 5;

/// Pseudo-random bytes. Read as floats, they include NaNs, infinities and subnormals.
fn noise(bytes: usize) -> Vec<u8> {
    let mut state = 0x9E37_79B9_7F4A_7C15u64;
    let next = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state as u8
    };
    std::iter::repeat_with(next).take(bytes).collect()
}

fn keys_tensor() -> Tensor {
    // Ascending, as exports have them; the first and the last of all keys among them.
    let mut keys: Vec<u64> = (0..ROWS as u64 - 1)
        .map(|i| i * 0x00D1_CE00_0BAD_CAFE)
        .collect();
    keys.push(u64::MAX);
    let bytes = keys.iter().flat_map(|key| key.to_le_bytes()).collect();
    Tensor::new("keys", "U64", &[ROWS], bytes)
}

/// Takes a file through a table to each format in turn, and back to the first.
fn chain(site: &Site, first: &str, formats: &[&str], words: &[&str]) {
    let mut from = first.to_owned();
    for format in formats {
        let to = site.text(&format!("out.{format}"));
        let keys = site.text("out.keys.npy");
        let mut import = vec!["import", "t", from.as_str()];
        import.extend_from_slice(words);
        if from.ends_with("out.npy") && std::path::Path::new(&keys).exists() {
            import.extend_from_slice(&["--keys", &keys]);
        }
        site.mneme.ok(&import);
        site.mneme.ok(&["export", "t", &to]);
        if words.contains(&"--create") {
            site.drop_table("t");
        }
        from = to;
    }
}

fn every_dtype(site: &Site, keyed: bool, seal: &[&str]) {
    for (dtype, word, bytes) in DTYPES {
        let rows = Tensor::new("values", word, &[ROWS, DIM], noise(ROWS * DIM * bytes));
        let keys = keyed.then(keys_tensor);
        let tensors: Vec<Tensor> = keys.into_iter().chain([rows]).collect();
        write_safetensors(&site.path("in.safetensors"), &tensors);
        let shards = if keyed { short_or_soak("4", "32") } else { "1" };
        let words = [&["--create", "--dtype", dtype, "--shards", shards], seal].concat();
        let formats = ["npy", "npz", "parquet", "safetensors"];
        chain(site, &site.text("in.safetensors"), &formats, &words);
        let back = read_safetensors(&site.path("out.safetensors"));
        assert!(back == tensors, "{dtype} differs");
    }
}

#[test]
fn dense_tables_of_every_dtype_through_every_format() {
    every_dtype(&Site::start(), false, &["--seal"]);
}

#[test]
fn hashed_tables_of_every_dtype_through_every_format() {
    every_dtype(&Site::start(), true, &["--seal"]);
}

#[test]
fn mutable_tables_of_every_dtype_through_every_format() {
    every_dtype(&Site::start(), true, &[]);
}

/// Planes are a tensor or column each, by name, in any format that has names.
#[test]
fn planes_through_every_format_with_names() {
    let site = Site::start();
    site.mneme.ok(
        "table create t --kind hashed --plane codes:f8e4m3:16 --plane scale:bf16:2 \
         --plane bias:f32:1",
    );
    let tensors = [
        Tensor::new("bias", "F32", &[ROWS, 1], noise(ROWS * 4)),
        Tensor::new("codes", "F8_E4M3", &[ROWS, 16], noise(ROWS * 16)),
        keys_tensor(),
        Tensor::new("scale", "BF16", &[ROWS, 2], noise(ROWS * 4)),
    ];
    write_safetensors(&site.path("in.safetensors"), &tensors);
    let formats = ["npz", "parquet", "safetensors"];
    chain(&site, &site.text("in.safetensors"), &formats, &[]);
    let back = read_safetensors(&site.path("out.safetensors"));
    let sorted = |mut tensors: Vec<Tensor>| {
        tensors.sort_by(|a, b| a.name.cmp(&b.name));
        tensors
    };
    assert!(sorted(back) == sorted(tensors.to_vec()), "planes differ");
    let npy = site.text("out.npy");
    site.mneme
        .refused(1, &["export", "t", &npy], &["one dtype"]);
    // An npz file does not describe its table, so the user must name the new table's one plane.
    let file = site.text("planes.npz");
    site.mneme.ok(&["export", "t", &file]);
    site.mneme
        .refused(1, &["import", "new", &file, "--create"], &["--tensor"]);
}

/// A table without rows keeps its shape through every format.
#[test]
fn tables_without_rows() {
    let site = Site::start();
    let tensors = [
        Tensor::new("keys", "U64", &[0], Vec::new()),
        Tensor::new("values", "F32", &[0, 16], Vec::new()),
    ];
    write_safetensors(&site.path("in.safetensors"), &tensors);
    let formats = ["npy", "npz", "parquet", "safetensors"];
    chain(
        &site,
        &site.text("in.safetensors"),
        &formats,
        &["--create", "--seal", "--force"],
    );
    assert_eq!(read_safetensors(&site.path("out.safetensors")), tensors);
}

/// Empty dense tables, sealed and mutable, keep their shape through every format.
#[test]
fn dense_tables_without_rows() {
    let site = Site::start();
    let tensors = [Tensor::new("values", "F32", &[0, 16], Vec::new())];
    write_safetensors(&site.path("in.safetensors"), &tensors);
    let formats = ["npy", "npz", "parquet", "safetensors"];
    for words in [&["--create", "--seal", "--force"][..], &["--create"]] {
        chain(&site, &site.text("in.safetensors"), &formats, words);
        assert_eq!(read_safetensors(&site.path("out.safetensors")), tensors);
    }
    site.mneme
        .ok(&["import", "t", &site.text("out.npy"), "--create"]);
    let described = site.mneme.json("table describe t");
    assert_eq!(described["rows"], 0);
    let none = ["row 0 is out of range", "has 0 rows"];
    site.mneme.refused(1, "pull t --keys 0", &none);
    site.mneme.refused(1, "bench pull t", &["no rows"]);
}

/// Exports name what they wrote; one row is not "1 rows".
#[test]
fn exports_say_what_they_wrote() {
    let site = Site::start();
    write_safetensors(
        &site.path("in.safetensors"),
        &[Tensor::new("w", "F32", &[1, 2], noise(8))],
    );
    let import = ["import", "t", &site.text("in.safetensors"), "--create"];
    let said = site.mneme.ok(&import).stdout;
    assert_contains!(said, "1 row,");
    let npy = site.text("out.npy");
    let exported = site.mneme.json(&["export", "t", &npy]);
    assert_eq!(
        exported,
        json!({"table": "t", "tenant": "default", "rows": 1, "bytes": 8, "files": [npy]})
    );
    let nowhere = site.text("no/such/folder/x.npy");
    let error = site
        .mneme
        .refused(1, &["export", "t", &nowhere], &[&nowhere]);
    assert!(!error.stderr.contains("/.x.npy"), "{error:#?}");
}
