//! The first pass over CSV and TSV: delimiter, quoting, header, and what each column holds.

use std::io::{BufRead, Read};
use std::path::Path;

use super::records::{EmptyRows, Fault, Quoting, Record, Records};
use super::{NOT_UTF8, reader};
use crate::FileError;
use crate::cells::{Survey, has_values, is_number, list_kind};
use crate::columns::{Field, Kind, Origin, names};
use crate::limits::{LINE_BYTES_MAX, TITLE_LINES_MAX};
use crate::row_keys::integer;

/// A file whose columns are known.
pub(super) struct Sheet<'a> {
    pub path: &'a Path,
    pub delimiter: u8,
    pub quoting: Quoting,
    /// The lines above the table: a title, or `sep=;`.
    pub skipped_lines: u64,
    pub header: Option<Record>,
    pub fields: Vec<Field>,
    pub surveys: Vec<Survey>,
    /// Records below the header.
    pub rows: u64,
    /// The empty rows below the last record, unless they are only blank lines.
    pub empty_at_end: Option<EmptyRows>,
}

/// The delimiter of each of the first lines: a tab, semicolon or bar if one occurs outside quotes,
/// else a comma.
fn delimiters(path: &Path) -> Result<Vec<u8>, FileError> {
    let start = reader(path)?.take(LINE_BYTES_MAX);
    let lines = start.split(b'\n').map_while(Result::ok);
    let delimiter = |line: Vec<u8>| {
        let parts: Vec<&[u8]> = line.split(|byte| *byte == b'"').collect();
        // A line with an odd number of quotation marks may have them as ordinary characters.
        let step = if parts.len().is_multiple_of(2) && line.contains(&b'\t') {
            1
        } else {
            2
        };
        let has = |mark: &u8| parts.iter().step_by(step).any(|bare| bare.contains(mark));
        let is_delimiter = |mark: &u8| has(mark) && (*mark == b'\t' || !joins_list(&line, *mark));
        (*b"\t;|").into_iter().find(is_delimiter).unwrap_or(b',')
    };
    let lines = lines.filter(|line| !line.trim_ascii().is_empty());
    Ok(lines.take(TITLE_LINES_MAX).map(delimiter).collect())
}

/// Whether `mark` joins the numbers of a list behind a comma, as in `word,0.5|1.5`.
fn joins_list(line: &[u8], mark: u8) -> bool {
    let start = line.split(|byte| *byte == mark).next().unwrap_or_default();
    let start = String::from_utf8_lossy(start);
    let is_fraction = |text: &str| text.contains('.') && text.trim().parse::<f32>().is_ok();
    !is_number(&start)
        && start
            .rsplit_once(',')
            .is_some_and(|(_, last)| is_fraction(last))
}

/// Whether the first record names the columns. pandas names those of an array 0, 1, 2 and so on.
fn is_header(first: &Record, second: Option<&Record>) -> bool {
    let cells: Vec<&str> = first.cells().collect();
    let is_list = |cell: &&str| matches!(list_kind(cell), Some(Kind::Vector | Kind::List));
    if cells.iter().any(is_list) {
        return false;
    }
    let mut numbers: Vec<usize> = (0..cells.len())
        .filter(|at| is_number(cells[*at]))
        .collect();
    // A frame's columns may have been sorted as text: 0, 1, 10, 2.
    numbers.sort_by_key(|at| integer(cells[*at]));
    let counts_from = |start: u64| {
        let mut counted = numbers.iter().zip(start..);
        counted.all(|(at, n)| integer(cells[*at]) == Some(n))
    };
    let below: Vec<&str> = second.into_iter().flat_map(Record::cells).collect();
    let below = |at: usize| below.get(at).copied().unwrap_or_default();
    let is_name = |at: usize| {
        names::may_hold_keys(cells[at]) && !names::may_hold_keys(below(at))
            || !is_number(cells[at]) && is_number(below(at))
    };
    let named = cells[0].is_empty() || (0..cells.len()).any(is_name);
    let has_fraction = |at: &usize| below(*at).contains(['.', ',', 'e']);
    let over_fractions = numbers.len() > 1 && numbers.iter().all(has_fraction);
    let in_order = numbers.is_sorted();
    // A slice of a frame's columns begins with any number.
    let start = numbers
        .first()
        .and_then(|at| cells[*at].parse::<u32>().ok());
    let is_slice = start.is_some_and(|start| counts_from(u64::from(start)));
    numbers.is_empty()
        || counts_from(0) && (named || over_fractions && (in_order || numbers.len() > 10))
        || counts_from(1) && named
        || is_slice && over_fractions && in_order && numbers.len() > 3
}

