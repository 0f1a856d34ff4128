//! Walks Thrift's compact encoding without allocating. The `parquet` crate allocates what footers
//! and page headers claim, so their claims are checked with this first (I-12).

use crate::limits::{PARQUET_DEPTH_MAX, PARQUET_LIST_MAX};

pub(super) const I32: u8 = 5;
pub(super) const I64: u8 = 6;
pub(super) const BINARY: u8 = 8;
pub(super) const LIST: u8 = 9;
pub(super) const STRUCT: u8 = 12;

/// The error text for truncated metadata.
pub(super) const CUT_OFF: &str = "its metadata are cut off";

pub(super) type Walked<T> = Result<T, String>;

/// The bytes that are still to be read.
pub(super) struct Walker<'a>(pub &'a [u8]);

impl<'a> Walker<'a> {
    pub fn bytes(&mut self, count: u64) -> Walked<&'a [u8]> {
        let split = usize::try_from(count)
            .ok()
            .and_then(|count| self.0.split_at_checked(count));
        let taken;
        (taken, self.0) = split.ok_or(CUT_OFF)?;
        Ok(taken)
    }

    fn byte(&mut self) -> Walked<u8> {
        Ok(self.bytes(1)?[0])
    }

    pub fn varint(&mut self) -> Walked<u64> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            value |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Ok(value);
            }
        }
        Err("its metadata hold a number of more than 64 bits".into())
    }

    /// An i32 that is a size or a count.
    pub fn count(&mut self) -> Walked<u64> {
        match self.varint()? {
            zigzag if zigzag.is_multiple_of(2) && zigzag >> 32 == 0 => Ok(zigzag / 2),
            _ => Err("its metadata hold a size that is negative or too large".into()),
        }
    }

    pub fn binary(&mut self) -> Walked<&'a [u8]> {
        let length = self.varint()?;
        self.bytes(length)
    }

    /// The length of a list and the type of its elements.
    pub fn list(&mut self) -> Walked<(u64, u8)> {
        let head = self.byte()?;
        let length = match head >> 4 {
            15 => self.varint()?,
            short => short.into(),
        };
        if length > PARQUET_LIST_MAX {
            return Err(format!(
                "its metadata claim a list of {length} entries, over the limit of \
                 {PARQUET_LIST_MAX}"
            ));
        }
        Ok((length, head & 15))
    }

    /// The id and the type of a struct's next field. `id` is that of the field before, or 0.
    pub fn field(&mut self, id: u64) -> Walked<Option<(u64, u8)>> {
        let head = self.byte()?;
        Ok(match (head >> 4, head & 15) {
            (_, 0) => None,
            (0, kind) => Some((self.count()? & 0xFFFF, kind)),
            (step, kind) => Some((id + u64::from(step), kind)),
        })
    }

    /// Walks a struct. `read` either consumes a field and returns true, or returns false to skip
    /// it. Fails if a field's type differs from `types`, which starts at field id 1: the `parquet`
    /// crate ignores declared types, so it would parse such a field differently.
    pub fn fields(
        &mut self,
        types: &[u8],
        mut read: impl FnMut(&mut Self, u64) -> Walked<bool>,
    ) -> Walked<()> {
        let mut id = 0;
        while let Some((next, kind)) = self.field(id)? {
            id = next;
            let known = (id as usize).checked_sub(1).and_then(|at| types.get(at));
            if known.is_some_and(|known| *known != kind) {
                return Err("its metadata hold a field of the wrong type".into());
            }
            if known.is_none() || !read(self, id)? {
                self.skip(kind, 0)?;
            }
        }
        Ok(())
    }

    pub fn skip(&mut self, kind: u8, depth: usize) -> Walked<()> {
        if depth > PARQUET_DEPTH_MAX {
            return Err(format!(
                "its metadata are nested more than {PARQUET_DEPTH_MAX} deep"
            ));
        }
        match kind {
            1 | 2 => (),
            3 => drop(self.byte()?),
            4 | I32 | I64 => drop(self.varint()?),
            7 => drop(self.bytes(8)?),
            BINARY => drop(self.binary()?),
            LIST | 10 => {
                let (length, kind) = self.list()?;
                // A boolean in a list takes a byte.
                let kind = if matches!(kind, 1 | 2) { 3 } else { kind };
                (0..length).try_for_each(|_| self.skip(kind, depth + 1))?;
            }
            STRUCT => {
                while let Some((_, kind)) = self.field(0)? {
                    self.skip(kind, depth + 1)?;
                }
            }
            13 => drop(self.bytes(16)?),
            _ => return Err("its metadata hold a value of an unknown type".into()),
        }
        Ok(())
    }
}
