//! The messages that a client and a node exchange over QUIC to set up and maintain RDMA sessions.

#![allow(missing_docs, reason = "of the fields that rkyv makes for variants")]

use std::sync::atomic::AtomicU8;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, Generation, ShardIndex, TableGeneration, TableId};
use crate::mix64::mix64;
use crate::tags;

/// One end of a reliably connected queue pair.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PairAddress {
    /// The global id of its port.
    pub gid: [u8; 16],
    /// The local id of its port; 0 on Ethernet.
    pub lid: u16,
    /// The port's active MTU.
    pub mtu_bytes: u16,
    /// The queue pair's number.
    pub number: u32,
    /// The sequence number of its first packet, drawn at random.
    pub first_packet: u32,
    /// The most outstanding READs that its device allows on one pair (`max_rd_atomic`).
    pub reads_max: u8,
    /// The quality of service that this end is configured with.
    #[rkyv(with = tags::PairQos)]
    pub qos: Qos,
}

/// The quality of service of a queue pair's packets. `None` means not configured.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Qos {
    /// The traffic class.
    pub traffic_class: Option<u8>,
    /// The service level.
    pub service_level: Option<u8>,
}

impl Qos {
    /// These values, and those of `other` for any that is not configured.
    #[must_use]
    pub fn or(self, other: Self) -> Self {
        Self {
            traffic_class: self.traffic_class.or(other.traffic_class),
            service_level: self.service_level.or(other.service_level),
        }
    }
}

impl PairAddress {
    /// Whether its port's link layer is InfiniBand and not Ethernet.
    #[must_use]
    pub const fn is_infiniband(&self) -> bool {
        self.lid != 0
    }
}

/// A port of a node that is up.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct PortOffer {
    /// The device and the port's number, such as `mlx5_0,port=1`.
    pub name: String,
    /// Whether its link layer is InfiniBand and not Ethernet.
    pub is_infiniband: bool,
    /// The GIDs that the node may use on it.
    pub gids: Vec<[u8; 16]>,
    /// The link's speed in Gbit/s; 0 if it is unknown.
    pub gbits: u32,
    /// The most outstanding READs on one pair.
    pub reads_max: u8,
    /// Whether it can receive frames, which needs a shared receive queue.
    pub takes_frames: bool,
}

/// What the pairs of a session are for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Purpose {
    /// Frames.
    Frames,
    /// READs of this table, and of others that the client may read.
    Reads(TableId),
    /// READs of a window without rows, to measure the network.
    Test,
}

/// Whole slots of a region that are registered for READs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Window {
    /// The offset of the window's first byte in the region.
    pub offset: u64,
    /// The window's length.
    pub bytes: u64,
    /// The remote address of the window's first byte. A device reuses rkeys, but a node's process
    /// never reuses an address, so a READ of a removed window always fails (I-6).
    pub address: u64,
    /// The remote key.
    pub rkey: u32,
}

/// The windows of one shard, in the order of their offsets.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardWindows {
    /// The shard's index.
    pub shard: ShardIndex,
    /// The generation of the shard's region.
    pub generation: Generation,
    /// The windows. A growing shard may have slots beyond the last one.
    pub windows: Vec<Window>,
}

impl ShardWindows {
    /// Address and key of `bytes` bytes at `offset` of the region, if one window holds them.
    #[inline]
    #[must_use]
    pub fn locate(&self, offset: u64, bytes: u64) -> Option<(u64, u32)> {
        let after = self.windows.partition_point(|w| w.offset <= offset);
        let window = self.windows[..after].last()?;
        let within = offset.checked_sub(window.offset)?;
        let address = window.address.checked_add(within)?;
        (within.checked_add(bytes)? <= window.bytes).then_some((address, window.rkey))
    }
}

