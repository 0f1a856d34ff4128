//! A simulated machine's disk. The files are real, in a temporary folder. This module tracks which
//! writes were synced, and so which ones a power cut may lose.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt};
use std::path::{Path, PathBuf};

use rand::RngExt;
use rand::rngs::StdRng;

type Inode = u64;
type Names = BTreeMap<OsString, Inode>;

/// A file or a folder.
#[derive(Debug)]
struct Tracked {
    /// Keeps the contents of a removed file, since a power cut may undo the removal.
    handle: File,
    /// The length at the last sync.
    length: u64,
    /// The bytes that writes have replaced since, oldest first.
    replaced: Vec<(u64, Vec<u8>)>,
    /// A folder's names at its last sync.
    names: Names,
}

/// The data directory of one machine.
#[derive(Debug)]
pub struct Disk {
    /// Whether syncs falsely succeed, without making in-place writes durable.
    pub lies: bool,
    root: PathBuf,
    tracked: BTreeMap<Inode, Tracked>,
}

/// A path that leads to an open file, also after it was renamed or removed.
fn path_of(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

impl Disk {
    pub fn new(root: PathBuf) -> io::Result<Self> {
        DirBuilder::new().mode(0o700).create(&root)?;
        let (root, tracked) = (root.canonicalize()?, BTreeMap::new());
        Ok(Self {
            lies: false,
            root,
            tracked,
        })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    fn track(&mut self, path: &Path) -> io::Result<(Inode, &mut Tracked)> {
        let inode = path.metadata()?.ino();
        let tracked = match self.tracked.entry(inode) {
            std::collections::btree_map::Entry::Occupied(known) => known.into_mut(),
            unknown => unknown.or_insert(Tracked {
                handle: File::open(path)?,
                length: 0,
                replaced: Vec::new(),
                names: Names::new(),
            }),
        };
        Ok((inode, tracked))
    }

    fn names_in(&mut self, folder: &Path) -> io::Result<Names> {
        let name = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            Ok((entry.file_name(), self.track(&entry.path())?.0))
        };
        fs::read_dir(folder)?.map(name).collect()
    }

    /// Notes the bytes that a write is about to replace.
    pub fn will_write(&mut self, file: &File, offset: u64, bytes: usize) -> io::Result<()> {
        let (_, tracked) = self.track(&path_of(file))?;
        if offset < tracked.length {
            let mut old = vec![0; bytes];
            let read = tracked.handle.read_at(&mut old, offset)?;
            old.truncate(read);
            tracked.replaced.push((offset, old));
        }
        Ok(())
    }

    /// Whether this is the file or folder `name` of the directory, or lies within it.
    pub fn holds(&self, file: &File, name: &str) -> io::Result<bool> {
        Ok(fs::read_link(path_of(file))?.starts_with(self.root.join(name)))
    }

    /// Whether a sync of `file` may be delayed: true only for the log and the disk probe. Other
    /// files are written under locks, and a task waiting for such a lock would hang the simulation.
    pub fn may_take_time(&self, file: &File) -> io::Result<bool> {
        Ok(self.holds(file, "wal")? || self.holds(file, "lock")?)
    }

    /// Whether a sync of this file would need new room on the disk.
    pub fn has_grown(&mut self, file: &File) -> io::Result<bool> {
        let about = file.metadata()?;
        Ok(about.is_file() && about.len() > self.track(&path_of(file))?.1.length)
    }

    /// Makes a file's contents or a folder's names durable.
    pub fn sync(&mut self, file: &File) -> io::Result<()> {
        let (path, about) = (path_of(file), file.metadata()?);
        let names = about.is_dir().then(|| self.names_in(&path)).transpose()?;
        let lies = self.lies;
        let (_, tracked) = self.track(&path)?;
        (tracked.length, tracked.names) = (about.len(), names.unwrap_or_default());
        tracked.replaced.retain(|_| lies);
        Ok(())
    }

    /// Writes what a power cut at this moment might leave into the folder `to`.
    pub fn write_survivors(&mut self, to: &Path, dice: &mut StdRng) -> io::Result<()> {
        let (root, _) = self.track(&self.root.clone())?;
        self.write_survivor(root, to, dice)
    }

    fn write_survivor(&mut self, inode: Inode, to: &Path, dice: &mut StdRng) -> io::Result<()> {
        let tracked = &self.tracked[&inode];
        let (path, about) = (path_of(&tracked.handle), tracked.handle.metadata()?);
        if about.is_dir() {
            let names = if dice.random() {
                tracked.names.clone()
            } else {
                self.names_in(&path)?
            };
            DirBuilder::new().mode(0o700).create(to)?;
            let mut names = names.into_iter();
            return names.try_for_each(|(name, of)| self.write_survivor(of, &to.join(name), dice));
        }
        fs::copy(path, to)?;
        // The simulation does not see redb's syncs. Keep the whole file: uncommitted writes are
        // still in redb's memory.
        if to.extension().is_some_and(|end| end == "redb") {
            return Ok(());
        }
        let copy = File::options().write(true).open(to)?;
        for (offset, old) in tracked.replaced.iter().rev() {
            // The start of a write may have reached the disk.
            let kept = dice.random_range(0..=old.len().div_ceil(512)) * 512;
            copy.write_all_at(old.get(kept..).unwrap_or_default(), offset + kept as u64)?;
        }
        copy.set_len(dice.random_range(tracked.length.min(about.len())..=about.len()))
    }

    /// Replaces the contents by those of the folder `with`, all of them durable.
    pub fn replace(&mut self, with: &Path) -> io::Result<()> {
        self.tracked.clear();
        fs::remove_dir_all(&self.root)?;
        fs::rename(with, &self.root)?;
        self.sync_tree(&self.root.clone())
    }

    fn sync_tree(&mut self, path: &Path) -> io::Result<()> {
        if path.is_dir() {
            fs::read_dir(path)?.try_for_each(|entry| self.sync_tree(&entry?.path()))?;
        }
        self.sync(&File::open(path)?)
    }
}
