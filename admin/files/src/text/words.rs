//! Word vectors as word2vec, GloVe, fastText and gensim write them: a word and its numbers on each
//! line, below an optional line `ROWS DIM`. The binary form has that line, and f32 for the numbers.

use std::io::{BufRead, Read};
use std::path::Path;

use mneme_proto::limits::{ID_BYTES_MAX, ROW_BYTES_MAX};
use mneme_proto::string_ids::KeyType;
use zerocopy::IntoBytes;

use super::{Lines, ParsedRows};
use crate::bad_rows::BadRows;
use crate::rows::{Keys, Selection};
use crate::{FileError, KeysFrom, ReadOptions, RowFile, Spool, cells};

const FORMAT: &str = "word2vec";

/// The numbers of a line `ROWS DIM`.
fn header(line: &str) -> Option<(u64, usize)> {
    let (rows, dim) = line.trim_ascii().split_once([' ', '\t'])?;
    let dim = dim.trim_ascii().parse().ok();
    let dim = dim.filter(|dim| (1..=ROW_BYTES_MAX as usize).contains(dim))?;
    Some((rows.parse().ok()?, dim))
}

fn fields(line: &str) -> impl DoubleEndedIterator<Item = &str> {
    line.split([' ', '\t']).filter(|field| !field.is_empty())
}

fn is_number(field: &str) -> bool {
    field.parse::<f32>().is_ok()
}

/// Parses the last `dim` fields of a line into `row`, and returns the word before them. Some GloVe
/// words contain blanks. A word that ends in a number is reported as a row that is too long.
fn split<'l>(
    line: &'l str,
    dim: usize,
    worded: bool,
    row: &mut Vec<f32>,
) -> Result<&'l str, String> {
    let all: Vec<&str> = fields(line).collect();
    let (word, numbers) = all.split_at(all.len().saturating_sub(dim));
    let fits = match word {
        [] => !worded && numbers.len() == dim,
        [_] => worded,
        [.., last] => worded && !is_number(last),
    };
    if !fits {
        let found = all.len().saturating_sub(worded.into());
        return Err(format!(
            "has {found} numbers, the rows of this file have {dim}"
        ));
    }
    row.clear();
    numbers
        .iter()
        .try_for_each(|number| cells::number(number).map(|value| row.push(value)))?;
    Ok(line[..numbers[0].as_ptr().addr() - line.as_ptr().addr()].trim_matches([' ', '\t']))
}

fn finish(spool: ParsedRows<'_>, words: Spool, bad: BadRows) -> Result<RowFile, FileError> {
    let mut selection = Selection::default();
    bad.report(&mut selection);
    spool.finish(Keys::read(words, "word"), selection)
}

/// The original word2vec cuts long words at a number of bytes, also inside a letter.
const WORD_NOT_UTF8: &str = "is not UTF-8: it is cut inside a character, or in another encoding";

/// Opens the text form. Where no keys are wanted, lines may be numbers alone.
pub(crate) fn text(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let mut lines = Lines::open(path)?;
    let first = lines
        .next_bytes()?
        .ok_or_else(|| FileError::unsuitable(path, "it is empty"))?;
    let first_bytes = first.clone();
    let first = String::from_utf8_lossy(&first);
    let header = header(&first);
    let worded =
        header.is_some() || options.keys != KeysFrom::Position || !fields(&first).all(is_number);
    let dim = header.map_or_else(
        || fields(&first).count() - usize::from(worded),
        |(_, dim)| dim,
    );
    if dim == 0 {
        return Err(lines.refuse(
            "is not a word followed by blanks and numbers; a CSV file needs the extension .csv",
        ));
    }
    if dim > ROW_BYTES_MAX as usize {
        return Err(lines.refuse("has more numbers than a row may have"));
    }
    let mut spool = ParsedRows::new(path, dim)?;
    let mut words = Spool::new(KeyType::String);
    let mut row = Vec::new();
    let mut bad = BadRows::new(options);
    let mut are_numbers = true;
    let mut has_fraction = false;
    let mut next = if header.is_some() {
        lines.next_bytes()?
    } else {
        Some(first_bytes)
    };
    while let Some(line) = next {
        let line = str::from_utf8(&line).map_err(|_| format!("has a word that {WORD_NOT_UTF8}"));
        match line.and_then(|line| split(line, dim, worded, &mut row)) {
            Ok(word) => {
                are_numbers = are_numbers && is_number(word);
                has_fraction |= word.contains('.');
                words.push(word)?;
                spool.push(&row)?;
            }
            Err(why) => {
                let noted = bad.note(spool.rows, format!("line {} {why}", lines.number));
                noted.map_err(|why| FileError::unsuitable(path, why))?;
                are_numbers = false;
                words.push("")?;
                spool.push_placeholder()?;
            }
        }
        next = lines.next_bytes()?;
    }
    if let Some((rows, _)) = header.filter(|(rows, _)| *rows != spool.rows) {
        let why = format!("its first line says {rows} rows, {} follow", spool.rows);
        return Err(FileError::malformed(path, FORMAT, why));
    }
    if header.is_none() && are_numbers && has_fraction {
        let why = "its lines have numbers and no words: say --no-keys, or --keys FILE";
        return Err(FileError::unsuitable(path, why));
    }
    finish(spool, words, bad)
}

/// Opens the binary form. A `.bin` file that holds text is read as text, because gensim writes text
/// by default.
pub(crate) fn binary(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let malformed = |why: String| FileError::malformed(path, FORMAT, why);
    let mut lines = Lines::open(path)?;
    let Some((rows, dim)) = lines.next().ok().flatten().as_deref().and_then(header) else {
        let why = "it has no first line `ROWS DIM`; for a torch model use safetensors, for \
                   fastText the .vec file";
        return Err(malformed(why.into()));
    };
    let second = lines.next().ok().flatten();
    if second.is_some_and(|line| split(&line, dim, true, &mut Vec::new()).is_ok()) {
        return text(path, options);
    }
    let mut lines = Lines::open(path)?;
    lines.next()?;
    let mut spool = ParsedRows::new(path, dim)?;
    let mut words = Spool::new(KeyType::String);
    let mut row = vec![0f32; dim];
    let mut bad = BadRows::new(options);
    for at in 0..rows {
        let mut word = Vec::new();
        let mut bounded = lines.reader.by_ref().take(ID_BYTES_MAX as u64 + 2);
        let read = bounded.read_until(b' ', &mut word);
        read.map_err(FileError::io(path))?;
        if word.pop() != Some(b' ') || lines.reader.read_exact(row.as_mut_bytes()).is_err() {
            return Err(malformed(format!("row {at} of {rows} is cut off")));
        }
        // The original tool ends each row with a line feed, gensim does not.
        let word = str::from_utf8(word.strip_prefix(b"\n").unwrap_or(&word));
        if word.is_err() {
            let noted = bad.note(at, format!("the word of row {at} {WORD_NOT_UTF8}"));
            noted.map_err(|why| FileError::unsuitable(path, why))?;
        }
        words.push(word.unwrap_or_default())?;
        spool.push(&row)?;
    }
    if !matches!(lines.next(), Ok(None)) {
        return Err(malformed(format!("it goes on after its {rows} rows")));
    }
    finish(spool, words, bad)
}
