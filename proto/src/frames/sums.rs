//! Sums of rows, which a node adds up so that fewer rows travel. They need wire 7.
//!
//! A list of *terms* describes them. A term is the index of a row, and has [`FIRST`] set if it
//! begins the next sum.
//!
//! ```text
//! pull    = a pull without state or slots, term u32 x terms (indexes of its keys)
//! pulled  = its answer up to the rows, f32 x dim x sums
//! payload = term u32 x terms, row x rows, rows u32 (with PUSH_OF_SUMS; one sum for each key)
//! ```
//!
//! If a group of such a pull is refused, the answer is that of an ordinary pull.

use fearless_simd::{Level, dispatch};
use zerocopy::FromBytes;
use zerocopy::little_endian::U32;

use crate::frame::{FrameError, PUSH_OF_SUMS, PullGroup, PullHeader, PushView};
use crate::limits::{FRAME_BODY_BYTES_MAX, SUMMED_BYTES_MAX};
use crate::pooling::{Format, Piece, Sums};
use crate::schema::Dtype;
use crate::views::malformed;

/// Set in the first term of each sum.
pub const FIRST: u32 = 1 << 31;

/// The terms of some sums.
#[derive(Debug, Clone, Copy)]
pub struct Terms<'a>(pub &'a [U32]);

/// Splits the body of a pull into an ordinary pull and what follows its keys.
#[must_use]
pub fn split_pull(body: &[u8]) -> (&[u8], &[u8]) {
    let bytes = PullHeader::ref_from_prefix(body).map_or(0, |(header, _)| {
        let groups = header.groups.get() as usize * size_of::<PullGroup>();
        size_of::<PullHeader>() + groups + header.keys.get() as usize * size_of::<u64>()
    });
    (body.split_at_checked(bytes).filter(|_| bytes > 0)).unwrap_or((body, &[]))
}

impl<'a> Terms<'a> {
    /// Parses terms whose indexes are below `rows`. Returns them and the number of their sums, each
    /// of which takes `sum_bytes`.
    ///
    /// # Errors
    /// [`FrameError::Malformed`], also for more work or more sums than a frame may ask for (I-12).
    pub fn parse(
        bytes: &'a [u8],
        rows: usize,
        sum_bytes: usize,
    ) -> Result<(Self, usize), FrameError> {
        let terms = <[U32]>::ref_from_bytes(bytes).unwrap_or_default();
        let (mut sums, mut last_row) = (0, 0);
        for term in terms {
            sums += term.get() / FIRST;
            last_row = last_row.max(term.get() % FIRST);
        }
        let why = if terms.first().is_none_or(|term| term.get() < FIRST) {
            "the first term does not begin a sum"
        } else if last_row as usize >= rows {
            "a term names a row that the frame lacks"
        } else if terms.len() * sum_bytes > SUMMED_BYTES_MAX
            || sums as usize * sum_bytes > FRAME_BODY_BYTES_MAX as usize
        {
            "the frame has too many terms or sums"
        } else {
            return Ok((Self(terms), sums as usize));
        };
        Err(malformed("terms", why))
    }

    /// The terms and the rows of a push, if its payload has sums.
    #[inline]
    #[must_use]
    pub fn of_push(view: &PushView<'a>) -> Option<(Self, &'a [u8])> {
        (view.header.flags & PUSH_OF_SUMS != 0).then_some(())?;
        let (terms, rows) = split_payload(view.payload, view.header.value_bytes.get())?;
        Some((Self(<[U32]>::ref_from_bytes(terms).ok()?), rows))
    }

    /// Where each sum begins, and then where the last one ends.
    #[must_use]
    pub fn bounds(self) -> Vec<usize> {
        // Sums are short and uneven, so a branch would often be mispredicted.
        let mut bounds = vec![0; self.0.len() + 1];
        let mut sums = 0;
        for (at, term) in self.0.iter().enumerate() {
            bounds[sums] = at;
            sums += (term.get() / FIRST) as usize;
        }
        bounds[sums] = self.0.len();
        bounds.truncate(sums + 1);
        bounds
    }

