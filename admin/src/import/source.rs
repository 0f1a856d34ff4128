//! The rows of an import with their keys: checked against the table that they are for before the
//! first one is sent.

use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use mneme_files::{
    self as files, Column, KeysFrom, RowFile, RowKeys, Wanted, keep_mask, read_ahead,
};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{KeyType, Optimizer, Plane, RowSchema, TableKind, TableSpec};

use super::Import;
use crate::text::of;
use crate::{ImportError, Progress, Refused};

/// Told of an import's progress; it may stop the import.
pub(super) type OnProgress<'a> = &'a mut dyn FnMut(Progress) -> ControlFlow<()>;

/// Returns the [`ImportError`] variant of this name with a formatted message.
macro_rules! refuse {
    ($variant:ident, $($message:tt)+) => {
        return Err(ImportError::$variant(format!($($message)+)))
    };
}

/// The rows of a file with their keys, ready to be sent.
pub(super) struct Source {
    pub file: RowFile,
    /// A key for each row, or a row id where a dense table is there; without them rows count from
    /// 0.
    pub keys: Option<RowKeys>,
    /// Which positions count, where keys stand twice.
    pub keep: Option<Vec<bool>>,
    /// Whether the keys are in a file of their own.
    key_file: bool,
}

impl Source {
    /// Opens the file for a table that is there, or for a new one.
    pub fn open(import: &Import, spec: Option<&TableSpec>) -> Result<Self, ImportError> {
        let planes = spec.map(|spec| &spec.schema.planes[..]);
        let key_file = import.keys.as_deref().filter(|path| is_file(path));
        let column = import.keys.as_ref().map(|name| name.to_string_lossy());
        let (key_type, state) = (key_type(import, spec)?, state(import, spec)?);
        let wanted = Wanted {
            key_type,
            state: &state,
            cast: import.cast,
            text_dtype: spec.and_then(|spec| spec.schema.dtype()),
            tensor: import.tensor.as_deref(),
            planes: planes.filter(|planes| planes.len() > 1),
            dtype: import.dtype,
            keys: match &column {
                _ if import.no_keys || key_file.is_some() => KeysFrom::Position,
                Some(name) => KeysFrom::Column(name),
                None => KeysFrom::Name,
            },
            ..Wanted::default()
        };
        let mut file = files::open(&import.file, &wanted)?;
        let keys = match key_file {
            Some(path) => Some(files::keys_of(path)?),
            None => file.take_keys()?,
        };
        let mut source = Self {
            file,
            keys,
            keep: None,
            key_file: key_file.is_some(),
        };
        let named = source.named(import);
        if let Some(keys) = source.keys.take() {
            let key_type = key_type.unwrap_or(keys.key_type());
            let keys = keys
                .into_type(key_type)
                .map_err(|why| ImportError::Mismatch(format!("{named}: {why}")))?;
            if keys.numbers.len() as u64 != source.file.rows() {
                let (keys, rows) = (
                    of(keys.numbers.len() as u64, "key"),
                    of(source.file.rows(), "row"),
                );
                refuse!(
                    Mismatch,
                    "{named}: {keys} for the {rows} of {}",
                    import.file.display()
                );
            }
            source.keep =
                keep_mask(&keys, import.on_duplicate).map_err(|cause| ImportError::Keys {
                    origin: named,
                    cause,
                })?;
            source.keys = Some(keys);
        } else if key_type == Some(KeyType::String) {
            refuse!(
                Mismatch,
                "{named} has no string ids: name their column or file by --keys"
            );
        }
        if let Some(spec) = spec {
            source.fits(import, spec)?;
        }
        Ok(source)
    }

    /// Where the keys come from, for error lines.
    fn named(&self, import: &Import) -> String {
        let file = import.file.display();
        match (self.file.key_column(), &import.keys) {
            (Some(column), None) => {
                format!(
                    "{file}, keys in its column '{column}' (--keys takes others, --no-keys none)"
                )
            }
            (Some(column), Some(_)) => format!("{file}, keys in its column '{column}'"),
            (None, Some(path)) => path.display().to_string(),
            (None, None) => file.to_string(),
        }
    }

