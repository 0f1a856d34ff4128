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
        (
            "Export, Q3\n\nid;e0;e1\n1;0,5;2\n2;1,5;3\n",
            "the table begins in line 3",
        ),
        ("Export,,\nid,e0,e1\n1,0.5,2\n", "looks like a title"),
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
