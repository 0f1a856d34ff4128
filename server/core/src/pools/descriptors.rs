//! Descriptors: what a node reports about its pools and regions, for use in maps.

use std::sync::Arc;

use mneme_host::sort::SharedSort;
use mneme_memory::{MutableWriter, Pool, PoolError, RegionHeader, SealedShard};
use mneme_net::tcp::TcpMode;
use mneme_proto::ids::ClusterId;
use mneme_proto::map::{
    CostOrigin, Descriptor, Medium, PathCost, PathEntry, PathKind, RegionState, Tier,
};

use super::Pools;
use super::probe::probe;

/// The cost of frames over QUIC, from a measurement within one host: 50 us per round trip, 1 GB/s,
/// and about 60 ns to look up and copy a row. Clients replace it by their own observations.
const QUIC_COST: PathCost = PathCost {
    fixed_ns: 50_000,
    row_ns: 60,
    kib_ns: 1_000,
    setup_us: 2_000,
    origin: CostOrigin::Configured,
};

/// The cost of frames over TCP, from a measurement within one host. Clients replace it by their own
/// observations.
const TCP_COST: PathCost = PathCost {
    fixed_ns: 15_000,
    row_ns: 60,
    kib_ns: 350,
    setup_us: 500,
    origin: CostOrigin::Configured,
};

/// The assumed cost of READs on a 100 Gbit/s card, until a client has observed it.
const RDMA_COST: PathCost = PathCost {
    fixed_ns: 5_000,
    row_ns: 100,
    kib_ns: 100,
    setup_us: 5_000,
    origin: CostOrigin::Configured,
};

/// Describes a pool of the node at `address`: the properties and paths that all its regions share.
/// `host` identifies the node's host if clients there may read in place. The cost of reading in
/// place is measured here.
pub(super) fn medium(
    pool: &Arc<Pool>,
    cluster: ClusterId,
    address: &str,
    host: Option<&str>,
) -> Result<Medium, PoolError> {
    let spec = pool.spec();
    let load = probe(pool, cluster)?;
    // Rows sent in frames come from the same memory, so a slower tier adds to their cost.
    let cost = match spec.tier {
        Tier::Dram => QUIC_COST,
        Tier::Cxl => PathCost {
            row_ns: QUIC_COST.row_ns.saturating_add(load.row_ns),
            kib_ns: QUIC_COST.kib_ns.saturating_add(load.kib_ns),
            ..QUIC_COST
        },
    };
    let quic = PathEntry {
        kind: PathKind::Quic,
        locator: address.to_owned(),
        cost,
    };
    let local = host.map(|host| PathEntry {
        kind: PathKind::Local,
        locator: host.to_owned(),
        cost: load,
    });
    let shared = pool.id().filter(|_| spec.coherence().reaches_hosts(true));
    let shared = shared.map(|id| PathEntry::of_pool(id, load));
    let numa = pool.numa().and_then(|node| i16::try_from(node).ok());
    Ok(Medium {
        tier: spec.tier,
        coherence: spec.coherence(),
        page_bytes: pool.page_bytes() as u32,
        numa: numa.unwrap_or(-1),
        // The cheapest first.
        paths: local.into_iter().chain(shared).chain([quic]).collect(),
    })
}

impl Pools {
    /// Adds the node's RDMA device, if any, to the paths of its pools. Maps contain no remote keys.
    #[must_use]
    pub fn with_rdma(mut self, device: Option<&str>) -> Self {
        let rdma = device.map(|device| PathEntry {
            kind: PathKind::Rdma,
            locator: device.to_owned(),
            cost: RDMA_COST,
        });
        let is_left_out = |pool: &&Arc<Pool>| device.is_some() && !pool.can_be_pinned();
        for pool in self.iter().filter(is_left_out) {
            tracing::warn!(
                pool = %pool.spec(),
                "RDMA READs cannot reach this pool: pages on a disk cannot be pinned, nor \
                 those of a NUMA node that was not brought online with `daxctl ... --no-movable`"
            );
        }
        for Medium { paths, .. } in &mut self.media {
            paths.extend(rdma.clone());
            paths.shared_sort_by_key(|path| path.kind == PathKind::Quic);
        }
        self
    }

    /// Adds TCP to the paths of the node's pools, unless it is off.
    #[must_use]
    pub fn with_tcp(mut self, mode: TcpMode) -> Self {
        if mode != TcpMode::Off {
            for medium in &mut self.media {
                let path = PathEntry::of_tcp(mode == TcpMode::Clear, TCP_COST);
                medium.paths.push(path);
            }
        }
        self
    }

    /// The descriptor of a mutable shard, as of now.
    #[must_use]
    pub fn describe_mutable(&self, writer: &MutableWriter) -> Descriptor {
        Descriptor {
            state: RegionState::Mutable,
            rows: writer.len(),
            bytes: writer.bytes(),
            ..self.region(&writer.header(), writer.pool())
        }
    }

    /// The descriptor of a sealed shard. The bytes of one on disk are those of its files.
    #[must_use]
    pub fn describe_sealed(&self, shard: &SealedShard) -> Descriptor {
        let mut region = Descriptor {
            state: RegionState::Sealed,
            rows: shard.rows(),
            bytes: shard.bytes(),
            digest: shard.digests().combined,
            ..self.region(&shard.header(), shard.pool())
        };
        if let Some(disk) = shard.disk() {
            region.medium = self.pools.len() as u16;
            region.bytes = disk.file_bytes() + shard.ids().bytes();
        }
        region
    }

    fn region(&self, header: &RegionHeader, pool: &Arc<Pool>) -> Descriptor {
        Descriptor {
            region: header.region,
            generation: header.generation,
            state: RegionState::Loading,
            medium: self.index_of(pool),
            rows: 0,
            bytes: 0,
            digest: 0,
        }
    }
}
