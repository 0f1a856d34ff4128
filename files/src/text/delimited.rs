//! CSV and TSV. A first pass finds what each column holds, a second one reads keys and rows.

use std::io::{BufRead, Read};
use std::path::Path;

use csv::{ReaderBuilder, StringRecord};
use mneme_proto::schema::KeyType;

use super::{NOT_UTF8, Spool, push_number, reader};
use crate::element::Element;
use crate::keys::{self, Beside};
use crate::limits::LINE_BYTES_MAX;
use crate::row_keys::integer;
use crate::rows::{Keys, Place};
use crate::{FileError, KeysFrom, RowFile, RowKeys, Wanted, listed};

/// What a column holds, counted in cells that are not empty.
#[derive(Debug, Default)]
struct Survey {
    name: String,
    unnamed: bool,
    cells: u64,
    /// Those that an integer is printed as: `007` is a string.
    integers: u64,
    fractions: u64,
    /// Those that are meant as numbers, though they may not parse.
    numbers: u64,
    lists: u64,
}

impl Survey {
    fn count(&mut self, cell: &str) {
        let digits = cell.strip_prefix('-').unwrap_or(cell);
        let plain = digits == "0" || !digits.starts_with(['0', '+']);
        let is_number = is_number(cell);
        self.cells += u64::from(!cell.is_empty());
        self.integers += u64::from(plain && integer(cell).is_some());
        self.fractions += u64::from(is_number && cell.contains(['.', ',']));
        self.numbers += u64::from(is_number);
        self.lists +=
            u64::from(cell.starts_with('[') && items(cell).next().is_some_and(self::is_number));
    }

    /// One bad cell does not make a column of numbers text: it is refused with its line.
    const fn has_numbers(&self) -> bool {
        self.numbers > 0 && 2 * self.numbers >= self.cells
    }

    /// Its cells as keys. A few words among integers are more likely a line of totals than ids.
    fn keys(&self, cells: Vec<String>, asked: Option<KeyType>) -> Result<RowKeys, String> {
        let mostly_integers = 2 * self.integers > self.cells && self.numbers < self.cells;
        let found = match mostly_integers || self.element() == Element::I64 {
            true => KeyType::U64,
            false => KeyType::String,
        };
        RowKeys::of_strings(cells).into_type(asked.unwrap_or(found))
    }

    /// What it is as a column of keys.
    const fn element(&self) -> Element {
        if self.integers == self.cells {
            Element::I64
        } else if self.has_numbers() && self.fractions > 0 {
            Element::Double
        } else {
            Element::TEXT
        }
    }
}

/// Whether a cell is meant as a number, in any country's spelling. Dates and times are not.
fn is_number(cell: &str) -> bool {
    let is_mark = |c: char| !c.is_alphabetic() && !"-/:[".contains(c);
    cell.parse::<f32>().is_ok()
        || cell.replace(',', ".").parse::<f32>().is_ok()
        || cell.contains(|c: char| c.is_ascii_digit())
            && cell.trim_matches('-').chars().all(is_mark)
}

/// The numbers of `[1, 2]`, or of numpy's `[1 2]`.
fn items(cell: &str) -> impl Iterator<Item = &str> {
    let items = cell.trim_matches(['[', ']']).split([',', ' ', '\n', '\r']);
    items.filter(|item| !item.is_empty())
}

/// Whether the first record names the columns. pandas names those of an array 0, 1, 2 and so on.
fn is_header(first: &StringRecord, second: Option<&StringRecord>) -> bool {
    let cells: Vec<&str> = first.iter().map(str::trim).collect();
    let numbers: Vec<usize> = (0..cells.len())
        .filter(|at| is_number(cells[*at]))
        .collect();
    let counts_from = |start| {
        numbers
            .iter()
            .zip(start..)
            .all(|(at, n)| integer(cells[*at]) == Some(n))
    };
    if numbers.is_empty() {
        return !cells.iter().any(|cell| cell.starts_with('['));
    }
    let below = |at: usize| {
        second
            .and_then(|second| second.get(at))
            .unwrap_or("")
            .trim()
    };
    let is_name =
        |at: usize| keys::is_clear(cells[at]) || !is_number(cells[at]) && is_number(below(at));
    let named = cells[0].is_empty() || (0..cells.len()).any(is_name);
    let over_fractions = numbers.len() > 1
        && numbers
            .iter()
            .all(|at| below(*at).contains(['.', ',', 'e']));
    counts_from(0) && (named || over_fractions) || counts_from(1) && named
}

struct Sheet<'a> {
    path: &'a Path,
    delimiter: u8,
    has_header: bool,
}

