//! Messages about snapshots, and the hashes by which rows are compared between them.
//!
//! A client splits a node's shards into groups called *lanes*. The rows of a lane go into one file,
//! written by the client or by the node. A shard's *point* is the position in its log that the
//! snapshot captures. A *place* is a directory or an S3 prefix that holds snapshots.
//! `mneme_snapshot` has the formats of the files.

// rkyv's resolver enums repeat the fields of struct variants without their docs.
#![allow(missing_docs)]

use std::fmt;

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::conversion::Errors;
use crate::grant::Level;
use crate::ids::{LogIndex, ShardIndex, TableGeneration};
use crate::limits::{FRAME_KEYS_MAX, SNAPSHOT_CHUNK_BYTES};
use crate::publish::RowSums;
use crate::retention::{AgeClock, Usage};
use crate::schema::{KeyType, RowSchema, TableSpec};
use crate::{string_ids, tags};

#[doc(inline)]
pub use crate::refusal_code::{LANE_FORGOTTEN, PUSHES_WAITED, TAKE_AGAIN};

/// A snapshot's random id, which is part of the names of its files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct SnapshotId(pub u64);

impl SnapshotId {
    /// Parses the 16 hexadecimal digits that `Display` writes.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let id = Self(u64::from_str_radix(text, 16).ok()?);
        (id.to_string() == text).then_some(id)
    }
}

impl fmt::Display for SnapshotId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

impl serde::Serialize for SnapshotId {
    fn serialize<S: serde::Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_str(&self.to_string())
    }
}

impl<'de> serde::Deserialize<'de> for SnapshotId {
    fn deserialize<D: serde::Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        let text = <String as serde::Deserialize>::deserialize(from)?;
        Self::parse(&text).ok_or_else(|| serde::de::Error::custom("not the id of a snapshot"))
    }
}

/// The pair of files that one lane of a snapshot has written.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq, Copy)]
pub struct FileId {
    pub snapshot: SnapshotId,
    pub lane: u32,
}

/// The position and the checksum of a chunk in a file.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq, Copy)]
pub struct ChunkRef {
    pub offset: u64,
    pub bytes: u32,
    pub checksum: u32,
}

/// One shard of a snapshot, as the manifest lists it.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredShard {
    pub shard: ShardIndex,
    /// The number of rows that the shard had.
    pub rows: u64,
    /// The number of rows that this snapshot wrote. The others are in files of earlier snapshots.
    pub written_rows: u64,
    /// The encoded size of all string ids, in bytes.
    pub id_bytes: u64,
    /// The last entry of the shard's log that the rows reflect; 0 for a sealed shard (I-11).
    pub log_index: LogIndex,
    /// The file that holds the shard's index, and the index's chunk in it.
    pub file: FileId,
    pub index: ChunkRef,
    /// The shard's clock at its point, which gives the rows' ages if they are stored with a
    /// `Usage`.
    #[serde(default)]
    pub clock: AgeClock,
}

/// The sizes of the parts of a snapshot's rows.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq, Copy)]
pub struct RowShape {
    pub row_bytes: u32,
    pub state_bytes: u32,
    /// Whether each row has a string id.
    pub has_ids: bool,
    /// Whether each record ends with the row's [`Usage`].
    pub has_usage: bool,
}

/// A snapshot as a list shows it.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SnapshotInfo {
    pub name: String,
    pub state: SnapshotState,
    /// When it was begun, in milliseconds since 1970; 0 if that is unknown.
    pub created_ms: u64,
    /// The name of the base snapshot, with which this incremental one shares unchanged rows.
    pub since: Option<String>,
    /// The tenant of its tables. A snapshot of all tables lists those of other tenants as
    /// `TENANT/TABLE`.
    pub tenant: String,
    pub tables: Vec<String>,
    /// The rows of all tables.
    pub rows: u64,
    /// The size of the files that it wrote.
    pub written_bytes: u64,
    /// What is wrong with a damaged snapshot.
    pub fault: Option<String>,
}

/// Whether a snapshot can be restored.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq, Copy)]
#[serde(rename_all = "lowercase")]
pub enum SnapshotState {
    /// Its manifest is complete.
    Complete,
    /// It is being written, or its writer has died.
    Unfinished,
    /// Its manifest cannot be read.
    Damaged,
}

