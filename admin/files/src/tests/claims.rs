//! I-12: small files that claim or unpack to huge sizes are refused before memory is taken.

use std::io::Write;

use super::*;

fn refusal(path: &Path) -> String {
    table(path, &importing()).expect_err("a refusal")
}

#[test]
fn huge_and_deep_schemas() {
    let dir = Dir::new();
    let root = &b"\x48\x01r\x15"[..];
    let leaf = &b"\x15\x08\x25\x00\x18\x01v\0"[..];
    let end = &b"\x16\x00\x19\x0c\0"[..];
    let groups = b"\x35\x00\x18\x01g\x15\x02\0".repeat(100_000);
    for (footer, says) in [
        (
            [
                b"\x15\x02\x19\x2c",
                root,
                b"\xfe\xff\xff\xff\x0f\0",
                leaf,
                end,
            ]
            .concat(),
            "2147483647 children",
        ),
        (
            [
                b"\x15\x02\x19\xfc\xa2\x8d\x06",
                root,
                b"\x02\0",
                &groups,
                leaf,
                end,
            ]
            .concat(),
            "nested more than",
        ),
        (
            b"\x15\x02\x19\xfc\xff\xff\xff\xff\x07".to_vec(),
            "a list of 2147483647",
        ),
        (
            [&b"\x15\x02\x7c"[..], &[0x1c; 100_000]].concat(),
            "nested more than",
        ),
    ] {
        let bytes = [
            b"PAR1",
            &footer[..],
            &(footer.len() as u32).to_le_bytes(),
            b"PAR1",
        ]
        .concat();
        let why = refusal(&dir.file("x.parquet", &bytes));
        assert!(why.contains(says), "{why}");
    }
}

#[test]
fn dictionary_pages_that_expand_too_far_are_refused() {
    assert!(
        refusal(&kept("refused/repeated_ids.parquet")).contains("the keys of its 1048576 rows")
    );
    assert!(refusal(&kept("refused/endless_list.parquet")).contains("a list of more than"));
}

#[test]
fn a_page_that_claims_gigabytes_is_refused() {
    let mut bytes = std::fs::read(kept("same/polars.parquet")).expect("a file");
    let dir = Dir::new();
    // The first page's header: its type, then its size after unpacking.
    assert_eq!((bytes[4], bytes[6]), (0x15, 0x15));
    bytes.splice(7..13, *b"\xfe\xff\xff\xff\x0f\0");
    let mut options = importing();
    options.wanted.keys = KeysFrom::Column("category_id");
    let why = table(&dir.file("x.parquet", &bytes), &options).expect_err("a refusal");
    assert!(why.contains("a page claims 2147483647 B"), "{why}");
}

#[test]
fn oversized_lines_and_records_are_refused() {
    let dir = Dir::new();
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    packed.write_all(&vec![b'1'; 16 << 20]).expect("memory");
    let why = refusal(&dir.file("x.csv.gz", &packed.finish().expect("memory")));
    assert!(why.contains("gunzip"), "{why}");
    let why = refusal(&dir.file("x.csv", &b",1".repeat(100_000)));
    assert!(why.contains("more than 70000 fields"), "{why}");
}

/// With a cost that grew with the square of the columns, this would take many minutes.
#[test]
fn a_csv_with_16384_columns_is_read() {
    let names: Vec<String> = (0..16_384).rev().map(|at| format!("e{at}")).collect();
    let text = format!("id,{}\n7,1.5{}\n", names.join(","), ",0.5".repeat(16_383));
    let (rows, _) = table(&Dir::new().file("x.csv", text.as_bytes()), &importing()).expect("a row");
    assert_eq!((rows[0].1.len(), rows[0].1.last()), (16_384, Some(&1.5)));
}

#[test]
fn text_that_expands_far_beyond_its_size_is_refused() {
    let dir = Dir::new();
    let why = refusal(&dir.file(
        "x.csv",
        format!("v\n{}", "{}/65536\n".repeat(400)).as_bytes(),
    ));
    assert!(why.contains("the limit for text of this size"), "{why}");
    let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::default());
    packed.write_all(&vec![b'\n'; 2 << 20]).expect("memory");
    let why = refusal(&dir.file("x.txt.gz", &packed.finish().expect("memory")));
    assert!(why.contains("too many lines"), "{why}");
}

#[test]
fn compressed_keys_and_runs_of_nulls() {
    let why = refusal(&kept("refused/repeated_ids.npz"));
    assert!(why.contains("the keys in 'ids' take more than"), "{why}");
    let mut options = importing();
    options.skip_bad_rows = true;
    let why = table(&kept("refused/endless_nulls.parquet"), &options).expect_err("a refusal");
    assert!(why.contains("too many to list the bad ones"), "{why}");
}
