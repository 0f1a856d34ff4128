//! CSV, TSV and word vectors with quotes, titles, totals and bad rows.

use super::*;

fn read(name: &str, text: &[u8], skip_bad_rows: bool) -> Result<(Vec<String>, Selection), String> {
    let mut options = importing();
    options.skip_bad_rows = skip_bad_rows;
    let (rows, selection) = table(&Dir::new().file(name, text), &options)?;
    Ok((
        rows.iter()
            .map(|(key, row)| format!("{key} {row:?}"))
            .collect(),
        selection,
    ))
}

#[test]
fn quotes_join_lines_only_in_files_that_quote() {
    for (text, keys) in [
        (
            "a\t1.5\n\"b\t2.5\nc\t3.5\nd\"\t4.5\n",
            &["a", "\"b", "c", "d\""][..],
        ),
        ("\"\t1.5\n,\t2.5\n", &["\"", ","]),
        ("a\t1.5\n\"b\"c\t2.5\n", &["a", "\"b\"c"]),
        (
            "word,x\n\"a\nb\",1.5\n\"c,\"\"d\"\"\",2.5\n",
            &["a\nb", "c,\"d\""],
        ),
        ("word,x\r\"a \\\"b\\\", c\",1.5\r", &["a \"b\", c"]),
    ] {
        let (rows, _) =
            table(&Dir::new().file("x.csv", text.as_bytes()), &importing()).expect(text);
        assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.0)), keys);
    }
}

#[test]
fn refusals_name_their_cause() {
    for (text, says) in [
        (
            "\"id\",\"x\"\n\"a\",1.5\n\"5\" disk\",2.5\n",
            "line 3 has text behind a closing quote",
        ),
        (
            "id,v\n1,\"[0.5, 1.5]\"\n2,\"[0.5, 1",
            "line 3 opens a quote",
        ),
        ("Vectors\na,0.5,2\nb,1.5,3\n", "looks like a title"),
        ("id,x\n1,0.5\n2,1.5\nTotal,2\n", "line of totals"),
        ("word,x\na,0.5\nb,1.5\nTotal,2\n", "line of totals"),
        (
            "id,x\n1,0.5\n2,0.5\n3,0.5\nid,x\n4,1.5\n",
            "repeats the header",
        ),
        (
            "id,e0,e1\n1,0.5,\n2,1.5,3\n",
            "line 2 (column 'e1') has a null",
        ),
        (
            "id,price,e0,e1\n1,9.5,0.5,\n2,9.5,1.5,\n",
            "(column 'e1') has a null",
        ),
        ("id,x\n1.23457E+11,0.5\n", "--keys NAME"),
        ("id,x\n1e+17,0.5\n", "--no-keys"),
        ("id,x\n1,0.5\n(2),0.5\n3,0.5\n", "has a bad key"),
    ] {
        let why = read("x.csv", text.as_bytes(), false).expect_err(text);
        assert!(why.contains(says), "{why}");
    }
}

#[test]
fn a_word_list_may_end_in_total() {
    let (rows, selection) = read("x.csv", b"a,0.5\nb,1.5\ntotal,7.5\n", false).expect("rows");
    assert_eq!((rows.len(), selection.warnings.len()), (3, 1));
}

#[test]
fn a_nan_is_a_value() {
    let (rows, _) = read("x.csv", b"id,x,y\n1,nan,2\n2,1,3\n", false).expect("rows");
    assert_eq!(rows, ["1 [NaN, 2.0]", "2 [1.0, 3.0]"]);
}

#[test]
fn bad_rows_are_refused_or_skipped_and_counted() {
    for (name, text, skipped) in [
        (
            "x.csv",
            &b"id,v\nz,[9.5]\na,[0.5 2]\n,[1.5 2]\ny,NULL\nx\n\xff,[1.5 2]\nb,[3 8.]\n"[..],
            &[0, 2, 3, 4, 5][..],
        ),
        ("x.vec", b"4 2\na 0.5 2\n\xd0 1 2\nc 1\nb 3 8\n", &[1, 2]),
        (
            "x.bin",
            b"3 2\na \0\0\0?\0\0\0@\xd0 \0\0\0?\0\0\0@b \0\0@@\0\0\0A",
            &[1],
        ),
    ] {
        let why = read(name, text, false).expect_err(name);
        assert!(why.contains("--skip-bad-rows"), "{why}");
        let (rows, selection) = read(name, text, true).expect(name);
        assert_eq!(rows, ["a [0.5, 2.0]", "b [3.0, 8.0]"], "{name}");
        assert_eq!(selection.skipped_rows, skipped, "{name}");
    }
}

