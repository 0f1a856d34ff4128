//! Numbers, vectors and ids that are written as text, in a cell of CSV, parquet or a data frame.

use mneme_proto::limits::ROW_BYTES_MAX;

use crate::columns::{Kind, names};
use crate::row_keys::integer;

/// What programs write for a missing value.
const NULLS: [&str; 11] = [
    "", "NA", "N/A", "n/a", "#N/A", "<NA>", "null", "NULL", "None", "\\N", "missing",
];

/// Constructors that languages print around a list.
const WRAPPERS: [&str; 7] = [
    "array(",
    "np.array(",
    "tensor(",
    "DenseVector(",
    "c(",
    "list(",
    "WrappedArray(",
];

/// What spreadsheets write beside a number.
const UNITS: [char; 6] = ['$', '€', '£', '¥', '₹', '%'];

/// Ends the fault of a negative number in another notation, in a cell or in a list.
pub(crate) const OTHER_MINUS: &str =
    "which is no number: save negative numbers with the minus sign '-' in front";

/// What typesetting and some locales write for `-`: the minus sign, dashes and its wide form.
const MINUS_SIGNS: [char; 5] = ['\u{2212}', '\u{2010}', '\u{2013}', '\u{2014}', '\u{ff0d}'];

pub(crate) fn is_null(cell: &str) -> bool {
    NULLS.contains(&cell)
}

/// Parses a number as f32. `nan` is a NaN; a null is an error.
pub(crate) fn number(text: &str) -> Result<f32, String> {
    match text.parse::<f32>() {
        Ok(value) if value.is_infinite() && text.contains(|c: char| c.is_ascii_digit()) => {
            Err(format!("has {text:.40}, which f32 does not hold"))
        }
        Ok(value) => Ok(value),
        Err(_) if text.is_empty() => Err("has a null (an empty cell)".into()),
        Err(_) if is_null(text) => Err(format!("has a null ('{text}'), which is no number")),
        Err(_) if has_other_minus(text) => Err(format!("has '{text:.40}', {OTHER_MINUS}")),
        Err(_) => Err(format!("has '{text:.40}', which is no number")),
    }
}

/// Whether a cell is meant as a number, in any country's spelling. Dates and times are not.
pub(crate) fn is_number(cell: &str) -> bool {
    let is_mark = |c: char| !c.is_alphabetic() && !"-/:[({".contains(c);
    cell.parse::<f32>().is_ok()
        || cell.contains(',') && cell.replace(',', ".").parse::<f32>().is_ok()
        || cell.contains(|c: char| c.is_ascii_digit())
            && cell.trim_matches('-').chars().all(is_mark)
}

/// Whether a cell is one number in round brackets, which is how spreadsheets write a negative one.
/// It may have a currency, and groups of three digits before its `decimal_mark`.
fn is_bracketed_number(cell: &str, decimal_mark: char) -> bool {
    let is_beside = |c: char| c.is_whitespace() || UNITS.contains(&c);
    let opened = cell.trim_matches(is_beside).strip_prefix('(');
    let Some(inner) = opened.and_then(|rest| rest.strip_suffix(')')) else {
        return false;
    };
    let number = inner.trim_matches(is_beside);
    let (whole, fraction) = number.split_once(decimal_mark).unwrap_or((number, "0"));
    let are_digits = |text: &str| !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let mut groups = whole.split(|c: char| c.is_whitespace() || ",.'".contains(c));
    number.parse::<f32>().is_ok()
        || are_digits(fraction)
            && groups.next().is_some_and(are_digits)
            && groups.all(|group| group.len() == 3 && are_digits(group))
}

/// Whether a cell is a negative number with a typographic minus sign, or with the sign behind it.
fn has_other_minus(cell: &str) -> bool {
    let behind = || cell.strip_suffix(MINUS_SIGNS).or(cell.strip_suffix('-'));
    let is_unsigned = |rest: &str| !rest.starts_with('-') && is_number(rest.trim());
    behind().is_some_and(is_unsigned)
        || cell.contains(MINUS_SIGNS) && is_number(&cell.replace(MINUS_SIGNS, "-"))
}

