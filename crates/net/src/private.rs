//! Directories and files that only their owner may read: rows, keys and the cluster's metadata.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

/// Mode of a directory that only its owner may enter.
const DIRECTORY: u32 = 0o700;
/// Mode of a file that only its owner may read.
const FILE: u32 = 0o600;
/// The permission bits of group and others.
const OTHERS: u32 = 0o077;

/// Creates a directory and its missing parents with mode 0700.
///
/// If the directory exists and other users have access, their permissions are removed from it and
/// from everything inside, and a warning is logged. `own` says which entry names belong to the
/// caller. If there are other entries, as in `/tmp` or a home directory, only the caller's entries
/// are restricted.
///
/// # Errors
/// The operating system's error if the directory cannot be created or read.
pub fn directory(path: &Path, own: impl Fn(&str) -> bool) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(DIRECTORY)
        .create(path)?;
    if fs::metadata(path)?.mode() & OTHERS == 0 {
        return Ok(());
    }
    let mut mended = 0;
    let mut all_own = true;
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        if own(&entry.file_name().to_string_lossy()) {
            mended += close_all(&entry.path())?;
        } else {
            all_own = false;
        }
    }
    if all_own {
        mended += close(path)?;
    }
    if mended > 0 {
        let path = path.display();
        tracing::warn!(%path, mended, "other users could read these files: made them private");
    }
    Ok(())
}

/// Creates a file with mode 0600. An existing file is truncated and keeps its mode.
///
/// # Errors
/// The operating system's error if the file cannot be opened.
pub fn create(path: &Path) -> io::Result<File> {
    for_writing(FILE).create(true).truncate(true).open(path)
}

/// Creates an empty file with mode 0600, for other code to open later. An existing file is left as
/// it is.
///
/// # Errors
/// The operating system's error if the file cannot be created.
pub fn reserve(path: &Path) -> io::Result<()> {
    match for_writing(FILE).create_new(true).open(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => Ok(()),
    }
}

/// The options to write a file, which gets `mode` if it is created.
pub(crate) fn for_writing(mode: u32) -> OpenOptions {
    let mut options = OpenOptions::new();
    options.write(true).mode(mode);
    options
}

/// Whether users other than the owner may read a file.
#[must_use]
pub fn is_open_to_others(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.mode() & OTHERS & 0o044 != 0)
}

/// Removes the permissions of group and others from a file or directory. Returns 1 if it changed
/// the mode, otherwise 0. Symbolic links and files of other users are skipped.
fn close(path: &Path) -> io::Result<usize> {
    let found = fs::symlink_metadata(path)?;
    let mode = found.mode() & 0o7777;
    if found.is_symlink() || mode & OTHERS == 0 {
        return Ok(0);
    }
    match fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)) {
        Ok(()) => Ok(1),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(0),
        Err(error) => Err(error),
    }
}

/// Applies [`close`] recursively, and returns the number of changes.
fn close_all(path: &Path) -> io::Result<usize> {
    let mut mended = close(path)?;
    if fs::symlink_metadata(path)?.is_dir() {
        for entry in fs::read_dir(path)? {
            match close_all(&entry?.path()) {
                Ok(inside) => mended += inside,
                // A temporary file that its writer has renamed or removed meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(mended)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn mode(path: &Path) -> u32 {
        fs::metadata(path).expect("it is there").mode() & 0o777
    }

    /// I-13: only the owner can read rows on disk, even if an earlier release left them readable.
    #[test]
    fn others_cannot_read_what_is_inside() {
        let above = tempfile::tempdir().expect("a folder");
        let (made, there) = (above.path().join("a/b"), above.path().join("old"));
        let own = |name: &str| name == "tables";
        directory(&made, own).expect("made");
        assert_eq!((mode(&made), mode(&above.path().join("a"))), (0o700, 0o700));
        fs::create_dir_all(there.join("tables")).expect("made");
        let rows = there.join("tables/rows");
        fs::write(&rows, b"rows").expect("written");
        for path in [&there, &there.join("tables")] {
            fs::set_permissions(path, Permissions::from_mode(0o755)).expect("changed");
        }
        fs::set_permissions(&rows, Permissions::from_mode(0o644)).expect("changed");
        assert!(is_open_to_others(&rows));
        // With a foreign file in it, the directory itself must keep its mode.
        let other = there.join("notes");
        fs::write(&other, b"").expect("written");
        fs::set_permissions(&other, Permissions::from_mode(0o644)).expect("changed");
        directory(&there, own).expect("readable");
        assert_eq!((mode(&there), mode(&other)), (0o755, 0o644));
        assert_eq!((mode(&there.join("tables")), mode(&rows)), (0o700, 0o600));
        assert!(!is_open_to_others(&rows));
        fs::remove_file(&other).expect("removed");
        directory(&there, own).expect("readable");
        assert_eq!(mode(&there), 0o700);
        let new = there.join("new");
        drop(create(&new).expect("made"));
        assert_eq!(mode(&new), 0o600);
    }
}
