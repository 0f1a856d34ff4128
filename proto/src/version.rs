//! Versions of what crosses a wire or a disk. A mismatch is an explicit error, never a guess.

/// Version of frames and control messages. No release speaks it yet, so it may still change.
pub const WIRE_VERSION: u16 = 8;

/// The oldest version that peers may still speak, that of release 0.7.0.
pub const WIRE_VERSION_MIN: u16 = 7;

/// The version in the frame with which a node greets a TCP connection, before it knows the peer's.
pub const GREETING_VERSION: u16 = 3;

/// The ALPN name of [`WIRE_VERSION`].
pub const ALPN: &[u8] = b"mneme/8";

/// Version of a region's header page and slab layout.
pub const LAYOUT_VERSION: u32 = 1;

/// Version of the catalogue's log entries and snapshots. No release writes it yet, so it may still
/// change: see `meta/src/log_store/format.rs`.
pub const CATALOGUE_VERSION: u32 = 9;

/// The first catalogue format whose records have tagged fields.
pub const CATALOGUE_VERSION_TAGGED: u32 = 6;

/// The catalogue format of the first cluster version. A record is written in it unless it holds
/// something that only a later format has.
pub const CATALOGUE_VERSION_FIRST: u32 = 4;

/// The first cluster version: wire 3, catalogue 4 and node records 3. A cluster version names the
/// formats that nodes and members write and send to each other. It rises only when an operator
/// finalizes an upgrade, so that a process can go back to the release before until then.
pub const CLUSTER_VERSION_FIRST: u32 = 1;

/// The second cluster version: wire 4 and catalogue 5. Nodes check the catalogue's history, and
/// primaries with a faulty disk or unreachable backups are replaced.
pub const CLUSTER_VERSION_SECOND: u32 = 2;

/// The third cluster version: wire 5, catalogue 6 and node records 4, which have tagged fields.
pub const CLUSTER_VERSION_THIRD: u32 = 3;

/// The fourth cluster version: wire 6, catalogue 7, and all else that release 0.6.0 has added.
pub const CLUSTER_VERSION_FOURTH: u32 = 4;

/// The fifth cluster version: wire 7, catalogue 8, and all else that release 0.7.0 has added.
/// It is the oldest one in which this release serves; the earlier ones occur in stored logs.
pub const CLUSTER_VERSION_FIFTH: u32 = 5;

/// The sixth cluster version: wire 8, catalogue 9, and all else that is newer than release 0.7.0.
pub const CLUSTER_VERSION_SIXTH: u32 = 6;

/// The cluster versions that this release speaks.
pub const CLUSTER_VERSIONS: std::ops::RangeInclusive<u32> =
    CLUSTER_VERSION_FIFTH..=CLUSTER_VERSION_SIXTH;
