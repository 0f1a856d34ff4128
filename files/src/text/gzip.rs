//! Unpacks gzip, and stops if a small file unpacks to far more than text does (I-12).

use std::fs::File;
use std::io::{self, Read, Take};

use flate2::read::MultiGzDecoder;

use crate::limits::{GZIP_FREE_BYTES, GZIP_RATIO_MAX};

pub(super) struct Gzip {
    /// `Take` counts the packed bytes.
    decoder: MultiGzDecoder<Take<File>>,
    unpacked_bytes: u64,
}

impl Gzip {
    pub fn new(file: File) -> Self {
        Self {
            decoder: MultiGzDecoder::new(file.take(u64::MAX)),
            unpacked_bytes: 0,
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
        Ok(count)
    }
}
