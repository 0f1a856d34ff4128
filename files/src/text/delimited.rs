//! CSV and TSV: the second pass, which reads the keys and the rows of the chosen columns.

use std::path::Path;

use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::schema::KeyType;

use super::records::{Quoting, Record};
use super::sheet::{Sheet, table_start};
use super::{NOT_UTF8, Spool};
use crate::bad_rows::BadRows;
use crate::cells::{self, usual_length};
use crate::columns::{self, Choice, Kind, Request, names};
use crate::limits::SAMPLE_ROWS;
use crate::row_keys::integer;
use crate::rows::{KeySource, Keys, Selection};
use crate::{FileError, KeysFrom, ReadOptions, RowFile, RowKeys};

/// The first words of a line that sums up a table.
const TOTALS: [&str; 10] = [
    "total", "totals", "subtotal", "grand", "sum", "summe", "gesamt", "all", "average", "mean",
];

/// Opens a file, whichever of the delimiters it has.
pub(crate) fn open(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let read = || {
        let sheet = Sheet::open(path)?;
        if sheet.rows == 0 {
            return Err(FileError::unsuitable(
                path,
                "it has no rows below its header",
            ));
        }
        let request = Request {
            keys_by_position: true,
            ..options.request()
        };
        let choice = columns::choose(&sheet.fields, &request);
        read(
            &sheet,
            choice.map_err(|why| FileError::unsuitable(path, why))?,
            options,
        )
    };
    read().map_err(|error| match (&error, table_start(path)) {
        (FileError::Unsuitable { .. }, Some(line)) => {
            let why = format!(
                "line 1 looks like a title, and the table begins in line {line}: \
                delete the lines above it"
            );
            FileError::unsuitable(path, why)
        }
        _ => error,
    })
}

/// The keys that have been read from a column.
struct KeyColumn {
    at: usize,
    key_type: KeyType,
    /// Whether `7.0` stands for the id `7`.
    from_floats: bool,
    numbers: Vec<u64>,
    strings: Vec<String>,
    is_signed: bool,
}

impl KeyColumn {
    fn new(sheet: &Sheet<'_>, at: usize, options: &ReadOptions<'_>) -> Result<Self, String> {
        let (field, is_integral) = (&sheet.fields[at], sheet.surveys[at].is_integral());
        let from_floats =
            field.kind == Kind::Double && !matches!(options.keys, KeysFrom::Column(_));
        if from_floats && !is_integral {
            return Err(format!(
                "column '{}' holds fractions or rounded numbers, and keys are integers: say \
                 --keys NAME, which also takes such a column as text, or --no-keys",
                field.name
            ));
        }
        let found = if is_integral {
            KeyType::U64
        } else {
            KeyType::String
        };
        let key_type = options.key_type.unwrap_or(found);
        Ok(Self {
            at,
            key_type,
            from_floats,
            numbers: Vec::new(),
            strings: Vec::new(),
            is_signed: false,
        })
    }

    /// Appends the key of a record, or a placeholder if it has none.
    fn push(&mut self, record: &Record) -> Result<(), String> {
        let cell = if self.at < record.len() {
            record.raw(self.at)
        } else {
            ""
        };
        let whole = || cells::whole_number(cell.trim());
        let fault = if self.key_type == KeyType::String {
            let digits = self
                .from_floats
                .then(whole)
                .flatten()
                .map(|key| key.to_string());
            let fits = cell.len() <= ID_BYTES_MAX;
            self.strings
                .push(digits.unwrap_or_else(|| if fits { cell.into() } else { String::new() }));
            (!fits).then(|| format!("has an id that is longer than {ID_BYTES_MAX} B"))
        } else {
            let key = integer(cell).or_else(|| whole().map(i64::cast_unsigned));
            self.numbers.push(key.unwrap_or(0));
            self.is_signed |= cell.trim_start().starts_with('-');
            key.is_none().then(|| {
                format!(
                    "has a bad key: '{cell:.40}' is no integer (a table \
                made with --key-type string takes it)"
                )
            })
        };
        match fault {
            _ if cell.is_empty() => Err("has no key".into()),
            Some(why) => Err(why),
            None => Ok(()),
        }
    }

    fn finish(self) -> RowKeys {
        match self.key_type {
            KeyType::String => RowKeys::of_strings(self.strings),
            KeyType::U64 => self.numbers.into(),
        }
    }
}

impl Sheet<'_> {
    fn place(&self, record: &Record, at: usize, why: &str) -> String {
        format!(
            "line {} (column '{}') {why}",
            record.line, self.fields[at].name
        )
    }

    /// Reads the numbers of a record into `row`.
    fn parse(&self, record: &Record, values: &[usize], row: &mut Vec<f32>) -> Result<(), String> {
        row.clear();
        let (line, width) = (record.line, self.fields.len());
        if !record.is_utf8 {
            return Err(format!("line {line} {NOT_UTF8}"));
        }
        if record.len() != width {
            return Err(format!(
                "line {line} has {} fields, the first line {width}",
                record.len()
            ));
        }
        for &at in values {
            let (cell, kind) = (record.raw(at).trim(), self.fields[at].kind);
            let pushed = if matches!(kind, Kind::Vector | Kind::List | Kind::Nested)
                || cell.starts_with('[')
            {
                cells::push_vector(cell, row)
            } else if self.delimiter == b';' && cell.contains(',') && !cell.contains('.') {
                // Files that are delimited by semicolons use decimal commas.
                cells::number(&cell.replace(',', ".")).map(|value| row.push(value))
            } else {
                cells::number(cell).map(|value| row.push(value))
            };
            pushed.map_err(|why| self.place(record, at, &why))?;
            if row.len() > crate::limits::COLUMNS_MAX {
                return Err(self.place(record, at, "has more numbers than a row may have"));
            }
        }
        Ok(())
    }

    /// The row length, judged from the first rows that can be read. It is 0 if no row can be read.
    fn dim(&self, values: &[usize]) -> Result<usize, FileError> {
        let (mut lengths, mut row) = (Vec::new(), Vec::new());
        for record in self.records()? {
            if self.parse(&record?, values, &mut row).is_ok() {
                lengths.push(row.len());
            }
            if lengths.len() == SAMPLE_ROWS {
                break;
            }
        }
        Ok(usual_length(&lengths).unwrap_or(0))
    }

    /// Adds the likely cause to the fault of a line.
    fn explain(&self, record: &Record, why: String) -> String {
        match &self.header {
            Some(header) if header.cells().eq(record.cells()) => {
                format!("{why}: the line repeats the header, delete it")
            }
            _ if has_total_label(record) => {
                format!("{why}: the line looks like a line of totals, delete it")
            }
            _ => why,
        }
    }
}

