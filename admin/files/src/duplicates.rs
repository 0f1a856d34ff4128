//! Duplicate keys of an import: found before the first row is stored.

use std::str::FromStr;

use mneme_proto::refusal::Refusal;
use mneme_proto::string_ids::KeyType;

use super::RowKeys;
use crate::limits::NAMES_LISTED_MAX;
use crate::{Entry, FileError, Order, Sorter, Spool};

/// What an import does when a key occurs in its file more than once.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
pub enum OnDuplicate {
    /// Store nothing and name the keys.
    #[default]
    Refuse,
    /// The row at the lowest position counts.
    First,
    /// The row at the highest position counts.
    Last,
}

impl FromStr for OnDuplicate {
    type Err = String;

    /// Parses the word that the command line uses.
    fn from_str(word: &str) -> Result<Self, String> {
        match word {
            "refuse" => Ok(Self::Refuse),
            "first" => Ok(Self::First),
            "last" => Ok(Self::Last),
            _ => Err(format!(
                "on_duplicate: '{word}' is none of refuse, first and last"
            )),
        }
    }
}

/// Why the keys of a file are refused.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// Some keys occur more than once.
    #[error(transparent)]
    Duplicates(DuplicateKeys),
    /// Two different string ids have the same hash. No duplicate policy resolves that.
    #[error(transparent)]
    Collision(Refusal),
}

/// Keys that occur in a file more than once.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.line())]
pub struct DuplicateKeys {
    /// The first few duplicate keys, ascending, each with its first two positions.
    pub named: Vec<(String, usize, usize)>,
    /// The number of keys that occur more than once.
    pub total: usize,
}

impl DuplicateKeys {
    fn line(&self) -> String {
        let describe = |(key, a, b): &(String, _, _)| format!("key {key} at positions {a} and {b}");
        let named = Vec::from_iter(self.named.iter().map(describe));
        let rest = self.total - self.named.len();
        let more = if rest > 0 {
            format!(" and {rest} more keys")
        } else {
            String::new()
        };
        format!(
            "duplicate keys: {}{more}; --on-duplicate first or last takes one row of each",
            named.join(", ")
        )
    }
}

/// Returns for each row whether `policy` keeps it, or `None` if there are no duplicate keys.
///
/// # Errors
/// [`DuplicateKeys`] if `policy` is to refuse and a key occurs more than once.
pub fn keep_mask(all: &RowKeys, policy: OnDuplicate) -> Result<Option<Vec<bool>>, KeysError> {
    let mut sorted = Vec::from_iter(all.entries().zip(0..));
    sorted.sort_by_key(|(entry, _)| entry.key);
    let mut search = Search::new(policy, all.key_type());
    let mut keep = None;
    for (entry, at) in sorted {
        if let Some(dropped) = search.next(entry, at) {
            keep.get_or_insert_with(|| vec![true; all.numbers.len()])[dropped as usize] = false;
        }
    }
    search.finish().map(|()| keep)
}

/// The rows of duplicate keys that an import leaves out, by their positions in ascending order.
#[derive(Debug)]
pub struct Dropped(Spool);

impl Default for Dropped {
    fn default() -> Self {
        Self(Spool::new(KeyType::U64))
    }
}

impl Dropped {
    /// The number of these rows.
    #[must_use]
    pub const fn count(&self) -> u64 {
        self.0.count()
    }

    /// Returns a function that says whether the row at a position is kept. Positions must ascend.
    pub fn keeps(&self) -> impl FnMut(u64) -> Result<bool, FileError> {
        let mut reader = self.0.reader();
        let mut next = None;
        move |at| {
            while next < Some(at) {
                next = Some(reader.advance()?.map_or(u64::MAX, |entry| entry.key));
            }
            Ok(next != Some(at))
        }
    }
}

/// As [`keep_mask`], for any number of keys.
///
/// # Errors
/// The outer error is that of a temporary file.
pub fn find_duplicates(
    all: &Spool,
    policy: OnDuplicate,
) -> Result<Result<Dropped, KeysError>, FileError> {
    let mut sorter = Sorter::new(Order::Keys, all.sibling());
    all.for_each(|at, entry| sorter.push(entry.with(&at.to_le_bytes())))?;
    let mut search = Search::new(policy, all.key_type());
    let mut dropped = Sorter::new(Order::Keys, Spool::new(KeyType::U64));
    sorter.for_each(|entry| {
        let at = u64::from_le_bytes(entry.payload.try_into().expect("it is a position"));
        search.next(entry, at).map_or(Ok(()), |at| dropped.push(at))
    })?;
    let dropped = Dropped(dropped.last_of_each()?);
    Ok(search.finish().map(|()| dropped))
}

