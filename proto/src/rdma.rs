//! What a client and a node tell each other, over QUIC, to talk over RDMA.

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
    /// READs that its device has under way on one pair (`max_rd_atomic`).
    pub reads_max: u8,
}

/// Whole slots of a region that are registered for READs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Window {
    /// Of its first byte in the region.
    pub offset: u64,
    /// Its length.
    pub bytes: u64,
    /// What a READ calls its first byte. A device reuses keys, but a node's process never reuses
    /// an address: a READ of a window that is gone fails, whatever has its key by then (I-6).
    pub address: u64,
    /// The remote key.
    pub rkey: u32,
}

/// The windows of one shard, in the order of their offsets.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct ShardWindows {
    /// Which shard.
    pub shard: ShardIndex,
    /// Of its region.
    pub generation: Generation,
    /// A shard that grows has slots beyond them.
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

/// Asked of a node. A session is a set of queue pairs, all for frames or all for READs.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RdmaRequest {
    /// Open a session.
    Connect {
        /// The client's ends, at most `RDMA_SESSION_PAIRS_MAX`.
        pairs: Vec<PairAddress>,
        /// With a table the pairs are for READs, in the protection domain of its tenant.
        reads: Option<TableId>,
    },
    /// The windows of shards, which are registered if they are not yet.
    Attach {
        /// A session for READs.
        session: u64,
        /// A table of the session's tenant.
        table: TableId,
        /// A sealed generation, or 0 for the mutable rows.
        generation: TableGeneration,
        /// With their epochs in the client's map; at most `RDMA_ATTACH_SHARDS_MAX`.
        shards: Vec<(ShardIndex, Epoch)>,
    },
    /// Keep a session, and renew the lease on what it has attached.
    Renew {
        /// Which.
        session: u64,
    },
    /// End a session.
    Close {
        /// Which.
        session: u64,
    },
}

/// Answered by a node.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum RdmaResponse {
    /// To `Connect`.
    Connected {
        /// Random, and valid for the same principal only.
        session: u64,
        /// The node's ends, in request order.
        pairs: Vec<PairAddress>,
    },
    /// To `Attach`.
    Attached {
        /// Without the shards whose memory is never registered.
        shards: Vec<ShardWindows>,
        /// Why some memory could not be registered, and what to do.
        fault: Option<String>,
    },
    /// To `Renew`: for how long READs count, from when the request was sent (I-7).
    Lease {
        /// Those of sealed rows.
        sealed_ms: u32,
        /// Those of mutable rows.
        mutable_ms: u32,
    },
    /// To `Close`, and to any request of a session that has ended.
    Closed,
    /// To `Connect`: the node makes no queue pairs.
    Unavailable {
        /// The reason, and what to do.
        why: String,
    },
}

/// A byte that a network card reads while its owner may write it. Safe code can do neither: a
/// slice of these only says where the memory is, and for how long it stays.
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