/// A request to a node. A session is a set of queue pairs, either all for frames or all for READs.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RdmaRequest {
    /// Open a session on the port that fits the client's address best.
    Connect {
        /// The client's ends of the queue pairs, at most `RDMA_SESSION_PAIRS_MAX`.
        pairs: Vec<PairAddress>,
        /// If set, the pairs are for READs, of this table and of others that the client may read.
        reads: Option<TableId>,
    },
    /// Get the windows of shards. The node registers their memory if it has not yet.
    Attach {
        /// A session for READs.
        session: u64,
        /// A table that the client may read.
        table: TableId,
        /// A sealed generation, or 0 for the mutable rows.
        generation: TableGeneration,
        /// The shards, each with its epoch in the client's map; at most `RDMA_ATTACH_SHARDS_MAX`.
        shards: Vec<(ShardIndex, Epoch)>,
    },
    /// Keep a session, and renew the lease on what it has attached.
    Renew {
        /// The session's id.
        session: u64,
    },
    /// End a session.
    Close {
        /// The session's id.
        session: u64,
    },
    /// List the ports that are up.
    Ports,
    /// Open a session on one of the ports that `Ports` listed.
    Open {
        /// The port's name.
        port: String,
        /// The client's ends of the queue pairs, at most `RDMA_SESSION_PAIRS_MAX`.
        pairs: Vec<PairAddress>,
        /// The minimum number of pairs that the client needs. A node that is short of queue pairs
        /// connects only the first `needed`, and opens no session if that is 0.
        needed: u16,
        /// What the pairs are for.
        purpose: Purpose,
    },
}

/// A node's answer to an RDMA request.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RdmaResponse {
    /// The answer to `Connect` and `Open`.
    Connected {
        /// The session's id. It is random, and valid only for the same principal.
        session: u64,
        /// The node's ends of the queue pairs, in request order.
        pairs: Vec<PairAddress>,
    },
    /// The answer to `Attach`.
    Attached {
        /// The windows of each shard. Shards whose memory is never registered are left out.
        shards: Vec<ShardWindows>,
        /// Why some memory could not be registered, and what to do.
        fault: Option<String>,
    },
    /// The answer to `Renew`: how long READs are valid, counted from when the request was sent
    /// (I-7).
    Lease {
        /// The lease for sealed rows.
        sealed_ms: u32,
        /// The lease for mutable rows.
        mutable_ms: u32,
    },
    /// The answer to `Close`, and to any request of a session that has ended.
    Closed,
    /// The answer to `Connect`, `Open` and `Ports`: the node makes no queue pairs.
    Unavailable {
        /// The reason, and what to do.
        why: String,
        /// Whether the node is out of queue pairs or memory, so that another route would not help.
        #[rkyv(with = tags::NodeIsFull)]
        is_full: bool,
    },
    /// The answer to `Ports`; at least one.
    Ports(Vec<PortOffer>),
    /// The answer to `Open` for a test.
    Testing {
        /// The session's id.
        session: u64,
        /// The node's ends of the queue pairs, in request order.
        pairs: Vec<PairAddress>,
        /// `RDMA_TEST_BYTES` of [`test_byte`].
        window: Window,
    },
}

/// The byte at an offset of the window for tests. Nodes before wire 7 have zeros there.
#[must_use]
pub fn test_byte(offset: usize) -> u8 {
    mix64(offset as u64) as u8
}

/// Begins a control frame that a node sends back over RDMA, for a test. Nodes before wire 7 refuse.
pub const ECHO: &[u8] = b"mneme echo";

/// A byte that a network card may read while its owner writes it. Safe code can neither read nor
/// write it: a slice of these only conveys the memory's address and lifetime.
#[derive(Debug, Default)]
#[repr(transparent)]
pub struct ExposedByte(AtomicU8);

impl From<u8> for ExposedByte {
    fn from(byte: u8) -> Self {
        Self(byte.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_slot_is_found_only_whole_in_one_window() {
        let window = |offset, address, rkey| Window {
            offset,
            bytes: 100,
            address,
            rkey,
        };
        let shard = ShardWindows {
            shard: ShardIndex(0),
            generation: Generation(1),
            windows: vec![window(100, 1000, 1), window(200, 5000, 2)],
        };
        assert_eq!(shard.locate(190, 10), Some((1090, 1)));
        assert_eq!(shard.locate(200, 10), Some((5000, 2)));
        for outside in [0, 99, 191, 291, u64::MAX] {
            assert_eq!(shard.locate(outside, 10), None, "{outside}");
        }
    }
}
