//! Batch frames: several pulls and pushes for one node in one round trip. The answer is a batch
//! with one item for each request, in the same order.
//!
//! ```text
//! batch = items u32, ItemHeader x items, body x items
//! ```

use bytes::Bytes;
use zerocopy::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::frame::{FrameError, FrameKind};
use crate::limits::BATCH_ITEMS_MAX;
use crate::views::{bounded, malformed, nothing_left, take, take_bytes, take_many};

/// The kind and the size of an item.
#[derive(Debug, Clone, Copy, FromBytes, IntoBytes, KnownLayout, Immutable, Unaligned)]
#[repr(C)]
pub struct ItemHeader {
    /// A [`FrameKind`], or 0 for a request that has no answer.
    kind: U32,
    body_bytes: U32,
}

impl ItemHeader {
    /// The header of a request.
    #[inline]
    #[must_use]
    pub const fn new(kind: FrameKind, bytes: usize) -> Self {
        Self {
            kind: U32::new(kind as u32),
            body_bytes: U32::new(bytes as u32),
        }
    }

    /// Whether the item is of this kind.
    #[inline]
    #[must_use]
    pub const fn is(self, kind: FrameKind) -> bool {
        self.kind.get() == kind as u32
    }

    /// The item's kind; `None` for a request that has no answer, and for an unknown kind.
    #[inline]
    #[must_use]
    pub fn kind(self) -> Option<FrameKind> {
        FrameKind::from_byte(self.kind.get().try_into().ok()?)
    }

    /// The size of the item's body.
    #[inline]
    #[must_use]
    pub const fn bytes(self) -> usize {
        self.body_bytes.get() as usize
    }
}

/// Splits the body of a batch into its headers and what follows them. [`parse`] checks more.
#[inline]
#[must_use]
pub fn headers(body: &[u8]) -> Option<(&[ItemHeader], &[u8])> {
    let (count, rest) = U32::ref_from_prefix(body).ok()?;
    <[ItemHeader]>::ref_from_prefix_with_elems(rest, count.get() as usize).ok()
}

/// The kind and body of a frame in a batch. In an answer, `None` stands for a push whose outcome
/// the node does not know, or for a pull that would hold up the others and must be sent alone.
pub type Item<B> = Option<(FrameKind, B)>;

/// The body of a batch frame. The items' bodies are not copied.
#[must_use]
pub fn encode(items: Vec<Item<Vec<Bytes>>>) -> Vec<Bytes> {
    let bytes = |parts: &[Bytes]| parts.iter().map(Bytes::len).sum();
    let sizes = items
        .iter()
        .map(|item| item.as_ref().map(|(kind, parts)| (*kind, bytes(parts))));
    let mut body = vec![head(sizes)];
    body.extend(items.into_iter().flatten().flat_map(|(_, parts)| parts));
    body
}

/// The start of a batch's body, for items of these sizes. Their bodies follow it.
pub fn head(items: impl ExactSizeIterator<Item = Item<usize>>) -> Bytes {
    let mut head = Vec::with_capacity(size_of::<U32>() + items.len() * size_of::<ItemHeader>());
    head.extend((items.len() as u32).to_le_bytes());
    for item in items {
        let (kind, bytes) = item.map_or((0, 0), |(kind, bytes)| (kind as u32, bytes as u32));
        let header = ItemHeader {
            kind: kind.into(),
            body_bytes: bytes.into(),
        };
        head.extend_from_slice(header.as_bytes());
    }
    head.into()
}

/// The size of the [`head`] of a batch with this many items.
#[must_use]
pub const fn head_bytes(items: usize) -> usize {
    size_of::<U32>() + items * size_of::<ItemHeader>()
}

