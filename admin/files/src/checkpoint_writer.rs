//! Adds tensors of rows to a safetensors checkpoint, or to a copy of it. No file gets its name
//! before all are written, and the index is the last.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};

use serde_json::json;

use crate::array::{Array, InputFile};
use crate::pending::{Pending, folder_of};
use crate::safetensors::{self, Written};
use crate::{Checkpoint, Column, FileError, INDEX, MODEL, element};

/// A file of rows ends with the first tensor that takes it past this size.
const FILE_BYTES: u64 = 4 << 30;

/// The new name of a checkpoint's only file, which transformers would load in place of the index.
const DENSE: &str = "model-dense.safetensors";

/// Consecutive rows, with one tensor for each column.
#[derive(Debug)]
pub struct RowTensors {
    /// The columns, under the names of their tensors.
    pub columns: Vec<Column>,
    /// The rows that will be written.
    pub rows: u64,
    /// The rows of zeros that follow them.
    pub padding: u64,
}

/// Where the remaining rows of one [`RowTensors`] go.
#[derive(Debug)]
struct Cursor {
    file: usize,
    rows: u64,
    /// The offset and the bytes per row of each column.
    columns: Vec<(u64, usize)>,
}

/// A checkpoint that is being written. Dropping it leaves the folder's files as they were.
#[derive(Debug)]
pub struct CheckpointWriter {
    folder: PathBuf,
    /// Keeps a second writer out of the folder.
    _lock: File,
    files: Vec<Pending>,
    cursors: VecDeque<Cursor>,
    weight_map: BTreeMap<String, String>,
    total_bytes: u64,
    renames_model: bool,
}

impl CheckpointWriter {
    /// Begins to add tensors to `model` itself.
    ///
    /// # Errors
    /// [`FileError`] if a file of the model is missing or damaged, or if its index is a link.
    pub fn extend(model: &mut Checkpoint) -> Result<Self, FileError> {
        if model.file.is_symlink() {
            let why = "it is a link, so others may share it: write a new folder with --model";
            return Err(FileError::unsuitable(&model.file, why));
        }
        let mut writer = Self::lock(folder_of(&model.file))?;
        for (file, arrays) in arrays_by_file(model, |_| true)? {
            writer.renames_model |= file == MODEL;
            writer.list(final_name(&file), &written(&arrays));
        }
        let hidden = if writer.renames_model { DENSE } else { MODEL };
        if writer.folder.join(hidden).exists() {
            let why = "it is not part of the checkpoint, and is in the way: move it elsewhere";
            return Err(FileError::unsuitable(&writer.folder.join(hidden), why));
        }
        Ok(writer)
    }

    /// Copies the tensors of `model` that `keeps` accepts into a new or empty `folder`, with the
    /// other files beside them, such as the configuration and the tokenizer.
    ///
    /// # Errors
    /// [`FileError`] if the folder has files, or if a file cannot be read or written.
    pub fn copy(
        model: &mut Checkpoint,
        folder: &Path,
        keeps: impl Fn(&str) -> bool,
    ) -> Result<Self, FileError> {
        let kept = arrays_by_file(model, keeps)?;
        fs::create_dir_all(folder).map_err(FileError::io(folder))?;
        let mut writer = Self::lock(folder)?;
        if let Some(found) = visible_files(folder)?.first() {
            let name = name_of(found);
            let why = format!("it has '{name}' already: name a new or empty folder");
            return Err(FileError::unsuitable(folder, why));
        }
        for (name, arrays) in kept {
            let tensors = written(&arrays);
            let (file, starts) = writer.begin(final_name(&name), &tensors)?;
            for ((array, tensor), start) in arrays.iter().zip(tensors).zip(starts) {
                copy_range(&array.source, array.offset, tensor.bytes, &file, start)?;
            }
            writer.files.push(file);
        }
        let mut replaced = BTreeSet::from([INDEX.to_owned(), MODEL.to_owned(), DENSE.to_owned()]);
        let named = crate::named_files(&model.file);
        replaced.extend(named.iter().map(|own| name_of(own)));
        for path in visible_files(folder_of(&model.file))? {
            if !replaced.contains(&name_of(&path)) {
                let source = InputFile::open(&path)?;
                let file = Pending::create(&folder.join(name_of(&path)), &[])?;
                copy_range(&source, 0, source.bytes, &file, 0)?;
                writer.files.push(file);
            }
        }
        Ok(writer)
    }

