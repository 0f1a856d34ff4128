//! Keys of either type, from arguments and files.

use std::path::Path;

use mneme_cli_core::key_files;
use mneme_client::KeyType;

use super::parse_keys;
use crate::failure::Usage;
use crate::output::warn;
use mneme_files::{RowKeys, is_padded, padded_warning};

/// The keys of a file for a pull.
pub(super) fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let (keys, guess) = key_files::of_file(path, key_type)?;
    warn(guess);
    Ok(with_padded_warning(keys))
}

/// The keys of a file for a push that deletes.
pub(super) fn to_delete(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    key_files::to_remove(path, key_type).map(with_padded_warning)
}

fn with_padded_warning(keys: RowKeys) -> RowKeys {
    let padded = keys.strings.iter().flatten().filter(|id| is_padded(id));
    warn(padded_warning(padded.count() as u64));
    keys
}

/// The keys of `--keys`. String ids are one line of CSV: quotes keep a comma in one.
pub(super) fn of_argument(text: Option<&str>, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let text = text.unwrap_or_default();
    if key_type == KeyType::U64 {
        let keys = parse_keys(text).map_err(|why| Usage(format!("--keys: {why}")))?;
        return Ok(keys.into());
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
