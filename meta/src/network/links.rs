//! The QUIC transport between members: one link to each.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, UNIX_EPOCH};

use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::cert::{Certificate, left};
use mneme_net::{Endpoint, PeerLink, Role};
use mneme_proto::frame::FrameKind;

use crate::limits::MEMBER_DIAL;
use crate::network::{CertEnds, Sent, Wire};

/// Links to other members, by address. Clones share them.
#[derive(Debug, Clone)]
pub struct Links {
    endpoint: Endpoint,
    peers: Arc<Mutex<BTreeMap<String, PeerLink>>>,
    messages: Arc<AtomicU64>,
}

impl Links {
    /// Dials from `endpoint`.
    #[must_use]
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            peers: Arc::default(),
            messages: Arc::new(1.into()),
        }
    }

    pub(crate) fn to(&self, address: &str) -> PeerLink {
        let new = || PeerLink::new(&self.endpoint, address, Role::Catalogue.into(), MEMBER_DIAL);
        lock(&self.peers)
            .entry(address.into())
            .or_insert_with(new)
            .clone()
    }
}

impl Wire for Links {
    fn send(&self, address: &str, message: Vec<u8>, within: Duration) -> Sent {
        let deadline = clock::now() + within;
        let number = self.messages.fetch_add(1, Ordering::Relaxed);
        let peer = self.to(address);
        Box::pin(async move {
            let link = peer.get(deadline).await.map_err(|why| why.to_string())?;
            let answer = link.call(FrameKind::Member, number, vec![message.into()], deadline);
            let answer = answer.await.map_err(|error| error.to_string())?;
            match answer.kind {
                FrameKind::Member => Ok(answer.body.into_contiguous().to_vec()),
                other => Err(format!("the member sent an unexpected reply: {other:?}")),
            }
        })
    }

    fn cert_ends(&self) -> CertEnds {
        let shown = self.endpoint.guard().certificates_of_servers();
        let end_s = |certificate: &Certificate| left(certificate.not_after, UNIX_EPOCH).as_secs();
        let nodes = shown.iter().filter(|(peer, _)| peer.role == Role::Node);
        let member = |(address, peer): (&String, &PeerLink)| {
            Some((address.clone(), end_s(shown.get(peer.live()?.peer())?)))
        };
        CertEnds {
            own: Some(self.endpoint.identity().not_after_s()),
            nodes: nodes
                .map(|(peer, cert)| (peer.name.clone(), end_s(cert)))
                .collect(),
            members: lock(&self.peers).iter().filter_map(member).collect(),
        }
    }
}
