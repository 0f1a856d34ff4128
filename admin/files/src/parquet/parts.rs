//! A folder of parquet files as one file: the rows of all parts, in the order of their names.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use super::read::{Context, open_part};
use crate::folder::Listing;
use crate::rows::{Body, Decoder, KeySource};
use crate::{Column, FileError, ReadOptions, RowFile, listed};

/// Opens all parts. Each must have the key column and the value columns of the first, by name.
pub(crate) fn open(
    folder: &Path,
    listing: &Listing,
    options: &ReadOptions<'_>,
) -> Result<RowFile, FileError> {
    let mut parts: Vec<RowFile> = Vec::new();
    for part in &listing.parts {
        let context = Context {
            partition: &part.partition,
            order: parts
                .first()
                .map_or(&[], |first| &first.selection.value_columns),
            parts: listing.parts.len() as u64,
        };
        // Spark writes files even for partitions without rows. Such a file does not show a row's
        // length, so it is skipped.
        let Some(opened) = open_part(&part.path, options, &context)? else {
            continue;
        };
        let mut opened = opened.converted(options.cast, false)?;
        if let Some(why) = parts.first().and_then(|first| difference(first, &opened)) {
            let first = parts[0].path.display();
            let why = format!("its columns are not those of {first}: {why}");
            return Err(FileError::unsuitable(&part.path, why));
        }
        // The first part collects all keys, so that many parts need only one spool.
        if let Some(KeySource::Read(all)) = parts.first_mut().map(|first| &mut first.keys.source)
            && let Some(own) = opened.take_spooled_keys()?
        {
            own.for_each(|_, entry| all.push(entry))?;
        }
        parts.push(opened);
    }
    if parts.is_empty() {
        return options.empty_file(folder, "it has no rows");
    }
    let mut joined = join(folder, parts)?;
    let selection = &mut joined.selection;
    selection.left_out_files.clone_from(&listing.others);
    let folders = |pair: &[PathBuf]| pair[0].parent() != pair[1].parent();
    if joined.keys.column.is_none() && selection.files.windows(2).any(folders) {
        selection.warnings.push(
            "rows are numbered through its subfolders in the order of their \
            names, which may not be the order of their writer: --keys names a column of \
            ids"
            .into(),
        );
    } else if joined.keys.column.is_none() && !is_in_name_order(&selection.files) {
        selection.warnings.push(
            "rows are numbered through its parts with shorter names first: if that is not their \
             order, give the parts names of one length, or name a column of ids by --keys"
                .into(),
        );
    }
    Ok(joined)
}

/// Whether files are in the order that a person expects: alphabetical, or with the numbers in
/// their names compared by value.
fn is_in_name_order(files: &[PathBuf]) -> bool {
    let with_padded_numbers = |path: &PathBuf| -> Vec<u8> {
        let name = path.as_os_str().as_encoded_bytes();
        let runs = name.chunk_by(|a, b| a.is_ascii_digit() && b.is_ascii_digit());
        let padded = runs.flat_map(|run| {
            let width: usize = if run[0].is_ascii_digit() { 20 } else { 0 };
            std::iter::repeat_n(&b'0', width.saturating_sub(run.len())).chain(run)
        });
        padded.copied().collect()
    };
    files.is_sorted() || files.is_sorted_by_key(with_padded_numbers)
}

fn difference(first: &RowFile, part: &RowFile) -> Option<String> {
    let keys = |file: &RowFile| match (&file.keys.column, &file.keys.source) {
        (Some(name), KeySource::Read(keys)) => format!("'{name}' ({})", keys.key_type()),
        _ => "positions".into(),
    };
    let names = |file: &RowFile| listed(file.selection.value_columns.iter().map(String::as_str));
    let types = |file: &RowFile| {
        let plane = |column: &Column| format!("{} x {}", column.width, column.dtype);
        Vec::from_iter(file.columns.iter().map(plane)).join(" + ")
    };
    let own = &part.selection.value_columns;
    let wanted = &first.selection.value_columns;
    if own != wanted {
        Some(format!(
            "it has {} value columns ({}), not {} ({})",
            own.len(),
            names(part),
            wanted.len(),
            names(first)
        ))
    } else if part.columns != first.columns {
        let found = types(part);
        Some(format!("its rows are {found}, not {}", types(first)))
    } else {
        (keys(part) != keys(first))
            .then(|| format!("its keys are {}, not {}", keys(part), keys(first)))
    }
}

fn join(folder: &Path, mut parts: Vec<RowFile>) -> Result<RowFile, FileError> {
    let first = &parts[0];
    let columns = first.columns.clone();
    let mut selection = first.selection.clone();
    selection.skipped_rows = Vec::new();
    selection.first_skipped = None;

    let mut starts = Vec::new();
    let mut rows = 0;
    let mut left_out: HashSet<String> = selection.left_out.iter().cloned().collect();
    for part in &mut parts {
        let own = std::mem::take(&mut part.selection);
        selection.files.push(part.path.clone());
        selection.signed_keys |= own.signed_keys;
        selection.catches_up &= own.catches_up;
        selection
            .skipped_rows
            .extend(own.skipped_rows.iter().map(|row| rows + row));
        if selection.first_skipped.is_none() {
            selection.first_skipped = own
                .first_skipped
                .map(|why| format!("{}: {why}", part.path.display()));
        }
        let more = own.left_out.into_iter();
        selection
            .left_out
            .extend(more.filter(|name| left_out.insert(name.clone())));
        starts.push(rows);
        rows += part.rows;
    }
    let keys = std::mem::take(&mut parts[0].keys);
    Ok(RowFile {
        path: folder.to_owned(),
        rows,
        columns,
        keys,
        selection,
        body: Body::Encoded(Box::new(Chain { parts, starts })),
    })
}

#[derive(Debug)]
struct Chain {
    parts: Vec<RowFile>,
    /// The first row of each part.
    starts: Vec<u64>,
}

impl Decoder for Chain {
    fn read(&mut self, mut first: u64, mut out: &mut [u8]) -> Result<(), FileError> {
        while !out.is_empty() {
            let at = self.starts.partition_point(|start| *start <= first) - 1;
            let part = &mut self.parts[at];
            let within = first - self.starts[at];
            let rows = (part.rows - within).min((out.len() / part.row_bytes()) as u64);
            let piece;
            (piece, out) = out.split_at_mut(rows as usize * part.row_bytes());
            part.read(within, piece)?;
            first += rows;
        }
        Ok(())
    }
}
