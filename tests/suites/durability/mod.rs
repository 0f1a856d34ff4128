//! Mutable rows on disk (I-1): processes that are killed, files that are damaged, disks that fill.

mod disks;
mod kills;
mod tables;

use std::path::{Path, PathBuf};

/// The files of a node's log with this extension.
fn files(node: &Path, extension: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(node.join("wal")).expect("the log's folder");
    let paths = entries.map(|entry| entry.expect("an entry").path());
    let wanted = |path: &PathBuf| path.extension().is_some_and(|found| found == extension);
    paths.filter(wanted).collect()
}
