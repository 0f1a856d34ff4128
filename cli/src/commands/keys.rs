//! Keys of either type, from arguments and files.

use std::path::Path;

use anyhow::anyhow;
use mneme_client::KeyType;

use super::Keys;
use crate::failure::Usage;
use crate::files::{self, RowKeys};

/// The keys of `--keys`. String ids are one line of CSV: quotes keep a comma in one.
pub(super) fn of_argument(text: &str, key_type: KeyType) -> anyhow::Result<RowKeys> {
    if key_type == KeyType::U64 {
        let keys = text
            .parse::<Keys>()
            .map_err(|why| Usage(format!("--keys: {why}")))?;
        return Ok(keys.0.into());
    }
    let mut lines = csv::ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let mut ids = Vec::new();
    for line in lines.records() {
        ids.extend(line?.iter().map(str::to_owned));
    }
    Ok(RowKeys::of_strings(ids))
}

/// The keys of a file. Integers in text may also be joined by commas or blanks.
pub(super) fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let mut keys = files::keys_of(path)?;
    if let (Some(lines), KeyType::U64) = (&keys.strings, key_type) {
        let words = lines.iter().flat_map(|line| line.split([',', ' ', '\t']));
        keys = RowKeys::of_strings(words.filter(|w| !w.is_empty()).map(str::to_owned).collect());
    }
    if let (Some([first, ..]), KeyType::U64) = (keys.strings.as_deref(), key_type)
        && RowKeys::integer_of(first).is_err()
    {
        anyhow::bail!(
            "{}: the table has integer keys, and the file begins with '{first:.40}': delete that \
             line if it is a header",
            path.display()
        );
    }
    keys.into_type(key_type)
        .map_err(|why| anyhow!("{}: {why}", path.display()))
}