#[test]
fn a_row_of_nulls_does_not_move_the_rows_below_it() {
    for text in [
        "x,y\n0.5,2\n,\n3.5,8\n",
        "x\ty\n0.5\t2\n\t\n3.5\t8\n",
        "0.5,2\n,\n3.5,8\n",
        "v\n[0.5 2]\n\"\"\n[3.5 8]\n",
        "v\n[0.5 2]\n\n[3.5 8]\n\n",
    ] {
        let why = read("x.csv", text.as_bytes(), false).expect_err(text);
        assert!(why.contains("has only nulls"), "{why}");
        let (_, selection) = read("x.csv", text.as_bytes(), true).expect(text);
        assert_eq!(selection.skipped_rows, [1], "{text:?}");
    }
    for text in [
        "x,y\n0.5,2.5\n\n3.5,8.5\n",
        "v\r\r\n[0.5 2]\r\r\n[3.5 8]\r\r\n\n",
    ] {
        let (rows, selection) = read("x.csv", text.as_bytes(), false).expect(text);
        assert_eq!((rows.len(), selection.warnings), (2, vec![]), "{text:?}");
    }
}

#[test]
fn a_header_of_numbers_is_not_read_as_a_row() {
    for twice in [
        "0,1\n0.5,2.5\n0,1\n3.5,8.5\n",
        "w,0,1\na,0.5,2.5\n\u{feff}w,0,1\nb,3.5,8.5\n",
    ] {
        let why = read("x.csv", twice.as_bytes(), false).expect_err(twice);
        assert!(why.contains("line 3 repeats the header"), "{why}");
    }
    let (rows, _) = read("x.csv", b"2,3,4,5\n0.5,1.5,2.5,3.5\n", false).expect("a row");
    assert_eq!(rows, ["0 [0.5, 1.5, 2.5, 3.5]"]);
}

/// Skipping such rows would drop every row with a negative number, or with a fraction.
#[test]
fn numbers_in_a_spreadsheets_notation_are_refused_with_the_way_to_write_them() {
    let (minus, point) = ("with a minus sign", "with a decimal point");
    for (text, advice) in [
        ("id,emb_0,emb_1\n1,0.5,(1.5)\n2,0.5,2.5\n", minus),
        ("id,emb_0,emb_1\n1,0.5,(1.5)\n2,0.5,(2)\n", minus),
        ("id,x,y\n1,0.5,2.5\n2,0.5,\"(1,234.5)\"\n", minus),
        ("id;emb_0;emb_1\n1;0,5;(1,5)\n2;0,5;2,5\n", minus),
        ("id;x;y\n1;0,5;(1,5)\n2;0,5;(1.002,5)\n", minus),
        ("id;x;emb_0\n1;0,5;(1)\n2;0,5;(1,5)\n", minus),
        ("id,x,y\n1,0.5,\"(1,234.50)\"\n2,0.5,(1 234.5)\n", minus),
        ("id,x,y\n1,0.5,($1.50)\n2,0.5,(5%)\n", minus),
        ("id,embedding\n1,(1.5)\n2,(2.5)\n", minus),
        ("id\tx\ty\n1\t2\t(1,5)\n2\t3\t2,75\n", minus),
        ("id,x,y\n1,2,\"(1,5)\"\n2,\"2,5\",\"(3,5)\"\n", minus),
        ("id,x,y\n1,3, $(1.50)\n2,4, $(2.50)\n", minus),
        ("id\tv\n1\t(255,128,100)\n", "tuples in square brackets"),
        ("id,x,y\n1,3,-$1.50\n2,4,$2.50\n", "currency"),
        ("id;x;y\n1;3;1,50 €\n2;4;2,50 €\n", "'1,50 €'"),
        ("id\tx\ty\n1\t0,5\t1,5\n2\t2,5\t3,5\n", point),
        ("id\tx\ty\n1\t1\t2\n2\t2,5\t3\n", point),
        ("id,x,y\n1,0.5,2.5\n2,0.5,\"1,234.5\"\n", point),
    ] {
        let why = read("x.csv", text.as_bytes(), false).expect_err(text);
        assert!(why.contains(advice) && !why.contains("--"), "{why}");
    }
    let (rows, _) = read("x.csv", b"id,x\n1,0.5\n2,(1.5)\n3,2.5\n", true).expect("two rows");
    assert_eq!(rows, ["1 [0.5]", "3 [2.5]"]);
    let points = b"id,pos\n1,\"(0.5,1.5)\"\n2,0\n3,\"(1,234.5)\"\n";
    let (rows, _) = read("x.csv", points, true).expect("two points");
    assert_eq!(rows, ["1 [0.5, 1.5]", "3 [1.0, 234.5]"]);
    for (text, row) in [("(1.5,)", "1 [1.5]"), ("(1,5)", "1 [1.0, 5.0]")] {
        let text = format!("id,embedding\n1,\"{text}\"\n");
        let (rows, _) = read("x.csv", text.as_bytes(), false).expect("a tuple");
        assert_eq!(rows, [row]);
    }
}

