//! Fuzz targets that run each file parser on arbitrary bytes. A parser must refuse or read them
//! without a panic, and must not allocate more than the input's size justifies (I-12).
//!
//! `tests/fuzz` has a libFuzzer target for each, and the tests run all of them over the kept
//! corpora with seeded mutations.

use std::path::Path;

use super::{KeysFrom, ReadOptions, Wanted, cells, keys_of, open_with, read_keys};

/// A target: its name, and what it does with any bytes.
pub type Target = (&'static str, fn(&[u8]));

/// The targets by name, which is also that of the corpus.
pub const TARGETS: &[Target] = &[
    ("safetensors", safetensors),
    ("safetensors_index", safetensors_index),
    ("npy", npy),
    ("npz", npz),
    ("parquet", parquet),
    ("manifest", manifest),
    ("hugectr", hugectr),
    ("text", text),
];

/// The most rows that a target reads from a file that opened successfully.
const ROWS_READ_MAX: u64 = 1000;

/// Parses `data` as a safetensors file.
pub fn safetensors(data: &[u8]) {
    alone("x.safetensors", data);
}

/// Parses `data` as a safetensors index, in a folder with two valid safetensors files.
pub fn safetensors_index(data: &[u8]) {
    let shard = |name: &str| {
        let json = format!(r#"{{"{name}":{{"dtype":"U8","shape":[2,4],"data_offsets":[0,8]}}}}"#);
        let length = (json.len() as u64).to_le_bytes();
        [&length[..], json.as_bytes(), &[7; 8]].concat()
    };
    let files = [
        ("x.safetensors.index.json", data),
        ("a.safetensors", &shard("a")[..]),
        ("b.safetensors", &shard("b")[..]),
    ];
    beside(&files, |folder| read(&folder.join(files[0].0)));
}

/// Parses `data` as an npy file, once for rows and once for keys.
pub fn npy(data: &[u8]) {
    beside(&[("x.npy", data)], |folder| {
        let path = folder.join("x.npy");
        read(&path);
        // An error is fine here: only a panic fails the target.
        let _ = read_keys(&path);
    });
}

/// Parses `data` as an npz file.
pub fn npz(data: &[u8]) {
    alone("x.npz", data);
}

/// Parses `data` as text and binary word vectors, as CSV, and as a vector in one cell.
pub fn text(data: &[u8]) {
    for name in ["x.vec", "x.bin", "x.csv", "x.csv.gz"] {
        alone(name, data);
    }
    // An error is fine here: only a panic fails the target.
    let _ = cells::push_vector(&String::from_utf8_lossy(data), &mut Vec::new());
}

/// Parses `data` as a parquet file, both alone and through its folder.
pub fn parquet(data: &[u8]) {
    beside(&[("x.parquet", data)], |folder| {
        read(&folder.join("x.parquet"));
        let _ = keys_of(folder);
    });
}

/// Parses `data` as a manifest, in a folder with 64 B of rows and two keys.
pub fn manifest(data: &[u8]) {
    let files = [
        ("manifest.json", data),
        ("rows.bin", &[1; 64]),
        ("keys.bin", &[2; 16]),
    ];
    beside(&files, read);
}

/// A HugeCTR folder. The first byte says how many of the remaining bytes go into the key file.
pub fn hugectr(data: &[u8]) {
    let Some((&keys, rest)) = data.split_first() else {
        return;
    };
    let (keys, rows) = rest.split_at(rest.len().min(usize::from(keys)));
    beside(&[("key", keys), ("emb_vector", rows)], read);
}

fn alone(name: &str, data: &[u8]) {
    beside(&[(name, data)], |folder| read(&folder.join(name)));
}

/// Writes these files into a temporary folder and calls `check` with it.
fn beside(files: &[(&str, &[u8])], check: impl FnOnce(&Path)) {
    let folder = tempfile::tempdir().expect("a fuzzer's machine has room for a folder");
    for (name, data) in files {
        std::fs::write(folder.path().join(name), data).expect("and for small files");
    }
    check(folder.path());
}

/// Opens a file with several sets of options, and reads what it then offers.
fn read(path: &Path) {
    use mneme_proto::schema::Dtype;
    for (dtype, cast, keys) in [
        (None, Some(Dtype::F32), KeysFrom::Name),
        (Some(Dtype::Bf16), None, KeysFrom::Export),
        (Some(Dtype::F8e4m3), None, KeysFrom::Position),
    ] {
        let mut options = ReadOptions::from(Wanted {
            dtype,
            cast,
            keys,
            ..Wanted::default()
        });
        options.skip_bad_rows = cast.is_some();
        let Ok(mut file) = open_with(path, &options) else {
            continue;
        };
        let rows = file.rows().min(ROWS_READ_MAX);
        let mut out = vec![0; rows as usize * file.row_bytes()];
        // A file that opened may still fail to be read, because some damage is found only by
        // decoding.
        let _ = file.read(0, &mut out);
        let _ = file.take_keys();
    }
}