impl<'a> Sheet<'a> {
    /// Reads the whole file, with the first way of quoting that fits it.
    pub fn open(path: &'a Path) -> Result<Self, FileError> {
        Self::open_at(path, table_start(path).as_ref())
    }

    /// As [`Sheet::open`]. Without a `start`, no line is taken for a title.
    pub fn open_at(path: &'a Path, start: Option<&TableStart>) -> Result<Self, FileError> {
        let (delimiter, skipped) = match (start, named_delimiter(path)) {
            (Some(start), _) if start.has_header => (start.delimiter, start.line - 1),
            (_, Some(delimiter)) => (delimiter, 1),
            _ => (delimiters(path)?.first().copied().unwrap_or(b','), 0),
        };
        let fault = match Self::survey(path, delimiter, skipped, Quoting::Doubled) {
            Err(fault @ Fault::Quotes(_)) => fault,
            other => return other.map_err(|fault| fault.about(path)),
        };
        let mut others = [Quoting::Backslash, Quoting::None].into_iter();
        others
            .find_map(|quoting| Self::survey(path, delimiter, skipped, quoting).ok())
            .ok_or_else(|| fault.about(path))
    }

    /// The records below the header.
    pub fn records(
        &self,
    ) -> Result<impl Iterator<Item = Result<Record, FileError>> + use<'a>, FileError> {
        let path = self.path;
        let mut records =
            Records::open(self.path, self.delimiter, self.quoting)?.below(self.skipped_lines)?;
        let all = std::iter::from_fn(move || records.next().transpose());
        let all = all.map(move |record| record.map_err(|fault| fault.about(path)));
        Ok(all.skip(self.header.is_some().into()))
    }

    fn survey(
        path: &'a Path,
        delimiter: u8,
        skipped_lines: u64,
        quoting: Quoting,
    ) -> Result<Self, Fault> {
        let mut records = Records::open(path, delimiter, quoting)?.below(skipped_lines)?;
        let first = records
            .next()?
            .ok_or_else(|| FileError::unsuitable(path, "it is empty"))?;
        let second = records.next()?;
        let width = first.len();
        let has_header = is_header(&first, second.as_ref());
        if has_header && !first.is_utf8 {
            let why = format!("line {} {NOT_UTF8}", first.line);
            return Err(FileError::unsuitable(path, why).into());
        }
        let header = has_header.then(|| first.clone());
        let mut start = [(!has_header).then_some(first), second]
            .into_iter()
            .flatten();
        let mut surveys = vec![Survey::default(); width];
        let mut rows = 0;
        let mut quoted = 0;
        let mut ragged = 0;
        let mut first_ragged = None;
        let is_quoted = |record: &Record| record.cells().any(|cell| cell.starts_with('"'));
        while let Some(record) = start
            .next()
            .map_or_else(|| records.next(), |record| Ok(Some(record)))?
        {
            if record.len() == width {
                for (survey, cell) in surveys.iter_mut().zip(record.cells()) {
                    survey.count(cell);
                }
            } else {
                ragged += 1;
                first_ragged.get_or_insert((record.line, record.len()));
            }
            rows += 1;
            quoted += u64::from(quoting == Quoting::None && is_quoted(&record));
        }
        Survey::settle_pairs(&mut surveys, delimiter == b';');
        // Do not read a file that quotes its cells as unquoted because of one stray quotation mark.
        let uses_quotes =
            2 * quoted > rows || quoting == Quoting::None && header.as_ref().is_some_and(is_quoted);
        if uses_quotes || quoting != Quoting::Doubled && ragged > 0 {
            return Err(Fault::Quotes("its quotes follow no rule".into()));
        }
        // If most rows differ in width from the first line, blame that line instead of skipping
        // them.
        if let Some((line, found)) = first_ragged.filter(|_| 2 * ragged > rows) {
            let why = format!("line {line} has {found} fields, the first line {width}");
            return Err(FileError::unsuitable(path, why).into());
        }
        let fields = fields(header.as_ref(), &surveys);
        Ok(Self {
            path,
            delimiter,
            quoting,
            skipped_lines,
            header,
            fields,
            surveys,
            rows,
            empty_at_end: records.empty.filter(|empty| !empty.are_blank),
        })
    }
}