/// What a deletion removed.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Removed {
    /// The names of the snapshots.
    pub removed: Vec<String>,
    /// The size of the files that no other snapshot needed.
    pub freed_bytes: u64,
    /// Why no files were freed, if something prevented that.
    pub warning: Option<String>,
}

impl RowShape {
    /// The shape of a table's rows. A sealed table keeps no optimizer state.
    #[must_use]
    pub fn of(spec: &TableSpec, is_sealed: bool) -> Self {
        Self {
            row_bytes: spec.row_bytes(),
            state_bytes: if is_sealed { 0 } else { spec.state_bytes() },
            has_ids: spec.key_type == KeyType::String,
            has_usage: false,
        }
    }

    /// The same shape, with or without the rows' usage.
    #[must_use]
    pub const fn with_usage(self, has_usage: bool) -> Self {
        Self { has_usage, ..self }
    }

    /// The size of a *record*: a row followed by its optimizer state and its usage.
    #[must_use]
    pub const fn record_bytes(self) -> usize {
        let usage = if self.has_usage { Usage::BYTES } else { 0 };
        self.row_bytes as usize + self.state_bytes as usize + usage
    }
}

/// The hash of a key's row: XXH3-64 with the key as the seed.
#[must_use]
pub fn row_hash(key: u64, row: &[u8]) -> u64 {
    xxh3_64_with_seed(row, key)
}

/// The hash of a key's optimizer state; 0 if there is none. Its seed is the key's complement, so
/// that the sum of both hashes changes when row and state trade values.
#[must_use]
pub fn state_hash(key: u64, state: &[u8]) -> u64 {
    match state {
        [] => 0,
        _ => xxh3_64_with_seed(state, !key),
    }
}

/// Rows of one shard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct RowBatch {
    /// The keys, which are row ids in a dense table.
    pub keys: Vec<u64>,
    /// Each key's record: see [`RowShape::record_bytes`].
    pub records: Vec<u8>,
    /// The string ids as an `IdList`; empty where keys are integers.
    pub ids: Vec<u8>,
}

impl RowBatch {
    /// Appends a row.
    pub fn push(&mut self, key: u64, row: &[u8], state: &[u8], id: Option<&str>) {
        self.keys.push(key);
        self.records.extend_from_slice(row);
        self.records.extend_from_slice(state);
        if let Some(id) = id {
            string_ids::append(&mut self.ids, id);
        }
    }

    /// Appends a usage to the last row's record.
    pub fn push_usage(&mut self, usage: Usage) {
        self.records.extend_from_slice(&usage.0.to_le_bytes());
    }

    /// The size of keys, records and ids.
    #[must_use]
    pub const fn bytes(&self) -> usize {
        self.keys.len() * size_of::<u64>() + self.records.len() + self.ids.len()
    }

    /// Whether the batch has reached a chunk's limit of bytes or rows.
    #[must_use]
    pub const fn is_full(&self) -> bool {
        self.bytes() >= SNAPSHOT_CHUNK_BYTES || self.keys.len() >= FRAME_KEYS_MAX as usize
    }
}

/// The next rows of a lane. Each row of the snapshot is in exactly one piece.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Piece {
    pub shard: ShardIndex,
    pub rows: RowBatch,
    pub kind: PieceKind,
}

/// Where the rows of a [`Piece`] come from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PieceKind {
    /// Rows that were copied before a push changed them. They come for any shard at any time.
    Saved,
    /// Rows from a scan of the shard's slots. The lane scans one shard after another.
    Walked,
    /// No rows: the piece marks the end of its shard, and describes the shard at its point.
    End {
        rows: u64,
        log_index: LogIndex,
        clock: AgeClock,
    },
}

/// What a lane has written.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Written {
    pub shards: Vec<StoredShard>,
    /// The earlier snapshots whose files hold unchanged rows.
    pub needs: Vec<SnapshotId>,
    /// The size of the lane's files.
    pub bytes: u64,
}

