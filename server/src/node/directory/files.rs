//! Changes of files and folders that are durable when the call returns.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use mneme_host::disk;
use mneme_host::sort::SharedSort;
use mneme_net::private;

use super::DataError;

const TEMPORARY: &str = "tmp";

/// The names and paths in a directory, in order. A missing directory counts as empty.
pub(super) fn entries(dir: &Path) -> Result<Vec<(String, PathBuf)>, DataError> {
    let read = match fs::read_dir(dir) {
        Ok(read) => read,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(e) => return Err(DataError::file(dir, e)),
    };
    let entry = |entry: io::Result<fs::DirEntry>| {
        let entry = entry.map_err(|e| DataError::file(dir, e))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        Ok((name, entry.path()))
    };
    let mut entries = read.map(entry).collect::<Result<Vec<_>, _>>()?;
    entries.shared_sort();
    Ok(entries)
}

/// Replaces a file atomically. It writes the file under a temporary name, fsyncs it, renames it and
/// fsyncs the directory.
pub(super) fn replace(
    path: &Path,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> Result<(), DataError> {
    let temporary = path.with_extension(TEMPORARY);
    let written = private::create(&temporary).and_then(|mut file| {
        write(&mut file)?;
        disk::sync_all(&file)
    });
    if let Err(e) = written {
        // Report the write's error. The next write overwrites a leftover file.
        let _ = fs::remove_file(&temporary);
        return Err(DataError::file(path, e));
    }
    fs::rename(&temporary, path).map_err(|e| DataError::file(path, e))?;
    sync_dir(path.parent().unwrap_or(Path::new(".")))
}

/// Makes a directory and those above it.
pub(super) fn make_dir(dir: &Path) -> Result<(), DataError> {
    if dir.is_dir() {
        return Ok(());
    }
    let parent = dir.parent().unwrap_or(Path::new("."));
    make_dir(parent)?;
    match DirBuilder::new().mode(0o700).create(dir) {
        Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(DataError::file(dir, e)),
        _ => {}
    }
    sync_dir(parent)
}

/// Removes a directory and all in it, if it is there.
pub(super) fn remove_dir(dir: &Path) -> Result<(), DataError> {
    match fs::remove_dir_all(dir) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(DataError::file(dir, e)),
        _ => Ok(()),
    }
}

/// Makes the names in a directory durable.
pub(super) fn sync_dir(dir: &Path) -> Result<(), DataError> {
    disk::sync_folder(dir).map_err(|e| DataError::file(dir, e))
}
