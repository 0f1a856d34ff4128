//! The rule for keys and values, on columns that are given as `name:kind`.

use super::*;

/// `i` is an integer, `f` and `d` are floats, `t` is text, `v` a vector, `l` a list of integers,
/// `n` nested lists, `b` bytes and `o` anything else.
fn fields(columns: &str) -> Vec<Field> {
    let field = |column: &str| {
        let (name, letter) = column.rsplit_once(':').expect("a kind");
        let kinds = [
            Kind::Integer,
            Kind::Float,
            Kind::Double,
            Kind::Text,
            Kind::Vector,
            Kind::List,
            Kind::Nested,
            Kind::Binary,
            Kind::Other,
        ];
        Field::new(name, kinds["ifdtvlnbo".find(letter).expect("a known kind")])
    };
    columns.split(", ").map(field).collect()
}

fn by_name<'a>() -> Request<'a> {
    Request {
        keys: KeysFrom::Name,
        ..Request::default()
    }
}

/// The choice as `key | values`.
fn chosen(columns: &str, request: &Request<'_>) -> Result<String, String> {
    let fields = fields(columns);
    let choice = choose(&fields, request)?;
    let key = choice.key.map_or("-", |at| &fields[at].name);
    Ok(format!("{key} | {}", names_of(&fields, &choice.values)))
}

#[test]
fn names_say_which_column_holds_the_keys() {
    for (columns, key) in [
        ("year:i, item_id:i", "item_id"),
        ("item_id:i, id:i", "id"),
        ("user_ids:i, keys:i", "keys"),
        ("ITEM_ID:i, width:i", "ITEM_ID"),
        ("valid:i, kids:i, idx:i, monkey:i, title:t", "-"),
        ("id:t, item_id:i", "item_id"),
        ("parent_id:d, id:i", "id"),
        ("category_id:i, sku:t", "sku"),
        ("category_id:i, brand_id:i, id:t", "id"),
        ("category_id:i", "category_id"),
        ("item_id:i, uuid:t", "item_id"),
        ("movieId:i, genreId:i", "movieId"),
        ("docid:t", "docid"),
        ("uuid:b", "uuid"),
        ("item_id:d", "item_id"),
    ] {
        assert_eq!(
            chosen(&format!("{columns}, v:v"), &by_name()),
            Ok(format!("{key} | v"))
        );
    }
}

#[test]
fn values_are_a_vector_else_numbered_else_numeric() {
    for (columns, values) in [
        ("price:d, e0:f, e1:f, v:v, tags:l", "v"),
        (
            "emb_10:f, price:f, emb_1:f, emb_2:i, tags:l, embedding_model:t",
            "emb_1, emb_2, emb_10",
        ),
        ("score1:d, score2:d, emb[1]:f, emb[0]:f", "emb[0], emb[1]"),
        ("x1:f, y1:f, x2:f, y2:f", "x1, y1, x2, y2"),
        (
            "Unnamed: 0:i, Unnamed: 0.1:i, index:i, y:f, label:i, x:i, user_id:i",
            "y, x",
        ),
        ("price:d, codes:l", "codes"),
        // An unreadable column is still chosen, so that the file's reader refuses it.
        ("price:d, embedding:n", "embedding"),
        ("e0:f, e1:f, text_embedding:t", "text_embedding"),
        ("price:d, features:b", "features"),
        ("e0:f, e1:t, e2:f", "e0, e1, e2"),
    ] {
        assert_eq!(
            chosen(&format!("id:i, {columns}"), &by_name()),
            Ok(format!("id | {values}"))
        );
    }
}

#[test]
fn ambiguous_columns_are_refused() {
    for (columns, says) in [
        (
            "user_id:i, item_id:i, v:v",
            "user_id, item_id; say which by --keys",
        ),
        (
            "keys:i, id:i, item_id:i, v:v",
            "keys, id; say which by --keys",
        ),
        ("id:o, v:v", "name another by --keys NAME, or say --no-keys"),
        ("item:i, x:f, y:f", "say --keys item, or --no-keys"),
        ("_c0:i, _c1:f, _c2:f", "say --keys _c0, or --no-keys"),
        ("a:v, b:v", "--values: a, b"),
        ("box:v, embedding:n", "--values: box, embedding"),
        ("weights:v, embedding:n", "--values: weights, embedding"),
        ("a_0:f, a_1:f, b_0:f, b_1:f", "--values: 'a_*', 'b_*'"),
        ("x:d, y:d, codes:l", "column 'codes' or the numbers in x, y"),
        ("price:d, payload:b", "column 'payload' or the numbers"),
        ("e1:f, e01:f", "the same number"),
        ("x:f, x:f", "occurs twice"),
    ] {
        let why = chosen(columns, &by_name()).expect_err(columns);
        assert!(why.contains(says), "{why}");
    }
}

#[test]
fn options_override_the_choice_of_columns() {
    let columns = "item_id:i, year:i, key:i, b_10:f, b_2:f, v:v";
    let keys = |keys| chosen(columns, &Request { keys, ..by_name() });
    assert_eq!(keys(KeysFrom::Column("year")), Ok("year | v".into()));
    assert_eq!(keys(KeysFrom::Position), Ok("- | v".into()));
    assert_eq!(keys(KeysFrom::Export), Ok("key | v".into()));
    assert!(
        keys(KeysFrom::Column("sku")).is_err_and(|why| why.contains("it has item_id, year, key"))
    );
    let values = ["year".into(), "b_*".into()];
    let request = Request {
        values: &values,
        ..by_name()
    };
    assert_eq!(
        chosen(columns, &request),
        Ok("key | year, b_2, b_10".into())
    );
}

#[test]
fn the_dim_of_an_existing_table_selects_the_value_columns() {
    let columns = "id:i, year:i, x:f, y:f, price:d";
    let of_dim = |dim| chosen(columns, &Request { dim, ..by_name() });
    assert_eq!(of_dim(Some(2)), Ok("id | x, y".into()));
    assert_eq!(of_dim(None), Ok("id | year, x, y, price".into()));
}

#[test]
fn positions_beside_text_come_with_a_warning() {
    let choice = choose(&fields("word:t, v:v"), &by_name()).expect("a choice");
    assert_eq!(
        (choice.key, &choice.left_out[..]),
        (None, &["word".to_owned()][..])
    );
    assert!(choice.warnings[0].contains("--keys: word"), "{choice:?}");
    let csv = Request {
        keys_by_position: true,
        ..by_name()
    };
    assert_eq!(chosen("word:t, v:v", &csv), Ok("word | v".into()));
}

#[test]
fn the_warning_about_a_pandas_index_has_its_option() {
    let choice = choose(&fields("__index_level_0__:i, v:v"), &by_name()).expect("a choice");
    assert!(
        choice.warnings[0].ends_with("--keys __index_level_0__"),
        "{choice:?}"
    );
}

#[test]
fn the_key_column_is_chosen_by_name_and_numpy_kind() {
    let find = |name: &str, kind| {
        let columns = [("year".into(), 'i'), (name.into(), kind)];
        column_of_keys(&columns, KeysFrom::Name, KeyType::U64)
    };
    assert_eq!(find("item_id", 'u'), Ok((Some(1), vec!["year".into()])));
    assert!(
        find("item_id", 'f').is_err_and(|why| why.contains("f64") && why.contains("--no-keys"))
    );
}
