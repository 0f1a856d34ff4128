//! Lists the parquet parts of a folder. A folder that is incomplete, or whose files are not all
//! current, is refused.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Read;
use std::path::{Path, PathBuf};

use crate::limits::FOLDER_DEPTH_MAX;
use crate::{FileError, listed};

/// Endings of parquet files. pandas suggests `.parquet.gzip`.
const PARQUET: [&str; 3] = [".parquet", ".parq", ".pq"];
const CODECS: [&str; 7] = [".gzip", ".gz", ".snappy", ".zstd", ".zst", ".lz4", ".br"];

/// Endings of files that are still being written or downloaded.
const UNFINISHED: [&str; 8] = [
    ".incomplete",
    ".crdownload",
    ".part",
    ".partial",
    ".inprogress",
    ".tmp",
    ".gstmp",
    "._copying_",
];

/// Folders in which a job keeps its output until it commits.
const STAGING: [&str; 3] = ["_temporary", ".spark-staging", ".hive-staging"];

/// The folders in which table formats keep their metadata.
const DELTA: &str = "_delta_log";
const HUDI: &str = ".hoodie";
const ICEBERG: &str = "metadata";

/// A parquet file of a folder.
#[derive(Debug)]
pub(crate) struct Part {
    pub path: PathBuf,
    /// The names and values of the `NAME=VALUE` folders above it.
    pub partition: Vec<(String, String)>,
}

/// The files of a folder and its subfolders.
#[derive(Debug, Default)]
pub(crate) struct Listing {
    /// In the order of their names; `part.2` comes before `part.10`.
    pub parts: Vec<Part>,
    /// Files that are neither parts nor hidden.
    pub others: Vec<PathBuf>,
}

pub(crate) fn list(folder: &Path) -> Result<Listing, FileError> {
    let full = fs::canonicalize(folder).map_err(FileError::io(folder))?;
    outer_tables(&full).try_for_each(refuse_table_format)?;
    let mut listing = Listing::default();
    walk(folder, &[], 0, &mut listing)?;
    Ok(listing)
}

/// The ancestors that may be a table's root, if `folder` is a partition or Iceberg's `data`.
fn outer_tables(folder: &Path) -> impl Iterator<Item = &Path> {
    let is_inner = |path: &&Path| {
        path.file_name()
            .is_some_and(|name| name == "data" || name.to_string_lossy().contains('='))
    };
    folder
        .ancestors()
        .take_while(is_inner)
        .filter_map(Path::parent)
}

/// Returns the paths above `folder` where an enclosing Delta Lake, Hudi or Iceberg table would keep
/// its metadata. Detecting such a table needs only these folders' existence and file names.
pub fn table_markers(folder: &Path) -> impl Iterator<Item = PathBuf> {
    outer_tables(folder).flat_map(|table| [DELTA, HUDI, ICEBERG].map(|name| table.join(name)))
}

/// Whether a file begins as parquet files do.
pub(crate) fn has_parquet_magic(path: &Path) -> bool {
    let mut magic = [0; 4];
    let read = fs::File::open(path).and_then(|mut file| file.read_exact(&mut magic));
    read.is_ok() && magic == *b"PAR1"
}

fn names_in(folder: &Path) -> std::io::Result<Vec<(String, PathBuf)>> {
    let mut names = Vec::new();
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        names.push((name, entry.path()));
    }
    names.sort_by(|a, b| (a.0.len(), &a.0).cmp(&(b.0.len(), &b.0)));
    Ok(names)
}

/// Refuses a Delta Lake, Hudi or Iceberg table. These formats keep the files of overwritten and
/// deleted rows beside the current ones.
fn refuse_table_format(folder: &Path) -> Result<(), FileError> {
    let metadata = names_in(&folder.join(ICEBERG)).unwrap_or_default();
    let is_iceberg = |name: &str| name.contains(".metadata.json") || name == "version-hint.text";
    let format = if folder.join(DELTA).exists() {
        "a Delta Lake"
    } else if folder.join(HUDI).exists() {
        "a Hudi"
    } else if metadata.iter().any(|(name, _)| is_iceberg(name)) {
        "an Iceberg"
    } else {
        return Ok(());
    };
    let why = format!(
        "it is {format} table, whose files include overwritten and deleted rows: write its current \
         version to plain parquet, and import that"
    );
    Err(FileError::unsuitable(folder, why))
}

fn refuse_unfinished(folder: &Path, names: &[(String, PathBuf)]) -> Result<(), FileError> {
    let is_unfinished = |name: &str| {
        let lower = name.to_ascii_lowercase();
        let is_data = lower.contains("parquet") || lower.contains("part-");
        let uncommitted = name
            .strip_prefix("_started_")
            .is_some_and(|job| !folder.join(format!("_committed_{job}")).exists());
        uncommitted
            || STAGING.iter().any(|start| name.starts_with(start))
            || is_data
                && !name.starts_with(['.', '_'])
                && UNFINISHED.iter().any(|end| lower.ends_with(end))
    };
    let Some((name, _)) = names.iter().find(|(name, _)| is_unfinished(name)) else {
        return Ok(());
    };
    let why = format!(
        "'{name}' shows that its writer has not finished: wait for it, or delete '{name}' if all \
         parts are there"
    );
    Err(FileError::unsuitable(folder, why))
}