impl<'a> Sheet<'a> {
    /// The delimiter is the first of tab, semicolon and bar that the first line has outside quotes,
    /// else the comma.
    fn open(path: &'a Path) -> Result<Self, FileError> {
        let mut lines = reader(path)?
            .take(LINE_BYTES_MAX)
            .split(b'\n')
            .map_while(Result::ok);
        let line = lines
            .find(|line| !line.trim_ascii().is_empty())
            .unwrap_or_default();
        let has = |mark: &u8| {
            line.split(|b| *b == b'"')
                .step_by(2)
                .any(|bare| bare.contains(mark))
        };
        let delimiter = [b'\t', b';', b'|'].into_iter().find(has).unwrap_or(b',');
        Ok(Self {
            path,
            delimiter,
            has_header: false,
        })
    }

    /// The records that are not blank, behind the header.
    fn records(
        &self,
    ) -> Result<impl Iterator<Item = Result<StringRecord, FileError>> + use<'a>, FileError> {
        let path = self.path;
        let mut format = ReaderBuilder::new();
        format
            .delimiter(self.delimiter)
            .has_headers(false)
            .flexible(true);
        let failed = move |error: csv::Error| match error.position() {
            Some(at) => FileError::unsuitable(path, format!("line {} {NOT_UTF8}", at.line())),
            None => FileError::io(path)(error.into()),
        };
        let records = format.from_reader(reader(path)?).into_records();
        let records = records.filter(|r| !r.as_ref().is_ok_and(|r| r.as_slice().trim().is_empty()));
        Ok(records
            .skip(self.has_header.into())
            .map(move |record| record.map_err(failed)))
    }

    fn refuse(&self, record: &StringRecord, why: &str) -> FileError {
        let line = record.position().map_or(0, csv::Position::line);
        FileError::unsuitable(self.path, format!("line {line} {why}"))
    }

    fn survey(&mut self) -> Result<Vec<Survey>, FileError> {
        let start = self.records()?.take(2).collect::<Result<Vec<_>, _>>()?;
        let first = start
            .first()
            .ok_or_else(|| FileError::unsuitable(self.path, "it is empty"))?;
        self.has_header = is_header(first, start.get(1));
        let column = |(cell, number): (&str, usize)| {
            let unnamed = !self.has_header || cell.trim().is_empty();
            let name = if unnamed {
                format!("column{number}")
            } else {
                cell.trim().into()
            };
            Survey {
                name,
                unnamed,
                ..Survey::default()
            }
        };
        let mut columns: Vec<Survey> = first.iter().zip(1..).map(column).collect();
        for record in self.records()? {
            let record = record?;
            if record.len() != columns.len() {
                let why = format!(
                    "has {} fields, the first line {}",
                    record.len(),
                    columns.len()
                );
                return Err(self.refuse(&record, &why));
            }
            columns
                .iter_mut()
                .zip(&record)
                .for_each(|(column, cell)| column.count(cell.trim()));
        }
        Ok(columns)
    }

    /// Appends the numbers of a cell. Semicolons go with decimal commas.
    fn push_cell(&self, row: &mut Vec<u8>, cell: &str) -> Result<(), String> {
        if cell.starts_with('[') {
            items(cell).try_for_each(|item| push_number(row, item))
        } else if self.delimiter == b';' && !cell.contains('.') {
            push_number(row, &cell.replace(',', "."))
        } else {
            push_number(row, cell)
        }
    }
}

/// The column of the keys: by its name as in every format, else the first one, or of strings.
fn key_column(columns: &[Survey], wanted: &Wanted<'_>) -> Result<Option<usize>, String> {
    let beside = columns.iter().map(|column| Beside {
        name: &column.name,
        element: column.element(),
        each_row: column.cells > 0 && column.lists == 0,
    });
    let named = keys::find_typed(&beside.collect::<Vec<_>>(), wanted.keys, wanted.key_type)?.column;
    if named.is_some() || wanted.keys == KeysFrom::Position {
        return Ok(named);
    }
    let may_be = |at: &usize| columns[*at].cells > 0 && columns[*at].lists == 0;
    let mut candidates = (0..columns.len()).filter(may_be);
    let Some(mut at) = candidates.next() else {
        return Ok(None);
    };
    // pandas writes its row numbers first, without a name.
    if columns[at].unnamed && columns[at].element() == Element::I64 {
        let is_id = |at: &usize| !columns[*at].unnamed && columns[*at].element() != Element::Double;
        at = candidates.next().filter(is_id).unwrap_or(at);
    }
    let Survey { name, unnamed, .. } = &columns[at];
    match columns[at].element() {
        Element::Double => Ok((at..columns.len())
            .filter(may_be)
            .find(|at| columns[*at].element().is_text())),
        Element::I64 if !unnamed => Err(format!(
            "column '{name}' may hold its keys: say --keys {name}, or --no-keys"
        )),
        _ => Ok(Some(at)),
    }
}

