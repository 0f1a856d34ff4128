//! The fuzz target for TLS records, and for the frames that are put together from them.

use std::sync::Arc;

use bytes::Bytes;
use mneme_proto::frame::FrameKind;
use mneme_proto::version::WIRE_VERSION_MIN;

use super::arriving::{Arriving, Received};
use super::records::{CONTENT_BYTES_MAX, HEADER_BYTES, OVERHEAD_BYTES, Records};
use super::stream::Fault;
use crate::buffers::Buffers;
use crate::frames::frame_parts;
use crate::limits::LOCAL_BUFFER_BYTES_MIN;

/// The most records of a frame, which bounds the time for an input.
const RECORDS_MAX: usize = 256;

/// Feeds `data` to the receiver, both as raw bytes and inside TLS records. Then builds a valid
/// frame, taking the sizes of the frame, its records, their padding and the reads from `data`. That
/// frame must arrive intact, and must be rejected if one bit is flipped.
///
/// # Panics
/// If a check fails.
pub fn fuzz_records(data: &[u8]) {
    let pairs = data.as_chunks().0.iter();
    let numbers = pairs.map(|pair| usize::from(u16::from_le_bytes(*pair)));
    let mut numbers = numbers.chain([0]).cycle();
    let mut number = || numbers.next().expect("it cycles");
    let _ = receive(data, false, &mut number);
    assert!(receive(data, true, &mut number).is_err());
    let _ = receive(&seal(data, &mut number), true, &mut number);

    let body_bytes = number() * 4 % (3 * LOCAL_BUFFER_BYTES_MIN);
    let body = Bytes::from_iter((0..body_bytes).map(|at| (at % 251) as u8));
    let parts = frame_parts(WIRE_VERSION_MIN, FrameKind::Pulled, 7, vec![body.clone()]);
    let mut sent = seal(&parts.expect("a small frame").concat(), &mut number);
    let (_, kind, arrived) = receive(&sent, true, &mut number).expect("the frame arrives");
    assert!(kind == FrameKind::Pulled && arrived == body);
    let at = number() * 8 % sent.len();
    sent[at] ^= 1 << (number() % 8);
    assert!(receive(&sent, true, &mut number).is_err());
}

/// Cuts `plain` into records with padding.
fn seal(mut plain: &[u8], number: &mut impl FnMut() -> usize) -> Vec<u8> {
    let mut records = Records::looped(0);
    let mut sent = Vec::new();
    let least = plain.len() / RECORDS_MAX + 1;
    while !plain.is_empty() {
        let content = (least + number()).min(CONTENT_BYTES_MAX).min(plain.len());
        let padding = number() % (CONTENT_BYTES_MAX - content + 1);
        let mut record = vec![0; content + padding + OVERHEAD_BYTES];
        record[HEADER_BYTES..][..content].copy_from_slice(&plain[..content]);
        records.seal_padded(&mut record, padding).expect("new keys");
        sent.extend_from_slice(&record);
        plain = &plain[content..];
    }
    sent
}

/// Delivers `sent` in pieces, as a connection does.
fn receive(
    mut sent: &[u8],
    is_encrypted: bool,
    number: &mut impl FnMut() -> usize,
) -> Result<Received, Fault> {
    let mut records = is_encrypted.then(|| Records::looped(0));
    let mut arriving = Arriving::new(Arc::new(Buffers::default()).take());
    let least = sent.len() / (4 * RECORDS_MAX) + 1;
    while !arriving.advance(records.as_mut(), u32::MAX)? {
        let unfilled = arriving.unfilled();
        assert!(!unfilled.is_empty(), "a read of nothing looks like the end");
        let (piece, rest) = sent.split_at((least + number()).min(unfilled.len()).min(sent.len()));
        unfilled[..piece.len()].copy_from_slice(piece);
        arriving.add(piece.len())?;
        sent = rest;
    }
    Ok(arriving.into_frame(is_encrypted)?)
}
