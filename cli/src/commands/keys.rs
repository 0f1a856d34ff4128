//! Keys of either type, from arguments and files.

pub(super) use mneme_cli_core::key_files::{of_file, of_plain_file};
use mneme_client::KeyType;

use super::Keys;
use crate::failure::Usage;
use crate::files::RowKeys;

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
