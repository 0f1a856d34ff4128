//! The options of a restore or a bundle's publish whose snapshot is older than an erasure.

use std::path::Path;

use clap::Args;
use mneme_admin::snapshots::Restore;
use mneme_cli_core::key_files::as_written;
use mneme_client::KeyType;

// A doc comment would replace the help text of the command that has these options.
#[derive(Debug, Args)]
pub(super) struct ErasedArgs {
    /// A file of all keys that were erased from a table. Their rows are left out, so the snapshot
    /// may be older than their erasure. Write TABLE=FILE if there are several tables; may be
    /// repeated.
    #[arg(long, value_name = "FILE")]
    erased_keys: Vec<String>,
    /// Hash the string ids of --erased-keys to get the keys, as torch's `attach` does.
    #[arg(long, requires = "erased_keys")]
    hash_ids: bool,
    /// Take a snapshot that is older than an erasure of one of its tables, although that brings the
    /// erased rows back.
    #[arg(long)]
    allow_erased: bool,
    /// Refuse such a snapshot. This is the default.
    #[arg(long, conflicts_with = "allow_erased")]
    refuse_erased: bool,
}

impl ErasedArgs {
    /// Reads the files of keys, and gives `restore` these options.
    pub(super) fn add_to(&self, mut restore: Restore) -> anyhow::Result<Restore> {
        for given in &self.erased_keys {
            let (table, path) = match given.split_once('=') {
                Some((table, path)) if !Path::new(given).exists() => (Some(table), Path::new(path)),
                _ => (None, Path::new(given)),
            };
            // Only the snapshot knows the type of the keys. A pipe can be read only once.
            let integers = path.is_file().then(|| as_written(path, KeyType::U64));
            let keys = match integers {
                Some(Ok(keys)) => keys,
                _ => as_written(path, KeyType::String)?,
            };
            restore = restore.erased_keys(table, keys);
        }
        let restore = restore.hash_ids(self.hash_ids);
        Ok((restore.allow_erased(self.allow_erased)).refuse_erased(self.refuse_erased))
    }
}
