//! The record layer of TLS 1.3 (RFC 8446, section 5.2) after the handshake. It does no I/O.
//!
//! rustls runs the handshake and hands over the traffic keys, as it would to the kernel for kernel
//! TLS. Its own record layer allocates each record and copies it twice. Here a record is encrypted
//! in the buffer that is sent, and decrypted straight to its place in the frame.
//!
//! Neither end sends handshake messages after the handshake, so there are no key updates. A dialer
//! replaces a connection long before its keys reach `TLS_RECORDS_MAX`.

use ring::aead::{self, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use rustls::{ConnectionTrafficSecrets, ExtractedSecrets};

use crate::limits::TLS_RECORDS_MAX;

/// Bytes before a record's content: type, legacy version and length.
pub(super) const HEADER_BYTES: usize = 5;
/// The most content in one record.
pub(super) const CONTENT_BYTES_MAX: usize = 1 << 14;
/// Bytes of a record beyond its content: the header, the content's type and the tag.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// The largest record.
pub(super) const RECORD_BYTES_MAX: usize = CONTENT_BYTES_MAX + OVERHEAD_BYTES;

const TAG_BYTES: usize = 16;
const ALERT: u8 = 21;
const APPLICATION_DATA: u8 = 23;
const HEADER_START: [u8; 3] = [APPLICATION_DATA, 3, 3];

/// Why a record cannot be made or read. The connection is of no further use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum RecordError {
    #[error("a TLS record is damaged or forged")]
    Damaged,
    #[error("a TLS record holds no application data")]
    Unexpected,
    #[error("the peer sent TLS alert {0}")]
    Alert(u8),
    #[error("the connection's keys are used up")]
    Exhausted,
}

/// The traffic keys of one connection.
#[derive(Debug)]
pub(super) struct Records {
    sending: Direction,
    receiving: Direction,
}

struct Direction {
    key: LessSafeKey,
    iv: [u8; NONCE_LEN],
    /// The number of the next record.
    sequence: u64,
}

/// The sizes of a record that was decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Opened {
    pub(super) record_bytes: usize,
    pub(super) content_bytes: usize,
}

impl Records {
    /// Takes over the keys of a finished handshake. Returns `None` for an unknown cipher.
    pub(super) fn new(secrets: ExtractedSecrets) -> Option<Self> {
        Some(Self {
            sending: Direction::new(secrets.tx)?,
            receiving: Direction::new(secrets.rx)?,
        })
    }

    /// Test keys that decrypt their own records, starting at record number `sequence`.
    pub(super) fn looped(sequence: u64) -> Self {
        let direction = || Direction {
            key: LessSafeKey::new(UnboundKey::new(&aead::AES_128_GCM, &[7; 16]).expect("a key")),
            iv: [9; NONCE_LEN],
            sequence,
        };
        Self {
            sending: direction(),
            receiving: direction(),
        }
    }

    /// Whether either key has protected half of the records that it may.
    pub(super) fn is_half_used(&self) -> bool {
        self.sending.sequence.max(self.receiving.sequence) >= TLS_RECORDS_MAX / 2
    }

    /// Encrypts `record` in place. Its content starts at [`HEADER_BYTES`], and it is
    /// [`OVERHEAD_BYTES`] longer than its content.
    pub(super) fn seal(&mut self, record: &mut [u8]) -> Result<(), RecordError> {
        self.seal_padded(record, 0)
    }

    /// Like [`Records::seal`], for a record that is longer by `padding` zeros.
    pub(super) fn seal_padded(
        &mut self,
        record: &mut [u8],
        padding: usize,
    ) -> Result<(), RecordError> {
        let (header, rest) = record.split_at_mut(HEADER_BYTES);
        header[..3].copy_from_slice(&HEADER_START);
        header[3..].copy_from_slice(&(rest.len() as u16).to_be_bytes());
        let (inner, tag) = rest.split_at_mut(rest.len() - TAG_BYTES);
        inner[inner.len() - 1 - padding] = APPLICATION_DATA;
        let nonce = self.sending.next_nonce()?;
        let key = &self.sending.key;
        let made = key.seal_in_place_separate_tag(nonce, Aad::from(&*header), inner);
        tag.copy_from_slice(made.expect("a record is short enough").as_ref());
        Ok(())
    }

