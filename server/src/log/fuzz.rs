//! What fuzzers call: the decoders of the log's files over any bytes (I-12). Checksums are put
//! right or passed by, since what a fuzzer is after stands behind them.

use zerocopy::FromBytes;

use super::group::Header;
use super::manifest::Manifest;

/// A manifest without its checksum, or a group of records.
pub fn wal(data: &[u8]) {
    let sealed = [data, &crc32c::crc32c(data).to_le_bytes()].concat();
    if let Ok(manifest) = Manifest::decode(&sealed) {
        assert_eq!(manifest.encode(), sealed);
    }
    if let Ok((header, _)) = Header::read_from_prefix(data) {
        for record in header.records(data).unwrap_or_default() {
            assert!(data[record.offset as usize..].starts_with(record.entry));
        }
    }
}
