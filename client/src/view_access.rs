//! Whether the holder of a view may still read it (I-13).
//!
//! A node announces a revoked grant or certificate on the view's connection. Validity checks peek
//! at the connection, so this needs no task, and works after a fork or when the client is closed.
//! At a node with a `dax:` pool, a lease takes the place of the connection.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use mneme_host::clock;
use mneme_net::local::HeldLink;
use mneme_net::{Certificate, Identity};

use crate::clock::now_ns;
use crate::limits::VIEW_ACCESS_KEPT;
use crate::view_lease::ViewLease;

/// The value of `next_check_ns` once the access has ended.
const ENDED: u64 = u64::MAX;

/// The connections and leases of a view, and what is known of its holder's access.
#[derive(Debug)]
pub(crate) struct ViewAccess {
    pub(crate) links: Vec<HeldLink>,
    pub(crate) leases: Vec<ViewLease>,
    identity: Identity,
    /// When the newest certificate that was seen ends, in seconds since 1970.
    ends_s: AtomicU64,
    /// When the access is next checked. It never decreases.
    next_check_ns: AtomicU64,
}

fn seconds(time: SystemTime) -> u64 {
    time.duration_since(UNIX_EPOCH)
        .unwrap_or_default()
        .as_secs()
}

impl ViewAccess {
    pub(crate) fn new(identity: Identity) -> Self {
        Self {
            links: Vec::new(),
            leases: Vec::new(),
            ends_s: seconds(identity.certificate().ends()).into(),
            next_check_ns: AtomicU64::new(0),
            identity,
        }
    }

    /// Whether the holder may still read the view. Once false, it stays so.
    pub(crate) fn lasts(&self) -> bool {
        let now_ns = now_ns();
        let next_check_ns = self.next_check_ns.load(Ordering::Relaxed);
        if !self.leases.iter().all(|lease| lease.is_valid(now_ns)) {
            return false;
        }
        if now_ns < next_check_ns {
            return next_check_ns != ENDED;
        }
        let next_ns = if self.has_certificate() && !self.links.iter().any(HeldLink::has_notice) {
            now_ns + VIEW_ACCESS_KEPT.as_nanos() as u64
        } else {
            ENDED
        };
        let before_ns = self.next_check_ns.fetch_max(next_ns, Ordering::Relaxed);
        before_ns.max(next_ns) != ENDED
    }

    /// Whether the certificate has not expired, or was renewed in its directory.
    fn has_certificate(&self) -> bool {
        if seconds(clock::wall()) < self.ends_s.load(Ordering::Relaxed) {
            return true;
        }
        let is_own =
            |new: &&Certificate| new.qualified() == self.identity.certificate().qualified();
        // An expired certificate is not loaded.
        let loaded = Identity::load(self.identity.dir()).ok();
        let Some(renewed) = loaded.as_ref().map(Identity::certificate).filter(is_own) else {
            return false;
        };
        self.ends_s
            .store(seconds(renewed.ends()), Ordering::Relaxed);
        true
    }
}
