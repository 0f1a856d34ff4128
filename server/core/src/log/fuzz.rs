//! Fuzz targets for the decoders of the log's files (I-12). They correct or bypass checksums, so
//! that the fuzzer reaches the code behind the check.

use zerocopy::FromBytes;

use super::group::Header;
use super::manifest::Manifest;

/// Decodes `data` as a manifest without its checksum, and as a group of records.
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
