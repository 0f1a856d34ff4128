//! Fields that older records on disk do not have.
//!
//! The catalogue stores its records in postcard, which writes fields in order, without names or
//! lengths. A reader must therefore know which fields a record's version had. A new field, at any
//! depth of a record, is marked as follows and gets its type's default in older records:
//!
//! ```ignore
//! #[serde(deserialize_with = "mneme_proto::since::version::<2, _, _>")]
//! added: Option<Added>,
//! ```
//!
//! A record is written in the oldest version that can hold it, so that the release before can read
//! it until a cluster uses something new. A field that is newer than that release also takes
//! `skip_serializing_if = "mneme_proto::since::omits::<5, _>"`, and a variant's first field takes
//! `serialize_with = "mneme_proto::since::needs::<5, _, _>"`.
//!
//! A type that is also part of a message gains a tagged field instead: see `tags.rs`.
//!
//! serde passes no context to these functions, so the record's version is kept in a thread-local.

use std::cell::Cell;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

thread_local! {
    /// The version of the record that is being read, or `u32::MAX` outside of `reading`.
    static READING: Cell<u32> = const { Cell::new(u32::MAX) };
    /// The version that is being written, and the lowest version that the fields so far need.
    static WRITING: Cell<(u32, u32)> = const { Cell::new((u32::MAX, 0)) };
}

/// Restores the previous version when [`reading`] ends, even if `read` panics.
struct Reading {
    before: u32,
}

impl Drop for Reading {
    fn drop(&mut self) {
        READING.set(self.before);
    }
}

/// Runs `read`, which deserialises a record of this version.
pub fn reading<T>(version: u32, read: impl FnOnce() -> T) -> T {
    let _reading = Reading {
        before: READING.replace(version),
    };
    read()
}

/// Calls `write` to serialise a record in the version `oldest`. If a field turns out to need a
/// later version, calls it again with that version.
pub fn writing<T>(oldest: u32, write: impl Fn(u32) -> T) -> T {
    let before = WRITING.replace((oldest, oldest));
    let mut written = write(oldest);
    while let (version, needed) = WRITING.get()
        && version < needed
    {
        WRITING.set((needed, needed));
        written = write(needed);
    }
    WRITING.set(before);
    written
}

pub(crate) fn need(version: u32) {
    let (writing, needed) = WRITING.get();
    WRITING.set((writing, needed.max(version)));
}

/// For `skip_serializing_if`: true if the version being written is older than `SINCE`. A field with
/// a non-default value also makes `writing` start over in version `SINCE`.
pub fn omits<const SINCE: u32, T: Default + PartialEq>(field: &T) -> bool {
    if *field != T::default() {
        need(SINCE);
    }
    WRITING.get().0 < SINCE
}

/// Serialises a value that only records of version `SINCE` and later can hold.
///
/// # Errors
/// If the value cannot be serialised.
pub fn needs<const SINCE: u32, T, S>(value: &T, to: S) -> Result<S::Ok, S::Error>
where
    T: Serialize,
    S: Serializer,
{
    need(SINCE);
    value.serialize(to)
}

/// Deserialises a field that records have since version `SINCE`.
///
/// # Errors
/// If the field cannot be deserialised.
pub fn version<'de, const SINCE: u32, T, D>(from: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    version_or::<SINCE, T, D>(from, T::default())
}

/// Deserialises a field that was added in version `SINCE`. For an older record it reads nothing and
/// returns `before`.
///
/// # Errors
/// If the field cannot be deserialised.
pub fn version_or<'de, const SINCE: u32, T, D>(from: D, before: T) -> Result<T, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    if READING.get() < SINCE {
        return Ok(before);
    }
    T::deserialize(from)
}

#[cfg(test)]
mod tests {
    use serde::Serialize;

    use super::*;

    #[derive(Serialize)]
    struct First {
        name: String,
        number: u64,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Third {
        name: String,
        #[serde(deserialize_with = "version::<2, _, _>")]
        second: Option<u64>,
        number: u64,
        #[serde(deserialize_with = "version::<3, _, _>")]
        third: Vec<u8>,
    }

    /// The records are in a list, so that reading one byte too many would corrupt the next one.
    #[test]
    fn a_field_is_read_only_from_versions_that_have_it() {
        let first = |number| First {
            name: "a".into(),
            number,
        };
        let old = postcard::to_vec(&[first(1), first(2)]).expect("room");
        let read = reading(1, || postcard::from_bytes::<[Third; 2]>(&old)).expect("both");
        let third = |number| Third {
            name: "a".into(),
            second: None,
            number,
            third: Vec::new(),
        };
        assert_eq!(read, [third(1), third(2)]);
        let new = Third {
            second: Some(7),
            third: vec![8],
            ..third(1)
        };
        let bytes = postcard::to_vec(&new).expect("room");
        assert_eq!(postcard::from_bytes::<Third>(&bytes).expect("today's"), new);
        assert!(
            reading(2, || postcard::from_bytes::<Third>(&bytes)).is_ok_and(|r| r.third.is_empty())
        );
    }
}
