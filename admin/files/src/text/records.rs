//! Splits CSV and TSV into records of bounded size.
//!
//! The `csv` crate neither bounds a record nor reports a misplaced quote, and both are needed to
//! tell a file that quotes its cells from one whose words contain quotation marks.

use std::io::BufRead;
use std::path::Path;

use super::reader;
use crate::FileError;
use crate::cells::has_values;
use crate::limits::{COLUMNS_MAX, RECORD_BYTES_MAX};

/// What a quotation mark at the start of a cell means.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Quoting {
    /// The mark quotes the cell, and `""` is a literal mark inside it (RFC 4180).
    Doubled,
    /// The mark quotes the cell, and `\"` is a literal mark inside it, as Spark writes.
    Backslash,
    /// The mark is an ordinary character.
    None,
}

/// Why a record cannot be read.
#[derive(Debug)]
pub(super) enum Fault {
    /// The quotes do not follow the assumed [`Quoting`].
    Quotes(String),
    File(FileError),
}

impl From<FileError> for Fault {
    fn from(error: FileError) -> Self {
        Self::File(error)
    }
}

impl Fault {
    pub fn about(self, path: &Path) -> FileError {
        match self {
            Self::File(error) => error,
            Self::Quotes(why) => FileError::unsuitable(
                path,
                format!("{why}: quote cells as CSV does, with \"\" for a quote inside"),
            ),
        }
    }
}

/// Consecutive rows whose cells are all empty. Programs write a row of nulls in this way.
#[derive(Debug, Clone, Copy)]
pub(super) struct EmptyRows {
    pub first_line: u64,
    pub count: u64,
    /// Whether all of them are blank lines, which count as rows only in a file of one column.
    pub are_blank: bool,
}

/// The cells of one row.
#[derive(Debug, Clone)]
pub(super) struct Record {
    text: String,
    /// Where each cell ends in `text`. One byte separates it from the next.
    ends: Vec<usize>,
    /// The line on which it begins, from 1.
    pub line: u64,
    /// Whether the record is valid UTF-8. If not, its bytes outside ASCII have been replaced.
    pub is_utf8: bool,
    /// The rows between the previous record and this one whose cells are all empty.
    pub empty_before: Option<EmptyRows>,
}

impl Record {
    pub fn len(&self) -> usize {
        self.ends.len()
    }

    /// A cell with the blanks around it.
    pub fn raw(&self, at: usize) -> &str {
        let start = at.checked_sub(1).map_or(0, |before| self.ends[before] + 1);
        &self.text[start..self.ends[at]]
    }

    /// The cells without the blanks around them.
    pub fn cells(&self) -> impl Iterator<Item = &str> {
        (0..self.len()).map(|at| self.raw(at).trim())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Start,
    Bare,
    Quoted,
    Closed,
}

/// Reads a file's records, and skips those whose cells are all empty.
pub(super) struct Records<'a> {
    path: &'a Path,
    reader: Box<dyn BufRead>,
    delimiter: u8,
    quoting: Quoting,
    /// Lines that have been read.
    line: u64,
    /// The lines of the current record.
    raw: Vec<u8>,
    /// The number of cells in the first record.
    width: Option<usize>,
    /// The empty rows since the last record.
    pub empty: Option<EmptyRows>,
}

impl<'a> Records<'a> {
    pub fn open(path: &'a Path, delimiter: u8, quoting: Quoting) -> Result<Self, FileError> {
        Ok(Self {
            path,
            reader: reader(path)?,
            delimiter,
            quoting,
            line: 0,
            raw: Vec::new(),
            width: None,
            empty: None,
        })
    }

    /// Passes over the first `lines` lines, whatever they hold.
    pub fn below(mut self, lines: u64) -> Result<Self, FileError> {
        while self.line < lines && self.read_line()? {
            self.raw.clear();
        }
        Ok(self)
    }

    pub fn next(&mut self) -> Result<Option<Record>, Fault> {
        loop {
            // Python's `csv` module on Windows ends lines with CR CR LF, which is no blank line.
            let follows_return = self.raw.ends_with(b"\r");
            self.raw.clear();
            if !self.read_line()? {
                return Ok(None);
            }
            let line = self.line;
            if self.raw.len() > RECORD_BYTES_MAX {
                return Err(self.refuse(format!("line {line} is longer than {RECORD_BYTES_MAX} B")));
            }
            if self.raw.trim_ascii().is_empty() && !self.raw.contains(&self.delimiter) {
                if self.width == Some(1) && !follows_return {
                    self.note_empty(line, true);
                }
                continue;
            }
            let (bytes, ends) = self.split(line)?;
            let (text, is_utf8) = match String::from_utf8(bytes) {
                Ok(text) => (text, true),
                Err(error) => {
                    let ascii = |byte: &u8| if byte.is_ascii() { *byte } else { b'?' };
                    let letters = error.as_bytes().iter().map(ascii).map(char::from);
                    (letters.collect(), false)
                }
            };
            let mut record = Record {
                text,
                ends,
                line,
                is_utf8,
                empty_before: None,
            };
            if record.cells().any(|cell| !cell.is_empty()) {
                self.width.get_or_insert(record.len());
                record.empty_before = self.empty.take();
                return Ok(Some(record));
            }
            self.note_empty(line, false);
        }
    }

