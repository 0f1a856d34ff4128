//! Engram lookups return the row ids and rows of the reference implementation.

use mneme_client::{Tokens, Vocabulary};
use mneme_tests::Dev;
use mneme_tests::files::{read_safetensors, write_npy};
use serde_json::{Value, json};

use super::files::{bytes, golden, halves, parameters, write};

/// Concatenates two lists of command-line arguments.
fn words<'a>(start: &[&'a str], rest: &[&'a str]) -> Vec<&'a str> {
    [start, rest].concat()
}

/// `create` prints and stores the same hash parameters as the reference.
#[test]
fn hash_parameters_match_the_reference() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let row = ["--dtype", "f32", "--dim", "2"];
    let create = words(&["engram", "create", "t"], &row);
    let made = mneme.json(&words(&create, &parameters("1,15")));
    let shown = mneme.json("table describe t");
    let golden = golden("demo");
    for numbers in [&made, &shown["engram"]] {
        for field in ["vocab", "orders", "heads", "pad", "seed"] {
            assert_eq!(numbers[field], golden[field], "{field} in {numbers:#}");
        }
        for at in 0..2 {
            for field in ["layer", "multipliers", "primes", "offsets", "rows"] {
                let wanted = &golden["layers"][at][field];
                assert_eq!(
                    &numbers["layers"][at][field], wanted,
                    "{field} in {numbers:#}"
                );
            }
        }
    }
    assert_eq!(
        (&made["rows"], &shown["state"]),
        (&json!(928), &json!("loading"))
    );

    // Row ids can be looked up before any rows are loaded. Check every reference vector.
    let sequences = golden["sequences"].as_array().expect("a list");
    for (at, tokens) in sequences.iter().enumerate() {
        let text = tokens.to_string().replace(['[', ']'], "");
        let found = mneme.json(&["engram", "lookup", "t", "--tokens", &text]);
        for layer in 0..2 {
            let wanted = &golden["layers"][layer]["row_ids"][at];
            assert_eq!(&found["layers"][layer]["row_ids"], wanted, "{found:#}");
            assert_eq!(found["layers"][layer]["values"], Value::Null);
        }
    }
    // After an image (a negative id), n-grams start anew.
    let lookup = |text| mneme.json(&["engram", "lookup", "t", "--tokens", text])["layers"].clone();
    let (parted, alone) = (lookup("5,-1,9"), lookup("9"));
    for layer in 0..2 {
        let first = &alone[layer]["row_ids"][0];
        assert_eq!(&parted[layer]["row_ids"][2], first, "{parted:#}");
    }
    assert_eq!(parted[0]["row_ids"][1], json!([94, 195, 248, 419]));
    // An id outside the vocabulary is refused: its hashes would lead to other ids' rows.
    let strange = "engram lookup t --tokens 5,999,1000";
    mneme.refused(1, strange, &["token 2", "id 1000", "ids below 1000"]);
}

/// Rows are ordered by token and head, and equal those of the file.
#[test]
fn rows_come_by_token_and_head() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let file = write(&dev, "rows.safetensors", &[halves("emb", 0, 420)]);
    let import = words(&["engram", "import", "t", &file], &parameters("1"));
    assert_eq!(mneme.json(&import)["state"], "sealed");
    let lookup = "engram lookup t --tokens 5,9,2 --layer 1";
    let found = mneme.json(lookup);
    let layer = &found["layers"][0];
    assert_eq!(layer["shape"], json!([3, 4, 2]));
    let ids = [
        [58, 199, 259, 418],
        [58, 172, 207, 383],
        [42, 147, 260, 374],
    ];
    assert_eq!(layer["row_ids"], json!(ids));
    let values = ids.map(|t| t.map(|id| [f64::from(id), f64::from(id) + 0.5]));
    assert_eq!(layer["values"], json!(values));
    let text = mneme.ok(lookup).stdout;
    assert_contains!(text, "374", "374.5");
    mneme.refused(1, "engram lookup t --tokens 5 --layer 2", &["layer 2"]);
}

