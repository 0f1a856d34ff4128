//! The keys of some rows: integers, or string ids with their hashes.

use std::collections::BTreeSet;

use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::string_ids::{KeyType, string_key};

use crate::Entry;

/// A key for each of some rows.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RowKeys {
    /// The integer keys, or the hashes of the string ids.
    pub numbers: Vec<u64>,
    /// The string ids, where the rows have them.
    pub strings: Option<Vec<String>>,
}

impl From<Vec<u64>> for RowKeys {
    fn from(numbers: Vec<u64>) -> Self {
        Self {
            numbers,
            strings: None,
        }
    }
}

impl RowKeys {
    /// The ids that a careless list may stand for, and lacks: its string ids without blanks or
    /// quotes around them, and their fields between commas, semicolons and tabs.
    #[must_use]
    pub fn likely_meant(&self) -> Self {
        let ids = || self.strings.iter().flatten().map(String::as_str);
        let separators = [',', ';', '\t'];
        let doubtful = ids().filter(|id| is_padded(id) || id.contains(separators));
        let fields = doubtful.flat_map(|id| id.split(separators));
        let fields = fields.map(|field| field.trim().trim_matches('"'));
        let mut meant = BTreeSet::from_iter(fields.filter(|field| !field.is_empty()));
        for id in ids() {
            meant.remove(id);
        }
        Self::of_strings(meant.into_iter().map(String::from).collect())
    }

    /// Creates keys from string ids by hashing them.
    #[must_use]
    pub fn of_strings(ids: Vec<String>) -> Self {
        Self {
            numbers: ids.iter().map(|id| string_key(id)).collect(),
            strings: Some(ids),
        }
    }

    /// Whether the keys are integers or strings.
    #[must_use]
    pub fn key_type(&self) -> KeyType {
        self.strings
            .as_ref()
            .map_or(KeyType::U64, |_| KeyType::String)
    }

    /// The key at position `at` as text: its string id, or its decimal digits.
    #[must_use]
    pub fn text(&self, at: usize) -> String {
        match &self.strings {
            Some(ids) => ids[at].clone(),
            None => self.numbers[at].to_string(),
        }
    }

    /// The keys as entries of a spool.
    #[doc(hidden)]
    pub fn entries(&self) -> impl Iterator<Item = Entry<'_>> {
        self.numbers.iter().enumerate().map(|(at, key)| Entry {
            id: self.strings.as_ref().map_or("", |ids| &ids[at]),
            ..(*key).into()
        })
    }

    /// The keys at these positions.
    #[must_use]
    pub fn select(&self, positions: impl Iterator<Item = usize> + Clone) -> Self {
        Self {
            numbers: positions.clone().map(|at| self.numbers[at]).collect(),
            strings: self
                .strings
                .as_ref()
                .map(|ids| positions.map(|at| ids[at].clone()).collect()),
        }
    }

    /// Parses an id as an integer key.
    #[doc(hidden)]
    pub fn integer_of(id: &str) -> Result<u64, String> {
        integer(id).ok_or_else(|| {
            format!("id '{id:.40}' is no integer: make the table with --key-type string")
        })
    }

    /// Converts the keys to the `wanted` type. Integers and their decimal strings convert to each
    /// other.
    ///
    /// # Errors
    /// An id is not an integer, or is too long. The text names the first such id.
    pub fn into_type(self, wanted: KeyType) -> Result<Self, String> {
        match (&self.strings, wanted) {
            (None, KeyType::U64) => Ok(self),
            (None, KeyType::String) => Ok(Self::of_strings(
                self.numbers.iter().map(u64::to_string).collect(),
            )),
            (Some(ids), KeyType::U64) => {
                let numbers = ids.iter().map(|id| Self::integer_of(id));
                Ok(numbers.collect::<Result<Vec<_>, _>>()?.into())
            }
            (Some(ids), KeyType::String) => {
                if let Some(at) = ids.iter().position(|id| id.len() > ID_BYTES_MAX) {
                    let why = format!("the id at position {at} is longer than {ID_BYTES_MAX} B");
                    return Err(why);
                }
                Ok(self)
            }
        }
    }
}

/// The key column of a file that is being written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyColumn {
    /// The file has no keys.
    None,
    /// u64.
    Integers,
    /// String ids, with the length of the longest in bytes (at least 1).
    Strings(usize),
}

impl KeyColumn {
    /// The kind of column that can hold these keys.
    #[must_use]
    pub fn of(keys: &RowKeys) -> Self {
        let longest = |ids: &Vec<String>| ids.iter().map(String::len).fold(1, usize::max);
        keys.strings
            .as_ref()
            .map(longest)
            .map_or(Self::Integers, Self::Strings)
    }
}

/// Parses an integer key. A negative one is taken as its two's complement.
pub(crate) fn integer(text: &str) -> Option<u64> {
    let text = text.trim();
    text.parse()
        .or_else(|_| text.parse().map(i64::cast_unsigned))
        .ok()
}

/// Whether a string id has blanks or quotes around it, as a careless export leaves them.
#[must_use]
pub fn is_padded(id: &str) -> bool {
    id.trim() != id || id.len() > 2 && id.starts_with('"') && id.ends_with('"')
}

/// The warning about this number of ids for which [`is_padded`] holds.
#[must_use]
pub fn padded_warning(ids: u64) -> Option<String> {
    let plural = if ids == 1 { "" } else { "s" };
    (ids > 0).then(|| {
        format!(
            "blanks or quotes around {ids} id{plural} count as part of the id: if that is not \
             intended, remove them and run this again"
        )
    })
}
