//! Text as tools write it, casts, and prefixes of tensors.

use mneme_proto::schema::Dtype;

use crate::{KeysFrom, Wanted, npy, open, safetensors};

/// Keys joined by bars and all values; or the error's line.
fn read(name: &str, bytes: &[u8], wanted: Wanted<'_>) -> Result<(String, Vec<f32>), String> {
    let folder = tempfile::tempdir().expect("a folder");
    let path = folder.path().join(name);
    std::fs::write(&path, bytes).expect("written");
    let mut file = open(
        &path,
        &Wanted {
            keys: KeysFrom::Name,
            ..wanted
        },
    )
    .map_err(|e| e.to_string())?;
    let mut rows = vec![0; file.rows() as usize * file.row_bytes()];
    file.read(0, &mut rows).expect("rows");
    let dtype = file.columns()[0].dtype;
    let mut values = vec![0.0; rows.len() / dtype.bytes() as usize];
    mneme_proto::numeric::widen(dtype, &rows, &mut values);
    let keys = file.take_keys().expect("keys").unwrap_or_default();
    let keys: Vec<String> = (0..keys.numbers.len()).map(|at| keys.text(at)).collect();
    Ok((keys.join("|"), values))
}

#[test]
fn text_formats_give_their_keys_and_rows() {
    for (name, text, keys) in [
        ("x.txt", "a 0.5 2\n. . . 3 8", "a|. . ."),
        (
            "x.vec",
            "\u{feff}2 2\r\n7 0.5 2 \r\n\u{a0} 3 8e0 \r\n\r\n",
            "7|\u{a0}",
        ),
        ("x.bin", "2 2\na 0.5 2\nb 3 8\n", "a|b"),
        ("x.bin", "2 2\na \0\0\0?\0\0\0@\nb \0\0@@\0\0\0A\n", "a|b"),
        ("x.bin", "2 2\na \0\0\0?\0\0\0@b \0\0@@\0\0\0A", "a|b"),
        ("x.csv", "7,0.5,2\n9,3,8\n", "7|9"),
        (
            "x.csv",
            ",item_id,year,e0,e1\n0,7,1999,0.5,2\n1,9,2001,3,8\n",
            "7|9",
        ),
        (
            "x.csv",
            ",word,0,1\n0,a,0.5,2.0\n1,\"b,c\",3.0,8.0\n",
            "a|b,c",
        ),
        ("x.csv", "0,1\n0.5,2.0\n3.0,8.0\n", ""),
        ("x.csv", "id;x;y\n007;0,5;2\n;;\n7;3;8\n", "007|7"),
        ("x.csv", "v,id\n\"[0.5, 2]\",7\n[3. 8.],9\n", "7|9"),
        ("x.csv", "e10,e2,sku\n2.0,0.5,a\n8.0,3,b\n", "a|b"),
        ("x.tsv", "a\t0.5\t2\nb c\t3\t8\n", "a|b c"),
    ] {
        let found = read(name, text.as_bytes(), Wanted::default());
        assert_eq!(
            found,
            Ok((keys.into(), vec![0.5, 2.0, 3.0, 8.0])),
            "{text:?}"
        );
    }
}

#[test]
fn bad_text_is_refused_with_its_line_or_the_option_to_give() {
    for (name, text, says) in [
        ("x.txt", "a 1 2\nb 3 4 5\n", "line 2 has 3 numbers"),
        ("x.txt", "a 1 2\nb 3\n", "line 2 has 1 numbers"),
        ("x.txt", "a 1e39\n", "f32 does not hold"),
        ("x.txt", "1.5 2\n3.5 4\n", "--no-keys"),
        ("x.vec", "3 1\na 1\n", "says 3 rows, 1 follow"),
        ("x.bin", "2 1\na AAAAb B", "row 1 of 2 is cut off"),
        ("x.bin", "PK\x03\x04", "safetensors"),
        ("x.csv", "id,x,y\n1,2,3\n2,n/a,4\n", "line 3 (column 'x')"),
        ("x.csv", "id,x\n1,2\n,3\n", "has no key"),
        ("x.csv", "id,x\n1,2,3\n", "line 2 has 3 fields"),
        (
            "x.csv",
            "Item Id,x\n1,2\n2,3\nTotal,5\n",
            "'Total' is no integer",
        ),
        ("x.csv", "item,x\n1,2.5\n", "--keys item"),
    ] {
        let line = read(name, text.as_bytes(), Wanted::default()).expect_err(text);
        assert!(line.contains(says), "{line}");
    }
}

#[test]
fn a_cast_rounds_once_and_refuses_overflow() {
    let cast = |value: f64, cast| {
        let bytes = [&npy::write(">f8", &[1, 1])[..], &value.to_be_bytes()].concat();
        read(
            "x.npy",
            &bytes,
            Wanted {
                cast,
                ..Wanted::default()
            },
        )
        .map(|(_, values)| values[0])
    };
    assert_eq!(cast(0.1, Some(Dtype::F32)), Ok(0.1));
    // Just above the midpoint of two bf16 values, but exactly on it if rounded to f32 first.
    assert_eq!(
        cast(1.0 + 1.0 / 256.0 + 1e-12, Some(Dtype::Bf16)),
        Ok(1.0 + 1.0 / 128.0)
    );
    for (value, to) in [
        (1e39, Dtype::F32),
        (7e4, Dtype::F16),
        (500.0, Dtype::F8e4m3),
        (0.5, Dtype::U8),
    ] {
        assert!(
            cast(value, Some(to)).is_err_and(|line| line.contains("does not hold")),
            "{to}"
        );
    }
    assert!(cast(1.0, None).is_err_and(|line| line.contains("--cast f32")));
}

#[test]
fn a_prefix_names_a_tensor() {
    let tensor = |name| safetensors::Written {
        name,
        dtype: "U8",
        shape: vec![1, 1],
        bytes: 1,
    };
    let (mut bytes, _) = safetensors::write(
        &["h.1.weight", "h.10.weight", "wte.weight"].map(tensor),
        &[],
    );
    bytes.extend([1, 2, 3]);
    let of = |name| {
        read(
            "x.safetensors",
            &bytes,
            Wanted {
                tensor: Some(name),
                ..Wanted::default()
            },
        )
    };
    assert_eq!(
        ["h.1", "wt"].map(|name| of(name).expect("one").1),
        [[1.0], [3.0]]
    );
    assert!(of("h").is_err_and(|line| line.ends_with("h.1.weight, h.10.weight")));
}