    fn note_empty(&mut self, line: u64, is_blank: bool) {
        let empty = self.empty.get_or_insert(EmptyRows {
            first_line: line,
            count: 0,
            are_blank: true,
        });
        empty.count += 1;
        empty.are_blank &= is_blank;
    }

    fn refuse(&self, why: String) -> Fault {
        FileError::unsuitable(self.path, why).into()
    }

    /// Appends a line, including its end (LF, CR LF or CR), to `raw`. It stops early once `raw` is
    /// longer than `RECORD_BYTES_MAX`.
    fn read_line(&mut self) -> Result<bool, FileError> {
        let start = self.raw.len();
        while self.raw.len() <= RECORD_BYTES_MAX {
            let buffer = self.reader.fill_buf().map_err(FileError::io(self.path))?;
            let after_return = self.raw.len() > start && self.raw.ends_with(b"\r");
            let count = if after_return {
                usize::from(buffer.starts_with(b"\n"))
            } else {
                buffer
                    .iter()
                    .position(|b| matches!(b, b'\n' | b'\r'))
                    .map_or(buffer.len(), |end| end + 1)
            };
            self.raw.extend_from_slice(&buffer[..count]);
            self.reader.consume(count);
            if count == 0 || self.raw.ends_with(b"\n") {
                break;
            }
        }
        self.line += 1;
        Ok(self.raw.len() > start)
    }

    /// Splits the record that begins in `raw`, and reads on while a quote is open.
    fn split(&mut self, line: u64) -> Result<(Vec<u8>, Vec<usize>), Fault> {
        let mut text = Vec::with_capacity(self.raw.len());
        let mut ends = Vec::new();
        let mut state = State::Start;
        let mut at = 0;
        let first_end = self.raw.len();
        let mut last_start = 0;
        while at < self.raw.len() || state == State::Quoted {
            if at == self.raw.len() {
                last_start = at;
                if !self.read_line()? || self.raw.len() > RECORD_BYTES_MAX {
                    let why = format!("line {line} opens a quote that is not closed");
                    return Err(Fault::Quotes(why));
                }
            }
            let mut byte = self.raw[at];
            at += 1;
            let (keep, next) = match (state, byte) {
                (State::Quoted, b'\\')
                    if self.quoting == Quoting::Backslash
                        && matches!(self.raw.get(at), Some(b'"' | b'\\')) =>
                {
                    byte = self.raw[at];
                    at += 1;
                    (true, state)
                }
                (State::Quoted, b'"') => (false, State::Closed),
                (State::Quoted, _) | (State::Closed, b'"') => (true, State::Quoted),
                (_, b'\r' | b'\n') => (false, state),
                _ if byte == self.delimiter && ends.len() + 1 == COLUMNS_MAX => {
                    let why = format!("line {line} has more than {COLUMNS_MAX} fields");
                    return Err(self.refuse(why));
                }
                _ if byte == self.delimiter => {
                    ends.push(text.len());
                    (true, State::Start)
                }
                (State::Start, b'"') if self.quoting != Quoting::None => (false, State::Quoted),
                (State::Closed, b' ') => (true, state),
                (State::Closed, _) => {
                    let why = format!("line {line} has text behind a closing quote");
                    return Err(Fault::Quotes(why));
                }
                _ => (true, State::Bare),
            };
            if keep {
                text.push(byte);
            }
            state = next;
        }
        ends.push(text.len());
        if last_start > 0 && self.are_rows(&self.raw[..first_end], &self.raw[last_start..]) {
            let why = format!(
                "a quote joins lines {line} to {}, which look like rows of their own",
                self.line
            );
            return Err(Fault::Quotes(why));
        }
        Ok((text, ends))
    }

    /// Whether `first` and `last` look like two separate rows rather than one multi-line quoted
    /// cell. Ignoring quotes, both must have the file's number of cells, and numbers in the same
    /// column.
    fn are_rows(&self, first: &[u8], last: &[u8]) -> bool {
        let numbers = |line: &[u8]| -> Vec<bool> {
            let is_number = |cell: &[u8]| {
                !cell.contains(&b'"') && str::from_utf8(cell.trim_ascii()).is_ok_and(has_values)
            };
            let cells = line.split(|byte| *byte == self.delimiter).take(COLUMNS_MAX);
            cells.map(is_number).collect()
        };
        let first = numbers(first);
        let last = numbers(last);
        let width = self.width.unwrap_or(first.len());
        first.len() == width && last.len() == width && first.iter().zip(last).any(|(a, b)| *a && b)
    }
}
