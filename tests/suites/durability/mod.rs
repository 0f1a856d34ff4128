//! Mutable rows on disk (I-1): processes that are killed, files that are damaged, disks that fill.

mod any_file;
mod disks;
mod kills;
mod repair;
mod starts;
mod tables;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use mneme_client::ClientError;
use mneme_tests::files::files_below;
use mneme_tests::fleet::Fleet;
use mneme_tests::rows::pull_within;

/// The contents of all files below a folder, by their paths in it.
type Contents = BTreeMap<PathBuf, Vec<u8>>;

fn contents(root: &Path) -> Contents {
    let read = |path: PathBuf| {
        let within = path.strip_prefix(root).expect("it is below").to_owned();
        (within, fs::read(&path).expect("a file"))
    };
    files_below(root).into_iter().map(read).collect()
}

/// Makes a folder hold these files and no others.
fn replace(root: &Path, contents: &Contents) {
    fs::remove_dir_all(root).expect("a folder");
    for (within, bytes) in contents {
        let path = root.join(within);
        fs::create_dir_all(path.parent().expect("a folder")).expect("writable");
        fs::write(path, bytes).expect("writable");
    }
}

/// The first value of each row, or the error of a pull with a short deadline.
fn values(fleet: &Fleet, table: &str, keys: &[u64]) -> Result<Vec<f32>, ClientError> {
    let table = fleet.client().table(table)?;
    let dim = table.spec().schema.dim() as usize;
    let options = pull_within(Duration::from_secs(2));
    let mut rows = vec![f32::NAN; keys.len() * dim];
    table.pull_f32(keys, &mut rows, &options)?;
    Ok(rows.into_iter().step_by(dim).collect())
}

/// The files of a node's log with this extension.
fn files(node: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = fs::read_dir(node.join("wal")).expect("the log's folder");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let wanted = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    paths.filter(wanted).collect()
}