/// The columns of the rows: one of lists, else the numbered ones (`e0`, `e1`), else all of numbers.
fn value_columns(
    columns: &[Survey],
    key: Option<usize>,
    tensor: Option<&str>,
) -> Result<Vec<usize>, String> {
    let all_unnamed = columns.iter().all(|column| column.unnamed);
    let those = |is: &dyn Fn(&Survey) -> bool| -> Vec<usize> {
        (0..columns.len())
            .filter(|at| Some(*at) != key && is(&columns[*at]))
            .collect()
    };
    let names = |of: &[usize]| listed(of.iter().map(|at| columns[*at].name.as_str()));
    let is_value =
        |c: &Survey| c.has_numbers() && c.unnamed == all_unnamed && !keys::may_hold(&c.name);
    let is_numbered = |c: &Survey| !c.unnamed && c.name.ends_with(|c: char| c.is_ascii_digit());
    let lists = those(&|column| 2 * column.lists > column.cells);
    let mut chosen = match tensor {
        Some(name) if columns.iter().any(|c| c.name == name) => those(&|c| c.name == name),
        Some(prefix) => those(&|column| column.name.starts_with(prefix)),
        None if lists.len() > 1 => {
            return Err(format!(
                "choose a column of rows by --tensor: {}",
                names(&lists)
            ));
        }
        None if !lists.is_empty() => lists,
        None if those(&|c| is_value(c) && is_numbered(c)).len() > 1 => those(&is_numbered),
        None => those(&is_value),
    };
    if chosen.is_empty() {
        let all = listed(columns.iter().map(|column| column.name.as_str()));
        return Err(format!(
            "it has no {} among its columns {all}",
            tensor.unwrap_or("numbers")
        ));
    }
    // Who sorts columns by name puts `e10` before `e2`.
    let stem = |at: usize| {
        columns[at]
            .name
            .trim_end_matches(|c: char| c.is_ascii_digit())
    };
    if chosen.iter().all(|at| stem(*at) == stem(chosen[0])) {
        chosen.sort_by_key(|at| integer(&columns[*at].name[stem(*at).len()..]));
    }
    Ok(chosen)
}

/// Opens a file, whichever of the delimiters it has.
pub(crate) fn open(path: &Path, wanted: &Wanted<'_>) -> Result<RowFile, FileError> {
    let unsuitable = |why: String| FileError::unsuitable(path, why);
    let mut sheet = Sheet::open(path)?;
    let columns = sheet.survey()?;
    let key = key_column(&columns, wanted).map_err(unsuitable)?;
    let values = value_columns(&columns, key, wanted.tensor).map_err(unsuitable)?;
    let (mut spool, mut ids, mut row, mut dim) = (Spool::new(path)?, Vec::new(), Vec::new(), None);
    for record in sheet.records()? {
        let record = record?;
        let refuse = |at: usize, why: &str| {
            sheet.refuse(&record, &format!("(column '{}') {why}", columns[at].name))
        };
        row.clear();
        for &at in &values {
            sheet
                .push_cell(&mut row, record[at].trim())
                .map_err(|why| refuse(at, &why))?;
        }
        let (found, first) = (row.len() / 4, *dim.get_or_insert(row.len() / 4));
        if found != first {
            return Err(sheet.refuse(
                &record,
                &format!("has {found} numbers, the first row {first}"),
            ));
        }
        match key {
            Some(at) if record[at].is_empty() => return Err(refuse(at, "has no key")),
            Some(at) => ids.push(record[at].to_owned()),
            None => (),
        }
        spool.push(&row)?;
    }
    let is_left_out = |at: &usize| Some(*at) != key && !values.contains(at);
    let left_out = (0..columns.len())
        .filter(is_left_out)
        .filter(|at| columns[*at].cells > 0);
    let mut keys = Keys {
        left_out: left_out.map(|at| columns[at].name.clone()).collect(),
        ..Keys::default()
    };
    if let Some(column) = key.map(|at| &columns[at]) {
        keys.place = Place::Read(column.keys(ids, wanted.key_type).map_err(unsuitable)?);
        keys.column = Some(column.name.clone());
    }
    spool.finish(dim.unwrap_or(0), keys)
}

/// The keys of a file, whatever else it holds. A single column needs no header.
pub(crate) fn keys(path: &Path) -> Result<Option<RowKeys>, FileError> {
    let mut sheet = Sheet::open(path)?;
    let columns = sheet.survey()?;
    if matches!(&columns[..], [only] if !keys::may_hold(&only.name)) {
        return super::keys(path).map(Some);
    }
    let wanted = Wanted {
        keys: KeysFrom::Name,
        ..Wanted::default()
    };
    let key = key_column(&columns, &wanted).map_err(|why| FileError::unsuitable(path, why))?;
    let Some(at) = key else { return Ok(None) };
    let ids = sheet.records()?.map(|record| Ok(record?[at].to_owned()));
    ids.collect::<Result<_, _>>()
        .map(RowKeys::of_strings)
        .map(Some)
}
