//! Opens RDMA sessions: chooses the port, takes permits for the queue pairs, and connects them.

use std::net::Ipv6Addr;
use std::sync::Arc;

use mneme_host::sync::lock;
use mneme_net::rdma::{Device, RdmaError, Unconnected};
use mneme_net::{Certificate, FairPermit, Party};
use mneme_proto::limits::RDMA_SESSION_PAIRS_MAX;
use mneme_proto::rdma::{PairAddress, Purpose, RdmaResponse};
use mneme_proto::refusal::Refusal;

use super::sessions::{Pairs, RdmaSession};
use super::{RdmaSharing, check_count};
use crate::clock::now_ms;
use crate::limits::{RDMA_PAIRS_MAX, RDMA_SPARE_PAIRS_BELOW};
use crate::tables::Tables;

/// The session that a client asks for.
#[derive(Debug)]
pub struct Wanted {
    /// The name of the node's port.
    pub port: String,
    /// The addresses of the client's queue pairs.
    pub pairs: Vec<PairAddress>,
    /// How many of the first pairs the client requires. The others are optional.
    pub needed: usize,
    /// What the pairs are for.
    pub purpose: Purpose,
}

/// Creates and connects one queue pair for each client address, and replaces each address by that
/// of the node's end.
fn connect_all<P>(
    addresses: &mut [PairAddress],
    make: impl Fn() -> Result<Unconnected<P>, RdmaError>,
) -> Result<Vec<P>, RdmaError> {
    let connect = |address: &mut PairAddress| {
        let mut pair = make()?;
        pair.aim(Ipv6Addr::from(address.gid), address.is_infiniband());
        let mut peer = std::mem::replace(address, pair.address());
        // Both ends send with the node's values, or with the client's if the node has none.
        peer.qos = address.qos.or(peer.qos);
        pair.connect(&peer)
    };
    addresses.iter_mut().map(connect).collect()
}

impl RdmaSharing {
    /// The ports that are up, or why there is none. Blocks.
    pub fn offers(&self) -> RdmaResponse {
        let offer = |device: &Device| device.offer().ok();
        match self.usable() {
            Ok(devices) => RdmaResponse::Ports(devices.iter().filter_map(offer).collect()),
            Err(why) => RdmaResponse::Unavailable {
                why: why.to_string(),
                is_full: false,
            },
        }
    }

    /// Opens a session. For READs, the caller has checked the peer's access to the table. Blocks.
    ///
    /// # Errors
    /// [`Refusal::Malformed`] if the request has no queue pairs or too many.
    pub fn connect(
        &self,
        certificate: Arc<Certificate>,
        mut wanted: Wanted,
        tables: &Tables,
    ) -> Result<RdmaResponse, Refusal> {
        check_count("queue pairs", wanted.pairs.len(), RDMA_SESSION_PAIRS_MAX)?;
        let unavailable = |why, is_full| Ok(RdmaResponse::Unavailable { why, is_full });
        if let Err(why) = &self.devices {
            return unavailable(why.to_string(), false);
        }
        let permits = match self.take_permits(&certificate, &mut wanted) {
            Ok(permits) => permits,
            // A node that refuses optional pairs may still have room for those that are needed.
            Err(why) if wanted.needed == 0 => return unavailable(why.to_string(), false),
            Err(why) => return unavailable(self.failed(&why), true),
        };
        let made = match self.make_session(certificate, &mut wanted, permits, tables) {
            Ok(made) => made,
            Err(why) => return unavailable(self.failed(&why), !why.is_of_route()),
        };
        let session = mneme_host::random();
        let pairs = wanted.pairs;
        let response = match &made.pairs {
            Pairs::Test { window, .. } => RdmaResponse::Testing {
                session,
                pairs,
                window: *window,
            },
            _ => RdmaResponse::Connected { session, pairs },
        };
        lock(&self.sessions).open(session, made);
        Ok(response)
    }

    /// Takes a permit for each queue pair. If permits are scarce, removes the optional pairs from
    /// `wanted`.
    fn take_permits(
        &self,
        certificate: &Certificate,
        wanted: &mut Wanted,
    ) -> Result<Vec<FairPermit>, RdmaError> {
        let take = |count| {
            let party = || vec![Party::Principal(certificate.qualified())];
            let permits: Option<Vec<_>> = (0..count)
                .map(|_| self.pair_permits.try_take(party()))
                .collect();
            permits.filter(|permits| !permits.is_empty())
        };
        let all = wanted.pairs.len();
        let taken = self.pair_permits.taken();
        let with_spares = (taken + all <= RDMA_SPARE_PAIRS_BELOW).then_some(all);
        let permits = with_spares
            .and_then(take)
            .or_else(|| take(wanted.needed.min(all)));
        let permits = permits.ok_or(RdmaError::Limit {
            what: "queue pairs on a node, and a share of them from one principal",
            asked: (taken + all) as u64,
            limit: RDMA_PAIRS_MAX as u64,
        })?;
        wanted.pairs.truncate(permits.len());
        Ok(permits)
    }

    fn port_for(&self, wanted: &Wanted) -> Result<Device, RdmaError> {
        let mut devices = self.usable()?;
        devices
            .retain(|device| wanted.purpose != Purpose::Frames || device.limits().takes_frames());
        let found = devices.iter().find(|device| device.name() == wanted.port);
        let why = "has no such port that is up, or it cannot receive frames";
        found.cloned().ok_or_else(|| RdmaError::Port(why.into()))
    }

    fn make_session(
        &self,
        certificate: Arc<Certificate>,
        wanted: &mut Wanted,
        permits: Vec<FairPermit>,
        tables: &Tables,
    ) -> Result<RdmaSession, RdmaError> {
        let device = self.port_for(wanted)?;
        let addresses = &mut wanted.pairs;
        let (pairs, table) = match wanted.purpose {
            Purpose::Reads(table) => {
                let reader = self.domains.join(&device, &certificate, tables, now_ms())?;
                let _targets = connect_all(addresses, || reader.domain.targets.pair())?;
                (Pairs::Reads { _targets, reader }, Some(table))
            }
            Purpose::Frames => {
                let make = || self.ports.frame_pair(&device, Arc::clone(&certificate));
                (Pairs::Frames(connect_all(addresses, make)?), None)
            }
            Purpose::Test => {
                let test = self.ports.test_window(&device)?;
                let _targets = connect_all(addresses, || test.targets.pair())?;
                let window = test.window();
                (Pairs::Test { _targets, window }, None)
            }
        };
        Ok(RdmaSession {
            certificate,
            device,
            pairs,
            tables: table.into_iter().collect(),
            has_outgrown_domain: false,
            renewed_ms: now_ms(),
            _pair_permits: permits,
        })
    }
}