fn fields(header: Option<&Record>, surveys: &[Survey]) -> Vec<Field> {
    let names: Vec<&str> = header.into_iter().flat_map(Record::cells).collect();
    let first_data = usize::from(names.first() == Some(&""));
    let field = |(at, survey): (usize, &Survey)| {
        let (name, origin) = match names.get(at).filter(|name| !name.is_empty()) {
            Some(name) => ((*name).to_owned(), Origin::Named),
            None => (format!("column{}", at + 1), Origin::Unnamed),
        };
        let kind = survey.kind(&name, at <= first_data);
        let is_index = at < first_data && kind == Kind::Text;
        Field {
            origin: if is_index { Origin::Index } else { origin },
            counts_rows: survey.counts_rows(),
            name,
            kind,
        }
    };
    surveys.iter().enumerate().map(field).collect()
}

/// The delimiter that a first line such as `sep=;` names, as Excel reads it.
fn named_delimiter(path: &Path) -> Option<u8> {
    let mut start = Vec::new();
    let mut bounded = reader(path).ok()?.take(LINE_BYTES_MAX);
    bounded.read_to_end(&mut start).ok()?;
    start.retain(|byte| *byte != b'"');
    match start.to_ascii_lowercase().strip_prefix(b"sep=")? {
        [mark, b'\r' | b'\n', rest @ ..] if rest.contains(mark) => Some(*mark),
        // The file was saved again with another delimiter.
        [_, b'\r' | b'\n', ..] => delimiters(path).ok()?.pop(),
        _ => None,
    }
}

/// Where a table begins below title lines.
pub(super) struct TableStart {
    pub line: u64,
    delimiter: u8,
    /// Whether it has a clear header, and no line above that could be a row.
    pub has_header: bool,
    /// The cells of its first line.
    pub names: Vec<String>,
    /// Whether a cell above it is a number.
    pub is_below_number: bool,
}

/// Finds the table, if there are title lines above it.
pub(super) fn table_start(path: &Path) -> Option<TableStart> {
    let named = named_delimiter(path);
    let delimiter = named.or(delimiters(path).ok()?.pop())?;
    let records = Records::open(path, delimiter, Quoting::Doubled).ok()?;
    let mut records = records.below(named.is_some().into()).ok()?;
    let start: Vec<Record> = std::iter::from_fn(|| records.next().ok().flatten())
        .take(TITLE_LINES_MAX)
        .collect();
    let filled = |record: &Record| record.cells().filter(|cell| !cell.is_empty()).count();
    let is_value =
        |cell: &str| has_values(cell) || delimiter == b';' && is_number(&cell.replace(',', "."));
    let is_data = |record: &Record| record.cells().any(is_value);
    let (title, rest) = start.split_first()?;
    let header = rest.windows(2).find(|pair| {
        let is_wider =
            filled(&pair[0]) > filled(title) || pair[0].len() != title.len() && !is_data(title);
        is_wider
            && pair[0].len() > 1
            && pair[0].len() == pair[1].len()
            && is_header(&pair[0], Some(&pair[1]))
            && is_data(&pair[1])
    });
    let is_caption = filled(title) == 1 && title.len() != 2 && !is_data(title);
    let without_header = rest.iter().find(|record| is_caption && filled(record) > 1);
    let first = header.map(|pair| &pair[0]).or(without_header)?;
    // A line as wide as the table may be a header with an unnamed index, or a row with a gap.
    let is_title = |above: &Record| {
        above.len() != first.len()
            || filled(above) + 1 < filled(first)
            || !above.raw(0).is_empty() && !is_data(above)
    };
    let mut above = start.iter().take_while(|record| record.line < first.line);
    let is_name = |cell: &str| !cell.is_empty() && !is_number(cell);
    let has_names = first.cells().any(is_name) || first.raw(0).is_empty();
    Some(TableStart {
        line: first.line,
        delimiter,
        is_below_number: above.clone().any(|line| line.cells().any(is_number)),
        has_header: header.is_some() && has_names && above.all(is_title),
        names: first.cells().map(str::to_owned).collect(),
    })
}