fn has_total_label(record: &Record) -> bool {
    let mut first_words = record
        .cells()
        .filter_map(|cell| cell.split([' ', ':']).next());
    first_words.any(|word| TOTALS.iter().any(|total| total.eq_ignore_ascii_case(word)))
}

/// Whether a row holds the sums or the means of the `rows` rows above it, up to rounding. A word
/// list may well end in "total", so the label alone decides nothing.
fn sums_up(row: &[f32], sums: &[f64], rows: u64) -> bool {
    let is_near = |divisor: f64| {
        row.iter().zip(sums).all(|(value, sum)| {
            (f64::from(*value) - sum / divisor).abs() <= 0.005 + 0.001 * (sum / divisor).abs()
        })
    };
    rows > 1 && (is_near(1.0) || is_near(rows as f64))
}

fn read(
    sheet: &Sheet<'_>,
    choice: Choice,
    options: &ReadOptions<'_>,
) -> Result<RowFile, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(sheet.path, why);
    let key = choice.key.map(|at| KeyColumn::new(sheet, at, options));
    let mut key = key.transpose().map_err(unsuitable)?;
    let dim = sheet.dim(&choice.values)?;
    let mut selection = Selection::of(&sheet.fields, &choice);
    let (mut spool, mut bad) = (Spool::new(sheet.path, dim.max(1))?, BadRows::new(options));
    let (mut row, mut sums) = (Vec::new(), vec![0.0; dim]);
    for (record, number) in sheet.records()?.zip(0..) {
        let record = record?;
        let keyed = key.as_mut().map_or(Ok(()), |key| {
            key.push(&record)
                .map_err(|why| sheet.place(&record, key.at, &why))
        });
        let is_total = number + 1 == sheet.rows && has_total_label(&record);
        let line = record.line;
        let parsed = sheet
            .parse(&record, &choice.values, &mut row)
            .and(keyed)
            .and_then(|()| {
                if row.len() != dim {
                    let why = format!("has {} numbers, the other rows {dim}", row.len());
                    return Err(sheet.place(&record, choice.values[0], &why));
                }
                match is_total && sums_up(&row, &sums, number) {
                    true => Err(format!("line {line} sums up the rows above it")),
                    false => Ok(()),
                }
            });
        if let Err(why) = parsed {
            // If no row can be read, skipping them is no remedy.
            let why = sheet.explain(&record, why);
            if dim == 0 {
                return Err(unsuitable(why + "; --values names the columns of the rows"));
            }
            bad.note(number, why).map_err(unsuitable)?;
            spool.push_placeholder()?;
            continue;
        }
        if is_total {
            selection.warnings.push(format!(
                "line {line} was taken as a row: delete it if it is a line of totals"
            ));
        }
        sums.iter_mut()
            .zip(&row)
            .for_each(|(sum, value)| *sum += f64::from(*value));
        spool.push(&row)?;
    }
    let literal = "the file does not quote its cells: quotation marks are part of them";
    selection
        .warnings
        .extend((sheet.quoting == Quoting::None).then(|| literal.into()));
    bad.report(&mut selection);
    selection.signed_keys = key.as_ref().is_some_and(|key| key.is_signed);
    let keys = key.map(|key| Keys {
        column: Some(sheet.fields[key.at].name.clone()),
        source: KeySource::Read(key.finish()),
    });
    spool.finish(keys.unwrap_or_default(), selection)
}

/// The keys of a file, whatever else it holds. A single column needs no header.
pub(crate) fn keys(path: &Path) -> Result<Option<RowKeys>, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(path, why);
    let sheet = Sheet::open(path)?;
    if matches!(&sheet.fields[..], [only] if !names::may_hold_keys(&only.name)) {
        return super::keys(path).map(Some);
    }
    let request = Request {
        keys: KeysFrom::Name,
        keys_by_position: true,
        ..Request::default()
    };
    let Some(at) = columns::choose_key(&sheet.fields, &request)
        .map_err(unsuitable)?
        .key
    else {
        return Ok(None);
    };
    let mut options = ReadOptions::default();
    options.wanted.key_type = Some(KeyType::String);
    let mut key = KeyColumn::new(&sheet, at, &options).map_err(unsuitable)?;
    for record in sheet.records()? {
        let record = record?;
        sheet
            .parse(&record, &[], &mut Vec::new())
            .map_err(unsuitable)?;
        key.push(&record)
            .map_err(|why| unsuitable(sheet.place(&record, at, &why)))?;
    }
    Ok(Some(key.finish()))
}
