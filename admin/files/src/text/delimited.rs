//! CSV and TSV: the second pass, which reads the keys and the rows of the chosen columns.

use std::path::Path;

use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::schema::KeyType;

use super::records::{Quoting, Record};
use super::sheet::{Sheet, table_start};
use super::{NOT_UTF8, ParsedRows};
use crate::bad_rows::BadRows;
use crate::cells::{self, usual_length};
use crate::columns::{self, Choice, Kind, Origin, Request, names};
use crate::limits::SAMPLE_ROWS;
use crate::row_keys::integer;
use crate::rows::{Keys, Selection};
use crate::{Doubt, FileError, KeysFrom, ReadOptions, RowFile, Spool};

/// The first words of a line that sums up a table.
const TOTALS: [&str; 10] = [
    "total", "totals", "subtotal", "grand", "sum", "summe", "gesamt", "all", "average", "mean",
];

/// Opens a file, whichever of the delimiters it has.
pub(crate) fn open(path: &Path, options: &ReadOptions<'_>) -> Result<RowFile, FileError> {
    let read = || {
        let sheet = Sheet::open(path)?;
        if sheet.rows == 0 {
            let why = "it has no rows below its header";
            return match sheet.fields.len() {
                0 | 1 => Err(FileError::unsuitable(path, why)),
                _ => options.empty_file(path, why),
            };
        }
        let request = Request {
            keys_by_position: true,
            ..options.request()
        };
        let choice = columns::choose(&sheet.fields, &request);
        let choice = choice.map_err(|why| FileError::unsuitable(path, why))?;
        read(&sheet, choice, options)
    };
    read().map_err(|error| match (&error, table_start(path)) {
        (FileError::Unsuitable { .. }, Some(start)) if !start.has_header => {
            let why = format!(
                "line 1 looks like a title, and the table begins in line {}: delete the lines \
                 above it",
                start.line
            );
            FileError::unsuitable(path, why)
        }
        _ => error,
    })
}

/// The keys that have been read from a column.
struct KeyColumn {
    at: usize,
    /// Whether `7.0` stands for the id `7`.
    from_floats: bool,
    keys: Spool,
    is_signed: bool,
}

impl KeyColumn {
    fn new(sheet: &Sheet<'_>, at: usize, options: &ReadOptions<'_>) -> Result<Self, String> {
        let field = &sheet.fields[at];
        let is_integral = sheet.surveys[at].is_integral();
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
            from_floats,
            keys: Spool::new(key_type),
            is_signed: false,
        })
    }

    /// Appends the key of a record, or a placeholder if it has none. The inner error says why.
    fn push(&mut self, record: &Record) -> Result<Result<(), String>, FileError> {
        let cell = if self.at < record.len() {
            record.raw(self.at)
        } else {
            ""
        };
        let whole = || cells::whole_number(cell.trim());
        let fault = if self.keys.key_type() == KeyType::String {
            let key = self.from_floats.then(whole).flatten();
            let digits = key.map(|key| key.to_string());
            let fits = cell.len() <= ID_BYTES_MAX;
            self.keys
                .push(digits.as_deref().unwrap_or(if fits { cell } else { "" }))?;
            (!fits).then(|| format!("has an id that is longer than {ID_BYTES_MAX} B"))
        } else {
            let key = integer(cell).or_else(|| whole().map(i64::cast_unsigned));
            self.keys.push(key.unwrap_or(0))?;
            self.is_signed |= cell.trim_start().starts_with('-');
            key.is_none().then(|| {
                format!(
                    "has a bad key: '{cell:.40}' is no integer (a table \
                made with --key-type string takes it)"
                )
            })
        };
        Ok(match fault {
            _ if cell.is_empty() => Err("has no key".into()),
            Some(why) => Err(why),
            None => Ok(()),
        })
    }
}