/// How to write a cell that does not parse, if it is a number in a spreadsheet's notation.
pub(crate) fn notation_advice(cell: &str) -> Option<&'static str> {
    if is_bracketed_number(cell, '.') || is_bracketed_number(cell, ',') {
        return Some("save negative numbers with a minus sign, and tuples in square brackets");
    }
    let has_marks = cell.contains(',') || cell.contains(UNITS);
    (has_marks && !cell.contains(['(', '[']) && is_number(cell))
        .then_some("save numbers with a decimal point, and without commas, currency or percent")
}

/// Splits a list without brackets into its items. Two adjacent commas give an empty item.
fn items(list: &str) -> impl Iterator<Item = &str> {
    let list = list.trim();
    let list = list.strip_suffix(',').unwrap_or(list);
    let mark = [';', '|', ',']
        .into_iter()
        .find(|mark| list.contains(*mark));
    let parts = list.split(move |c: char| mark.map_or(c.is_whitespace(), |mark| c == mark));
    parts
        .filter(move |part| mark.is_some() || !part.is_empty())
        .map(|part| {
            // NumPy 2 prints the scalars in a list as `np.float32(0.5)`.
            let item = part.trim().trim_matches(['"', '\'']);
            let scalar = item
                .strip_prefix("np.")
                .and_then(|rest| rest.split_once('('));
            scalar.map_or(item, |(_, number)| number.trim_end_matches(')'))
        })
}

/// The text inside a constructor, without arguments such as `dtype=float32`.
fn unwrapped(cell: &str) -> &str {
    let inner = WRAPPERS
        .iter()
        .find_map(|wrapper| cell.strip_prefix(wrapper));
    match inner.and_then(|inner| inner.strip_suffix(')')) {
        Some(inner) => inner.rfind(']').map_or(inner, |end| &inner[..=end]),
        None => cell,
    }
}

/// The text inside brackets. A matrix of one row counts as a vector.
fn unbracketed(cell: &str) -> Result<&str, String> {
    let mut inner = cell.trim();
    while let Some((open, close)) = [('[', ']'), ('{', '}'), ('(', ')')]
        .into_iter()
        .find(|(open, _)| inner.starts_with(*open))
    {
        let closed = inner
            .strip_prefix(open)
            .and_then(|rest| rest.strip_suffix(close));
        inner = closed
            .ok_or_else(|| format!("has a list that is cut off: it lacks its '{close}'"))?
            .trim();
    }
    if inner.contains(['[', '{']) {
        Err("has lists inside a list; a row is one list".into())
    } else {
        Ok(inner)
    }
}

/// A sparse vector: its length, and each index from 0 with its value.
type Sparse<'a> = (usize, Vec<(Option<usize>, &'a str)>);

/// Splits Spark's `(4,[0,2],[0.5,1.5])` or pgvector's `{1:0.5,3:1.5}/4`.
fn sparse(cell: &str) -> Option<Sparse<'_>> {
    let most = ROW_BYTES_MAX as usize + 1;
    let unbraced = cell.strip_prefix('{');
    if let Some((entries, size)) = unbraced.and_then(|rest| rest.rsplit_once("}/")) {
        let entries = items(entries).take(most).map(|entry| {
            let (at, value) = entry.split_once(':').unwrap_or_default();
            let at = at.parse::<usize>().ok().and_then(|at| at.checked_sub(1));
            (at, value)
        });
        return Some((size.parse().ok()?, entries.collect()));
    }
    let inner = cell.strip_prefix('(')?.strip_suffix("])")?;
    let (size, lists) = inner.split_once(",[")?;
    let (indices, values) = lists.split_once("],[")?;
    let positions = items(indices).map(|at| at.parse().ok());
    let entries = positions.zip(items(values)).take(most);
    (items(indices).count() == items(values).count())
        .then_some((size.parse().ok()?, entries.collect()))
}

