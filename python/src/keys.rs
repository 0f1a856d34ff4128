//! The keys of a call, copied out of Python: integers, or the strings of a table of string ids.

use std::ops::Range;

use mneme_client::{
    ClientError, KeyType, Missing, PullOptions, PushMode, PushReport, PushSettings, Status, Values,
    blocking,
};
use pyo3::prelude::*;
use pyo3::types::{PyIterator, PyList};

use crate::arrays::Shape;
use crate::callbacks;
use crate::errors::is_bad_argument;
use crate::key_reader::{self, append_keys, read_keys};

/// The keys of one call.
#[derive(Debug, Clone, Default)]
pub struct Keys {
    pub numbers: Vec<u64>,
    /// String ids. If present, they are used instead of `numbers`.
    pub strings: Option<Vec<String>>,
}

impl Keys {
    pub const NONE: Self = Self {
        numbers: Vec::new(),
        strings: None,
    };

    /// Copies a caller's keys and returns their shape.
    ///
    /// # Errors
    /// `TypeError`, `OverflowError`, `InvalidError`.
    pub fn read(&mut self, given: &Bound<'_, PyAny>, key_type: KeyType) -> PyResult<Shape> {
        if key_type == KeyType::U64 {
            self.numbers.clear();
            let mut shape = Shape::NONE;
            return append_keys(given, &mut self.numbers, &mut shape).map(|()| shape);
        }
        read_keys(given, self.strings.insert(Vec::new()))
    }

    /// A caller's keys as a list, if they are an iterator, which can be read only once.
    #[inline(always)]
    pub fn list_of_iterator<'py>(given: &Bound<'py, PyAny>) -> PyResult<Option<Bound<'py, PyAny>>> {
        if given.is_exact_instance_of::<PyList>() || !given.is_instance_of::<PyIterator>() {
            return Ok(None);
        }
        callbacks::call(given.py(), "builtins", "list", (given,)).map(Some)
    }

    /// Adds keys of the same type at the end.
    pub fn append(&mut self, mut more: Self) {
        if self.len() == 0 {
            *self = more;
        } else if let (Some(own), Some(more)) = (&mut self.strings, &mut more.strings) {
            own.append(more);
        } else {
            self.numbers.append(&mut more.numbers);
        }
    }

    pub fn len(&self) -> usize {
        self.strings.as_ref().map_or(self.numbers.len(), Vec::len)
    }

    pub fn lend(&self) -> mneme_client::Keys<'_> {
        match &self.strings {
            Some(ids) => ids.as_slice().into(),
            None => self.numbers.as_slice().into(),
        }
    }

    pub fn pull(
        &self,
        table: &blocking::Table,
        out: &mut [u8],
        statuses: &mut Vec<Status>,
        options: &PullOptions,
    ) -> Result<(), ClientError> {
        match &self.strings {
            Some(ids) => table
                .pull_strings(ids, out, options)
                .map(|found| *statuses = found),
            None => table.pull_into(&self.numbers, out, statuses, options),
        }
    }

    pub fn pull_f32(
        &self,
        table: &blocking::Table,
        out: &mut [f32],
        options: &PullOptions,
    ) -> Result<Vec<Status>, ClientError> {
        match &self.strings {
            Some(ids) => table.pull_strings_f32(ids, out, options),
            None => table.pull_f32(&self.numbers, out, options),
        }
    }

    pub fn push(
        &self,
        table: &blocking::Table,
        mode: PushMode,
        values: Values<'_>,
        settings: &PushSettings,
    ) -> Result<PushReport, ClientError> {
        match &self.strings {
            Some(ids) => table.push_strings_with_settings(mode, ids, values, settings),
            None => table.push_with_settings(mode, &self.numbers, values, settings),
        }
    }
}

/// The keys of all tables of a pull, one table after the other.
#[derive(Debug, Default)]
pub struct ManyKeys {
    numbers: Vec<u64>,
    strings: Vec<String>,
}

/// Where one table's keys are in [`ManyKeys`].
#[derive(Debug)]
pub struct KeyRange {
    pub key_type: KeyType,
    positions: Range<usize>,
}

impl KeyRange {
    pub fn len(&self) -> usize {
        self.positions.len()
    }

    /// Whether a pull of them may create rows with string ids, which takes a push.
    pub fn may_push(&self, options: &PullOptions) -> bool {
        self.key_type == KeyType::String && options.missing == Missing::Init
    }

    /// An empty range fits any table, so it takes the table's key type.
    pub fn retype_if_empty(&mut self, key_type: KeyType) {
        if self.positions.is_empty() {
            self.key_type = key_type;
            self.positions = 0..0;
        }
    }
}

impl ManyKeys {
    /// Has room for one key of each table.
    pub fn for_tables(count: usize) -> Self {
        Self {
            numbers: Vec::with_capacity(count),
            strings: Vec::new(),
        }
    }

    /// Copies one table's keys, sets their `shape` and returns their place.
    ///
    /// # Errors
    /// `TypeError`, `OverflowError`, `InvalidError`.
    #[inline(always)]
    pub fn read(
        &mut self,
        given: &Bound<'_, PyAny>,
        key_type: KeyType,
        shape: &mut Shape,
    ) -> PyResult<KeyRange> {
        let positions = match key_type {
            KeyType::U64 => {
                let first = self.numbers.len();
                append_keys(given, &mut self.numbers, shape)?;
                first..self.numbers.len()
            }
            KeyType::String => {
                let first = self.strings.len();
                *shape = read_keys(given, &mut self.strings)?;
                first..self.strings.len()
            }
        };
        Ok(KeyRange {
            key_type,
            positions,
        })
    }

    /// Like [`ManyKeys::read`] for a table whose type is not certain.
    pub fn read_any(
        &mut self,
        given: &Bound<'_, PyAny>,
        likely: KeyType,
        shape: &mut Shape,
    ) -> PyResult<KeyRange> {
        let py = given.py();
        let list = Keys::list_of_iterator(given)?;
        let given = list.as_ref().unwrap_or(given);
        match self.read(given, likely, shape) {
            Err(error) if is_bad_argument(py, &error) => {
                let is_text = callbacks::call(py, "mneme.arrays", "begin_with_text", (given,))?;
                self.read(given, key_type(is_text.extract()?), shape)
            }
            read => read,
        }
    }

    /// Lets this thread's next call use their memory.
    pub fn give_back(self) {
        key_reader::give_back(self.strings);
    }

    pub const fn len(&self) -> usize {
        self.numbers.len() + self.strings.len()
    }

    pub fn lend(&self, range: &KeyRange) -> mneme_client::Keys<'_> {
        let positions = range.positions.clone();
        match range.key_type {
            KeyType::U64 => self.numbers[positions].into(),
            KeyType::String => self.strings[positions].into(),
        }
    }
}

/// The type of keys that are strings, or else integers.
pub const fn key_type(is_text: bool) -> KeyType {
    if is_text {
        KeyType::String
    } else {
        KeyType::U64
    }
}

/// The key of a string id: the XXH3-64 of its UTF-8 bytes.
#[pyfunction]
pub fn string_key(id: &str) -> u64 {
    mneme_client::string_key(id)
}
