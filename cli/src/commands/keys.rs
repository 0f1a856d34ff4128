//! Keys of either type on their way to a table: from arguments and files, into pulls and pushes.

use std::path::Path;

use anyhow::anyhow;
use mneme_client::blocking::Table;
use mneme_client::{
    ClientError, KeyType, PullOptions, PushMode, PushOptions, PushReport, Status, Values,
};

use super::Keys;
use crate::failure::Usage;
use crate::files::{self, RowKeys};

impl RowKeys {
    /// Those of `--keys`. String ids are one line of CSV: quotes keep a comma in one.
    pub(crate) fn of_argument(text: &str, key_type: KeyType) -> anyhow::Result<Self> {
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
        Ok(Self::of_strings(ids))
    }

    /// Those of a file. Integers in text may also be joined by commas or blanks.
    pub(crate) fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<Self> {
        let mut keys = files::keys_of(path)?;
        if let (Some(lines), KeyType::U64) = (&keys.strings, key_type) {
            let words = lines.iter().flat_map(|line| line.split([',', ' ', '\t']));
            keys = Self::of_strings(words.filter(|w| !w.is_empty()).map(str::to_owned).collect());
        }
        keys.into_type(key_type)
            .map_err(|why| anyhow!("{}: {why}", path.display()))
    }

    /// Pulls their rows.
    pub(crate) fn pull(
        &self,
        table: &Table,
        out: &mut [u8],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        match &self.strings {
            Some(ids) => table.pull_strings(ids, out, options),
            None => table.pull(&self.numbers, out, options),
        }
    }

    /// Pushes to their rows.
    pub(crate) fn push(
        &self,
        table: &Table,
        mode: PushMode,
        values: Values<'_>,
        options: &PushOptions,
    ) -> Result<PushReport, ClientError> {
        match &self.strings {
            Some(ids) => table.push_strings(mode, ids, values, options),
            None => table.push(mode, &self.numbers, values, options),
        }
    }
}