    fn lock(folder: &Path) -> Result<Self, FileError> {
        let lock = File::open(folder).map_err(FileError::io(folder))?;
        // Other errors mean that the file system cannot lock folders.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            let why = "another export is writing to it";
            return Err(FileError::unsuitable(folder, why));
        }
        Ok(Self {
            folder: folder.to_owned(),
            _lock: lock,
            files: Vec::new(),
            cursors: VecDeque::new(),
            weight_map: BTreeMap::new(),
            total_bytes: 0,
            renames_model: false,
        })
    }

    fn list(&mut self, file: &str, tensors: &[Written<'_>]) {
        for tensor in tensors {
            self.weight_map.insert(tensor.name.into(), file.into());
            self.total_bytes += tensor.bytes;
        }
    }

    /// Begins a file whose tensors are all zero. Returns it with their offsets.
    fn begin(
        &mut self,
        name: &str,
        tensors: &[Written<'_>],
    ) -> Result<(Pending, Vec<u64>), FileError> {
        self.list(name, tensors);
        let (header, starts) = safetensors::write(tensors, &[("format", "pt".into())]);
        let file = Pending::create(&self.folder.join(name), &header)?;
        let data_bytes: u64 = tensors.iter().map(|tensor| tensor.bytes).sum();
        if let Some(last) = data_bytes.checked_sub(1) {
            file.write(header.len() as u64 + last, &[0])?;
        }
        Ok((file, starts))
    }

    /// Adds tensors in files called `STEM-N.safetensors`. [`Self::write`] fills them in this order.
    ///
    /// # Errors
    /// [`FileError::Io`].
    pub fn add(&mut self, stem: &str, parts: &[RowTensors]) -> Result<(), FileError> {
        let bytes = |part: &RowTensors| part.written().map(|tensor| tensor.bytes).sum::<u64>();
        let largest = parts.iter().map(bytes).fold(1, u64::max);
        for (number, parts) in (1..).zip(parts.chunks(FILE_BYTES.div_ceil(largest) as usize)) {
            let tensors = Vec::from_iter(parts.iter().flat_map(RowTensors::written));
            let (file, starts) =
                self.begin(&format!("{stem}-{number:05}.safetensors"), &tensors)?;
            let mut starts = starts.into_iter();
            for part in parts {
                let columns = part.columns.iter().zip(&mut starts);
                self.cursors.push_back(Cursor {
                    file: self.files.len(),
                    rows: part.rows,
                    columns: columns
                        .map(|(column, start)| (start, column.bytes()))
                        .collect(),
                });
            }
            self.files.push(file);
        }
        self.cursors.retain(|cursor| cursor.rows > 0);
        Ok(())
    }

    /// Writes the next rows.
    ///
    /// # Errors
    /// [`FileError::Io`].
    ///
    /// # Panics
    /// If the tensors have fewer rows.
    pub fn write(&mut self, mut rows: &[u8]) -> Result<(), FileError> {
        while !rows.is_empty() {
            let cursor = self.cursors.front_mut().expect("a tensor for each row");
            let stride: usize = cursor.columns.iter().map(|(_, bytes)| bytes).sum();
            let count = rows.len().div_ceil(stride).min(cursor.rows as usize);
            let own;
            (own, rows) = rows.split_at(count * stride);
            let mut at = 0;
            for (offset, bytes) in &mut cursor.columns {
                let cells = Vec::from_iter(own.chunks(stride).map(|row| &row[at..][..*bytes]));
                self.files[cursor.file].write(*offset, &cells.concat())?;
                *offset += (count * *bytes) as u64;
                at += *bytes;
            }
            cursor.rows -= count as u64;
            if cursor.rows == 0 {
                self.cursors.pop_front();
            }
        }
        Ok(())
    }

    /// Gives the files their names, and returns the path of the index.
    ///
    /// # Errors
    /// [`FileError::Io`].
    ///
    /// # Panics
    /// If rows are missing.
    pub fn finish(self) -> Result<PathBuf, FileError> {
        assert!(self.cursors.is_empty(), "all rows are written");
        let metadata = json!({ "total_size": self.total_bytes });
        let index = json!({ "metadata": metadata, "weight_map": self.weight_map });
        let index = Pending::create(&self.folder.join(INDEX), format!("{index:#}\n").as_bytes())?;
        // A full disk shows here, before the folder changes.
        self.files
            .iter()
            .chain([&index])
            .try_for_each(Pending::sync)?;
        let (model, dense) = (self.folder.join(MODEL), self.folder.join(DENSE));
        let mut named = Vec::new();
        let name_all = || {
            for file in self.files {
                named.push(file.finish()?);
            }
            if self.renames_model {
                fs::rename(&model, &dense).map_err(FileError::io(&model))?;
            }
            index.finish()
        };
        name_all().inspect_err(|_| {
            // The index may have its name, if only the last sync has failed.
            let listed = crate::named_files(&self.folder.join(INDEX));
            if !named.iter().any(|file| listed.contains(file)) {
                named.iter().for_each(|file| drop(fs::remove_file(file)));
                drop(self.renames_model.then(|| fs::rename(&dense, &model)));
            }
        })
    }
}

impl RowTensors {
    fn written(&self) -> impl Iterator<Item = Written<'_>> {
        let rows = self.rows + self.padding;
        self.columns.iter().map(move |column| Written {
            name: &column.name,
            dtype: element::safetensors_word(column.dtype),
            shape: vec![rows, column.width.into()],
            bytes: rows * column.bytes() as u64,
        })
    }
}

