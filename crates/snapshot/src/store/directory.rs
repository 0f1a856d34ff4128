//! Files in a directory. Each is written under a temporary name, synced and renamed, and then its
//! folder is synced.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use mneme_host::{disk, random};
use mneme_proto::limits::SNAPSHOT_CHUNK_BYTES;
use rustix::fs::{CWD, RenameFlags, renameat_with};

use super::sharing::{self, Modes};
use super::{Backend, Upload};

/// A change of the file system, which tests record or make fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Step {
    Create,
    Write,
    Sync,
    Rename,
    SyncFolder,
    Remove,
}

/// Is called before each step, and may make it fail.
pub(crate) type BeforeStep = fn(Step, &Path) -> io::Result<()>;

/// A directory that exists. It is not created, because it may be the mount point of a file system
/// that is absent.
#[derive(Debug)]
pub(crate) struct Directory {
    root: PathBuf,
    pub(crate) before: BeforeStep,
}

#[derive(Debug)]
struct NewFile {
    file: File,
    /// `None` once the file has its final name.
    temporary: Option<PathBuf>,
    path: PathBuf,
    is_durable: bool,
    before: BeforeStep,
}

impl Directory {
    pub(crate) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            before: |_, _| Ok(()),
        }
    }

    /// Names the directory in the error if it does not exist, or is mounted read-only.
    fn explain(&self, error: io::Error) -> io::Error {
        let root = self.root.display();
        io::Error::other(match error.kind() {
            ErrorKind::NotFound if !self.root.exists() => format!("there is no directory {root}"),
            ErrorKind::ReadOnlyFilesystem => {
                format!("{error}; under systemd, give the unit ReadWritePaths={root}")
            }
            _ => return error,
        })
    }

    fn begin(&self, name: &str, is_durable: bool) -> io::Result<NewFile> {
        let path = self.root.join(name);
        let modes = Modes::of(&self.root).map_err(|error| self.explain(error))?;
        if let Some((folder, _)) = name.split_once('/') {
            match modes.create_folder(&self.root.join(folder)) {
                Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
                Err(error) => return Err(self.explain(error)),
                Ok(()) => sync_folder(&self.root, self.before)?,
            }
        }
        let temporary = format!("{name}.{:016x}.tmp", random::<u64>());
        let temporary = self.root.join(temporary);
        (self.before)(Step::Create, &path)?;
        Ok(NewFile {
            file: modes
                .create_file(&temporary)
                .map_err(|error| self.explain(error))?,
            temporary: Some(temporary),
            path,
            is_durable,
            before: self.before,
        })
    }
}

fn sync_folder(folder: &Path, before: BeforeStep) -> io::Result<()> {
    before(Step::SyncFolder, folder)?;
    disk::sync_folder(folder)
}

/// Renames a file unless the new name is taken.
fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
        // NFS lacks the flag, but a hard link is refused in the same case.
        Err(error) if disk::is_unsupported(error) => {
            fs::hard_link(from, to).and_then(|()| fs::remove_file(from))
        }
        renamed => Ok(renamed?),
    }
}

impl Backend for Directory {
    fn create(&self, name: &str, _: u64) -> io::Result<Box<dyn Upload>> {
        Ok(Box::new(self.begin(name, true)?))
    }

    fn put(&self, name: &str, bytes: &[u8], is_durable: bool) -> io::Result<()> {
        let mut file = Box::new(self.begin(name, is_durable)?);
        file.write(bytes)?;
        file.finish()
    }

    fn read(&self, name: &str, offset: u64, bytes: u64) -> io::Result<Vec<u8>> {
        let mut file = File::open(self.root.join(name)).map_err(|error| self.explain(error))?;
        // The file's size bounds the allocation, whatever a manifest claims (I-12).
        let bytes = bytes.min(file.metadata()?.len().saturating_sub(offset));
        let mut found = Vec::with_capacity(bytes as usize);
        if bytes > 0 {
            file.seek(SeekFrom::Start(offset))?;
            file.take(bytes).read_to_end(&mut found)?;
        }
        Ok(found)
    }

    fn list(&self, folder: &str) -> io::Result<Vec<(String, u64)>> {
        let entries = match fs::read_dir(self.root.join(folder)).map_err(|e| self.explain(e)) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut files = Vec::new();
        for entry in entries {
            let entry = entry?;
            match (fs::metadata(entry.path()), entry.file_name().into_string()) {
                (Ok(about), Ok(name)) if about.is_file() => files.push((name, about.len())),
                // A file may have been renamed or removed since the folder was read.
                (Err(error), _) if error.kind() != ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(files)
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let path = self.root.join(name);
        (self.before)(Step::Remove, &path)?;
        match fs::remove_file(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            removed => removed,
        }
    }

    fn sync_removals(&self) -> io::Result<()> {
        sync_folder(&self.root, self.before)
    }

    fn share(&self, group: &str) -> io::Result<()> {
        sharing::share(&self.root, group).map_err(|error| self.explain(error))
    }

    /// One chunk at a time stays in the processor's cache.
    fn batch_bytes(&self) -> u64 {
        SNAPSHOT_CHUNK_BYTES as u64
    }
}

impl Upload for NewFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        (self.before)(Step::Write, &self.path)?;
        self.file.write_all(bytes)
    }

    fn finish(mut self: Box<Self>) -> io::Result<()> {
        if self.is_durable {
            (self.before)(Step::Sync, &self.path)?;
            disk::sync_all(&self.file)?;
        }
        if let Some(temporary) = &self.temporary {
            (self.before)(Step::Rename, &self.path)?;
            rename_new(temporary, &self.path)?;
        }
        self.temporary = None;
        match self.path.parent().filter(|_| self.is_durable) {
            Some(folder) => sync_folder(folder, self.before),
            None => Ok(()),
        }
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary {
            // If this fails, the next deletion of a snapshot here frees a leftover data file.
            let _ =
                (self.before)(Step::Remove, temporary).and_then(|()| fs::remove_file(temporary));
        }
    }
}
