//! The one reader of files of keys, for every command that takes one.

use std::path::Path;

use anyhow::{anyhow, bail};
use mneme_client::KeyType;
use mneme_files::{RowKeys, keys_and_doubt};

/// The keys of a file, and what had to be guessed to find them, with the remedy.
pub fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<(RowKeys, Option<String>)> {
    let (keys, guess) = read(path, key_type)?;
    let keys = keys.into_type(key_type);
    let keys = keys.map_err(|why| anyhow!("{}: {why}", path.display()))?;
    Ok((keys, guess))
}

/// The keys of a file whose rows are to be removed. Any guess refuses the file.
pub fn to_remove(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let keys = as_written(path, key_type)?.into_type(key_type);
    keys.map_err(|why| anyhow!("{}: {why}", path.display()))
}

/// As [`to_remove`], but integers that are text stay text, because `007` and `7` have other hashes.
pub fn as_written(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    match read(path, key_type)? {
        (keys, None) => Ok(keys),
        (_, Some(guess)) => bail!("{guess}"),
    }
}

/// A file without bytes has no keys.
fn read(path: &Path, key_type: KeyType) -> anyhow::Result<(RowKeys, Option<String>)> {
    let name = path.display();
    let is_empty = path
        .metadata()
        .is_ok_and(|own| own.is_file() && own.len() == 0);
    let (mut keys, doubt) = if is_empty {
        (RowKeys::default(), None)
    } else {
        let (keys, doubt) = keys_and_doubt(path)?;
        (keys.into_keys()?, doubt)
    };
    let mut guess = doubt.and_then(|doubt| doubt.guess(key_type));
    if let (Some(lines), KeyType::U64) = (&keys.strings, key_type) {
        let words = |line| str::split(line, [',', ' ', '\t']).filter(|word| !word.is_empty());
        if let Some(line) = lines.iter().find(|line| words(line).nth(1).is_some()) {
            guess = Some(format!(
                "'{line:.40}' may be several keys, or a key and its data: give one on each line"
            ));
        }
        let all = Vec::from_iter(lines.iter().flat_map(|line| words(line)).map(str::to_owned));
        if let Some(at) = all.iter().position(|own| RowKeys::integer_of(own).is_err()) {
            let word = &all[at];
            let remedy = if word.parse().is_ok_and(f64::is_finite) {
                "write each key as a 64-bit integer, such as 7 for 7.0"
            } else if at == 0 {
                "delete that line if it is a header, or erase hashed string ids with --hash-ids"
            } else {
                "correct or delete it"
            };
            bail!(
                "{name}: the table has integer keys, and key {} of the file is '{word:.40}': \
                 {remedy}",
                at + 1
            );
        }
        keys = RowKeys::of_strings(all);
    }
    Ok((keys, guess.map(|why| format!("{name}: {why}"))))
}