    /// Decrypts the record that starts at `bytes[at]`, and writes its content to the start of
    /// `bytes`. Returns `None` if the record is not complete yet.
    pub(super) fn open(
        &mut self,
        bytes: &mut [u8],
        at: usize,
    ) -> Result<Option<Opened>, RecordError> {
        let Some(&header) = bytes[at..].first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let record_bytes = HEADER_BYTES + usize::from(u16::from_be_bytes([header[3], header[4]]));
        if header[..3] != HEADER_START || record_bytes > RECORD_BYTES_MAX {
            return Err(RecordError::Damaged);
        }
        let Some(bytes) = bytes.get_mut(..at + record_bytes) else {
            return Ok(None);
        };
        let nonce = self.receiving.next_nonce()?;
        let key = &self.receiving.key;
        let inner = key.open_within(nonce, Aad::from(header), bytes, at + HEADER_BYTES..);
        let inner = inner.map_err(|_| RecordError::Damaged)?;
        // The content is followed by its type, and then by any number of zeros.
        let typed = inner.iter().rposition(|byte| *byte != 0);
        match typed.map(|last| &inner[..=last]) {
            Some([content @ .., APPLICATION_DATA]) if !content.is_empty() => Ok(Some(Opened {
                record_bytes,
                content_bytes: content.len(),
            })),
            Some(&[_level, alert, ALERT]) => Err(RecordError::Alert(alert)),
            _ => Err(RecordError::Unexpected),
        }
    }
}

impl Direction {
    fn new((sequence, secrets): (u64, ConnectionTrafficSecrets)) -> Option<Self> {
        let (algorithm, key, iv) = match secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (&aead::AES_128_GCM, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (&aead::AES_256_GCM, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => {
                (&aead::CHACHA20_POLY1305, key, iv)
            }
            _ => return None,
        };
        Some(Self {
            key: LessSafeKey::new(UnboundKey::new(algorithm, key.as_ref()).ok()?),
            iv: iv.as_ref().try_into().ok()?,
            sequence,
        })
    }

    /// The nonce of the next record (RFC 8446, section 5.3). No nonce is returned twice.
    fn next_nonce(&mut self) -> Result<Nonce, RecordError> {
        if self.sequence >= TLS_RECORDS_MAX {
            return Err(RecordError::Exhausted);
        }
        let mut nonce = self.iv;
        let counter = nonce[NONCE_LEN - 8..].iter_mut();
        counter
            .zip(self.sequence.to_be_bytes())
            .for_each(|(byte, sequence)| *byte ^= sequence);
        self.sequence += 1;
        Ok(Nonce::assume_unique_for_key(nonce))
    }
}

impl std::fmt::Debug for Direction {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "at record {}", self.sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sealed(records: &mut Records, content: &[u8]) -> Vec<u8> {
        let mut record = vec![0; content.len() + OVERHEAD_BYTES];
        record[HEADER_BYTES..][..content.len()].copy_from_slice(content);
        records.seal(&mut record).unwrap();
        record
    }

    #[test]
    fn content_moves_to_the_front_once_its_record_is_complete() {
        let mut records = Records::looped(0);
        let mut bytes = [&[1; 40][..], &sealed(&mut records, b"rows\0\0")].concat();
        for arrived in 40..bytes.len() {
            assert_eq!(records.open(&mut bytes[..arrived], 40), Ok(None));
        }
        let opened = records.open(&mut bytes, 40).unwrap().unwrap();
        assert_eq!(opened.record_bytes, 6 + OVERHEAD_BYTES);
        assert_eq!(&bytes[..opened.content_bytes], b"rows\0\0");
    }

    #[test]
    fn changed_repeated_and_empty_records_are_refused() {
        let record = sealed(&mut Records::looped(0), b"rows");
        for bit in 0..8 * record.len() {
            let mut changed = record.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            changed.resize(RECORD_BYTES_MAX, 0);
            assert_eq!(
                Records::looped(0).open(&mut changed, 0),
                Err(RecordError::Damaged)
            );
        }
        let mut records = Records::looped(0);
        assert!(records.open(&mut record.clone(), 0).is_ok());
        assert_eq!(
            records.open(&mut record.clone(), 0),
            Err(RecordError::Damaged)
        );
        let mut empty = sealed(&mut Records::looped(0), b"");
        assert_eq!(
            Records::looped(0).open(&mut empty, 0),
            Err(RecordError::Unexpected)
        );
    }

    #[test]
    fn a_key_is_not_used_beyond_its_limit() {
        assert!(
            !Records::looped(0).is_half_used()
                && Records::looped(TLS_RECORDS_MAX / 2).is_half_used()
        );
        let mut records = Records::looped(TLS_RECORDS_MAX - 1);
        let mut last = sealed(&mut records, b"rows");
        assert_eq!(records.seal(&mut last), Err(RecordError::Exhausted));
    }
}
