//! The manifest: which files the log consists of. A file that it names and that is not there is
//! damage, never an empty shard; a segment that it does not name is a left-over.

use crc32c::crc32c;
use mneme_proto::ids::LogIndex;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::disk::{Disk, Result};
use super::{JournalId, LOG_VERSION, LogError};

const NAME: &str = "manifest";
const TEMPORARY: &str = "manifest.tmp";
const MAGIC: [u8; 8] = *b"mnemewal";
pub(super) const SEGMENT_SUFFIX: &str = ".segment";

/// One file of the log. Its length never changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SegmentFile {
    pub(super) id: u64,
    pub(super) bytes: u64,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Manifest {
    /// A random number that all groups carry.
    pub(super) log: u64,
    /// The number of the group that the first segment begins with.
    pub(super) first_group: u64,
    /// In the order in which they are written, spare ones included.
    pub(super) segments: Vec<SegmentFile>,
    /// The checkpoints that must be there, each at this index or a later one.
    pub(super) checkpoints: Vec<(JournalId, LogIndex)>,
}

#[derive(Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Head {
    magic: [u8; 8],
    version: U32,
    segments: U32,
    log: U64,
    first_group: U64,
}

impl SegmentFile {
    pub(super) fn name(self) -> String {
        format!("{:010}{SEGMENT_SUFFIX}", self.id)
    }
}

impl Manifest {
    /// Of a log without files.
    pub(super) fn new() -> Self {
        Self {
            log: rand::random(),
            first_group: 1,
            segments: Vec::new(),
            checkpoints: Vec::new(),
        }
    }

    pub(super) fn bytes_of_segments(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Reads it. Only a folder without segments may have none.
    pub(super) fn read(disk: &dyn Disk, has_segments: bool) -> Result<Option<Self>> {
        if !has_segments && disk.open(NAME)?.is_none() {
            return Ok(None);
        }
        let file = disk.expect(NAME)?;
        let mut bytes = vec![0; file.bytes()? as usize];
        file.read(0, &mut bytes)?;
        let damaged = |why| LogError::damaged(file.path(), 0, why);
        Self::decode(&bytes).map(Some).map_err(damaged)
    }

    /// Writes it under a temporary name. A failure changes nothing.
    pub(super) fn prepare(&self, disk: &dyn Disk) -> Result<()> {
        let file = disk.create(TEMPORARY)?;
        file.write(0, &[&self.encode()])?;
        file.sync()
    }

    /// Puts the prepared manifest in place. After a failure nobody knows which one counts.
    pub(super) fn install(disk: &dyn Disk) -> Result<()> {
        disk.rename(TEMPORARY, NAME)?;
        disk.sync()
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let head = Head {
            magic: MAGIC,
            version: LOG_VERSION.into(),
            segments: (self.segments.len() as u32).into(),
            log: self.log.into(),
            first_group: self.first_group.into(),
        };
        let segments = self.segments.iter().map(|file| [file.id, file.bytes]);
        let checkpoints = self.checkpoints.iter().map(|(id, index)| [id.0, index.0]);
        let numbers = segments.chain(checkpoints).flatten();
        let mut bytes = head.as_bytes().to_vec();
        bytes.extend(numbers.flat_map(u64::to_le_bytes));
        bytes.extend(crc32c(&bytes).to_le_bytes());
        bytes
    }

    pub(super) fn decode(bytes: &[u8]) -> std::result::Result<Self, String> {
        const SHORT: &str = "the manifest is cut off";
        let (bytes, crc) = bytes.split_last_chunk().ok_or(SHORT)?;
        let (head, rest) = Head::ref_from_prefix(bytes).map_err(|_| SHORT)?;
        if head.magic != MAGIC || crc32c(bytes) != u32::from_le_bytes(*crc) {
            return Err("the manifest has another checksum".into());
        }
        super::check_version(head.version.get())?;
        let pairs = <[[U64; 2]]>::ref_from_bytes(rest).map_err(|_| SHORT)?;
        let parts = pairs.split_at_checked(head.segments.get() as usize);
        let (segments, checkpoints) = parts.ok_or(SHORT)?;
        let segment = |[id, bytes]: &[U64; 2]| SegmentFile {
            id: id.get(),
            bytes: bytes.get(),
        };
        let checkpoint = |[id, index]: &[U64; 2]| (JournalId(id.get()), LogIndex(index.get()));
        Ok(Self {
            log: head.log.get(),
            first_group: head.first_group.get(),
            segments: segments.iter().map(segment).collect(),
            checkpoints: checkpoints.iter().map(checkpoint).collect(),
        })
    }
}
