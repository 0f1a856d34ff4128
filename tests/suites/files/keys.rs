//! Rows come under the keys that their file has for them, and not under those of other rows.

use mneme_tests::files::{Tensor, write_safetensors};
use serde_json::json;

use super::{Site, kept};

/// A column of integers, one for each row.
fn integers(name: &str, values: &[i32]) -> Tensor {
    Tensor {
        name: name.into(),
        dtype: "I32".into(),
        shape: vec![values.len()],
        bytes: values.iter().flat_map(|v| v.to_le_bytes()).collect(),
    }
}

/// Rows of one element: 10, 20 and so on.
fn rows(count: usize) -> Tensor {
    Tensor::f32(
        "rows",
        &[count, 1],
        (1..=count).map(|row| row as f32 * 10.0),
    )
}

fn write(site: &Site, tensors: &[Tensor]) -> String {
    write_safetensors(&site.path("x.safetensors"), tensors);
    site.text("x.safetensors")
}

/// The name of a column says that it has the keys; the output says which was taken, and which were
/// not.
#[test]
fn a_column_of_ids_makes_a_table_hashed() {
    let site = Site::start();
    let columns = [
        integers("item_id", &[5, -1, 2]),
        integers("year", &[1, 2, 3]),
        rows(3),
    ];
    let file = write(&site, &columns);
    let import = ["import", "t", &file, "--create"];
    let said = site.mneme.ok(&import).stdout;
    assert_contains!(said, "keys from 'item_id', left out: 'year'");
    assert_eq!(
        site.values("t", "2,18446744073709551615"),
        [json!([30.0]), json!([20.0])]
    );
    let said = site.mneme.json(&["import", "t", &file, "--keys", "year"]);
    let wanted = json!({
        "table": "t", "rows": 3, "bytes": 12, "state": "mutable", "generation": 0,
        "key_column": "year", "left_out": ["item_id"], "value_columns": ["rows"], "dim": 1,
        "files": [file],
    });
    assert_eq!(said, wanted);
    assert_eq!(site.values("t", "3"), [json!([30.0])]);
    site.drop_table("t");
    site.mneme.ok(&[&import[..], &["--no-keys"]].concat());
    assert_eq!(site.mneme.json("table describe t")["kind"], "dense");
}

/// An import is refused if its key column is ambiguous or absent, or has a duplicate or a null.
#[test]
fn unclear_keys_are_refused() {
    let site = Site::start();
    let columns = [
        integers("user_id", &[1, 2]),
        integers("item_id", &[3, 4]),
        rows(2),
    ];
    let file = write(&site, &columns);
    site.refused(&file, &[], &["user_id, item_id", "--keys"]);
    site.refused(&file, &["--keys", "sku"], &["'sku'", "user_id, item_id"]);
    let file = write(&site, &[integers("item_id", &[1, 1]), rows(2)]);
    site.refused(&file, &[], &["'item_id'", "key 1 at positions 0 and 1"]);
    let file = site.write("x.parquet", &kept("parquet", "null_id"));
    site.refused(&file, &[], &["'id'", "null in row 1"]);
}

/// The keys of a dense table are its row ids: for some rows, and for a new version in any order.
#[test]
fn keys_are_row_ids_of_a_dense_table() {
    let site = Site::start();
    site.mneme
        .ok("table create t --kind dense --rows 4 --dtype f32 --dim 1");
    let values = || {
        let rows = site.values("t", "0,1,2,3");
        rows.iter()
            .map(|row| row[0].as_f64())
            .collect::<Option<Vec<_>>>()
    };
    let file = write(&site, &[integers("id", &[3, 1]), rows(2)]);
    site.mneme.ok(&["import", "t", &file]);
    assert_eq!(values(), Some(vec![0.0, 20.0, 0.0, 10.0]));
    let seal = ["import", "t", &file, "--seal"];
    site.mneme.refused(1, &seal, &["2 of the 4 rows"]);
    for (id, says) in [(4, "key 4 at position 1"), (-1, "key -1 at position 1")] {
        write(&site, &[integers("id", &[3, id]), rows(2)]);
        site.mneme
            .refused(1, &seal[..3], &[says, "dense and has 4 rows"]);
    }
    assert_eq!(values(), Some(vec![0.0, 20.0, 0.0, 10.0]));
    write(&site, &[integers("id", &[3, 1, 0, 2]), rows(4)]);
    site.mneme.ok(&seal);
    assert_eq!(values(), Some(vec![30.0, 20.0, 40.0, 10.0]));
    write(&site, &[integers("id", &[0, 1, 2, 3, 0]), rows(5)]);
    site.mneme
        .ok(&[&seal[..], &["--on-duplicate", "last"]].concat());
    assert_eq!(values(), Some(vec![50.0, 20.0, 30.0, 40.0]));
}

/// A sharded checkpoint needs only the files that hold the wanted tensor and the keys.
#[test]
fn only_the_needed_files_of_a_checkpoint() {
    let site = Site::start();
    site.write("m/readme", b"");
    write_safetensors(&site.path("m/2.safetensors"), &[rows(2)]);
    write_safetensors(&site.path("m/3.safetensors"), &[integers("ids", &[7, 8])]);
    let index = |keys: &str| {
        let map = json!({
            "head": "1.safetensors", "rows": "2.safetensors", keys: "3.safetensors",
            "position_ids": "1.safetensors",
        });
        site.write(
            "m/model.safetensors.index.json",
            json!({ "weight_map": map }).to_string().as_bytes(),
        );
    };
    index("ids");
    let folder = site.text("m");
    let import = ["import", "t", &folder, "--tensor", "rows", "--create"];
    site.mneme.ok(&import);
    assert_eq!(site.values("t", "8"), [json!([20.0])]);
    site.drop_table("t");
    std::fs::remove_file(site.path("m/3.safetensors")).expect("it was there");
    site.refused(&folder, &["--tensor", "rows"], &["'ids'", "--no-keys"]);
    site.refused(&folder, &[], &["1.safetensors"]);
    site.mneme.ok(&[&import[..], &["--no-keys"]].concat());
    assert_eq!(site.values("t", "1"), [json!([20.0])]);
}

#[test]
fn an_export_names_its_file_of_keys_as_the_remedy() {
    let site = Site::start();
    site.line("table create t --kind hashed --dtype f32 --dim 1");
    site.line("push t --mode assign --keys 7 --values [[1]]");
    let said = site.mneme.ok(&["export", "t", &site.text("t.npy")]);
    let remedy = format!("add --keys {}", site.text("t.keys.npy"));
    assert!(said.stdout.contains(&remedy), "{said:#?}");
}