/// The tensors that `keeps` accepts, by the names of their files and in the order of their bytes.
fn arrays_by_file(
    model: &mut Checkpoint,
    keeps: impl Fn(&str) -> bool,
) -> Result<BTreeMap<String, Vec<Array>>, FileError> {
    let mut files = BTreeMap::<_, Vec<Array>>::new();
    for name in Vec::from_iter(model.names().filter(|name| keeps(name)).map(String::from)) {
        let array = model.array(&name)?;
        let file = name_of(&array.source.path);
        files.entry(file).or_default().push(array);
    }
    for arrays in files.values_mut() {
        arrays.sort_by_key(|array| array.offset);
    }
    Ok(files)
}

fn written(arrays: &[Array]) -> Vec<Written<'_>> {
    arrays.iter().map(Written::like).collect()
}

fn final_name(file: &str) -> &str {
    if file == MODEL { DENSE } else { file }
}

fn name_of(path: &Path) -> String {
    let name = path.file_name().unwrap_or_default();
    name.to_string_lossy().into_owned()
}

fn visible_files(folder: &Path) -> Result<Vec<PathBuf>, FileError> {
    let listed = fs::read_dir(folder).and_then(|all| all.map(|own| Ok(own?.path())).collect());
    let mut paths: Vec<PathBuf> = listed.map_err(FileError::io(folder))?;
    paths.retain(|path| path.is_file() && !name_of(path).starts_with('.'));
    Ok(paths)
}

fn copy_range(
    from: &InputFile,
    offset: u64,
    bytes: u64,
    to: &Pending,
    mut at: u64,
) -> Result<(), FileError> {
    from.for_each_piece(offset, bytes, |piece| {
        to.write(at, piece)?;
        at += piece.len() as u64;
        Ok(())
    })
}
