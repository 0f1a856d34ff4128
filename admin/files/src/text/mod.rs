//! Rows that are read from start to end: word vectors, CSV and TSV, plain or gzipped.
//!
//! Opening a file parses all of it into an anonymous temporary file of f32 rows.

pub(super) mod delimited;
mod gzip;
mod records;
mod sheet;
pub(super) mod words;

use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Read, Write};
use std::path::Path;

use mneme_proto::schema::Dtype;
use mneme_proto::string_ids::KeyType;
use zerocopy::IntoBytes;

use super::array::InputFile;
use super::rows::{Keys, Selection, VALUES, width_of};
use super::{Column, FileError, Form, RowFile};
use crate::Spool;
use crate::json::UTF_16;
use crate::limits::{CLAIM_FREE_BYTES, LINE_BYTES_MAX, TEXT_DECODED_RATIO_MAX};

/// The bytes of a file, unpacked and without a byte order mark.
fn reader(path: &Path) -> Result<Box<dyn BufRead>, FileError> {
    if path.is_file() {
        InputFile::open(path)?; // refuses a Git LFS pointer
    }
    let file = File::open(path).map_err(FileError::io(path))?;
    let extension = path.extension().unwrap_or_default();
    let mut reader: Box<dyn BufRead> = if extension.eq_ignore_ascii_case("gz") {
        Box::new(BufReader::new(gzip::Gzip::new(file)))
    } else {
        Box::new(BufReader::new(file))
    };
    match reader.fill_buf().map_err(FileError::io(path))? {
        [0xEF, 0xBB, 0xBF, ..] => reader.consume(3),
        [0xFF, 0xFE, ..] | [0xFE, 0xFF, ..] => {
            return Err(FileError::unsuitable(path, UTF_16));
        }
        _ => (),
    }
    Ok(reader)
}

/// The lines of a file that are not blank.
struct Lines<'a> {
    path: &'a Path,
    reader: Box<dyn BufRead>,
    /// The number of the last line that was read, counted from 1.
    number: u64,
}

impl<'a> Lines<'a> {
    fn open(path: &'a Path) -> Result<Self, FileError> {
        Ok(Self {
            path,
            reader: reader(path)?,
            number: 0,
        })
    }

    fn next(&mut self) -> Result<Option<String>, FileError> {
        let line = self.next_bytes()?.map(String::from_utf8);
        line.transpose().map_err(|_| self.refuse(NOT_UTF8))
    }

    fn next_bytes(&mut self) -> Result<Option<Vec<u8>>, FileError> {
        loop {
            let mut line = Vec::new();
            let mut bounded = self.reader.by_ref().take(LINE_BYTES_MAX);
            let read = bounded.read_until(b'\n', &mut line);
            self.number += 1;
            match read.map_err(FileError::io(self.path))? as u64 {
                0 => return Ok(None),
                LINE_BYTES_MAX => return Err(self.refuse("is longer than any row")),
                _ if line.trim_ascii().is_empty() => continue,
                _ => (),
            }
            while line.pop_if(|byte| matches!(byte, b'\r' | b'\n')).is_some() {}
            if line.contains(&b'\r') {
                return Err(self.refuse("has a bare carriage return: end lines with a line feed"));
            }
            return Ok(Some(line));
        }
    }

    fn refuse(&self, why: &str) -> FileError {
        FileError::unsuitable(self.path, format!("line {} {why}", self.number))
    }
}

const NOT_UTF8: &str = "is not UTF-8: save the file as UTF-8";

/// The keys of a file that has one on each line.
pub(super) fn keys(path: &Path) -> Result<Spool, FileError> {
    let mut lines = Lines::open(path)?;
    let mut ids = Spool::new(KeyType::String);
    while let Some(line) = lines.next()? {
        ids.push(&*line)?;
    }
    Ok(ids)
}

/// Writes parsed rows to the temporary file.
struct ParsedRows<'a> {
    path: &'a Path,
    file: BufWriter<File>,
    dim: usize,
    rows: u64,
    /// The most bytes that the rows may take, given the size of the text.
    limit_bytes: u64,
}

impl<'a> ParsedRows<'a> {
    fn new(path: &'a Path, dim: usize) -> Result<Self, FileError> {
        let file = BufWriter::new(tempfile::tempfile().map_err(Self::failed(path))?);
        let text_bytes = path.metadata().map_err(FileError::io(path))?.len();
        Ok(Self {
            path,
            file,
            dim,
            rows: 0,
            limit_bytes: CLAIM_FREE_BYTES + text_bytes * TEXT_DECODED_RATIO_MAX,
        })
    }

    fn failed(path: &Path) -> impl FnOnce(io::Error) -> FileError + '_ {
        move |error| {
            let why = format!("cannot write its rows to a temporary file in TMPDIR: {error}");
            FileError::io(path)(io::Error::other(why))
        }
    }

    fn push(&mut self, row: &[f32]) -> Result<(), FileError> {
        self.rows += 1;
        if self.rows * size_of_val(row) as u64 > self.limit_bytes {
            let why = format!(
                "its rows of {} numbers take more than {} B, the limit for text of this size: \
                 write them as npy",
                self.dim, self.limit_bytes
            );
            return Err(FileError::unsuitable(self.path, why));
        }
        self.file
            .write_all(row.as_bytes())
            .map_err(Self::failed(self.path))
    }

    /// Holds the place of a row that is skipped.
    fn push_placeholder(&mut self) -> Result<(), FileError> {
        self.push(&vec![0.0; self.dim])
    }

    fn finish(self, keys: Keys, selection: Selection) -> Result<RowFile, FileError> {
        let path = self.path;
        let flushed = self.file.into_inner();
        let file = flushed.map_err(|error| Self::failed(path)(error.into_error()))?;
        let width = width_of(path, "it", self.dim as u64)?;
        let column = Column::new(VALUES, Dtype::F32, width, Form::Plain);
        let source = InputFile::of(path, file)?;
        Ok(RowFile {
            keys,
            selection,
            ..RowFile::of_whole_rows(path, &source, self.rows, vec![column])
        })
    }
}