/// A request about the rows of one table. `lane` is a random number from the client.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// Begin a lane: capture each of these shards as it is now. The answer is `Rows`.
    Begin {
        lane: u64,
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
        with_usage: bool,
        /// The size of a row's state as the client knows it. Clients before 0.6.0 omit it.
        #[rkyv(with = crate::tags::StateBytes)]
        state_bytes: u32,
    },
    /// Take the lane's next piece.
    Read { lane: u64 },
    /// Start writing the lane into a repository. `bases` are its shards in an earlier snapshot.
    Write {
        lane: u64,
        repository: String,
        file: FileId,
        bases: Vec<StoredShard>,
    },
    /// Keep the lane alive. The answer is `Written` if the lane is written, or else `Rows` with the
    /// number of rows taken so far. The node waits briefly first if it is writing the lane.
    Poll { lane: u64 },
    /// Forget the lane, and stop writing it.
    End { lane: u64 },
    /// Restore some chunks of a snapshot's shard from a repository, keeping the rows that belong to
    /// `targets`. Table generation 0 means the mutable table. Any other is a sealed version being
    /// loaded, for which `targets` also gives the rows that each shard has received so far.
    Restore {
        repository: String,
        source: StoredShard,
        shape: RowShape,
        first_chunk: u64,
        generation: TableGeneration,
        targets: Vec<(ShardIndex, u64)>,
        /// The schema of the snapshot's rows, if they are to be converted for the sealed version.
        #[rkyv(with = tags::ConvertedFrom)]
        converted_from: Option<Box<RowSchema>>,
    },
    /// Keep this node's idle load of a version from expiring while other nodes get their rows.
    RenewLoad { generation: TableGeneration },
    /// Sum the hashes of all rows of these shards, except for the padding row.
    Digest {
        generation: TableGeneration,
        shards: Vec<ShardIndex>,
        with_state: bool,
    },
}

impl SnapshotRequest {
    /// The level that the request needs on its table.
    #[must_use]
    pub const fn needs(&self) -> Level {
        match self {
            Self::Restore { .. } | Self::RenewLoad { .. } => Level::Write,
            _ => Level::Read,
        }
    }

    /// The table generation (sealed version) whose rows the request reads, if it names one.
    #[must_use]
    pub const fn generation_read(&self) -> Option<TableGeneration> {
        match self {
            Self::Begin { generation, .. } | Self::Digest { generation, .. } => Some(*generation),
            _ => None,
        }
    }

    /// The shards that the node must serve to answer the request.
    #[must_use]
    pub fn shards(&self) -> Vec<u32> {
        match self {
            Self::Begin { shards, .. } | Self::Digest { shards, .. } => {
                shards.iter().map(|shard| shard.0).collect()
            }
            Self::Restore { targets, .. } => targets.iter().map(|(shard, _)| shard.0).collect(),
            _ => Vec::new(),
        }
    }
}

/// The answer to a [`SnapshotRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum SnapshotResponse {
    Done,
    Rows(u64),
    /// `None` after the end of the lane's last shard.
    Piece(Option<Piece>),
    Written(Written),
    /// The rows that each target has got so far, and the next chunk if there is one.
    Restored {
        rows: Vec<u64>,
        next_chunk: Option<u64>,
        /// The errors of the rows that this step has quantized.
        #[rkyv(with = tags::ConversionErrors)]
        errors: Errors,
        /// What this step has found in the rows of each target of a sealed version.
        #[rkyv(with = tags::RestoredSums)]
        sums: Vec<RowSums>,
    },
    Digest(u64),
}

/// A file of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum StoredFile {
    /// The manifest of the snapshot with this name.
    Manifest(String),
    Rows(FileId),
    Index(FileId),
    /// The backup of the catalogue that belongs to this snapshot.
    Catalogue(SnapshotId),
    /// A small file that belongs to this snapshot, such as a part of a large manifest.
    Part(FileId),
}