impl Sheet<'_> {
    fn field_error(&self, record: &Record, at: usize, why: &str) -> String {
        let name = &self.fields[at].name;
        format!("line {} (column '{name}') {why}", record.line)
    }

    /// Appends the numbers of a cell in column `at` to `row`.
    fn push_cell(&self, at: usize, cell: &str, row: &mut Vec<f32>) -> Result<(), String> {
        let kind = self.fields[at].kind;
        if matches!(kind, Kind::Vector | Kind::List | Kind::Nested) || cell.starts_with('[') {
            cells::push_vector(cell, row)
        } else if self.delimiter == b';' && cell.contains(',') && !cell.contains('.') {
            // Files that are delimited by semicolons use decimal commas.
            let number = cells::number(&cell.replace(',', ".")).or_else(|_| cells::number(cell));
            number.map(|value| row.push(value))
        } else {
            cells::number(cell).map(|value| row.push(value))
        }
    }

    /// How to write the first value of a record that does not parse, if its notation is the cause.
    fn notation_advice(&self, record: &Record, values: &[usize]) -> Option<&'static str> {
        let is_whole = record.is_utf8 && record.len() == self.fields.len();
        let values = values.iter().filter(|_| is_whole);
        let mut cells = values.map(|at| (*at, record.raw(*at).trim()));
        let bad = cells.find(|(at, cell)| self.push_cell(*at, cell, &mut Vec::new()).is_err());
        cells::notation_advice(bad?.1)
    }

    /// Reads the numbers of a record into `row`.
    fn parse(&self, record: &Record, values: &[usize], row: &mut Vec<f32>) -> Result<(), String> {
        row.clear();
        let line = record.line;
        let width = self.fields.len();
        if !record.is_utf8 {
            return Err(format!("line {line} {NOT_UTF8}"));
        }
        if self.repeats_header(record) {
            return Err(format!("line {line} repeats the header: delete it"));
        }
        if record.len() != width {
            return Err(format!(
                "line {line} has {} fields, the first line {width}",
                record.len()
            ));
        }
        for &at in values {
            let cell = record.raw(at).trim();
            let pushed = self.push_cell(at, cell, row);
            pushed.map_err(|why| self.field_error(record, at, &why))?;
            if row.len() > crate::limits::COLUMNS_MAX {
                return Err(self.field_error(record, at, "has more numbers than a row may have"));
            }
        }
        Ok(())
    }

    /// The row length, judged from the first rows that can be read. It is 0 if no row can be read.
    fn dim(&self, values: &[usize]) -> Result<usize, FileError> {
        let mut lengths = Vec::new();
        let mut row = Vec::new();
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

    /// Whether a record is the header of a second file that was appended to the first. The header
    /// `0,1,2` of pandas would otherwise pass for a row.
    fn repeats_header(&self, record: &Record) -> bool {
        let cells = record
            .cells()
            .map(|cell| cell.trim_start_matches('\u{feff}'));
        self.header
            .as_ref()
            .is_some_and(|header| header.cells().eq(cells))
    }

    /// Whether the first line, which was read as data, may really be a header: its values are
    /// ascending integers, while all later lines hold fractions.
    fn may_have_header(&self, values: &[usize]) -> Result<bool, FileError> {
        let is_odd = |at: &usize| self.surveys[*at].has_one_integer();
        if self.header.is_some() || values.len() < 2 || !values.iter().all(is_odd) {
            return Ok(false);
        }
        let first = self.records()?.next().transpose()?;
        let Some(first) = first.filter(|first| first.len() == self.fields.len()) else {
            return Ok(false);
        };
        let number = |at: &usize| first.raw(*at).trim().parse().ok();
        let numbers: Option<Vec<u64>> = values.iter().map(number).collect();
        Ok(numbers.is_some_and(|numbers| numbers.is_sorted_by(|a, b| a < b)))
    }

    /// Whether the first value column may hold ids that were written as floats, as
    /// `numpy.savetxt` writes them.
    fn may_begin_with_ids(&self, values: &[usize]) -> bool {
        let field = &self.fields[0];
        let is_whole = |at: &usize| self.surveys[*at].is_integral();
        let has_no_name = field.origin == Origin::Unnamed
            || names::numbered(&field.name).is_some_and(|(stem, _)| names::is_generic_stem(stem));
        values[0] == 0
            && has_no_name
            && self.rows > 2
            && is_whole(&0)
            && !values.iter().all(is_whole)
    }

    /// What the user should check about the way in which the file was read.
    fn warnings(&self, choice: &Choice, keys: KeysFrom<'_>) -> Result<Vec<String>, FileError> {
        let mut warnings = Vec::new();
        match self.skipped_lines {
            0 => {}
            1 => warnings.push("line 1 is above the table and was skipped".into()),
            last => warnings.push(format!(
                "lines 1 to {last} are above the table and were skipped"
            )),
        }
        if self.quoting == Quoting::None {
            warnings
                .push("the file does not quote its cells: quotation marks are part of them".into());
        }
        if self.may_have_header(&choice.values)? {
            warnings.push(
                "the first line was taken as a row: delete it if it names the columns".into(),
            );
        }
        if choice.key.is_some() {
            return Ok(warnings);
        }
        if keys == KeysFrom::Name && self.may_begin_with_ids(&choice.values) {
            let name = &self.fields[0].name;
            warnings.push(format!(
                "column '{name}' has only whole numbers and was taken as a value: if it holds the \
                 ids, say --keys {name}"
            ));
        }
        if let Some(empty) = self.empty_at_end {
            warnings.push(format!(
                "the rows from line {} to the end have only empty cells and were left out",
                empty.first_line
            ));
        }
        Ok(warnings)
    }
}

/// Adds the likely cause to the fault of a line.
fn explain(record: &Record, why: String) -> String {
    if has_total_label(record) {
        format!("{why}: the line looks like a line of totals, delete it")
    } else {
        why
    }
}

fn has_total_label(record: &Record) -> bool {
    let mut first_words = record
        .cells()
        .filter_map(|cell| cell.split([' ', ':']).next());
    first_words.any(|word| TOTALS.iter().any(|total| total.eq_ignore_ascii_case(word)))
}