    /// Columns that might have been taken for keys; where a file has the keys, nobody asks.
    pub fn left_out(&self) -> Vec<String> {
        match self.key_file {
            true => Vec::new(),
            false => self.file.left_out().to_vec(),
        }
    }

    /// Rows that will be sent.
    pub fn rows(&self) -> u64 {
        match &self.keep {
            Some(keep) => keep.iter().filter(|kept| **kept).count() as u64,
            None => self.file.rows(),
        }
    }

    /// Calls `send` with pieces of the rows: the index of the first one, their keys, their bytes.
    /// The next piece is read from the file meanwhile.
    pub fn stream(
        &mut self,
        progress: OnProgress<'_>,
        mut send: impl FnMut(u64, Option<RowKeys>, Bytes) -> Result<(), ImportError>,
    ) -> Result<(), ImportError> {
        let Self {
            file, keys, keep, ..
        } = self;
        let (stride, total_rows) = (file.row_bytes(), file.rows());
        read_ahead(file, |first, rows| {
            let end = first + (rows.len() / stride) as u64;
            let at = first as usize..end as usize;
            if progress(Progress {
                done_rows: first,
                total_rows,
            })
            .is_break()
            {
                return Err(ImportError::Interrupted);
            }
            match (&*keys, &*keep) {
                (None, _) => send(first, None, rows.into())?,
                (Some(keys), None) => send(first, Some(keys.select(at)), rows.into())?,
                (Some(keys), Some(keep)) => {
                    let kept = at.clone().filter(|at| keep[*at]);
                    let row = |row: usize| &rows[(row - at.start) * stride..][..stride];
                    let rows = kept.clone().map(row).collect::<Vec<_>>().concat();
                    send(first, Some(keys.select(kept)), rows.into())?;
                }
            }
            Ok(())
        })
    }

    pub fn schema(&self) -> RowSchema {
        let planes = self
            .file
            .columns()
            .iter()
            .filter(|column| !column.is_state());
        let count = planes.clone().count();
        let plane = |column: &Column| Plane {
            name: match count {
                // A tensor's own name says where it comes from, not what a row is.
                1 => "values".into(),
                _ => column.name.clone(),
            },
            dtype: column.dtype,
            width: column.width,
        };
        RowSchema {
            planes: planes.map(plane).collect(),
        }
    }

    /// Checks that the rows are the table's, element for element, and have keys that it takes.
    fn fits(&mut self, import: &Import, spec: &TableSpec) -> Result<(), ImportError> {
        let (found, wanted) = (elements(&self.schema()), elements(&spec.schema));
        if found != wanted {
            let file = import.file.display();
            let cast = spec
                .schema
                .dtype()
                .filter(|_| self.schema().dim() == spec.schema.dim());
            let advice = cast
                .map(|to| format!(": --cast {to} converts them"))
                .unwrap_or_default();
            refuse!(
                Mismatch,
                "{file} has rows of {found}, table '{}' of {wanted}{advice}",
                spec.name
            );
        }
        match (spec.kind, &self.keys) {
            (TableKind::Dense { .. }, _) if import.seal => self.order_version(import, spec),
            (TableKind::Dense { rows }, Some(_)) => self.place(import, spec, rows),
            (TableKind::Dense { rows }, None) if rows != self.file.rows() => {
                let (file, found) = (import.file.display(), of(self.file.rows(), "row"));
                refuse!(
                    Mismatch,
                    "{file} has {found}, table '{}' has {rows}: only a new version (--seal) \
                     changes that number",
                    spec.name
                )
            }
            (TableKind::Hashed, None) if import.no_keys => {
                self.keys = Some(Vec::from_iter(0..self.file.rows()).into());
                Ok(())
            }
            (TableKind::Hashed, None) => refuse!(
                Mismatch,
                "table '{}' is hashed and {} has no keys: give --keys FILE.npy or a column of it",
                spec.name,
                import.file.display()
            ),
            _ => Ok(()),
        }
    }

