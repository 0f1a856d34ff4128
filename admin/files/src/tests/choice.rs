//! Which tensors of a file are its rows, and which one has their keys.

use super::*;

/// A file of rows `values` and of another tensor, opened as `import` does.
fn beside(dir: &Dir, name: &str, dtype: &str, shape: &str, bytes: u64) -> Result<RowFile, String> {
    let other = tensor(name, dtype, shape, 0, bytes);
    let values = tensor("values", "F32", "[2,1]", bytes, bytes + 8);
    let json = format!("{{{other},{values}}}");
    let data = vec![1; bytes as usize + 8];
    let wanted = Wanted {
        tensor: Some("values"),
        keys: KeysFrom::Name,
        ..Wanted::default()
    };
    let path = dir.file("a.safetensors", &safetensors_file(&json, &data));
    open_wanted(&path, &wanted).map_err(|error| error.to_string())
}

/// An integer tensor with a name such as `keys` supplies the keys. A float tensor never does.
#[test]
fn keys_are_recognized_by_name_and_type() {
    let dir = Dir::new();
    for (name, dtype, bytes) in [
        ("keys", "I32", 8),
        ("item_id", "U16", 4),
        ("ids", "I64", 16),
    ] {
        let mut file = beside(&dir, name, dtype, "[2]", bytes).expect("keys");
        assert_eq!(file.key_column(), Some(name));
        assert_eq!(
            file.take_keys()
                .expect("read")
                .map(|keys| keys.numbers.len()),
            Some(2)
        );
    }
    for (name, dtype, shape, bytes) in [
        ("keys", "F32", "[4,2]", 32),
        ("keys", "F32", "[2]", 8),
        ("position_ids", "I64", "[1,2]", 16),
        ("cls_id", "I64", "[1]", 8),
    ] {
        let file = beside(&dir, name, dtype, shape, bytes).expect("rows");
        assert_eq!(file.key_column(), None, "{name}");
    }
    let file = beside(&dir, "year", "I32", "[2]", 8).expect("rows");
    assert_eq!(
        (file.key_column(), file.left_out()),
        (None, &["year".to_owned()][..])
    );
}

/// Keys that do not match the rows are refused, instead of importing the rows as dense.
#[test]
fn keys_that_do_not_fit_are_refused() {
    let dir = Dir::new();
    for (shape, bytes) in [("[3]", 24), ("[2,1]", 16), ("[1,2]", 16)] {
        let error = beside(&dir, "ids", "I64", shape, bytes).expect_err("misfits");
        assert!(
            error.contains("one integer for each of its 2 rows, 'ids' is"),
            "{error}"
        );
    }
    let error = beside(&dir, "item_id", "I64", "[2,1]", 16).expect_err("a column of ids");
    assert!(error.contains("'item_id' is a 2-D array"), "{error}");
}

/// A sole 2-D tensor is chosen. Among several, one must be named. Planes match by name.
#[test]
fn safetensors_choice_of_tensors() {
    let dir = Dir::new();
    let json = r#"{"__metadata__":{"format":"pt"},
        "bias":{"dtype":"F32","shape":[2],"data_offsets":[0,8]},
        "a":{"dtype":"F32","shape":[2,1],"data_offsets":[8,16]},
        "b":{"dtype":"U8","shape":[2,3],"data_offsets":[16,22]}}"#;
    let data: Vec<u8> = (0..22).collect();
    let path = dir.file("a.safetensors", &safetensors_file(json, &data));
    let error = open(&path, None, None).expect_err("two");
    assert!(
        error.to_string().contains("choose one by --tensor: a, b"),
        "{error}"
    );
    let error = open(&path, Some("c"), None).expect_err("no c");
    assert!(
        error
            .to_string()
            .contains("has no tensor 'c'; it has bias, a, b"),
        "{error}"
    );
    let mut file = open(&path, Some("b"), None).expect("b");
    assert_eq!(rows_of(&mut file, 1, 1), [19, 20, 21]);

    let plane = |name: &str, dtype, width| Plane {
        name: name.into(),
        dtype,
        width,
    };
    let planes = [plane("b", Dtype::U8, 3), plane("a", Dtype::F32, 1)];
    let mut file = open(&path, None, Some(&planes)).expect("planes");
    assert_eq!((file.rows(), file.row_bytes()), (2, 7));
    assert_eq!(
        rows_of(&mut file, 0, 2),
        [16, 17, 18, 8, 9, 10, 11, 19, 20, 21, 12, 13, 14, 15]
    );
    assert_eq!(rows_of(&mut file, 1, 1), [19, 20, 21, 12, 13, 14, 15]);
}