/// Parses `cell` as a vector and appends it to `row`. Accepts the notations of JSON, NumPy,
/// PyTorch, PostgreSQL, Spark and R, and numbers joined by blanks, commas, semicolons or bars.
///
/// # Errors
/// The cell is not a valid vector. The text is meant to follow the cell's location in a message.
pub fn push_vector(cell: &str, row: &mut Vec<f32>) -> Result<(), String> {
    let cell = cell.trim();
    let start = row.len();
    let too_long = || format!("has more than the {ROW_BYTES_MAX} numbers that a row may have");
    let is_negative = is_bracketed_number(cell, '.') && !cell.contains([',', ' ']);
    if is_null(cell) || is_negative {
        return number(cell).map(drop);
    }
    if let Some((size, entries)) = sparse(cell) {
        if size > ROW_BYTES_MAX as usize {
            return Err(too_long());
        }
        row.resize(start + size, 0.0);
        for (at, value) in entries {
            let at = at
                .filter(|at| *at < size)
                .ok_or("has an index outside its sparse vector")?;
            row[start + at] = number(value)?;
        }
        return Ok(());
    }
    if cell.contains("...") || cell.contains('…') {
        let why = "has a vector that was shortened to '...' when it was printed: write the file \
                   again from lists, or as parquet";
        return Err(why.into());
    }
    for item in items(unbracketed(unwrapped(cell))?) {
        if row.len() - start == ROW_BYTES_MAX as usize {
            return Err(too_long());
        }
        row.push(number(item)?);
    }
    if row.len() == start {
        Err("has an empty list".into())
    } else {
        Ok(())
    }
}

/// The kind of a cell that begins like a list of numbers. Only its first items are looked at.
pub(crate) fn list_kind(cell: &str) -> Option<Kind> {
    let inner = unwrapped(cell);
    let bare = inner.trim_start_matches(['[', '{', '(', ' ']);
    let has_fraction = |text: &str| text.contains(['.', 'e', 'E']);
    let is_item = |item: &str| {
        item.trim_end_matches([']', '}', ')'])
            .parse::<f32>()
            .is_ok()
    };
    if bare.len() == cell.len() {
        // `1,234.5` and `0,5` are single numbers.
        let mut first = items(cell).take(64);
        let mut fractions = 0;
        let all = first.all(|item| {
            fractions += usize::from(has_fraction(item));
            item.parse::<f32>().is_ok()
        });
        return (all && fractions > 1).then_some(Kind::List);
    }
    if cell.starts_with(['{', '(']) && sparse(cell).is_some() {
        return Some(Kind::Vector);
    }
    let begins_with_item =
        |text: &str| is_item(text) || text.split(' ').next().is_some_and(is_item);
    if !items(bare).next().is_some_and(begins_with_item) {
        let has_numbers = cell.match_indices('[').take(8).any(|(at, _)| {
            items(&cell[at + 1..])
                .next()
                .is_some_and(|item| is_item(item) && has_fraction(item))
        });
        return has_numbers.then_some(Kind::Nested);
    }
    let is_plain = inner.starts_with('[') && inner.ends_with(']') || inner.len() < cell.len();
    Some(if is_plain && has_fraction(bare) {
        Kind::Vector
    } else {
        Kind::List
    })
}

/// Whether a cell is a number or a list of numbers.
pub(crate) fn has_values(cell: &str) -> bool {
    is_number(cell) || list_kind(cell).is_some()
}

/// Converts a float to an integer key. Returns `None` unless it is whole and its magnitude is below
/// `2^mantissa_bits`: a larger id may have been rounded when it was stored as a float.
#[must_use]
pub fn float_key(value: f64, mantissa_bits: u32) -> Option<i64> {
    (value.fract() == 0.0 && value.abs() < (1u64 << mantissa_bits) as f64).then_some(value as i64)
}

/// Parses an integer in float notation, such as `7.0`, `1e+05` or `7.000e+00`. Returns `None` if
/// digits were lost, as in a spreadsheet's `1.23457E+11`.
pub(crate) fn whole_number(cell: &str) -> Option<i64> {
    let is_complete = match cell.split_once(['e', 'E']) {
        None => cell.contains('.'),
        Some((mantissa, exponent)) => {
            let exponent: usize = exponent.strip_prefix('+')?.parse().ok()?;
            mantissa
                .split_once('.')
                .is_none_or(|(_, digits)| digits.len() >= exponent)
        }
    };
    let value = cell.parse().ok().filter(|_| is_complete)?;
    float_key(value, f64::MANTISSA_DIGITS)
}

/// Whether a cell is an integer as programs print it. `007` and `+7` are text.
pub(crate) fn is_integer(cell: &str) -> bool {
    let digits = cell.strip_prefix('-').unwrap_or(cell);
    (digits == "0" || !digits.starts_with(['0', '+'])) && integer(cell).is_some()
}

