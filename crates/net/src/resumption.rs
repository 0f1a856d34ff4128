//! TLS session resumption, which saves both ends the signatures when a dialer reconnects.
//!
//! A resumed session inherits the certificates of its original full handshake. Each end therefore
//! discards all sessions when its own certificate files change, and checks after every handshake
//! that the peer's certificate is neither expired nor revoked. Early data (0-RTT) is not used,
//! because it could be replayed.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use mneme_host::random::HashMap;
use mneme_host::sync::lock;
use quinn::crypto::rustls::QuicClientConfig;
use rustls::client::Resumption;
use rustls::crypto::ring::Ticketer;
use rustls::server::ProducesTickets;

use crate::guard::Guard;
use crate::identity::Identity;
use crate::limits::RESUMED_PEERS_MAX;
use crate::tls::{self, Expected, Verdict};

/// Capacity of one peer's TLS session cache, in tickets. It exceeds what one peer needs, because
/// rustls counts eight tickets per server name and always leaves one name's entry unused.
const TICKETS_KEPT: usize = 32;

/// The address to dial, and the peer that is expected there.
pub(crate) type Target = (SocketAddr, Expected);

/// The TLS configuration for dialing one peer, including that peer's session tickets.
pub(crate) struct KnownPeer {
    pub(crate) identity: Identity,
    pub(crate) crypto: Arc<QuicClientConfig>,
    pub(crate) verdict: Verdict,
}

/// The peers that an endpoint has dialled.
#[derive(Default)]
pub(crate) struct KnownPeers(Mutex<HashMap<Target, Arc<KnownPeer>>>);

impl KnownPeers {
    /// Returns the configuration for dialing `target` as `identity`. The cached one is reused
    /// unless `identity` has changed or the peer's certificate was rejected.
    pub(crate) fn with(
        &self,
        target: &Target,
        identity: Identity,
        guard: &Arc<Guard>,
    ) -> Result<Arc<KnownPeer>, String> {
        let mut known = lock(&self.0);
        if let Some(peer) = known.get(target)
            && Arc::ptr_eq(&peer.identity.certified, &identity.certified)
            && peer.verdict.get().is_none()
        {
            return Ok(peer.clone());
        }
        let verdict = Verdict::default();
        let config =
            tls::client_config(&identity, target.1.clone(), guard.clone(), verdict.clone());
        let mut config = config.map_err(|e| e.to_string())?;
        config.resumption = Resumption::in_memory_sessions(TICKETS_KEPT);
        let crypto = QuicClientConfig::try_from(config).map_err(|e| e.to_string())?;
        let peer = Arc::new(KnownPeer {
            identity,
            crypto: Arc::new(crypto),
            verdict,
        });
        if known.len() >= RESUMED_PEERS_MAX {
            known.clear();
        }
        known.insert(target.clone(), peer.clone());
        Ok(peer)
    }

    /// Discards the sessions for `target`, so that the next handshake is a full one.
    pub(crate) fn forget(&self, target: &Target) {
        lock(&self.0).remove(target);
    }
}

/// A server's session tickets. They are encrypted with keys that only this value holds, so the
/// server stores no state per dialer (I-12).
#[derive(Debug)]
pub(crate) struct ResumptionTicketer {
    sealed: Arc<dyn ProducesTickets>,
    redeemed: Arc<AtomicU64>,
}

impl ResumptionTicketer {
    /// Generates new ticket keys. `redeemed` counts the valid tickets that dialers present.
    pub(crate) fn new(redeemed: Arc<AtomicU64>) -> Result<Self, rustls::Error> {
        let sealed = Ticketer::new()?;
        Ok(Self { sealed, redeemed })
    }
}

impl ProducesTickets for ResumptionTicketer {
    fn enabled(&self) -> bool {
        true
    }

    fn lifetime(&self) -> u32 {
        self.sealed.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.sealed.encrypt(plain)
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        let plain = self.sealed.decrypt(cipher)?;
        self.redeemed.fetch_add(1, Ordering::Relaxed);
        Some(plain)
    }
}