/// Looks for duplicates among keys that arrive sorted.
struct Search {
    policy: OnDuplicate,
    key_type: KeyType,
    /// The previous key with its position, its string id, and how often it has been repeated.
    last: Option<(u64, u64)>,
    last_id: String,
    repeats: u64,
    found: DuplicateKeys,
    collision: Option<Refusal>,
}

impl Search {
    const fn new(policy: OnDuplicate, key_type: KeyType) -> Self {
        let found = DuplicateKeys {
            named: Vec::new(),
            total: 0,
        };
        Self {
            policy,
            key_type,
            last: None,
            last_id: String::new(),
            repeats: 0,
            found,
            collision: None,
        }
    }

    /// Takes the key at the position `at`. Returns the position of a row to leave out.
    fn next(&mut self, entry: Entry<'_>, at: u64) -> Option<u64> {
        let last = self.last.replace((entry.key, at));
        let Some((_, before)) = last.filter(|(key, _)| *key == entry.key) else {
            entry.id.clone_into(&mut self.last_id);
            self.repeats = 0;
            return None;
        };
        if self.key_type == KeyType::String && self.last_id != entry.id {
            let mut ids = [(before, self.last_id.clone()), (at, entry.id.to_owned())];
            ids.sort();
            let [(_, stored), (_, pushed)] = ids;
            self.collision
                .get_or_insert(Refusal::IdCollision { stored, pushed });
        }
        self.repeats += 1;
        self.found.total += usize::from(self.repeats == 1);
        if self.repeats == 1 && self.found.total <= NAMES_LISTED_MAX {
            let text = match self.key_type {
                KeyType::U64 => entry.key.to_string(),
                KeyType::String => entry.id.to_owned(),
            };
            self.found.named.push((text, before as usize, at as usize));
        }
        match self.policy {
            OnDuplicate::Refuse => None,
            OnDuplicate::First => Some(at),
            OnDuplicate::Last => Some(before),
        }
    }

    fn finish(self) -> Result<(), KeysError> {
        match self.collision {
            Some(collision) => Err(KeysError::Collision(collision)),
            None if self.policy == OnDuplicate::Refuse && self.found.total > 0 => {
                Err(KeysError::Duplicates(self.found))
            }
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keep_mask(keys: &[u64], policy: OnDuplicate) -> Result<Option<Vec<bool>>, DuplicateKeys> {
        super::keep_mask(&keys.to_vec().into(), policy).map_err(|error| match error {
            KeysError::Duplicates(keys) => keys,
            KeysError::Collision(_) => panic!("integers have no ids"),
        })
    }

    #[test]
    fn duplicates_are_refused_by_default_naming_key_and_positions() {
        let refused = keep_mask(&[1, 2, 1], OnDuplicate::Refuse).expect_err("1 stands twice");
        assert_eq!(refused.named, [("1".into(), 0, 2)]);
        assert_eq!(
            refused.to_string(),
            "duplicate keys: key 1 at positions 0 and 2; --on-duplicate first or last takes one \
             row of each"
        );
    }

    #[test]
    fn first_and_last_keep_one_row_of_each_key() {
        let keys = [1, 2, 1, u64::MAX, 1];
        let first = keep_mask(&keys, OnDuplicate::First).expect("first");
        assert_eq!(first, Some(vec![true, true, false, true, false]));
        let last = keep_mask(&keys, OnDuplicate::Last).expect("last");
        assert_eq!(last, Some(vec![false, true, false, true, true]));
    }

    #[test]
    fn unique_keys_need_no_mask() {
        assert_eq!(keep_mask(&[3, 1, 2, 0], OnDuplicate::Refuse), Ok(None));
        assert_eq!(keep_mask(&[], OnDuplicate::Refuse), Ok(None));
    }

    #[test]
    fn many_duplicates_are_counted_and_some_named() {
        let keys: Vec<u64> = (0..40).map(|i| i / 2).collect();
        let refused = keep_mask(&keys, OnDuplicate::Refuse).expect_err("twenty");
        assert_eq!((refused.named.len(), refused.total), (10, 20));
        assert!(refused.to_string().contains("and 10 more keys"));
    }
}