/// Counts what the cells of a column hold.
#[derive(Debug, Default, Clone)]
pub(crate) struct Survey {
    /// Cells that are not null.
    cells: u64,
    /// Cells that are meant as numbers, though they may not parse.
    numbers: u64,
    integers: u64,
    /// Whole numbers in the notation of floats.
    wholes: u64,
    fractions: u64,
    /// Strings of digits that overflow 64 bits, or begin with a zero: `007`.
    codes: u64,
    /// Integers that equal their row's number, counted from 0 and from 1.
    row_numbers: [u64; 2],
    vectors: u64,
    lists: u64,
    nested: u64,
    /// Cells such as `(1,234.5)`, which are negative numbers unless the column has lists.
    bracketed: u64,
    /// Lists such as `(1,5)`, which are such cells too if the file has decimal commas.
    pairs: u64,
    /// Numbers such as `1,5`.
    decimal_commas: u64,
}

impl Survey {
    /// Takes `(1,5)` for a negative number in all columns, if the file has decimal commas.
    pub fn settle_pairs(columns: &mut [Self], has_semicolons: bool) {
        if has_semicolons || columns.iter().any(|column| column.decimal_commas > 0) {
            for column in columns {
                column.lists -= column.pairs;
                column.bracketed += std::mem::take(&mut column.pairs);
            }
        }
    }

    pub fn count(&mut self, cell: &str) {
        let parses = cell.parse::<f32>().is_ok();
        if !parses && is_null(cell) {
            return;
        }
        match if parses { None } else { list_kind(cell) } {
            _ if !parses && is_bracketed_number(cell, '.') => self.bracketed += 1,
            _ if !parses && is_bracketed_number(cell, ',') => {
                self.lists += 1;
                self.pairs += 1;
            }
            Some(Kind::Vector) => self.vectors += 1,
            Some(Kind::List) => self.lists += 1,
            Some(_) => self.nested += 1,
            None if parses || is_number(cell) => self.count_number(cell),
            None => (),
        }
        self.cells += 1;
    }

    fn count_number(&mut self, cell: &str) {
        // After the first number that is not whole, the column cannot hold keys.
        let is_integral = self.integers + self.wholes == self.numbers;
        self.wholes += u64::from(is_integral && whole_number(cell).is_some());
        self.numbers += 1;
        if cell.contains('.') || cell.contains(',') || cell.contains("e-") || cell.contains("e+") {
            self.fractions += 1;
            let is_decimal = || cell.replace(',', ".").parse::<f32>().is_ok();
            self.decimal_commas += u64::from(cell.contains(',') && is_decimal());
        } else if is_integer(cell) {
            self.integers += 1;
            if let Some(first @ 0..=1) = integer(cell).and_then(|n| n.checked_sub(self.cells)) {
                self.row_numbers[first as usize] += 1;
            }
        } else {
            self.codes += u64::from(cell.bytes().all(|byte| byte.is_ascii_digit()));
        }
    }

    /// The kind of the column, if most of its cells are lists.
    fn list_kind(&self) -> Option<Kind> {
        let lists = self.vectors + self.lists + self.nested;
        if lists == 0 || 2 * (lists + self.bracketed) < self.cells {
            None
        } else if self.vectors > 0 {
            Some(Kind::Vector)
        } else if self.lists > 0 {
            Some(Kind::List)
        } else {
            Some(Kind::Nested)
        }
    }

    /// Classifies the column from its cell counts and its name. A numeric column with a few bad
    /// cells stays numeric, so that the reader reports those cells by line. If the column may hold
    /// keys, it counts as text instead.
    pub fn kind(&self, name: &str, is_first: bool) -> Kind {
        let is_element =
            names::numbered(name).is_some_and(|(stem, _)| !names::is_generic_stem(stem));
        let may_be_keys = is_first && !is_element || names::may_hold_keys(name);
        match self.list_kind() {
            Some(kind) => kind,
            None if self.cells == 0 => Kind::Empty,
            None if self.integers == self.cells => Kind::Integer,
            None if 2 * (self.numbers + self.bracketed) < self.cells => Kind::Text,
            None if self.bracketed > 0 && !(may_be_keys && self.is_integral()) => Kind::Double,
            // This is a cell such as `1 2 3` in a column with a name such as `embedding`.
            None if self.integers + self.fractions == 0 && names::is_vector(name) => Kind::List,
            None if self.fractions == 0 && (may_be_keys || self.codes > 0) => Kind::Text,
            None => Kind::Double,
        }
    }

