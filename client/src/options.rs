//! The options and results of pulls and pushes.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use mneme_proto::frame::{Missing, Status};
use mneme_proto::map::{PathKind, Tier};
use mneme_proto::schema::{Dtype, SchemaError};

use crate::error::UnavailableKeys;

/// Which path calls take to nodes.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, Default, serde::Serialize, serde::Deserialize,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum PathChoice {
    /// The cheapest available path, judged by the measured cost of earlier calls.
    #[default]
    Auto,
    /// Only `local`: nodes on this host, whose memory is read in place. Calls that need another
    /// node fail.
    Local,
    /// Only `quic`.
    Quic,
    /// `rdma`, regardless of cost. Calls fail if it cannot be set up. Once it has worked for a
    /// node, calls fall back to `quic` during an RDMA outage.
    Rdma,
    /// `tcp`, regardless of cost. Calls fail if it cannot be set up. Once it has worked for a node,
    /// calls fall back to `quic` while it fails.
    Tcp,
}

/// How rows travel between a client and a node. Unlike [`PathKind`], it may gain variants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Transport {
    /// Reads of mapped memory, or frames over the node's Unix socket.
    Local,
    /// One-sided READs, or frames over queue pairs.
    Rdma,
    /// Frames over QUIC.
    Quic,
    /// Frames over TCP with TLS 1.3.
    Tcp,
    /// Frames over TCP without encryption.
    TcpClear,
}

impl Transport {
    /// The name in reports and metrics.
    #[must_use]
    pub const fn word(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Rdma => "rdma",
            Self::Quic => "quic",
            Self::Tcp => "tcp",
            Self::TcpClear => "tcp-clear",
        }
    }

    pub(crate) const fn kind(self) -> PathKind {
        match self {
            Self::Local => PathKind::Local,
            Self::Rdma => PathKind::Rdma,
            Self::Quic | Self::Tcp | Self::TcpClear => PathKind::Quic,
        }
    }
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

impl fmt::Display for PathChoice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Auto => "auto",
            Self::Local => "local",
            Self::Quic => "quic",
            Self::Rdma => "rdma",
            Self::Tcp => "tcp",
        })
    }
}

impl FromStr for PathChoice {
    type Err = SchemaError;

    fn from_str(word: &str) -> Result<Self, SchemaError> {
        mneme_proto::words::parse(
            "path",
            word,
            &[Self::Auto, Self::Local, Self::Quic, Self::Rdma, Self::Tcp],
        )
    }
}

/// How to pull.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PullOptions {
    /// What to do with keys that have no row.
    pub missing: Missing,
    /// Put each row's optimizer state behind it: a row of the answer then takes
    /// `row_bytes + state_bytes` (`row_bytes` of a sealed table, which has no state). See
    /// [`crate::Table::pulled_row_bytes`].
    pub with_state: bool,
    /// The call's deadline. `None` means the client's default.
    pub deadline: Option<Duration>,
    /// The path to take. `None` means the client's default.
    pub path: Option<PathChoice>,
}

impl PullOptions {
    /// Default options with this policy for missing keys.
    #[must_use]
    pub fn missing(missing: Missing) -> Self {
        Self {
            missing,
            ..Self::default()
        }
    }
}

/// How to push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PushOptions {
    /// Step number, for optimizers whose step comes with the push; else 0.
    pub step: u64,
    /// For `assign` of [`Values::Rows`]: each row is followed by its optimizer state, as in a pull
    /// with [`PullOptions::with_state`], and both are assigned.
    pub with_state: bool,
    /// The call's deadline. `None` means the client's default.
    pub deadline: Option<Duration>,
    /// The path to take. `None` means the client's default.
    pub path: Option<PathChoice>,
}

/// Values of a push, one row per key, in key order.
#[derive(Debug, Clone, Copy)]
pub enum Values<'a> {
    /// `dim` numbers per key: gradients, sums, and rows of tables of float planes, which are
    /// rounded to the planes' dtypes by nearest even.
    F32(&'a [f32]),
    /// `dim` little-endian numbers of this dtype per key, for tables whose planes all have that
    /// dtype. With f32 it is the same as [`Values::F32`].
    Of(Dtype, &'a [u8]),
    /// `row_bytes` bytes per key, in the table's own dtypes: for `assign`, and for `gradient`
    /// and `add` as little-endian f32.
    Rows(&'a [u8]),
    /// None: for `delete`.
    None,
}

impl<'a> From<&'a [f32]> for Values<'a> {
    fn from(values: &'a [f32]) -> Self {
        Self::F32(values)
    }
}

impl<'a> From<&'a Vec<f32>> for Values<'a> {
    fn from(values: &'a Vec<f32>) -> Self {
        Self::F32(values)
    }
}

