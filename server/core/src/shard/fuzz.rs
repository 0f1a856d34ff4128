//! Fuzz targets for the decoders of a shard's log. On any input, the decoders never panic and
//! allocate no more than the input's size justifies (I-12).
//!
//! The targets first give the input a valid checksum, so that the fuzzer reaches the code behind
//! the check.

use super::copy;
use super::entry::Entry;
use super::record;

/// A fuzz target: its name and its function.
pub type Target = (&'static str, fn(&[u8]));

/// All targets. A target's corpus has the target's name.
pub const TARGETS: &[Target] = &[("entry", entry), ("copy", copy)];

/// An entry of a shard's log.
pub fn entry(data: &[u8]) {
    let mut entry = Entry::default();
    if entry.decode(&sealed(data)).is_ok() {
        let mut once = Vec::new();
        let mut again = Vec::new();
        entry.encode(&mut once);
        entry.decode(&once).expect("what was read can be written");
        entry.encode(&mut again);
        assert_eq!(once, again);
    }
}

/// The head of a shard's copy.
pub fn copy(data: &[u8]) {
    copy::decode_any(&sealed(data));
}

fn sealed(data: &[u8]) -> Vec<u8> {
    let mut record = data.to_vec();
    if record.len() >= 8 {
        record::seal(&mut record);
    }
    record
}
