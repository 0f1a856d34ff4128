//! Rows that are converted to another dtype while they are read.

use std::path::Path;

use mneme_proto::numeric::{narrow, widen};
use mneme_proto::schema::Dtype;

use super::rows::{Body, Decoder};
use super::{Column, FileError, Form, RowFile, read_ahead};

/// The rows of a file, with their planes converted to another dtype. Optimizer state is not
/// converted.
#[derive(Debug)]
struct Cast {
    file: RowFile,
    to: Dtype,
    row_bytes: usize,
}

impl RowFile {
    /// Casts the planes to `to`. If `to` is `None`, only planes that are read as f64 are cast, to
    /// f32. `defers` is [`ReadOptions::defers_cast`](crate::ReadOptions::defers_cast).
    pub(crate) fn converted(self, to: Option<Dtype>, defers: bool) -> Result<Self, FileError> {
        let has_doubles = self.columns.iter().any(|own| own.form == Form::Double);
        match to.or(has_doubles.then_some(Dtype::F32)) {
            Some(dtype) => self.cast(dtype, defers),
            None => Ok(self),
        }
    }

    /// Wraps the file so that reads convert its values to `to`, rounding to nearest even. An extra
    /// pass checks every row now, so a value that overflows `to` fails before any row is stored.
    fn cast(mut self, to: Dtype, defers: bool) -> Result<Self, FileError> {
        let cast = |column: &Column| {
            if column.is_state() {
                column.clone()
            } else {
                Column::new(&column.name, to, column.width, Form::Plain)
            }
        };
        let columns: Vec<Column> = self.columns.iter().map(cast).collect();
        if columns == self.columns {
            return Ok(self);
        }
        let row_bytes = columns.iter().map(Column::bytes).sum();
        let (path, given, stride) = (self.path.clone(), self.columns.clone(), self.row_bytes());
        read_ahead(&mut self, |first, read| {
            let mut out = vec![0; read.len() / stride * row_bytes];
            cast_rows((&path, &given), to, first, &read, &mut out)
        })?;
        let is_float = |column: &Column| column.form == Form::Plain && column.dtype.is_float();
        if defers && to.is_float() && given.iter().all(is_float) {
            return Ok(self);
        }
        Ok(Self {
            path,
            rows: self.rows,
            columns,
            keys: std::mem::take(&mut self.keys),
            selection: std::mem::take(&mut self.selection),
            body: Body::Encoded(Box::new(Cast {
                file: self,
                to,
                row_bytes,
            })),
        })
    }
}

impl Decoder for Cast {
    fn read(&mut self, first: u64, out: &mut [u8]) -> Result<(), FileError> {
        let file = &mut self.file;
        let mut read = vec![0; out.len() / self.row_bytes * file.row_bytes()];
        file.read(first, &mut read)?;
        cast_rows((&file.path, &file.columns), self.to, first, &read, out)
    }
}

/// Converts the rows `read` of a file, which begin with its row `first`.
fn cast_rows(
    (path, columns): (&Path, &[Column]),
    to: Dtype,
    first: u64,
    read: &[u8],
    mut out: &mut [u8],
) -> Result<(), FileError> {
    let stride = columns.iter().map(Column::bytes).sum();
    let mut buffers = Buffers::default();
    for (mut row, number) in read.chunks_exact(stride).zip(first..) {
        for column in columns {
            let (from, into);
            (from, row) = row.split_at(column.bytes());
            if column.is_state() {
                (into, out) = out.split_at_mut(from.len());
                into.copy_from_slice(from);
                continue;
            }
            (into, out) = out.split_at_mut(column.width as usize * to.bytes() as usize);
            buffers.convert(column, from, to, into).map_err(|value| {
                let why = format!("row {number} has {value:?}, which {to} does not hold");
                FileError::unsuitable(path, why)
            })?;
        }
    }
    Ok(())
}

/// Memory for one plane of one row.
#[derive(Default)]
struct Buffers {
    exact: Vec<f64>,
    floats: Vec<f32>,
}

impl Buffers {
    /// Converts one plane of a row. The error is a value that does not fit.
    fn convert(&mut self, of: &Column, from: &[u8], to: Dtype, into: &mut [u8]) -> Result<(), f64> {
        let Self { exact, floats } = self;
        exact.clear();
        floats.clear();
        if of.form == Form::Double {
            let (words, _) = from.as_chunks();
            exact.extend(words.iter().copied().map(f64::from_le_bytes));
            floats.extend(exact.iter().map(|value| match to {
                Dtype::F32 => *value as f32,
                _ => round_to_odd(*value),
            }));
        } else {
            floats.resize(of.width as usize, 0.0);
            widen(of.dtype, from, floats);
            exact.extend(floats.iter().copied().map(f64::from));
        }
        narrow(to, floats, into);
        widen(to, into, floats);
        let misfit = exact.iter().zip(floats.iter()).find(|(value, made)| {
            if to.is_float() {
                value.is_finite() && !made.is_finite()
            } else {
                **value != f64::from(**made)
            }
        });
        misfit.map_or(Ok(()), |(value, _)| Err(*value))
    }
}

/// Rounds to f32 by round-to-odd, so that rounding the result to a narrower float equals rounding
/// `value` directly. Rounding to nearest twice could create a false tie.
fn round_to_odd(value: f64) -> f32 {
    let nearest = value as f32;
    if !nearest.is_finite() || f64::from(nearest) == value {
        return nearest;
    }
    let truncated = nearest.to_bits() - u32::from(f64::from(nearest).abs() > value.abs());
    f32::from_bits(truncated | 1)
}
