//! Keys of either type, from files.

use std::fs::File;
use std::io::{BufRead, BufReader};
use std::path::Path;

use anyhow::{Context, anyhow, bail};
use mneme_client::KeyType;
use mneme_files::{Format, RowKeys, keys_of};

/// The keys of a file. Integers in text may also be joined by commas or blanks.
pub fn of_file(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let mut keys = keys_of(path)?;
    if let (Some(lines), KeyType::U64) = (&keys.strings, key_type) {
        let words = lines.iter().flat_map(|line| line.split([',', ' ', '\t']));
        keys = RowKeys::of_strings(words.filter(|w| !w.is_empty()).map(str::to_owned).collect());
    }
    if let (Some([first, ..]), KeyType::U64) = (keys.strings.as_deref(), key_type)
        && RowKeys::integer_of(first).is_err()
    {
        bail!(
            "{}: the table has integer keys, and the file begins with '{first:.40}': delete that \
             line if it is a header",
            path.display()
        );
    }
    keys.into_type(key_type)
        .map_err(|why| anyhow!("{}: {why}", path.display()))
}

/// Like [`of_file`], for a command that cannot be undone. It refuses a file whose keys it would
/// have to guess: a line with several fields may be a list of keys, or a key and its data.
pub fn of_plain_file(path: &Path, key_type: KeyType) -> anyhow::Result<RowKeys> {
    let name = path.display();
    if matches!(Format::of(path), Ok(Format::Delimited)) {
        let mut first = Vec::new();
        let read = File::open(path).and_then(|f| BufReader::new(f).read_until(b'\n', &mut first));
        read.with_context(|| name.to_string())?;
        let first = String::from_utf8_lossy(&first);
        let fields = Vec::from_iter(first.split([',', ';', '\t']));
        let is_keys = |field: &&str| field.trim().trim_matches(['\u{feff}', '"']) == "keys";
        if (fields.len() > 1 || key_type == KeyType::String) && !fields.iter().any(is_keys) {
            bail!(
                "{name}: its first line names no column `keys`: add such a header, or give a \
                 .txt file with one key on each line"
            );
        }
    }
    let mut keys = keys_of(path)?;
    if let (Some(lines), KeyType::U64) = (&keys.strings, key_type) {
        let lines = lines.iter().map(|line| line.trim());
        let integer = |line| {
            RowKeys::integer_of(line).map_err(|_| {
                anyhow!(
                    "{name}: '{line:.40}' is no integer: give one key on each line, and no header"
                )
            })
        };
        let numbers = lines.filter(|line| !line.is_empty()).map(integer);
        keys = numbers.collect::<Result<Vec<_>, _>>()?.into();
    }
    keys.into_type(key_type)
        .map_err(|why| anyhow!("{name}: {why}"))
}
