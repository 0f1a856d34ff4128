//! The manifest lists the files that make up the log. A listed file that is missing counts as
//! damage, never as an empty shard. If the manifest itself is missing, damaged or older than the
//! segments, it is rebuilt from the first group of each segment.

use crc32c::crc32c;
use mneme_host::sort::SharedSort;
use mneme_proto::ids::LogIndex;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::disk::{Disk, Result};
use super::group::{HEADER_BYTES, Header, PAGE_BYTES};
use super::{JournalId, LOG_VERSION, LogError};

pub(super) const NAME: &str = "manifest";
const TEMPORARY: &str = "manifest.tmp";
const MAGIC: [u8; 8] = *b"mnemewal";
const SHORT: &str = "the manifest is cut off";
const SEGMENT_SUFFIX: &str = ".segment";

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
    /// All segments, including spare ones, in the order in which they are written.
    pub(super) segments: Vec<SegmentFile>,
    /// The checkpoints that must exist. Each must be at the given index or a later one.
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

    /// The id in the name of a segment's file.
    pub(super) fn id_in(name: &str) -> Option<u64> {
        let id = name.strip_suffix(SEGMENT_SUFFIX)?.parse().ok()?;
        (Self { id, bytes: 0 }.name() == name).then_some(id)
    }
}

/// A segment's file as it is in the folder.
#[derive(Debug)]
struct FoundSegment {
    file: SegmentFile,
    /// The log's id and the number of the segment's first group, if the segment begins with a
    /// group.
    first: Option<(u64, u64)>,
}

impl FoundSegment {
    /// All segments among `files`, in the order of their first groups.
    fn all(disk: &dyn Disk, files: &[(String, u64)]) -> Result<Vec<Self>> {
        let mut segments = Vec::new();
        for (name, bytes) in files {
            let Some(id) = SegmentFile::id_in(name) else {
                continue;
            };
            let mut start = [0; HEADER_BYTES];
            if *bytes >= PAGE_BYTES {
                disk.expect(name)?.read(0, &mut start)?;
            }
            let header = Header::parse_any(&start).filter(|header| header.bytes > 0);
            segments.push(Self {
                file: SegmentFile {
                    id,
                    bytes: bytes - bytes % PAGE_BYTES,
                },
                first: header.map(|header| (header.log.get(), header.number.get())),
            });
        }
        segments.shared_sort_by_key(|s| (s.first.map(|(_, group)| group), s.file.id));
        Ok(segments)
    }
}

impl Manifest {
    /// The manifest of a new log without files.
    pub(super) fn new() -> Self {
        Self {
            log: mneme_host::random(),
            first_group: 1,
            segments: Vec::new(),
            checkpoints: Vec::new(),
        }
    }

    pub(super) fn bytes_of_segments(&self) -> u64 {
        self.segments.iter().map(|segment| segment.bytes).sum()
    }

    /// Reads the manifest of a folder that contains `files`. If the stored manifest is unusable,
    /// returns one that is rebuilt from the segments, together with the reason. Returns `None` if
    /// the folder has no log.
    ///
    /// # Errors
    /// A file cannot be read, or the manifest is of a newer format.
    pub(super) fn load(
        disk: &dyn Disk,
        files: &[(String, u64)],
    ) -> Result<Option<(Self, Option<LogError>)>> {
        let segments = FoundSegment::all(disk, files)?;
        let (stored, why) = match disk.open(NAME)? {
            None if segments.is_empty() => return Ok(None),
            None => (None, "the file is missing".into()),
            Some(file) => {
                let mut bytes = vec![0; file.bytes()? as usize];
                file.read(0, &mut bytes)?;
                match Self::decode(&bytes) {
                    Ok(stored) if stored.lists(&segments) => return Ok(Some((stored, None))),
                    Ok(stored) => (Some(stored), "it is older than the segments".into()),
                    Err(why) if Self::checked(&bytes).is_ok() => {
                        return Err(LogError::damaged(file.path(), 0, why));
                    }
                    Err(why) => (None, why),
                }
            }
        };
        let fault = LogError::invalid(&disk.path().join(NAME), why);
        Ok(Some((Self::rebuild(stored, segments), Some(fault))))
    }

    /// Whether this manifest lists all segments that are in use, in the order of their groups.
    fn lists(&self, found: &[FoundSegment]) -> bool {
        let position = |id| self.segments.iter().position(|listed| listed.id == id);
        let in_use = |s: &&FoundSegment| {
            s.first
                .is_some_and(|(log, group)| log == self.log && group >= self.first_group)
        };
        let positions = found.iter().filter(in_use).map(|s| position(s.file.id));
        let positions: Option<Vec<_>> = positions.collect();
        positions.is_some_and(|positions| positions.is_sorted())
    }

    /// Builds a manifest from `segments`. Segments without a group come last, as spare ones.
    fn rebuild(stored: Option<Self>, mut segments: Vec<FoundSegment>) -> Self {
        let mut manifest = stored.unwrap_or_else(Self::new);
        segments.shared_sort_by_key(|segment| segment.first.is_none());
        if let Some((log, group)) = segments.first().and_then(|segment| segment.first) {
            manifest.log = log;
            manifest.first_group = group;
        }
        let files = segments.into_iter().map(|segment| segment.file);
        manifest.segments = files.filter(|file| file.bytes > PAGE_BYTES).collect();
        manifest
    }

    /// Writes the manifest under a temporary name. A failure changes nothing.
    pub(super) fn prepare(&self, disk: &dyn Disk) -> Result<()> {
        let file = disk.create(TEMPORARY)?;
        file.write(0, &[&self.encode()])?;
        file.sync()
    }

    /// Renames the prepared manifest into place. After a failure it is unknown which manifest is on
    /// disk.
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

    /// The head and what follows it, if the checksum is right.
    fn checked(bytes: &[u8]) -> Result<(&Head, &[u8]), String> {
        let (bytes, crc) = bytes.split_last_chunk().ok_or(SHORT)?;
        let (head, rest) = Head::ref_from_prefix(bytes).map_err(|_| SHORT)?;
        if head.magic != MAGIC || crc32c(bytes) != u32::from_le_bytes(*crc) {
            return Err("the manifest has a wrong checksum".into());
        }
        Ok((head, rest))
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let (head, rest) = Self::checked(bytes)?;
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
