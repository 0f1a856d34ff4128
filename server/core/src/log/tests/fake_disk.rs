//! A folder in memory that keeps page cache and disk apart, fails at any call, and loses power.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard};

use mneme_host::sync::lock;

use rand::RngExt;

use crate::log::LogError;
use crate::log::disk::{Disk, DiskFile, Result};

/// What a disk writes whole or not at all.
const SECTOR_BYTES: usize = 512;

#[derive(Debug, Clone, Default)]
pub(super) struct FakeDisk(Arc<Mutex<State>>);

#[derive(Debug, Clone, Default)]
pub(super) struct State {
    files: Vec<Contents>,
    names: BTreeMap<String, usize>,
    durable_names: BTreeMap<String, usize>,
    /// Calls so far that change something.
    pub(super) calls: Vec<String>,
    /// The calls that fail, by their numbers.
    pub(super) failing: std::ops::Range<usize>,
    pub(super) is_full: bool,
    pub(super) fails_removals: bool,
}

#[derive(Debug, Clone, Default)]
struct Contents {
    cached: Vec<u8>,
    durable: Vec<u8>,
    dirty: BTreeSet<usize>,
}

#[derive(Debug)]
struct FakeFile {
    disk: FakeDisk,
    path: PathBuf,
    number: usize,
}

impl Contents {
    fn write_back(&mut self, mut arrives: impl FnMut() -> bool) {
        if arrives() {
            self.durable.resize(self.cached.len(), 0);
        }
        let bytes = self.durable.len();
        for sector in std::mem::take(&mut self.dirty) {
            let [from, to] = [sector, sector + 1].map(|at| bytes.min(at * SECTOR_BYTES));
            if arrives() {
                self.durable[from..to].copy_from_slice(&self.cached[from..to]);
            }
        }
    }
}

impl FakeDisk {
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.0)
    }

    /// The disk as the next process finds it after kill -9.
    pub(super) fn after_kill(&self) -> Self {
        let mut state = self.state().clone();
        (state.calls, state.failing, state.fails_removals) = (Vec::new(), 0..0, false);
        Self(Arc::new(Mutex::new(state)))
    }

    /// The disk after a power loss: any subset of the unsynced writes may have survived.
    pub(super) fn after_power_loss(&self, rng: &mut impl RngExt) -> Self {
        let (disk, chance) = (self.after_kill(), [0.0, 0.5, 0.9][rng.random_range(0..3)]);
        let mut state = disk.state();
        for file in &mut state.files {
            file.write_back(|| rng.random_bool(chance));
            file.cached.clone_from(&file.durable);
        }
        let mut names = state.durable_names.clone();
        names.retain(|name, _| state.names.contains_key(name) || !rng.random_bool(chance));
        let changed = state.names.clone().into_iter();
        names.extend(changed.filter(|_| rng.random_bool(chance)));
        (state.names, state.durable_names) = (names.clone(), names);
        drop(state);
        disk
    }

    /// Changes a file in the page cache and on disk, without the log's knowledge.
    pub(super) fn spoil(&self, name: &str, change: impl FnOnce(&mut Vec<u8>)) {
        let mut state = self.state();
        let number = state.names[name];
        let file = &mut state.files[number];
        change(&mut file.cached);
        file.durable.clone_from(&file.cached);
    }

    fn call(&self, what: &str, path: impl AsRef<Path>) -> Result<MutexGuard<'_, State>> {
        let (mut state, path) = (self.state(), path.as_ref());
        state.calls.push(format!("{what} {}", path.display()));
        let is_refused = state.fails_removals && what == "remove";
        if is_refused || state.failing.contains(&(state.calls.len() - 1)) {
            Err(LogError::file(path, io::Error::other(what.to_owned())))
        } else {
            Ok(state)
        }
    }

    fn file(&self, name: &str, number: usize) -> Box<dyn DiskFile> {
        let (disk, path) = (self.clone(), name.into());
        Box::new(FakeFile { disk, path, number })
    }
}

impl Disk for FakeDisk {
    fn path(&self) -> &Path {
        Path::new("")
    }

    fn list(&self) -> Result<Vec<(String, u64)>> {
        let state = self.state();
        let names = state.names.iter();
        let files = names.map(|(name, at)| (name.clone(), state.files[*at].cached.len() as u64));
        Ok(files.collect())
    }

    fn create(&self, name: &str) -> Result<Box<dyn DiskFile>> {
        let mut state = self.call("create", name)?;
        let number = state.files.len();
        state.files.push(Contents::default());
        state.names.insert(name.into(), number);
        Ok(self.file(name, number))
    }

    fn open(&self, name: &str) -> Result<Option<Box<dyn DiskFile>>> {
        Ok(self.state().names.get(name).map(|at| self.file(name, *at)))
    }

    fn rename(&self, from: &str, to: &str) -> Result<()> {
        let mut state = self.call("rename", from)?;
        let number = state.names.remove(from).expect("it was made");
        state.names.insert(to.into(), number);
        Ok(())
    }

    fn remove(&self, name: &str) -> Result<()> {
        self.call("remove", name)?.names.remove(name);
        Ok(())
    }

    fn sync(&self) -> Result<()> {
        let mut state = self.call("fsync", "folder")?;
        state.durable_names = state.names.clone();
        Ok(())
    }

    fn free_bytes(&self) -> Result<u64> {
        Ok(if self.state().is_full { 0 } else { 1 << 40 })
    }
}

impl DiskFile for FakeFile {
    fn path(&self) -> &Path {
        &self.path
    }

    fn bytes(&self) -> Result<u64> {
        Ok(self.disk.state().files[self.number].cached.len() as u64)
    }

    fn read(&self, offset: u64, into: &mut [u8]) -> Result<()> {
        let cached = &self.disk.state().files[self.number].cached;
        into.copy_from_slice(&cached[offset as usize..][..into.len()]);
        Ok(())
    }

    fn write(&self, offset: u64, parts: &[&[u8]]) -> Result<()> {
        let (from, bytes) = (offset as usize, parts.concat());
        let to = from + bytes.len();
        let file = &mut self.disk.call("write", &self.path)?.files[self.number];
        file.cached.resize(file.cached.len().max(to), 0);
        file.cached[from..to].copy_from_slice(&bytes);
        file.dirty
            .extend(from / SECTOR_BYTES..to.div_ceil(SECTOR_BYTES));
        Ok(())
    }

    fn allocate(&self, bytes: u64) -> Result<()> {
        let file = &mut self.disk.call("allocate", &self.path)?.files[self.number];
        file.cached.resize(bytes as usize, 0);
        Ok(())
    }

    /// As on Linux, pages whose write-back has failed count as clean.
    fn sync(&self) -> Result<()> {
        let synced = self.disk.call("fsync", &self.path).map(drop);
        let mut state = self.disk.state();
        let is_killed = synced.is_err() && state.failing.len() > 1;
        if !is_killed {
            state.files[self.number].write_back(|| synced.is_ok());
        }
        synced
    }
}
