//! Unpacks gzip, and stops if a small file unpacks to far more than text does (I-12).

use std::fs::File;
use std::io::{self, Read, Take};

use flate2::read::MultiGzDecoder;

use crate::limits::{
    CLAIM_FREE_BYTES, CLAIM_RATIO_MAX, GZIP_FREE_BYTES, GZIP_RATIO_MAX, STRING_KEY_BYTES,
};

pub(super) struct Gzip {
    /// `Take` counts the packed bytes.
    decoder: MultiGzDecoder<Take<File>>,
    unpacked_bytes: u64,
    /// Line ends so far. Each line may keep a key in memory.
    line_ends: u64,
}

impl Gzip {
    pub fn new(file: File) -> Self {
        Self {
            decoder: MultiGzDecoder::new(file.take(u64::MAX)),
            unpacked_bytes: 0,
            line_ends: 0,
        }
    }
}

impl Read for Gzip {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.decoder.read(out)?;
        self.unpacked_bytes += count as u64;
        let packed_bytes = u64::MAX - self.decoder.get_ref().limit();
        if self.unpacked_bytes > GZIP_FREE_BYTES + packed_bytes * GZIP_RATIO_MAX {
            return Err(io::Error::other(format!(
                "it unpacks to more than {GZIP_RATIO_MAX} times its size: if that is right, \
                 unpack it with gunzip first"
            )));
        }
        let is_line_end = |byte: &&u8| matches!(byte, b'\n' | b'\r');
        self.line_ends += out[..count].iter().filter(is_line_end).count() as u64;
        if self.line_ends * STRING_KEY_BYTES > CLAIM_FREE_BYTES + packed_bytes * CLAIM_RATIO_MAX {
            return Err(io::Error::other(
                "it unpacks to too many lines for its size: if that is right, unpack it with \
                 gunzip first",
            ));
        }
        Ok(count)
    }
}
