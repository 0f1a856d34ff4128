//! The folder `aside`, where a node saves files that the catalogue no longer lists but that may
//! hold the last copy of some rows. The node never reads or deletes them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use mneme_host::disk;
use mneme_host::sort::SharedSort;
use mneme_proto::ids::TableId;

use super::files::{entries, make_dir, remove_dir, sync_dir};
use super::{DataDir, DataError};

impl DataDir {
    /// Moves a table's files to `aside`, where an operator can inspect them. Returns their new
    /// path.
    ///
    /// # Errors
    /// [`DataError::File`].
    pub fn set_aside(&self, table: TableId) -> Result<PathBuf, DataError> {
        let from = self.table_dir(table);
        let to = self.free_name_aside(&table.to_string())?;
        fs::rename(&from, &to).map_err(|e| DataError::file(&from, e))?;
        sync_dir(&self.root.join("aside"))?;
        Ok(to)
    }

    /// Like [`DataDir::set_aside`], but the table keeps its files too.
    pub(crate) fn copy_table_aside(&self, table: TableId) -> Result<PathBuf, DataError> {
        self.copy_aside(&self.table_dir(table), &table.to_string())
    }

    /// Copies the files of the log to a new folder in `aside`, and returns that folder.
    pub(crate) fn copy_log_aside(&self) -> Result<PathBuf, DataError> {
        self.copy_aside(&self.root.join("wal"), "wal")
    }

    /// Copies the whole directory to a new folder in `aside`, and returns that folder.
    pub(crate) fn copy_all_aside(&self) -> Result<PathBuf, DataError> {
        self.copy_aside(&self.root, "data")
    }

    /// The names in `aside`, sorted.
    pub(crate) fn names_aside(&self) -> Result<Vec<String>, DataError> {
        let all = entries(&self.root.join("aside"))?.into_iter();
        let mut names: Vec<_> = all.map(|(name, _)| name).collect();
        names.shared_sort();
        Ok(names)
    }

    fn copy_aside(&self, from: &Path, name: &str) -> Result<PathBuf, DataError> {
        let to = self.free_name_aside(name)?;
        if let Err(error) = self.copy_folder(from, &to) {
            remove_dir(&to)?;
            return Err(error);
        }
        Ok(to)
    }

    /// Hard-links all files except the log's segments, which change in place and so are copied.
    fn copy_folder(&self, from: &Path, to: &Path) -> Result<(), DataError> {
        make_dir(to)?;
        let is_log = from == self.root.join("wal");
        for (name, from) in entries(from)? {
            let file = to.join(&name);
            if ["aside", "lock", "lost+found"].contains(&name.as_str()) {
                continue;
            }
            let copied = if from.is_dir() {
                Ok(self.copy_folder(&from, &file)?)
            } else if is_log && !name.ends_with(".checkpoint") {
                fs::copy(&from, &file).and_then(|_| disk::sync_all(&File::open(&file)?))
            } else {
                fs::hard_link(&from, &file)
            };
            // The log may have removed a file meanwhile.
            if let Some(error) = copied.err().filter(|e| e.kind() != io::ErrorKind::NotFound) {
                return Err(DataError::file(&file, error));
            }
        }
        sync_dir(to)
    }

    /// A path in `aside` that is not taken: `name`, else `name.1` and so on.
    fn free_name_aside(&self, name: &str) -> Result<PathBuf, DataError> {
        let aside = self.root.join("aside");
        make_dir(&aside)?;
        let numbered = (1..).map(|number| aside.join(format!("{name}.{number}")));
        let mut paths = std::iter::once(aside.join(name)).chain(numbered);
        let free = paths.find(|path| !path.exists());
        Ok(free.expect("the numbers do not end"))
    }
}