    /// Removes the terms of the first `sums` sums, and returns them.
    #[must_use]
    pub fn split_off(&mut self, sums: usize) -> Self {
        let mut begun = 0;
        let end = self.0.iter().position(|term| {
            begun += (term.get() / FIRST) as usize;
            begun > sums
        });
        let first;
        (first, self.0) = self.0.split_at(end.unwrap_or(self.0.len()));
        Self(first)
    }

    /// Writes each sum to `out`, with the bits that [`Format::sum`] gives.
    pub fn add_up(self, format: Format<'_>, rows: &[u8], row_bytes: usize, out: Sums<'_>) {
        let row = |term: &U32| &rows[(term.get() % FIRST) as usize * row_bytes..][..row_bytes];
        let piece = Piece {
            rows: &Vec::from_iter(self.0.iter().map(row)),
            first: 0,
            bounds: &self.bounds(),
            weights: None,
        };
        dispatch!(Level::new(), _ => format.sum(piece, out, |_| ()));
    }

    /// [`Terms::add_up`] for rows of `dim` f32.
    pub fn add_up_f32(self, rows: &[u8], dim: usize, values: &mut [f32]) {
        let stride = dim;
        let out = Sums {
            values,
            dim,
            stride,
        };
        self.add_up(Format::Plain(Dtype::F32), rows, dim * size_of::<f32>(), out);
    }
}

fn split_payload(payload: &[u8], value_bytes: u32) -> Option<(&[u8], &[u8])> {
    let (rest, rows) = U32::ref_from_suffix(payload).ok()?;
    let rows_bytes = rows.get() as usize * value_bytes as usize;
    Some(rest.split_at(rest.len().checked_sub(rows_bytes)?))
}

/// Checks the payload of a push of sums.
pub(super) fn check_payload(payload: &[u8], keys: u32, value_bytes: u32) -> Result<(), FrameError> {
    let has_floats = value_bytes > 0 && value_bytes.is_multiple_of(4);
    let split = split_payload(payload, value_bytes).filter(|_| has_floats);
    let (terms, rows) = split.ok_or_else(|| malformed("push", "it lacks the rows of its sums"))?;
    let value_bytes = value_bytes as usize;
    match Terms::parse(terms, rows.len() / value_bytes, value_bytes)? {
        (_, sums) if sums == keys as usize => Ok(()),
        (_, sums) => Err(malformed("push", format!("{sums} sums for {keys} keys"))),
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    const TERMS: [u32; 5] = [FIRST | 2, 0, 2, FIRST | 1, FIRST];

    #[test]
    fn sums_follow_their_terms() {
        let (mut terms, sums) = Terms::parse(TERMS.as_bytes(), 3, 4).unwrap();
        assert_eq!((sums, terms.bounds()), (3, vec![0, 3, 4, 5]));
        let mut out = [9.0; 2];
        (terms.split_off(2)).add_up_f32([1.0_f32, 10.0, 100.0].as_bytes(), 1, &mut out);
        assert_eq!(out, [201.0, 10.0]);
        assert_eq!(terms.bounds(), [0, 1]);
    }

    /// I-12
    #[test]
    fn wrong_and_excessive_terms_are_refused() {
        let terms = TERMS.as_bytes();
        for wrong in [&terms[4..], &terms[..6], &[]] {
            assert!(Terms::parse(wrong, 3, 4).is_err());
        }
        assert!(Terms::parse(terms, 2, 4).is_err());
        assert!(Terms::parse(terms, 3, FRAME_BODY_BYTES_MAX as usize / 2).is_err());
        assert!(Terms::parse(&terms[..12], 3, SUMMED_BYTES_MAX / 2).is_err());
        let payload = [terms, &[0; 12], &3_u32.to_le_bytes()].concat();
        assert_eq!(check_payload(&payload, 3, 4), Ok(()));
        for (keys, value_bytes) in [(2, 4), (3, 0), (3, 2), (3, 16)] {
            assert!(check_payload(&payload, keys, value_bytes).is_err());
        }
    }
}