/// Codes and scales of two layers in four tensors become rows of 264 B, as two planes or as one.
#[test]
fn codes_and_scales_become_one_row() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let tensors = [
        bytes("l1.codes", "F8_E4M3", 420, 256, 1),
        bytes("l1.scales", "F8_E8M0", 420, 8, 2),
        bytes("l15.codes", "F8_E4M3", 508, 256, 3),
        bytes("l15.scales", "F8_E8M0", 508, 8, 4),
    ];
    let file = write(&dev, "model.safetensors", &tensors);
    let named = [
        "--weight",
        "l1.codes,l15.codes",
        "--scale",
        "l1.scales,l15.scales",
        "--force", // the rows have all bytes, including those of NaN
    ];
    for (table, more) in [("two", &[][..]), ("one", &["--one-plane"][..])] {
        let import = words(&["engram", "import", table, &file], &parameters("1,15"));
        mneme.ok(&words(&words(&import, &named), more));
        let shown = mneme.json(&["table", "describe", table]);
        let planes = shown["planes"].as_array().expect("a list").len();
        assert_eq!(
            (planes, &shown["row_bytes"]),
            (2 - more.len(), &json!(264)),
            "{shown:#}"
        );

        let client = dev.client();
        let engram = client
            .table(table)
            .expect("there")
            .engram(Vocabulary::Plain);
        let engram = engram.expect("it has numbers");
        let text = [999, 0, 999];
        let ticket = engram.prefetch(&[Tokens::all(&text)], None).expect("begun");
        let shape = ticket.shape();
        assert_eq!(
            (shape.layers, shape.tokens, shape.heads, shape.row_bytes),
            (2, 3, 4, 264)
        );
        let mut rows = vec![0; shape.bytes()];
        ticket.wait_into(&mut rows, None).expect("delivered");
        let wanted = [0, 1].map(|layer| {
            let ids = &golden("demo")["layers"][layer]["row_ids"][1];
            let ids: Vec<Vec<usize>> = serde_json::from_value(ids.clone()).expect("ids");
            let row = |id: usize| {
                let part = |t: usize, width| &tensors[2 * layer + t].bytes[id * width..][..width];
                [part(0, 256), part(1, 8)].concat()
            };
            ids.concat().into_iter().flat_map(row).collect::<Vec<u8>>()
        });
        assert!(rows == wanted.concat(), "table '{table}': rows differ");
        client.close();
    }
    // An export returns the imported bytes, as one tensor for each plane.
    let out = dev.path("out.safetensors");
    mneme.ok(&["export", "two", out.to_str().expect("UTF-8")]);
    let codes = [&tensors[0].bytes[..], &tensors[2].bytes].concat();
    let back = read_safetensors(&out);
    let weight = back.iter().find(|t| t.name == "weight").expect("a plane");
    assert!(
        weight.bytes == codes && weight.dtype == "F8_E4M3",
        "codes differ"
    );
}

/// A table made by `create` is loaded from a file whose tensors have the usual names, and gets a
/// new version by another import; `--metadata` takes what `create` prints.
#[test]
fn a_created_table_takes_an_import_and_then_a_new_version() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let planes = ["--plane", "weight:f8e4m3:16", "--plane", "scale:u8:1"];
    let create = words(&["engram", "create", "t"], &planes);
    let printed = mneme
        .ok(&words(&words(&create, &parameters("1")), &["--json"]))
        .stdout;
    let numbers = dev.path("numbers.json");
    std::fs::write(&numbers, printed).expect("writable");
    let numbers = numbers.to_str().expect("UTF-8");
    for salt in [0, 1] {
        let tensors = [
            bytes("scale", "U8", 420, 1, salt),
            bytes("weight", "F8_E4M3", 420, 16, salt),
        ];
        let file = write(&dev, &format!("v{salt}.safetensors"), &tensors);
        mneme.ok(&["engram", "import", "t", &file, "--metadata", numbers]);
        let lookup = "engram lookup t --tokens 7 --bits";
        let found = mneme.json(lookup);
        // Head 0 of token 7 is row 12.
        let last = &found["layers"][0]["values"][0][0][16];
        assert_eq!(
            last,
            &json!(format!("0x{:02X}", 12 * 7 + salt)),
            "{found:#}"
        );
    }
    mneme.refused(1, "engram import t x.npy --create", &["'default/t' exists"]);
}

/// A tokenizer's ids are looked up by the map that the table was made with, and no other.
#[test]
fn a_vocabulary_map_belongs_to_its_table() {
    let dev = Dev::start();
    let mneme = dev.mneme();
    let map = |name: &str, entries: &[i64]| {
        let path = dev.path(name);
        let bytes: Vec<u8> = entries.iter().flat_map(|id| id.to_le_bytes()).collect();
        write_npy(&path, "<i8", &[entries.len()], &bytes);
        path.to_str().expect("UTF-8").to_owned()
    };
    // The map compresses the raw ids 0, 1 and 2 to 5, 9 and 2.
    let (own, other) = (map("own.npy", &[5, 9, 2]), map("other.npy", &[5, 2, 9]));
    let row = ["--dtype", "f32", "--dim", "2", "--vocabulary", &own];
    let create = words(&["engram", "create", "t"], &row);
    mneme.ok(&words(&create, &parameters("1")));
    let lookup = |more: &[&str]| {
        let found = mneme.json(&words(&["engram", "lookup", "t", "--tokens"], more));
        found["layers"][0]["row_ids"].clone()
    };
    let wanted = &golden("demo")["layers"][0]["row_ids"][0];
    assert_eq!(&lookup(&["0,1,2", "--vocabulary", &own]), wanted);
    assert_eq!(&lookup(&["5,9,2", "--compressed"]), wanted);
    let plain = ["engram", "lookup", "t", "--tokens", "0,1,2"];
    mneme.refused(1, &plain, &["no vocabulary map", "3 ids"]);
    mneme.refused(1, &words(&plain, &["--vocabulary", &other]), &["digest"]);
    let unknown = [
        "engram",
        "lookup",
        "t",
        "--tokens",
        "3",
        "--vocabulary",
        &own,
    ];
    mneme.refused(1, &unknown, &["id 3", "below 3"]);
}