#[test]
fn separators_inside_a_list_are_not_delimiters() {
    for text in ["a,0.5|1.5\n", "a,0.5;1.5\n", "a|0.5|1.5\n", "a;0,5;1,5\n"] {
        let (rows, _) = read("x.csv", text.as_bytes(), false).expect(text);
        assert_eq!(rows, ["a [0.5, 1.5]"], "{text:?}");
    }
}

#[test]
fn doubtful_readings_come_with_a_warning() {
    for (text, says) in [
        ("w,10,20\na,0.5,1.5\n", "the first line was taken as a row"),
        ("7.0e+00,0.5\n9.0e+00,1.5\n2.2e+01,2.5\n", "--keys column1"),
        ("id,emb,emb.1,emb.2\n7,0.5,1.5,2.5\n", "'emb' was left out"),
        ("id,x,y\n7,0.5,\n", "empty in every row were left out: y"),
        ("7,0.5,,1.5\n", "were left out: column3"),
        ("x,y\n0.5,1.5\n,\n", "from line 3 to the end"),
    ] {
        let (_, selection) = read("x.csv", text.as_bytes(), false).expect(text);
        assert!(
            matches!(&selection.warnings[..], [only] if only.contains(says)),
            "{selection:?}"
        );
    }
    let (_, selection) = read("x.csv", b"7,0.5,1.5,\n", false).expect("a row");
    assert!(selection.warnings.is_empty(), "{selection:?}");
}

#[test]
fn an_empty_column_that_the_table_needs_is_named() {
    let dir = Dir::new();
    let path = dir.file("x.csv", b"id,x,y\n7,0.5,\n");
    let mut options = importing();
    options.dim = Some(2);
    let why = table(&path, &options).expect_err("one of two elements");
    assert!(why.contains("column 'y' is empty in every row"), "{why}");
    options.dim = Some(1);
    table(&path, &options).expect("a row");
}

#[test]
fn leading_zeros_make_string_ids_unless_integers_are_wanted() {
    let dir = Dir::new();
    let path = dir.file("x.csv", b"id,x\n007,0.5\n8,1.5\n");
    let mut options = importing();
    assert_eq!(table(&path, &options).expect("rows").0[0].0, "007");
    options.wanted.key_type = Some(KeyType::U64);
    assert_eq!(table(&path, &options).expect("rows").0[0].0, "7");
}

#[test]
fn lines_above_a_clear_header_are_skipped_with_a_warning() {
    for (text, lines) in [
        (
            "Item vectors\n\nid,v0,v1\napple,0.5,2\npear,3.5,6\n",
            "lines 1 to 2 ",
        ),
        (
            "Exported,2026-01-01,\nid,v0,v1\napple,0.5,2\npear,3.5,6\n",
            "line 1 ",
        ),
        ("sep=;\nid,v0,v1\napple,0.5,2\npear,3.5,6\n", "line 1 "),
        ("Export,,\nid,v0,v1\napple,0.5,2\npear,3.5,6\n", "line 1 "),
        (
            "Export, Q3\n\nid;v0;v1\napple;0,5;2,0\npear;3,5;6\n",
            "lines 1 to 2 ",
        ),
        (
            "Items\nRows:,2\nid,v0,v1\napple,0.5,2\npear,3.5,6\n",
            "lines 1 to 2 ",
        ),
        ("sep=;\nid;v0;v1\napple;0.5;2\npear;3.5;6\n", "line 1 "),
        (
            "\u{feff}\"sep=:\"\r\napple:0.5:2\r\npear:3.5:6\r\n",
            "line 1 ",
        ),
        (
            "sep=;\nItems\nid;v0;v1\napple;0.5;2\npear;3.5;6\n",
            "lines 1 to 2 ",
        ),
    ] {
        let (rows, selection) = read("x.csv", text.as_bytes(), false).expect(text);
        assert_eq!(rows, ["apple [0.5, 2.0]", "pear [3.5, 6.0]"], "{text}");
        assert!(
            selection
                .warnings
                .iter()
                .any(|line| line.starts_with(lines)),
            "{text}"
        );
    }
    let row_above = b"fig,1.5,\nid,v0,v1\napple,0.5,2\npear,3.5,6\n";
    assert!(read("x.csv", row_above, false).is_err());
}

#[test]
fn an_empty_column_without_a_name_is_left_out() {
    for text in [
        "id,,v0,v1\napple,,0.5,2\npear,,3.5,6\n",
        ",id,v0,v1\n,apple,0.5,2\n,pear,3.5,6\n",
    ] {
        let (rows, _) = read("x.csv", text.as_bytes(), false).expect(text);
        assert_eq!(rows, ["apple [0.5, 2.0]", "pear [3.5, 6.0]"], "{text}");
    }
}
