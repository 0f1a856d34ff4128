//! The records of the data directory. A record consists of a magic, a format version, a CRC32C and
//! an rkyv archive. It is replaced as a whole, so that a crash leaves either the old record or the
//! new one.
//!
//! Formats 1 to 3 are the wire versions whose types read the `table` record. From then on records
//! gain only tagged fields (`proto/src/tags.rs`), and have format 4 if one of these is required. An
//! older release refuses a newer format and names it in the error.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::Path;

use mneme_proto::codec::{self, CodecError, Message};
use mneme_proto::ids::{ClusterId, Epoch, Incarnation, NodeId, ShardIndex};
use mneme_proto::tags;
use mneme_proto::version::CLUSTER_VERSIONS;
use rkyv::{Archive, Deserialize, Serialize};

use super::DataError;
use super::files::replace;
use crate::limits::RECORD_BYTES_MAX;
use crate::log::JournalRecord;

const MAGIC: [u8; 4] = *b"MNDR";
/// Version of the records and of the directory's layout.
const FORMAT: u32 = 4;
/// The format of a record without required fields, which releases from 0.3.0 on read.
const FORMAT_3: u32 = 3;
/// The format that nodes of version 1 wrote.
const FORMAT_1: u32 = 1;
const HEADER_BYTES: usize = 12;

/// One incarnation of a node: the ids that a process got when it registered.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct IncarnationRecord {
    /// The cluster.
    pub cluster: ClusterId,
    /// How often the cluster's catalogue had been rebuilt.
    pub term: u64,
    /// The node.
    pub node: NodeId,
    /// The process.
    pub incarnation: Incarnation,
}

/// The node that a directory belongs to.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(crate) struct OwnerRecord {
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    /// The node's name when it last registered.
    pub(crate) name: String,
}

/// One mutable shard as recorded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MutableRecord {
    /// The epoch in which this copy was created, which identifies it.
    pub began: Epoch,
    /// Whether the shard has accepted a push, and so has rows that can be lost.
    pub touched: bool,
    /// The shard's journal in the log, if the table's durability is `disk`.
    pub journal: Option<JournalRecord>,
}

/// A `MutableRecord` in format 1.
#[derive(Debug, Archive, Serialize, Deserialize)]
struct MutableRecord1 {
    began: Epoch,
    touched: bool,
}

/// Decodes the records of a table's mutable shards, converting from format 1 if needed.
pub(super) fn mutable_records(
    format: u32,
    archive: &[u8],
) -> Result<Vec<(ShardIndex, MutableRecord)>, CodecError> {
    if format != FORMAT_1 {
        return codec::decode(archive);
    }
    let records: Vec<(ShardIndex, MutableRecord1)> = codec::decode(archive)?;
    let today = |MutableRecord1 { began, touched }| MutableRecord {
        began,
        touched,
        journal: None,
    };
    Ok(records.into_iter().map(|(s, r)| (s, today(r))).collect())
}

/// Writes a record in place of the former one.
pub(super) fn write_record<T: Message>(path: &Path, value: &T) -> Result<(), DataError> {
    let body = codec::encode(value);
    let format = match tags::cluster_version(&body) {
        0 => FORMAT_3,
        _ => FORMAT,
    };
    replace(path, |file| {
        file.write_all(&MAGIC)?;
        file.write_all(&format.to_le_bytes())?;
        file.write_all(&crc32c::crc32c(&body).to_le_bytes())?;
        file.write_all(&body)
    })
}

/// Treats a damaged record as missing, and adds the error to `damage`. A record of a newer format
/// remains an error, because this release must not write in that directory.
pub(super) fn unless_damaged<T>(
    read: Result<Option<T>, DataError>,
    damage: &mut Vec<DataError>,
) -> Result<Option<T>, DataError> {
    match read {
        Err(DataError::Record { path, why }) if !is_newer(&path) => {
            damage.push(DataError::Record { path, why });
            Ok(None)
        }
        other => other,
    }
}

/// Whether a record has a later format, or is intact and has a field of a later cluster version.
fn is_newer(path: &Path) -> bool {
    let mut start = [[0; 4]; 2];
    let read = File::open(path).and_then(|mut file| file.read_exact(start.as_flattened_mut()));
    let needed = read_record_as(path, |_, body| Ok(tags::cluster_version(body)));
    read.is_ok() && start[0] == MAGIC && u32::from_le_bytes(start[1]) > FORMAT
        || needed.is_ok_and(|needed| needed > Some(*CLUSTER_VERSIONS.end()))
}

/// Reads a record whose encoding is the same in all formats. Returns `None` if it is missing.
pub(super) fn read_record<T: Message>(path: &Path) -> Result<Option<T>, DataError> {
    read_record_as(path, |_, archive| codec::decode(archive))
}

/// Reads a record, and decodes it by calling `decode` with its format and its archive.
pub(super) fn read_record_as<T>(
    path: &Path,
    decode: impl FnOnce(u32, &[u8]) -> Result<T, CodecError>,
) -> Result<Option<T>, DataError> {
    let bytes = match fs::metadata(path) {
        Ok(meta) if meta.len() > RECORD_BYTES_MAX => {
            let size = meta.len();
            let why = format!("{size} B are over the limit of {RECORD_BYTES_MAX} B");
            return Err(DataError::record(path, why));
        }
        Ok(_) => fs::read(path).map_err(|e| DataError::file(path, e))?,
        Err(e) if e.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(DataError::file(path, e)),
    };
    let Some((header, body)) = bytes.split_at_checked(HEADER_BYTES) else {
        let why = format!("it has {} B, too few for a record", bytes.len());
        return Err(DataError::record(path, why));
    };
    let word = |at: usize| u32::from_le_bytes([0, 1, 2, 3].map(|i| header[at + i]));
    if header[..4] != MAGIC {
        return Err(DataError::record(path, "it is not a record of a node"));
    }
    let format = word(4);
    if !(FORMAT_1..=FORMAT).contains(&format) {
        let why = format!("it has format {format}, and this release reads 1 to {FORMAT}");
        return Err(DataError::record(path, why));
    }
    let found = crc32c::crc32c(body);
    let expected = word(8);
    if found != expected {
        let why = format!("it is damaged: CRC32C {found:08x}, expected {expected:08x}");
        return Err(DataError::record(path, why));
    }
    decode(format, body)
        .map(Some)
        .map_err(|e| DataError::record(path, e.to_string()))
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use mneme_proto::tags::Tag;

    use super::*;

    /// A `u32` as a later release writes it, with an optional field and a required one.
    #[derive(Debug, PartialEq, Archive, Serialize, Deserialize)]
    struct Later(
        u32,
        #[rkyv(with = Tag<60_000>)] u8,
        #[rkyv(with = Tag<60_001, 99>)] u8,
    );

    #[test]
    fn an_unknown_field_is_skipped_or_refused_but_never_taken_for_damage() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("record");
        let mut damage = Vec::new();
        let mut format_and_value = |later: Later| {
            write_record(&path, &later).unwrap();
            assert_eq!(read_record(&path).unwrap(), Some(later));
            let value = unless_damaged(read_record::<u32>(&path), &mut damage);
            (fs::read(&path).unwrap()[4], value)
        };
        assert_matches!(format_and_value(Later(7, 8, 0)), (3, Ok(Some(7))));
        assert_matches!(format_and_value(Later(7, 0, 9)), (4, Err(_)));
        assert!(damage.is_empty());
    }
}
