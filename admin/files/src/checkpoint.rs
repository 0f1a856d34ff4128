//! A safetensors checkpoint of which many tensors are read. Each of its files is opened once.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::array::Array;
use super::{FileError, Format, KeysFrom, RowFile, Wanted, safetensors, sharded};

/// The tensors of one safetensors file, or of several with an index.
#[derive(Debug)]
pub struct Checkpoint {
    /// The only file, or the index.
    pub(crate) file: PathBuf,
    /// The tensors by name. The value is `None` until the tensor's file is opened.
    tensors: BTreeMap<String, Option<Array>>,
}

impl Checkpoint {
    /// Opens a file, an index or their folder. Returns `None` for other formats.
    ///
    /// # Errors
    /// [`FileError`] if the file or the index is unreadable or damaged.
    pub fn open(path: &Path) -> Result<Option<Self>, FileError> {
        let (format, file) = Format::of_existing(path)?;
        let tensors = match format {
            Format::Safetensors => by_name(safetensors::arrays(&file)?).collect(),
            Format::SafetensorsIndex => {
                let entries = sharded::weight_map(&file)?.into_iter();
                entries.map(|(name, _)| (name, None)).collect()
            }
            _ => return Ok(None),
        };
        Ok(Some(Self { file, tensors }))
    }

    /// The path of the file `name` in the checkpoint's folder.
    #[must_use]
    pub fn sibling(&self, name: &str) -> PathBuf {
        self.file.with_file_name(name)
    }

    /// The names of all tensors.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.tensors.keys().map(String::as_str)
    }

    /// Whether a tensor has exactly this name.
    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    /// Opens the tensor `name` as rows. With `beside`, that tensor's row is appended to each row.
    ///
    /// # Errors
    /// [`FileError`] if a tensor is missing or holds no rows, or if its file is damaged.
    pub fn rows(&mut self, name: &str, beside: Option<&str>) -> Result<RowFile, FileError> {
        let mut arrays = vec![self.array(name)?];
        arrays.extend(beside.map(|name| self.array(name)).transpose()?);
        let wanted = Wanted {
            tensor: Some(name),
            beside,
            keys: KeysFrom::Position,
            ..Wanted::default()
        };
        RowFile::of_arrays(&self.file, &arrays, &wanted.into(), false)
    }

    /// The elements of a 1-D tensor of integers, negative ones as their two's complement.
    ///
    /// # Errors
    /// [`FileError`] if the tensor is missing or of another kind, or if its file is damaged.
    pub fn integers(&mut self, name: &str) -> Result<Vec<u64>, FileError> {
        Ok(self.array(name)?.read_keys()?.into_keys()?.numbers)
    }

    /// The lengths of a tensor's axes.
    ///
    /// # Errors
    /// [`FileError`] if the tensor is missing, or if its file is damaged.
    #[doc(hidden)]
    pub fn shape(&mut self, name: &str) -> Result<Vec<u64>, FileError> {
        Ok(self.array(name)?.shape)
    }

    pub(crate) fn array(&mut self, name: &str) -> Result<Array, FileError> {
        if self.tensors.get(name).is_some_and(Option::is_none) {
            let wanted = Wanted {
                tensor: Some(name),
                keys: KeysFrom::Position,
                ..Wanted::default()
            };
            let opened = sharded::arrays(&self.file, &wanted)?;
            self.tensors.extend(by_name(opened));
        }
        let found = self.tensors.get(name).cloned().flatten();
        found.ok_or_else(|| FileError::unsuitable(&self.file, format!("it has no tensor '{name}'")))
    }
}

fn by_name(arrays: Vec<Array>) -> impl Iterator<Item = (String, Option<Array>)> {
    arrays.into_iter().map(|own| (own.name.clone(), Some(own)))
}