/// Writes the [`head`] of a batch to the start of `body`, and returns the rest of `body`.
///
/// # Panics
/// If `body` is shorter than [`head_bytes`].
#[inline]
pub fn write_head(items: impl ExactSizeIterator<Item = Item<usize>>, body: &mut [u8]) -> &mut [u8] {
    let (head, rest) = body.split_at_mut(head_bytes(items.len()));
    let (count, headers) = head.split_at_mut(size_of::<U32>());
    count.copy_from_slice(&(items.len() as u32).to_le_bytes());
    let (headers, _) = headers.as_chunks_mut::<{ size_of::<ItemHeader>() }>();
    for (item, out) in items.zip(headers) {
        let (kind, bytes) = item.map_or((0, 0), |(kind, bytes)| (kind as u32, bytes as u32));
        let header = ItemHeader {
            kind: kind.into(),
            body_bytes: bytes.into(),
        };
        out.copy_from_slice(header.as_bytes());
    }
    rest
}

/// The bodies of a batch's items, unless it is malformed or has other items than pulls.
#[inline]
#[must_use]
pub fn pulls(body: &[u8]) -> Option<impl ExactSizeIterator<Item = &[u8]>> {
    let (count, rest) = U32::ref_from_prefix(body).ok()?;
    let count = Some(count.get()).filter(|count| *count <= BATCH_ITEMS_MAX)?;
    let (headers, mut rest) =
        <[ItemHeader]>::ref_from_prefix_with_elems(rest, count as usize).ok()?;
    let bytes = headers.iter().try_fold(0, |bytes, header| {
        (header.kind == FrameKind::Pull as u32).then(|| bytes + u64::from(header.body_bytes.get()))
    })?;
    let bodies = (bytes == rest.len() as u64).then_some(headers.iter())?;
    Some(bodies.map(move |header| {
        let body;
        (body, rest) = rest.split_at(header.body_bytes.get() as usize);
        body
    }))
}

/// Whether a body from [`encode`] contains a push.
#[must_use]
pub fn has_push(body: &[Bytes]) -> bool {
    let is_push = |header: &ItemHeader| header.kind.get() == FrameKind::Push as u32;
    body.first()
        .and_then(|head| take::<U32>("batch", head).ok())
        .and_then(|(count, rest)| take_many::<ItemHeader>("batch items", rest, count.get()).ok())
        .is_some_and(|(headers, _)| headers.iter().any(is_push))
}

/// Splits the body of a batch frame into its items.
///
/// # Errors
/// [`FrameError::Malformed`] naming the section.
pub fn parse(body: &[u8]) -> Result<Vec<Item<&[u8]>>, FrameError> {
    let (count, rest) = take::<U32>("batch", body)?;
    bounded("batch items", count.get(), BATCH_ITEMS_MAX)?;
    let (headers, mut rest) = take_many::<ItemHeader>("batch items", rest, count.get())?;
    let mut items = Vec::with_capacity(headers.len());
    for header in headers {
        let body;
        (body, rest) = take_bytes("batch item", rest, header.body_bytes.get().into())?;
        let number = header.kind.get();
        match u8::try_from(number).ok().and_then(FrameKind::from_byte) {
            None if number != 0 => return Err(malformed("batch item", format!("kind {number}"))),
            kind => items.push(kind.map(|kind| (kind, body))),
        }
    }
    nothing_left("batch", rest)?;
    Ok(items)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_round_trips_and_wrong_lengths_are_refused() {
        let parts = vec![Bytes::from_static(b"ab"), Bytes::from_static(b"c")];
        let body = encode(vec![Some((FrameKind::Pushed, parts)), None]).concat();
        assert_eq!(body, b"\x02\0\0\0\x04\0\0\0\x03\0\0\0\0\0\0\0\0\0\0\0abc");
        let wanted = vec![Some((FrameKind::Pushed, &b"abc"[..])), None];
        assert_eq!(parse(&body), Ok(wanted));
        assert!((0..body.len()).all(|bytes| parse(&body[..bytes]).is_err()));
        assert!(parse(&[&body[..], &[0]].concat()).is_err());
        assert!(parse(&encode(vec![None; BATCH_ITEMS_MAX as usize + 1]).concat()).is_err());
    }
}