    /// Whether to read the column as integers: all cells are whole numbers, or most are and some
    /// are words. Such words more likely come from a line of totals than from string ids.
    pub const fn is_integral(&self) -> bool {
        let integral = self.integers + self.wholes;
        self.cells > 0 && integral == self.cells
            || 2 * integral > self.cells && self.numbers < self.cells
    }

    /// Whether one cell is an integer, and all others are fractions.
    pub const fn has_one_integer(&self) -> bool {
        self.integers == 1 && self.fractions > 0 && self.fractions + 1 == self.cells
    }

    pub fn counts_rows(&self) -> bool {
        self.row_numbers.contains(&self.cells)
    }
}

/// Decides from a sample of cells whether a string column of a typed format holds text or lists.
#[must_use]
pub fn kind_of_strings<'a>(cells: impl IntoIterator<Item = &'a str>) -> Kind {
    let mut survey = Survey::default();
    cells.into_iter().for_each(|cell| survey.count(cell.trim()));
    survey.list_kind().unwrap_or(Kind::Text)
}

/// The most common length among the first vectors of a column. In a tie, the earliest length wins.
pub(crate) fn usual_length(lengths: &[usize]) -> Option<usize> {
    let count = |length: &&usize| lengths.iter().filter(|other| other == length).count();
    lengths.iter().rev().max_by_key(count).copied()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn vector(cell: &str) -> Result<Vec<f32>, String> {
        let mut row = Vec::new();
        push_vector(cell, &mut row).map(|()| row)
    }

    #[test]
    fn vectors_are_read_as_programs_print_them() {
        for cell in [
            "[0.5,0,-2.0]",
            "[ 5.e-01  0.e+00\n -2.e+00]",
            "[[0.5, 0.0, -2.0]]",
            "{0.5,0,-2.0}",
            "(0.5, 0.0, -2.0)",
            "array([ 0.5,  0. , -2. ], dtype=float32)",
            "tensor([ 0.5000,  0.0000, -2.0000], device='cuda:0')",
            "[np.float32(0.5), np.float32(0.0), np.float32(-2.0)]",
            "['0.5', '0', '-2.0']",
            "c(0.5, 0, -2)",
            "(3,[0,2],[0.5,-2.0])",
            "{1:0.5,3:-2}/3",
            "0.5 0 -2.0",
            "0.5,0,-2.0",
            "0.5|0|-2.0",
        ] {
            assert_eq!(vector(cell), Ok(vec![0.5, 0.0, -2.0]), "{cell}");
            assert!(
                matches!(list_kind(cell), Some(Kind::Vector | Kind::List)),
                "{cell}"
            );
        }
    }

    #[test]
    fn damaged_vectors_name_their_fault() {
        for (cell, says) in [
            ("[0.5 1.5 ... 2.5]", "shortened"),
            ("[0.5, 1.5", "cut off"),
            ("[0.5,,1.5]", "null"),
            ("[0.5, null]", "null"),
            ("[[0.5], [1.5]]", "lists inside"),
            ("[]", "empty"),
            ("(2,[2],[0.5])", "outside"),
            ("{}/4000000000", "more than"),
        ] {
            assert!(vector(cell).is_err_and(|why| why.contains(says)), "{cell}");
        }
    }

    #[test]
    fn numbers_and_text_are_not_taken_for_lists() {
        for cell in [
            "0,5",
            "1,234.5",
            "555 123 4567",
            "[draft] title",
            "1.2.3",
            "(none)",
        ] {
            assert_eq!(list_kind(cell), None, "{cell}");
        }
    }

    #[test]
    fn floats_are_keys_only_if_no_digit_is_lost() {
        for (cell, key) in [
            ("7.0", Some(7)),
            ("1e+05", Some(100_000)),
            ("-1.200000e+01", Some(-12)),
            ("7.5", None),
            ("1.23457E+11", None),
            ("9007199254740992.0", None),
            ("12e3", None),
        ] {
            assert_eq!(whole_number(cell), key, "{cell}");
        }
    }
}
