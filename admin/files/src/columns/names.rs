//! What the name of a column suggests about its content.

/// The column that pandas makes of an index without a name.
pub(crate) const PANDAS_INDEX: &str = "__index_level_0__";

/// The column that Dask makes of an index without a name.
pub(super) const DASK_INDEX: &str = "__null_dask_index__";

/// Words that mean an identifier by themselves, without `id`.
const CODES: [&str; 11] = [
    "sku", "uuid", "guid", "uid", "ulid", "asin", "isbn", "ean", "upc", "gtin", "pk",
];

/// Things that commonly have one embedding each.
const ENTITIES: [&str; 20] = [
    "item", "product", "user", "customer", "doc", "document", "article", "chunk", "passage",
    "movie", "song", "track", "video", "image", "node", "entity", "token", "word", "listing",
    "record",
];

/// Nouns for groups of rows. An id column named after one is usually a foreign key, not the key.
const GROUPS: [&str; 40] = [
    "category",
    "subcategory",
    "cat",
    "class",
    "label",
    "cluster",
    "group",
    "parent",
    "brand",
    "type",
    "genre",
    "topic",
    "segment",
    "shop",
    "store",
    "seller",
    "vendor",
    "supplier",
    "merchant",
    "manufacturer",
    "department",
    "dept",
    "aisle",
    "author",
    "owner",
    "tenant",
    "org",
    "country",
    "region",
    "city",
    "language",
    "lang",
    "source",
    "model",
    "version",
    "batch",
    "shard",
    "partition",
    "split",
    "run",
];

const VECTORS: [&str; 9] = [
    "embedding",
    "embeddings",
    "emb",
    "embs",
    "embed",
    "embeds",
    "vector",
    "vectors",
    "vec",
];

/// Words after `embedding` that say how it is stored.
const STORAGE: [&str; 16] = [
    "json", "str", "string", "bytes", "blob", "bin", "binary", "b", "base", "list", "array", "raw",
    "data", "values", "v", "f",
];

/// How a name says that a column holds ids.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum IdName {
    /// `id`, `ids`, `key` or `keys`.
    Plain,
    /// A name that ends in `_id` or `_ids`.
    Suffix,
    /// Other spellings: `sku`, `order_uuid`, `movieId`, `docid`, `id_item`, `product_key`.
    Code,
}

/// The words of a name in lower case, without digits. `userID_2` has `user` and `id`.
fn words(name: &str) -> Vec<String> {
    let mut words = Vec::<String>::new();
    let mut previous = ' ';
    for c in name.chars() {
        if c.is_alphabetic() {
            match words.last_mut() {
                Some(word)
                    if previous.is_alphabetic()
                        && !(previous.is_lowercase() && c.is_uppercase()) =>
                {
                    word.extend(c.to_lowercase())
                }
                _ => words.push(c.to_lowercase().collect()),
            }
        }
        previous = c;
    }
    words
}

fn is_one_of(word: Option<&String>, list: &[&str]) -> bool {
    word.is_some_and(|word| list.contains(&word.as_str()))
}

pub(super) fn id_name(name: &str) -> Option<IdName> {
    // numpy.savetxt puts `# ` before its header.
    let plain = name
        .trim_start_matches(['#', ' '])
        .to_ascii_lowercase()
        .replace(' ', "_");
    if ["id", "ids", "key", "keys"].contains(&plain.as_str()) {
        return Some(IdName::Plain);
    }
    if plain.ends_with("_id") || plain.ends_with("_ids") {
        return Some(IdName::Suffix);
    }
    let words = words(name);
    let joined = |word: &String| {
        word.strip_suffix("id")
            .is_some_and(|of| ENTITIES.contains(&of) || GROUPS.contains(&of))
    };
    let is_code = is_one_of(words.last(), &CODES)
        || is_one_of(words.last(), &["id", "ids", "key"])
        || words.len() == 2 && is_one_of(words.first(), &["id", "sku"])
        || words.last().is_some_and(joined);
    // `key_0` and `id1` are numbered columns, but `isbn13` is an id.
    let is_numbered =
        numbered(name).is_some() && !is_one_of(words.last(), &["isbn", "ean", "gtin"]);
    (is_code && !is_numbered).then_some(IdName::Code)
}

/// Whether a column of this name cannot be meant as anything but keys.
pub(crate) fn is_clear(name: &str) -> bool {
    id_name(name) == Some(IdName::Plain)
}

