//! Fields that older records on disk do not have.
//!
//! The catalogue keeps its records in postcard, which writes fields one after the other, without
//! names or lengths: whoever reads a record must know which fields its version had. A field that
//! was added says so, at any depth of a record, and is its type's default in older ones:
//!
//! ```ignore
//! #[serde(deserialize_with = "mneme_proto::since::version::<2, _, _>")]
//! added: Option<Added>,
//! ```
//!
//! serde hands a field nothing but the bytes to come, so the version is kept for the thread while
//! it reads one record.

use std::cell::Cell;

use serde::{Deserialize, Deserializer};

thread_local! {
    /// The version of the record that is being read; the newest where none is.
    static READING: Cell<u32> = const { Cell::new(u32::MAX) };
}

/// Ends what [`reading`] began, also where `read` panics.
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

/// Deserialises a field that records have since version `SINCE`.
///
/// # Errors
/// Those of the field.
pub fn version<'de, const SINCE: u32, T, D>(from: D) -> Result<T, D::Error>
where
    T: Default + Deserialize<'de>,
    D: Deserializer<'de>,
{
    version_or::<SINCE, T, D>(from, T::default())
}

/// The same for a field that is `before` in older records.
///
/// # Errors
/// Those of the field.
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

    /// Within lists, where every byte counts for the ones behind it.
    #[test]
    fn a_field_is_looked_for_where_it_was_written() {
        let first = |number| First {
            name: "a".into(),
            number,
        };
        let old = postcard::to_stdvec(&[first(1), first(2)]).expect("room");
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
        let bytes = postcard::to_stdvec(&new).expect("room");
        assert_eq!(postcard::from_bytes::<Third>(&bytes).expect("today's"), new);
        assert!(
            reading(2, || postcard::from_bytes::<Third>(&bytes)).is_ok_and(|r| r.third.is_empty())
        );
    }
}
