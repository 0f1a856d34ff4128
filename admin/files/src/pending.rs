//! Writes a file that gets its name only when it is complete. A failed export leaves no file
//! behind. Nor does a killed one, if the file system has `O_TMPFILE`.

use std::fs::File;
use std::io::Seek;
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat};

use super::FileError;
use crate::limits::LINKS_MAX;

/// A file that is removed unless it is finished. Errors name the final path, because the temporary
/// one means nothing to the user.
#[derive(Debug)]
pub(crate) struct Pending {
    file: File,
    /// The file's link in `/proc`, if it was created without a name.
    unnamed: Option<PathBuf>,
    /// Its name before the rename. An unnamed file needs one too: a link cannot replace a file.
    temporary: PathBuf,
    path: PathBuf,
    /// `path` with symbolic links resolved, so that the rename does not replace a link.
    target: PathBuf,
    finished: bool,
}

impl Pending {
    /// Begins a file.
    pub fn create(path: &Path, header: &[u8]) -> Result<Self, FileError> {
        let target = behind_links(path).map_err(FileError::io(path))?;
        // A random name and `create_new` keep the rows out of a file that somebody else planted.
        let temporary = target.with_file_name(format!(".mneme.{:016x}.tmp", rand::random::<u64>()));
        let (file, unnamed) = create_unnamed(folder_of(&target)).unzip();
        let file = match file {
            Some(file) => file,
            None => File::create_new(&temporary).map_err(FileError::io(path))?,
        };
        let pending = Self {
            file,
            unnamed,
            temporary,
            path: path.to_owned(),
            target,
            finished: false,
        };
        pending.write(0, header)?;
        Ok(pending)
    }

    /// A second handle to the same file.
    #[cfg(feature = "parquet")]
    pub fn handle(&self) -> Result<File, FileError> {
        self.file.try_clone().map_err(FileError::io(&self.path))
    }

    /// The name that was asked for.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Writes `bytes` at `offset`.
    pub fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), FileError> {
        self.file
            .write_all_at(bytes, offset)
            .map_err(FileError::io(&self.path))
    }

    /// Waits until all that was written is on disk.
    pub fn sync(&self) -> Result<(), FileError> {
        self.file.sync_all().map_err(FileError::io(&self.path))
    }

    /// Syncs the file, renames it to its final name and syncs the folder.
    pub fn finish(mut self) -> Result<PathBuf, FileError> {
        self.name()?;
        self.rename()
    }

    /// Finishes this file of rows and that of their `keys`. The old rows are moved away first and
    /// the new ones come last, so that no kill leaves rows beside the keys of another export.
    pub fn finish_with(mut self, mut keys: Self) -> Result<[PathBuf; 2], FileError> {
        // A full disk shows here, before the folder changes.
        self.name()?;
        keys.name()?;
        let old = self.temporary.with_extension("old");
        if self.target.is_file() {
            std::fs::rename(&self.target, &old).map_err(FileError::io(&self.path))?;
        }
        let renamed = self.sync_folder().and_then(|()| keys.rename());
        if !keys.finished {
            // The old keys are still there. Nothing is moved if there were no old rows.
            let _ = std::fs::rename(&old, &self.target);
            return Err(renamed.expect_err("a renamed file is finished"));
        }
        let _ = std::fs::remove_file(&old);
        let keys = renamed?;
        Ok([self.rename()?, keys])
    }

    /// Syncs the file, and gives it its temporary name.
    fn name(&self) -> Result<(), FileError> {
        self.sync()?;
        match &self.unnamed {
            Some(link) => self.link_or_copy(link).map_err(FileError::io(&self.path)),
            None => Ok(()),
        }
    }

    fn rename(&mut self) -> Result<PathBuf, FileError> {
        std::fs::rename(&self.temporary, &self.target).map_err(FileError::io(&self.path))?;
        self.finished = true;
        self.sync_folder()?;
        Ok(self.path.clone())
    }

    fn sync_folder(&self) -> Result<(), FileError> {
        let folder = folder_of(&self.target);
        let synced = File::open(folder).and_then(|folder| folder.sync_all());
        synced.map_err(FileError::io(folder))
    }

    /// Gives an unnamed file its temporary name. Where hard links are denied, as by some security
    /// policies, the file is copied, which briefly takes twice its space.
    fn link_or_copy(&self, link: &Path) -> std::io::Result<()> {
        let mut file = &self.file;
        if linkat(CWD, link, CWD, &self.temporary, AtFlags::SYMLINK_FOLLOW).is_ok() {
            // The link count has changed since the rows were synced.
            return file.sync_all();
        }
        let mut copy = File::create_new(&self.temporary)?;
        file.rewind()?;
        std::io::copy(&mut file, &mut copy)?;
        copy.sync_all()
    }
}

/// Creates a file that the kernel removes when it is closed, and returns it with the link by which
/// it can get a name. Returns `None` if that fails, as on NFS or without `/proc`.
fn create_unnamed(folder: &Path) -> Option<(File, PathBuf)> {
    let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(folder, flags, Mode::from_raw_mode(0o666)).ok()?);
    let link = PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()));
    link.exists().then_some((file, link))
}

pub(crate) fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    }
}

/// Follows symbolic links from `path` to the final target, which need not exist.
pub(crate) fn behind_links(path: &Path) -> std::io::Result<PathBuf> {
    // Let the kernel follow the path first: it refuses links that others planted in /tmp.
    match std::fs::metadata(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(error),
        Ok(about) if !about.is_file() && !about.is_dir() => {
            return Err(std::io::Error::other("it is not a regular file"));
        }
        _ => (),
    }
    let mut target = path.to_owned();
    for _ in 0..LINKS_MAX {
        match std::fs::read_link(&target) {
            Ok(next) => target.set_file_name(next),
            Err(_) => return Ok(target),
        }
    }
    Err(rustix::io::Errno::LOOP.into())
}

impl Drop for Pending {
    fn drop(&mut self) {
        if !self.finished {
            // Nothing better can be done about a name that cannot be removed.
            let _ = std::fs::remove_file(&self.temporary);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn a_file_is_finished_where_hard_links_are_denied() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("rows");
        let mut pending = Pending::create(&path, b"").unwrap();
        // This moves the file's position, as the Parquet writer does.
        pending.file.write_all(b"rows").unwrap();
        if let Some(link) = &mut pending.unnamed {
            // Linking a folder fails with `EPERM`.
            folder.path().clone_into(link);
        }
        pending.finish().unwrap();
        assert_eq!(std::fs::read(path).unwrap(), b"rows");
        assert_eq!(folder.path().read_dir().unwrap().count(), 1);
    }
}
