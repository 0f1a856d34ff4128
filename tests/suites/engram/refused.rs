//! Missing or wrong hash parameters, and tables that do not fit, are refused and create nothing.

use mneme_tests::Dev;
use serde_json::{Value, json};

use super::files::{golden, halves, parameters, write};

fn without(layer: &mut Value, field: &str) {
    layer.as_object_mut().expect("a map").remove(field);
}

/// An import is refused if its hash parameters are missing or do not match its rows.
#[test]
fn missing_and_wrong_numbers_are_refused_by_name() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let file = write(&dev, "rows.safetensors", &[halves("emb", 0, 420)]);
    let short = write(&dev, "short.safetensors", &[halves("emb", 0, 419)]);
    let import = ["engram", "import", "t", &file];
    mneme.refused(
        1,
        &import,
        &["multipliers, primes and offsets", "--raw-index"],
    );
    let import_short = [&["engram", "import", "t", &short][..], &parameters("1")].concat();
    mneme.refused(1, &import_short, &["419 rows", "420"]);

    let mut numbers = golden("demo");
    numbers["layers"]
        .as_array_mut()
        .expect("a list")
        .truncate(1);
    let refused = |change: fn(&mut Value), says: &[&str]| {
        let mut wrong = numbers.clone();
        change(&mut wrong["layers"][0]);
        let path = dev.path("numbers.json");
        std::fs::write(&path, wrong.to_string()).expect("writable");
        let path = path.to_str().expect("UTF-8");
        mneme.refused(1, &[&import[..], &["--metadata", path]].concat(), says);
    };
    refused(
        |l| l["offsets"][2] = json!(203),
        &["offsets", "layer 1", "203", "204"],
    );
    refused(|l| l["rows"] = json!(419), &["rows", "419", "420"]);
    refused(|l| l["primes"][1][1] = json!(108), &["rows", "420", "419"]);
    refused(|l| without(l, "multipliers"), &["multipliers"]);
    refused(|l| without(l, "primes"), &["primes"]);
    refused(|l| without(l, "offsets"), &["offsets"]);
    mneme.assert_no_tables();

    // With `--raw-index` the rows are imported as a plain table, and pulled by row id.
    mneme.ok(&[&import[..], &["--raw-index"]].concat());
    let rows = mneme.json("pull t --keys 419");
    assert_eq!(rows["rows"][0]["values"], json!([419.0, 419.5]));
    let lookup = "engram lookup t --tokens 5";
    mneme.refused(1, lookup, &["no multipliers, primes and offsets"]);
    // A table without hash parameters cannot be given them later.
    mneme.refused(
        1,
        &[&import[..], &parameters("1")].concat(),
        &["they cannot be added"],
    );
}

/// A table larger than the cluster is refused before anything is created, and the error gives the
/// needed and the free bytes. The real model's table is 101 GB; a table of 420 rows then works.
#[test]
fn a_table_that_does_not_fit_is_refused_with_the_needed_and_the_free_bytes() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let model = "engram create v41 --vocab 99092 --heads 8 --sizes 16000000,16000000,16000000 \
                 --layers 1 --pad 2 --dtype u8 --dim 264";
    let create: Vec<&str> = model.split_whitespace().collect();
    let planned = mneme.json(&[&create[..], &["--dry-run"]].concat());
    assert_eq!(planned["rows"], 384_006_168);
    let error = mneme
        .refused(1, &create, &["384,006,168 rows", "B free"])
        .stderr;
    let numbers = error.split(|c: char| !c.is_ascii_digit());
    let numbers: Vec<u64> = numbers.filter_map(|n| n.parse().ok()).collect();
    assert!(numbers.iter().any(|&n| n >= 384_006_168 * 264), "{error}");
    let free = 1 << 30..=2 << 30;
    assert!(numbers.iter().any(|n| free.contains(n)), "{error}");
    mneme.assert_no_tables();

    let file = write(&dev, "rows.safetensors", &[halves("emb", 0, 420)]);
    mneme.ok(&[&["engram", "import", "t", &file][..], &parameters("1")].concat());
    let last = mneme.json("pull t --keys 419");
    assert_eq!(last["rows"][0]["values"], json!([419.0, 419.5]));
    mneme.refused(1, "pull t --keys 420", &["420"]);
}

/// The error names the parameter that is missing or inconsistent.
#[test]
fn wrong_parameters_are_named() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let create = |words: &str, says: &[&str]| {
        let row = "engram create t --dtype f32 --dim 2";
        let words: Vec<&str> = row.split(' ').chain(words.split_whitespace()).collect();
        mneme.refused(1, &words, says);
    };
    create("", &["--vocab", "--metadata"]);
    create(
        "--vocab 1000 --heads 2 --sizes 100 --layers 1",
        &["--pad missing"],
    );
    create(
        "--vocab 0 --heads 2 --sizes 100 --layers 1 --pad 0",
        &["vocab"],
    );
    create(
        "--vocab 9 --heads 2 --sizes 100 --layers 1 --pad 9",
        &["pad: 9", "0 to 8"],
    );
    create(
        "--vocab 9 --heads 2 --sizes 100 --layers 1,1 --pad 0",
        &["layer 1 appears twice"],
    );
    create(
        "--vocab 9 --heads 2 --sizes 9 --orders 2,3 --layers 1 --pad 0",
        &["sizes", "2 orders"],
    );
    let all = "--vocab 1000 --heads 2 --sizes 100,100 --layers 1 --pad 2";
    create(&format!("{all} --shards 3"), &["shards"]);
    let row: Vec<&str> = all.split(' ').collect();
    mneme.refused(
        1,
        &[&["engram", "create", "t"][..], &row].concat(),
        &["the row format is missing"],
    );
    let both = [&["engram", "create", "t", "--metadata", "x.json"][..], &row].concat();
    mneme.refused(2, &both, &["--metadata"]);
    mneme.assert_no_tables();

    let file = write(
        &dev,
        "rows.safetensors",
        &[halves("a", 0, 420), halves("b", 0, 420)],
    );
    let import = |more: &[&str], says: &[&str]| {
        let start = ["engram", "import", "t", &file];
        mneme.refused(1, &[&start[..], &parameters("1"), more].concat(), says);
    };
    import(&[], &["2 2-D tensors", "--tensor"]);
    import(&["--tensor", "c"], &["no tensor 'c'"]);
    import(&["--tensor", "a", "--scale", "c"], &["no tensor 'c'"]);
    import(
        &["--tensor", "a", "--scale", "b,b"],
        &["--scale names 2 tensors, --tensor 1"],
    );
    import(&["--tensor", "a,b"], &["2 tensors for 1 layers"]);
    mneme.assert_no_tables();
}