/// Whether `row` holds the sums or means of the `rows` rows above it, up to rounding. The label
/// "total" alone does not prove a line of totals, since it may be the last word of a vocabulary.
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
    let mut spool = ParsedRows::new(sheet.path, dim.max(1))?;
    let mut bad = BadRows::new(options);
    let mut row = Vec::new();
    let mut sums = vec![0.0; dim];
    for (record, number) in sheet.records()?.zip(0..) {
        let record = record?;
        // Without a key column, dropping an empty row would change the ids of all rows below it.
        if let Some(empty) = record.empty_before.filter(|_| key.is_none() && dim > 0) {
            let why = format!("line {} has only nulls (empty cells)", empty.first_line);
            for _ in 0..empty.count {
                bad.note(spool.rows, why.clone()).map_err(unsuitable)?;
                spool.push_placeholder()?;
            }
        }
        let keyed = match &mut key {
            Some(key) => key
                .push(&record)?
                .map_err(|why| sheet.field_error(&record, key.at, &why)),
            None => Ok(()),
        };
        let is_total = number + 1 == sheet.rows && has_total_label(&record);
        let line = record.line;
        let parsed = sheet
            .parse(&record, &choice.values, &mut row)
            .and(keyed)
            .and_then(|()| {
                if row.len() != dim {
                    let why = format!("has {} numbers, the other rows {dim}", row.len());
                    return Err(sheet.field_error(&record, choice.values[0], &why));
                }
                if is_total && sums_up(&row, &sums, number) {
                    Err(format!("line {line} sums up the rows above it"))
                } else {
                    Ok(())
                }
            });
        if let Err(why) = parsed {
            let why = explain(&record, why);
            // Skipping is bad advice here: it would drop all rows with such numbers.
            if (!options.skip_bad_rows || dim == 0)
                && let Some(advice) = sheet.notation_advice(&record, &choice.values)
            {
                return Err(unsuitable(format!("{why}: {advice}")));
            }
            // If no row can be read, skipping them is no remedy.
            if dim == 0 {
                return Err(unsuitable(why + "; --values names the columns of the rows"));
            }
            bad.note(spool.rows, why).map_err(unsuitable)?;
            spool.push_placeholder()?;
            continue;
        }
        if is_total {
            let note = "was taken as a row: delete it if it is a line of totals";
            selection.warnings.push(format!("line {line} {note}"));
        }
        std::iter::zip(&mut sums, &row).for_each(|(sum, value)| *sum += f64::from(*value));
        spool.push(&row)?;
    }
    let warnings = sheet.warnings(&choice, options.keys)?;
    selection.warnings.extend(warnings);
    bad.report(&mut selection);
    selection.signed_keys = key.as_ref().is_some_and(|key| key.is_signed);
    let keys = key.map(|key| Keys::read(key.keys, &sheet.fields[key.at].name));
    spool.finish(keys.unwrap_or_default(), selection)
}

/// The keys of a file, whatever else it holds. A single column needs no header.
pub(crate) fn keys(path: &Path, doubt: &mut Option<Doubt>) -> Result<Option<Spool>, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(path, why);
    // An id may read like the name of an id column, as `SKU-123A` and `ann@mail.co.id` do.
    let is_like_id = |name: &str| name.contains(|c: char| !c.is_alphabetic() && !"_ #".contains(c));
    // An id with a remark beside it also looks like a header below a title.
    let start = table_start(path).filter(|start| start.has_header);
    let names_ids = |name: &String| names::may_hold_keys(name) && !is_like_id(name);
    let below_title = start.as_ref().filter(|own| own.names.iter().any(names_ids));
    let sheet = Sheet::open_at(path, below_title)?;
    if let [only] = &sheet.fields[..]
        && !names::may_hold_keys(&only.name)
    {
        *doubt = Some(Doubt::FirstLine);
        return super::keys(path).map(Some);
    }
    let doubt_above = |key_name: &str| match below_title {
        Some(start) => Some(Doubt::Title(start.line, start.is_below_number)),
        // It may be a title such as `Old product ids`, above any column.
        None if start.is_some() && key_name.contains(' ') => Some(Doubt::Column(key_name.into())),
        None => is_like_id(key_name).then_some(Doubt::FirstLine),
    };
    let mut fields = sheet.fields.iter();
    if let Some(named) = fields.find(|field| names::may_hold_keys(&field.name))
        && sheet.records()?.next().is_none()
    {
        *doubt = doubt_above(&named.name);
        return Ok(Some(Spool::new(KeyType::String)));
    }
    let Some(at) = columns::only_key(&sheet.fields, true, doubt).map_err(unsuitable)? else {
        return Ok(None);
    };
    *doubt = doubt.take().or(doubt_above(&sheet.fields[at].name));
    let mut options = ReadOptions::default();
    options.wanted.key_type = Some(KeyType::String);
    let mut key = KeyColumn::new(&sheet, at, &options).map_err(unsuitable)?;
    for record in sheet.records()? {
        let record = record?;
        sheet
            .parse(&record, &[], &mut Vec::new())
            .map_err(unsuitable)?;
        key.push(&record)?
            .map_err(|why| unsuitable(sheet.field_error(&record, at, &why)))?;
    }
    Ok(Some(key.keys))
}