/// Whether a file is a parquet part. A copy such as `x.parquet.bak` is not a part.
fn is_part(name: &str, path: &Path, bytes: u64) -> bool {
    let lower = name.to_ascii_lowercase();
    let plain = CODECS
        .iter()
        .find_map(|codec| lower.strip_suffix(codec))
        .unwrap_or(&lower);
    let is_named_part = !plain.contains('.') && plain.starts_with("part-") && bytes > 0;
    PARQUET.iter().any(|end| plain.ends_with(end))
        || is_named_part
        || !plain.contains(".parquet") && has_parquet_magic(path)
}

fn walk(
    folder: &Path,
    partition: &[(String, String)],
    depth: usize,
    listing: &mut Listing,
) -> Result<(), FileError> {
    if depth > FOLDER_DEPTH_MAX {
        let why = format!("it is more than {FOLDER_DEPTH_MAX} folders deep");
        return Err(FileError::unsuitable(folder, why));
    }
    refuse_table_format(folder)?;
    let names = names_in(folder).map_err(FileError::io(folder))?;
    refuse_unfinished(folder, &names)?;
    let mut own = Vec::new();
    let mut plain_subfolder = None;
    for (name, path) in &names {
        if name.starts_with('.') || name.starts_with('_') && !name.contains('=') {
            continue;
        }
        let about = fs::metadata(path).map_err(FileError::io(path))?;
        if about.is_dir() {
            let column = name
                .split_once('=')
                .map(|(name, value)| (unescape(name), unescape(value)));
            let before = listing.parts.len();
            let is_partition = column.is_some();
            let partition: Vec<_> = partition.iter().cloned().chain(column).collect();
            walk(path, &partition, depth + 1, listing)?;
            if !is_partition && listing.parts.len() > before {
                plain_subfolder = Some(name);
            }
        } else if about.is_file() && is_part(name, path, about.len()) {
            own.push(name.as_str());
            listing.parts.push(Part {
                path: path.clone(),
                partition: partition.to_vec(),
            });
        } else if about.len() > 0 {
            listing.others.push(path.clone());
        }
    }
    if let Some(name) = plain_subfolder.filter(|_| !own.is_empty()) {
        let why = format!(
            "it has parquet files both in itself and in '{name}', which is no partition: move \
             one of the two sets away"
        );
        return Err(FileError::unsuitable(folder, why));
    }
    check_series(&own).map_err(|why| FileError::unsuitable(folder, why))
}

/// Decodes the `%2F` of a partition's folder name.
fn unescape(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut bytes = pieces.next().unwrap_or_default().as_bytes().to_vec();
    for piece in pieces {
        match piece
            .split_at_checked(2)
            .and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest)))
        {
            Some((byte, rest)) => bytes.extend([byte].into_iter().chain(rest.bytes())),
            None => bytes.extend(b"%".iter().chain(piece.as_bytes())),
        }
    }
    String::from_utf8(bytes).unwrap_or_else(|_| text.to_owned())
}

/// The prefix, the number and the total of `train-00001-of-00003.parquet`.
fn series_member(name: &str) -> Option<(&str, u64, u64)> {
    let (before, after) = name
        .rsplit_once("-of-")
        .or_else(|| name.rsplit_once("_of_"))?;
    let prefix = before.trim_end_matches(|c: char| c.is_ascii_digit());
    let total = after.split(|c: char| !c.is_ascii_digit()).next()?;
    let number = before[prefix.len()..].parse().ok()?;
    Some((prefix, number, total.parse().ok()?))
}

/// Checks that each series of numbered parts is complete. It may count from 0 or from 1.
fn check_series(names: &[&str]) -> Result<(), String> {
    let mut all: BTreeMap<&str, (u64, BTreeSet<u64>)> = BTreeMap::new();
    for (prefix, number, total) in names.iter().filter_map(|name| series_member(name)) {
        let (first_total, numbers) = all.entry(prefix).or_insert((total, BTreeSet::new()));
        if *first_total != total || !numbers.insert(number) {
            return Err(format!(
                "its parts '{prefix}*' come from two different writes: delete the older ones"
            ));
        }
    }
    for (prefix, (total, numbers)) in all {
        let first = u64::from(!numbers.contains(&0) && numbers.contains(&total));
        let missing =
            (first..total.saturating_add(first)).filter(|number| !numbers.contains(number));
        let missing = Vec::from_iter(missing.take(3).map(|number| format!("{number:05}")));
        if !missing.is_empty() {
            let found = numbers.len();
            let missing = listed(missing.iter().map(String::as_str));
            return Err(format!(
                "it has {found} of {total} parts '{prefix}*', and among the missing ones is \
                 {missing}: fetch them"
            ));
        }
    }
    Ok(())
}