    /// Takes the keys for the row ids of a dense table of `rows` rows.
    fn place(&mut self, import: &Import, spec: &TableSpec, rows: u64) -> Result<(), ImportError> {
        let Some(RowKeys { numbers: keys, .. }) = &self.keys else {
            return Ok(());
        };
        let name = &spec.name;
        if let Some(at) = keys.iter().position(|id| *id >= rows) {
            let id = keys[at];
            let signed = match i64::try_from(id) {
                Ok(_) => String::new(),
                Err(_) => format!(" ({} as int64)", id.cast_signed()),
            };
            let named = self.named(import);
            let line = format!(
                "{named}: key {id}{signed} at position {at} is no row of table '{name}', which is \
                 dense and has {}",
                of(rows, "row")
            );
            return Err(Refused::new(line, Refusal::RowOutOfRange { row: id, rows }).into());
        }
        if self.keep.is_none() && (0..rows).eq(keys.iter().copied()) {
            self.keys = None;
        }
        Ok(())
    }

    /// Puts the rows of a dense table's new version in order. It has any number of them, with ids
    /// from 0 on and none left out.
    fn order_version(&mut self, import: &Import, spec: &TableSpec) -> Result<(), ImportError> {
        let (file, found, name) = (import.file.display(), self.rows(), &spec.name);
        if found == 0 && spec.kind != (TableKind::Dense { rows: 0 }) {
            refuse!(
                Mismatch,
                "{file} has no rows, and a new version would replace all of table '{name}'"
            );
        }
        let Some(RowKeys { numbers: keys, .. }) = self.keys.take() else {
            return Ok(());
        };
        if let Some(last) = keys.iter().max().filter(|last| **last >= found) {
            refuse!(
                Mismatch,
                "{file} has {found} of the {} rows from 0 to {last}, and a new version of table \
                 '{name}' needs all of them",
                u128::from(*last) + 1
            );
        }
        let keep = self.keep.take();
        if keep.is_some() || !keys.is_sorted() {
            self.file.order(&keys, keep.as_deref())?;
        }
        Ok(())
    }
}

/// Whether there is a file of this name: it comes before a column.
fn is_file(path: &Path) -> bool {
    std::fs::metadata(path).is_ok_and(|about| !about.is_dir())
}

/// What the keys must be, where the table or the caller says so.
fn key_type(import: &Import, spec: Option<&TableSpec>) -> Result<Option<KeyType>, ImportError> {
    match (spec.map(|spec| spec.key_type), import.key_type) {
        (Some(has), Some(asked)) if has != asked => refuse!(
            Options,
            "table '{}' has {has} keys, --key-type says {asked}",
            import.name
        ),
        (has, asked) => Ok(has.or(asked)),
    }
}

/// The optimizer state that is to be read.
fn state(import: &Import, spec: Option<&TableSpec>) -> Result<Vec<Column>, ImportError> {
    match spec {
        _ if !import.state => Ok(Vec::new()),
        _ if import.seal => refuse!(
            Options,
            "a sealed table keeps no optimizer state: leave --state out"
        ),
        Some(spec) if spec.optimizer != Optimizer::None || spec.master => {
            Ok(spec.state_parts().iter().map(Column::from).collect())
        }
        _ => refuse!(
            Options,
            "--state needs a table that has the optimizer: create it before the import"
        ),
    }
}

/// What rows are made of, for comparisons and error lines: `256 x f8e4m3 + 8 x u8`. Neighbours of
/// one dtype count as one: an npy file knows no planes.
#[must_use]
pub fn elements(of: &RowSchema) -> String {
    let mut merged: Vec<(&'static str, u64)> = Vec::new();
    for plane in &of.planes {
        match merged.last_mut() {
            Some((word, width)) if *word == plane.dtype.word() => *width += u64::from(plane.width),
            _ => merged.push((plane.dtype.word(), u64::from(plane.width))),
        }
    }
    let words = merged.into_iter();
    let words = words.map(|(word, width)| format!("{width} x {word}"));
    words.collect::<Vec<_>>().join(" + ")
}