impl<'a, const N: usize> From<&'a [f32; N]> for Values<'a> {
    fn from(values: &'a [f32; N]) -> Self {
        Self::F32(values)
    }
}

impl<'a> From<&'a [u8]> for Values<'a> {
    fn from(rows: &'a [u8]) -> Self {
        Self::Rows(rows)
    }
}

impl<'a> From<&'a Vec<u8>> for Values<'a> {
    fn from(rows: &'a Vec<u8>) -> Self {
        Self::Rows(rows)
    }
}

/// The caller's buffers: `row_bytes` and one status per position.
#[derive(Debug)]
pub(crate) struct Out<'a> {
    pub(crate) rows: &'a mut [u8],
    pub(crate) statuses: &'a mut [Status],
    pub(crate) row_bytes: usize,
}

/// What a push did.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct PushReport {
    /// Rows changed, inserted or removed. Keys that are not admitted yet are not among them.
    pub rows: u64,
    /// Keys ignored: the padding key.
    pub ignored: u64,
    /// The number of parts that the push was split into. Each part is atomic.
    pub parts: u32,
}

/// Which nodes have applied a change of a table's options or grants.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct ChangeReport {
    /// The names of the nodes that have confirmed it.
    pub confirmed: Vec<String>,
    /// The names of the nodes whose lease has ended instead. Such a node serves mutable rows again
    /// only with the change. If it is cut off from the catalogue, it may still serve sealed rows by
    /// the old grants.
    pub unreached: Vec<String>,
}

/// The result of a pull that tolerates unavailable nodes.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct PartialPull {
    /// One status per key. `None` means that the row's node did not answer, and that the row's
    /// bytes in the buffer are meaningless.
    pub statuses: Vec<Option<Status>>,
    /// The nodes that did not answer, with the positions of their keys. Empty when all rows were
    /// delivered.
    pub unavailable: Vec<UnavailableKeys>,
}

impl PartialPull {
    pub(crate) fn new(unavailable: Vec<UnavailableKeys>, statuses: Vec<Status>) -> Self {
        let mut statuses = Vec::from_iter(statuses.into_iter().map(Some));
        for &position in unavailable.iter().flat_map(|fault| &fault.positions) {
            statuses[position as usize] = None;
        }
        Self {
            statuses,
            unavailable,
        }
    }
}

/// Where a key's row is.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub struct WhereReport {
    /// The table.
    pub table: String,
    /// The key.
    pub key: u64,
    /// The key's shard.
    pub shard: u32,
    /// Name of the node that serves it.
    pub node: String,
    /// The shard's region; `None` until the node has reported it.
    pub region: Option<u64>,
    /// The region's generation.
    pub generation: Option<u64>,
    /// The row's offset within the region. It can be computed only for dense tables.
    pub offset: Option<u64>,
    /// Kind of memory; `None` for a row on disk.
    pub tier: Option<Tier>,
    /// Whether the row is served from disk.
    pub is_on_disk: bool,
    /// The node's measured time to read one block from disk, µs, if the node has answered.
    pub disk_read_us: Option<f64>,
    /// The node's measured time to read a block that is in the page cache, µs.
    pub cached_read_us: Option<f64>,
    /// All paths to the row.
    pub paths: Vec<PathReport>,
}

/// A path to a row.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct PathReport {
    /// The kind of path. TCP has no kind of its own and counts as `Quic`: see `transport`.
    pub path: PathKind,
    /// Which path.
    pub transport: Transport,
    /// Predicted time of a pull of this one row over a connected path, µs.
    pub predicted_us: f64,
    /// The time of a pull of this one row as measured by this client, µs. `None` before the first
    /// call.
    pub observed_us: Option<f64>,
    /// Whether a pull would take it now.
    pub chosen: bool,
    /// A short reason why the path is or is not chosen. `dearer` means that another is faster.
    pub why: &'static str,
}

/// The keys of one table in a call.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Keys<'a> {
    /// Integer keys, or the row ids of a dense table.
    Numbers(&'a [u64]),
    /// The ids of a table of [`crate::KeyType::String`].
    Strings(&'a [String]),
}

impl Keys<'_> {
    #[inline]
    pub(crate) const fn len(self) -> usize {
        match self {
            Self::Numbers(keys) => keys.len(),
            Self::Strings(ids) => ids.len(),
        }
    }
}

impl<'a> From<&'a [u64]> for Keys<'a> {
    fn from(keys: &'a [u64]) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a> From<&'a Vec<u64>> for Keys<'a> {
    fn from(keys: &'a Vec<u64>) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a, const N: usize> From<&'a [u64; N]> for Keys<'a> {
    fn from(keys: &'a [u64; N]) -> Self {
        Self::Numbers(keys)
    }
}

impl<'a> From<&'a [String]> for Keys<'a> {
    fn from(ids: &'a [String]) -> Self {
        Self::Strings(ids)
    }
}
