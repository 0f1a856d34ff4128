//! String ids: the key of a row is the XXH3-64 (seed 0) of its id's UTF-8 bytes.
//!
//! The hash is frozen by `golden/string_ids.json`. Frames, log entries and sealed files hold a list
//! of ids in one form: for each a little-endian u16 with its length, then its bytes.

use mneme_macros::{Word, serializable};

use crate::limits::ID_BYTES_MAX;

/// The type of the keys by which callers address the rows of a hashed table.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Word)]
#[serde(rename_all = "lowercase")]
pub enum KeyType {
    /// Integers of 64 bits.
    #[default]
    U64,
    /// Strings. Nodes store each string with its row.
    String,
}

/// The key of a string id.
#[must_use]
pub fn string_key(id: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64(id.as_bytes())
}

/// Bytes that an id takes in a list.
#[must_use]
pub const fn listed_bytes(id: &str) -> usize {
    size_of::<u16>() + id.len()
}

/// Appends an id to a list.
///
/// # Panics
/// If it is longer than [`ID_BYTES_MAX`]: ids are checked where they enter.
pub fn append(list: &mut Vec<u8>, id: &str) {
    assert!(
        id.len() <= ID_BYTES_MAX,
        "an id was checked where it entered"
    );
    list.extend_from_slice(&(id.len() as u16).to_le_bytes());
    list.extend_from_slice(id.as_bytes());
}

/// The ids of a list, in order. Iteration ends at the first bytes that are no id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct IdList<'a>(pub &'a [u8]);

impl<'a> IdList<'a> {
    /// The list, if `bytes` are exactly the ids of `keys`.
    pub fn of_keys(bytes: &'a [u8], keys: impl IntoIterator<Item = u64>) -> Option<Self> {
        let mut rest = Self(bytes);
        let same = rest.by_ref().map(string_key).eq(keys);
        (same && rest.0.is_empty()).then_some(Self(bytes))
    }

    /// Takes the first `count` ids off the list.
    #[must_use]
    pub fn split_off_first(&mut self, count: usize) -> Self {
        let all = self.0;
        Self(&all[..self.by_ref().take(count).map(listed_bytes).sum::<usize>()])
    }
}

impl<'a> Iterator for IdList<'a> {
    type Item = &'a str;

    fn next(&mut self) -> Option<&'a str> {
        let (length, rest) = self.0.split_first_chunk()?;
        let (id, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;
        let id = str::from_utf8(id)
            .ok()
            .filter(|id| id.len() <= ID_BYTES_MAX)?;
        self.0 = rest;
        Some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The keys match a file made by the reference implementation of XXH3.
    #[test]
    fn keys_are_frozen() {
        let golden = include_str!("../../golden/string_ids.json");
        let golden: Vec<(String, String)> = serde_json::from_str(golden).expect("pairs");
        assert!(golden.len() > 10);
        for (id, key) in golden {
            assert_eq!(string_key(&id).to_string(), key, "{id:?}");
        }
    }

    #[test]
    fn an_id_list_is_accepted_only_if_it_matches_its_keys() {
        let (ids, mut bytes) = (["", "ü", "sku-17"], Vec::new());
        ids.iter().for_each(|id| append(&mut bytes, id));
        let keys = ids.map(string_key);
        let mut list = IdList::of_keys(&bytes, keys).expect("its own");
        assert!(list.split_off_first(2).eq(["", "ü"]) && list.eq(["sku-17"]));
        assert_eq!(IdList::of_keys(&bytes, [1, 2, 3]), None);
        assert_eq!(IdList::of_keys(&bytes[..bytes.len() - 1], keys), None);
        bytes.push(0);
        assert_eq!(IdList::of_keys(&bytes, keys), None);
    }
}