/// A request about the snapshots in one place. A node executes it for a repository, and a client
/// for a directory on its own host.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PlaceRequest {
    /// Check that the place can be reached.
    Check,
    /// List the snapshots, the oldest first.
    List,
    /// Read a part of a file. The answer is shorter where the file ends.
    Read {
        file: StoredFile,
        offset: u64,
        bytes: u32,
    },
    /// Check all chunks and row hashes of one shard.
    Verify { shard: StoredShard, shape: RowShape },
    /// Announce a snapshot, so that neither its files nor those of its base are freed.
    Begin {
        id: SnapshotId,
        name: String,
        base: Option<String>,
    },
    /// Write the manifest of a snapshot that the caller has begun.
    Commit { manifest: Vec<u8> },
    /// Remove the files of a snapshot that the caller has begun, unless it is complete.
    Abandon { id: SnapshotId },
    /// Delete snapshots, and free the files that no other one needs.
    Delete { names: Vec<String> },
    /// Delete all but the newest `keep` snapshots of each set of tables.
    Prune { keep: u32, dry_run: bool },
    /// Open a directory and its snapshots to a group of users, given by its name or its number. A
    /// node does so only for the role `admin`.
    Share { group: String },
    /// Test access to the place. The answer is `Probed`. A node does so only for the role `admin`.
    Probe(Probe),
    /// Write the backup of the catalogue for a snapshot that the caller has begun.
    WriteCatalogue { id: SnapshotId, backup: Vec<u8> },
    /// Write a [`StoredFile::Part`] of a snapshot that the caller has begun.
    WritePart { file: FileId, bytes: Vec<u8> },
    /// Read one shard before it is restored. The answer is `Counts`.
    Survey(Box<Survey>),
}

/// What a restore must know of a shard beforehand.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Survey {
    pub shard: StoredShard,
    pub shape: RowShape,
    /// Count the keys in each of this many shards of a hashed table.
    pub shards: u32,
    /// Also read the rows, and check that they can be converted from one schema to the other.
    pub schemas: Option<(RowSchema, RowSchema)>,
}

/// A step of the test of a new repository.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Probe {
    /// List the place, and read from one of its files.
    Read,
    /// Write a marker file, by which other nodes check that they see the same place.
    Mark(SnapshotId),
    /// Look for the marker file. Then write a file, try to write it again, read it and delete it.
    Write(SnapshotId),
    /// Delete the marker file.
    Unmark(SnapshotId),
}

/// What a [`Probe`] has found.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Probed {
    Works,
    /// The place cannot be written, or not safely. The field says why.
    ReadOnly(String),
    /// Files can be written, but not deleted.
    CannotDelete(String),
    /// The node can write, but does not see the marker file: the nodes do not share the place.
    Unshared,
}

impl PlaceRequest {
    /// If the request needs the role `admin`, returns its action as worded in the refusal.
    /// Catalogue backups need that role: reading one reveals all tenants and grants, and writing
    /// one sets them for any cluster that is restored from it (I-13).
    #[must_use]
    pub const fn only_for_admins(&self) -> Option<&'static str> {
        match self {
            Self::Share { .. } => Some("share with a group the files of"),
            Self::Probe(_) => Some("test"),
            Self::WriteCatalogue { .. } => Some("write a backup of the catalogue into"),
            Self::Read {
                file: StoredFile::Catalogue(_),
                ..
            } => Some("read a backup of the catalogue in"),
            _ => None,
        }
    }

    /// The level that the request needs on a repository.
    #[must_use]
    pub const fn needs(&self) -> Level {
        match self {
            Self::Check | Self::List | Self::Read { .. } | Self::Verify { .. } => Level::Read,
            Self::Survey(_) => Level::Read,
            Self::WritePart { .. } => Level::Write,
            Self::Begin { .. } | Self::Commit { .. } | Self::Abandon { .. } => Level::Write,
            Self::Delete { .. } | Self::Prune { .. } | Self::Share { .. } => Level::Admin,
            Self::Probe(_) | Self::WriteCatalogue { .. } => Level::Admin,
        }
    }

    /// Whether it only reads the place.
    #[must_use]
    pub const fn is_read(&self) -> bool {
        matches!(self.needs(), Level::Read) || matches!(self, Self::Prune { dry_run: true, .. })
    }
}

/// The answer to a [`PlaceRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum PlaceResponse {
    Done,
    List(Vec<SnapshotInfo>),
    /// The answer to `Read`; `None` if there is no such file.
    Bytes(Option<Vec<u8>>),
    Removed(Removed),
    Probed(Probed),
    /// The shards that have keys, and how many.
    Counts(Vec<(u32, u64)>),
}
