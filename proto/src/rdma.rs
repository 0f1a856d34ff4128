//! The messages that a client and a node exchange over QUIC to set up and maintain RDMA sessions.

#![allow(missing_docs, reason = "of the fields that rkyv makes for variants")]

use std::sync::atomic::AtomicU8;

use rkyv::{Archive, Deserialize, Serialize};

use crate::ids::{Epoch, Generation, ShardIndex, TableGeneration, TableId};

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
    /// Open a session.
    Connect {
        /// The client's ends, at most `RDMA_SESSION_PAIRS_MAX`.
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
}

/// A node's answer to an RDMA request.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RdmaResponse {
    /// The answer to `Connect`.
    Connected {
        /// The session's id. It is random, and valid only for the same principal.
        session: u64,
        /// The node's ends, in request order.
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
    /// The answer to `Connect`: the node makes no queue pairs.
    Unavailable {
        /// The reason, and what to do.
        why: String,
    },
}

/// A byte that a network card may read while its owner writes it. Safe code can neither read nor
/// write it: a slice of these only conveys the memory's address and lifetime.
#[derive(Debug, Default)]
#[repr(transparent)]
pub struct ExposedByte(AtomicU8);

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
