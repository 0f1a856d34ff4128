//! Read-only access to `/proc`, `/sys` and `/dev` for the checks, under a root that tests replace.

use std::path::PathBuf;
use std::{fs, io};

use mneme_memory::sysfs::Sysfs;
use rustix::fs::{Access, access};

/// A host's files. What is missing or malformed is `None`.
pub(super) struct Host {
    root: PathBuf,
}

impl Host {
    pub(super) fn at(root: impl Into<PathBuf>) -> Self {
        Self { root: root.into() }
    }

    fn path(&self, path: &str) -> PathBuf {
        self.root.join(path.trim_start_matches('/'))
    }

    /// A file's text, trimmed.
    pub(super) fn text(&self, path: &str) -> Option<String> {
        Some(fs::read_to_string(self.path(path)).ok()?.trim().to_owned())
    }

    /// A file that holds one decimal number.
    pub(super) fn number(&self, path: &str) -> Option<u64> {
        self.text(path)?.parse().ok()
    }

    /// What follows `label` on the line that starts with it.
    pub(super) fn field(&self, path: &str, label: &str) -> Option<String> {
        let text = self.text(path)?;
        let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
        Some(rest.trim().to_owned())
    }

    /// The selected word of a file such as `always [madvise] never`.
    pub(super) fn selected(&self, path: &str) -> Option<String> {
        Some(self.text(path)?.split(['[', ']']).nth(1)?.to_owned())
    }

    /// The full name of a file that this process has mapped, and whose name begins with `start`.
    pub(super) fn mapped(&self, start: &str) -> Option<String> {
        let maps = self.text("/proc/self/maps")?;
        let mut names = maps.lines().filter_map(|line| line.rsplit('/').next());
        names.find(|name| name.starts_with(start)).map(String::from)
    }

    /// The names in a folder, sorted.
    pub(super) fn names(&self, path: &str) -> Vec<String> {
        let entries = fs::read_dir(self.path(path)).into_iter().flatten();
        let names = entries.filter_map(|entry| entry.ok()?.file_name().into_string().ok());
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    /// The host's DAX devices and NUMA nodes, as pools see them.
    pub(super) fn sysfs(&self) -> Sysfs {
        Sysfs::at(&self.root)
    }

    /// Whether this user may read and write a device. It is not opened.
    pub(super) fn may_use(&self, path: &str) -> io::Result<()> {
        Ok(access(self.path(path), Access::READ_OK | Access::WRITE_OK)?)
    }
}