/// Whether a column of this name may hold keys.
pub(crate) fn may_hold_keys(name: &str) -> bool {
    id_name(name).is_some()
}

/// Returns the noun that an id column's name refers to: `category` for `item_category_id`.
fn subject(name: &str) -> Option<String> {
    let mut words = words(name);
    words.retain(|word| {
        !["id", "ids", "key"].contains(&word.as_str()) && !CODES.contains(&word.as_str())
    });
    let word = words.pop()?;
    Some(word.strip_suffix("id").unwrap_or(&word).to_owned())
}

/// Whether an id column of this name identifies a group of rows, as `category_id` does.
pub(super) fn is_group_id(name: &str) -> bool {
    is_one_of(subject(name).as_ref(), &GROUPS)
}

/// Whether an id column of this name identifies a single row, as `sku` and `item_id` do.
pub(super) fn is_row_id(name: &str) -> bool {
    subject(name).is_none_or(|subject| ENTITIES.contains(&subject.as_str()))
}

/// Whether the column `other` may hold the keys of a list instead of the id column `chosen`, as
/// `user` may beside `id` or `ticket_id`. Beside `user_id`, only the name of another entity counts.
pub(super) fn is_rival(chosen: &str, other: &str) -> bool {
    let last = words(other).pop();
    if is_row_id(chosen) && !is_clear(chosen) {
        return is_one_of(last.as_ref(), &ENTITIES);
    }
    let dates = ["date", "day", "time", "timestamp", "at", "on", "requested"];
    !is_one_of(last.as_ref(), &dates)
}

/// Whether programs give this name to the row numbers that they add.
pub(super) fn is_counter(name: &str) -> bool {
    let is_r_name = name
        .strip_prefix("...")
        .is_some_and(|n| n.parse::<u32>().is_ok());
    let words = words(name).join(" ");
    let plain = [
        "index",
        "idx",
        "row",
        "row nr",
        "row no",
        "row num",
        "row number",
        "row index",
        "row idx",
        "rownum",
        "rowid",
        "rownames",
        "null dask index",
    ];
    name.trim().is_empty()
        || is_r_name
        || ["unnamed", "index level"].contains(&words.as_str())
        || name == "level_0"
        || plain.contains(&words.as_str()) && numbered(name).is_none()
}

/// Whether a column of this name holds what a model predicts.
pub(super) fn is_label(name: &str) -> bool {
    let labels = ["label", "labels", "target", "class", "category", "cluster"];
    numbered(name).is_none() && is_one_of(words(name).last(), &labels)
}

/// Whether the name says that the column is an embedding.
pub(crate) fn is_vector(name: &str) -> bool {
    let mut words = words(name);
    while words.len() > 1 && is_one_of(words.last(), &STORAGE) {
        words.pop();
    }
    // `text_to_embed` is a model's input.
    let is_input = is_one_of(words.iter().nth_back(1), &["to", "for", "has", "is"]);
    is_one_of(words.last(), &VECTORS) && !is_input
}

/// Whether the name is common for vectors, although it may mean something else.
pub(crate) fn may_be_vector(name: &str) -> bool {
    let common = [
        "v",
        "values",
        "features",
        "factors",
        "weights",
        "data",
        "encoding",
        "latent",
        "representation",
    ];
    is_vector(name) || is_one_of(words(name).last(), &common)
}

/// Whether a list of this name holds references and no values: `tags`, `input_ids`.
pub(super) fn is_reference_list(name: &str) -> bool {
    let lists = [
        "ids",
        "tags",
        "labels",
        "tokens",
        "mask",
        "categories",
        "genres",
        "neighbors",
        "neighbours",
        "history",
    ];
    is_one_of(words(name).last(), &lists)
}

/// Splits a name such as `emb_12`, `emb[12]` or `12` into its prefix (the stem) and its number.
pub(crate) fn numbered(name: &str) -> Option<(&str, u64)> {
    let name = name.strip_suffix([']', ')']).unwrap_or(name);
    let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
    Some((stem, name[stem.len()..].parse().ok()?))
}

/// Whether programs use this stem for all columns of a file without a header, ids included.
pub(crate) fn is_generic_stem(stem: &str) -> bool {
    ["", "_c", "column", "column_", "col", "V", "X", "f"].contains(&stem)
}
