//! Keys of either type, from arguments and files.

use std::path::{Path, PathBuf};

use clap::Args;
use mneme_cli_core::key_files;
use mneme_client::KeyType;

use super::parse_keys;
use crate::failure::Usage;
use crate::files::{RowKeys, is_padded, padded_warning};
use crate::output::warn;

// A doc comment would replace the help text of the command that has these options.
#[derive(Debug, Default, Args)]
pub(super) struct KeyArgs {
    /// Keys (row ids of a dense table) or string ids, joined by commas.
    #[arg(
        long,
        value_name = "K,K...",
        allow_hyphen_values = true,
        required_unless_present = "keys_file"
    )]
    pub(super) keys: Option<String>,
    /// A file of keys instead: text with one on each line, an npy array, or a column of ids.
    #[arg(long, value_name = "FILE", conflicts_with = "keys")]
    pub(super) keys_file: Option<PathBuf>,
}

/// The keys of a file for an import, which itself warns of blanks around ids.
pub(super) fn to_import(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let (keys, guess) = key_files::of_file(path, key_type)?;
    warn(guess);
    Ok(keys)
}

/// The keys of a file for a pull or a push.
pub(super) fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let keys = to_import(path, key_type)?;
    let padded = keys.strings.iter().flatten().filter(|id| is_padded(id));
    warn(padded_warning(padded.count() as u64));
    Ok(keys)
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
