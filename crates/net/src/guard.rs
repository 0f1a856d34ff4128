//! Closes links when the peer's certificate expires or is revoked, and schedules dialers to
//! reconnect before expiry. This is a thin shell: all decisions belong in [`crate::expiry`] and
//! [`crate::revoked`].

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, RwLock};
use std::time::SystemTime;

use mneme_host::clock;
use mneme_host::random::HashMap;
use mneme_host::sync::{lock, read_lock, write_lock};
use mneme_proto::revocation::Revocation;

use crate::cert::{Certificate, Principal};
use crate::expiry::{Dates, Due};
use crate::link::{Link, WeakLink};
use crate::revoked::Revoked;

/// Tracks an endpoint's links with their expiry times, and the revoked certificates.
#[derive(Debug, Default)]
pub struct Guard {
    watched: Mutex<Watched>,
    revoked: RwLock<Revoked>,
    /// How many lists of revoked certificates the guard has been given.
    lists: AtomicU64,
}

#[derive(Debug, Default)]
struct Watched {
    links: Vec<(WeakLink, Dates)>,
    /// The earliest expiry or renewal of any link. Until then, the links need not be scanned.
    next: Option<SystemTime>,
}

impl Watched {
    fn expect(&mut self, at: SystemTime) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

impl Guard {
    /// Replaces the list of revoked certificates. Links that use one are closed, and new links with
    /// one are refused.
    pub fn revoke(&self, revocations: &[Revocation]) {
        let mut revoked = write_lock(&self.revoked);
        *revoked = Revoked::new(revocations);
        drop(revoked);
        self.lists.fetch_add(1, Ordering::Release);
        let links = self.links().into_iter();
        links
            .filter(|link| self.has_revoked(&link.certificate()))
            .for_each(|link| link.revoke());
    }

    /// Like [`Guard::still_accepts`], but takes a lock only if the list of revocations has changed
    /// since the version in `checked`.
    pub(crate) fn accepts_cached(
        &self,
        certificate: &Certificate,
        checked: &mut Option<u64>,
    ) -> bool {
        let lists = Some(self.lists.load(Ordering::Acquire));
        if *checked != lists && !self.has_revoked(certificate) {
            *checked = lists;
        }
        *checked == lists && clock::wall() < certificate.ends()
    }

    /// Whether a certificate is revoked.
    #[must_use]
    pub fn has_revoked(&self, certificate: &Certificate) -> bool {
        read_lock(&self.revoked).holds(certificate)
    }

    /// Whether a certificate that was verified earlier is still neither expired nor revoked. TLS
    /// does not check this when it resumes a session.
    pub(crate) fn still_accepts(&self, certificate: &Certificate) -> bool {
        clock::wall() < certificate.ends() && !self.has_revoked(certificate)
    }

    /// Starts tracking a link.
    pub(crate) fn watch(&self, link: &Link) {
        let dates = link.dates(clock::wall());
        {
            let watched = &mut *lock(&self.watched);
            if watched.links.len() == watched.links.capacity() {
                watched.links.retain(|(link, _)| link.is_there());
            }
            watched.links.push((link.downgrade(), dates));
            watched.expect(dates.next());
        }
        // The certificate may have been revoked since the handshake. `revoke` updates the list
        // before it scans the links, so either that scan or this check catches the link.
        if self.has_revoked(&link.certificate()) {
            link.revoke();
        }
    }

    /// Makes all dialled links due for renewal, because this end has a new certificate.
    pub(crate) fn renew_now(&self, now: SystemTime) {
        let watched = &mut *lock(&self.watched);
        watched
            .links
            .iter_mut()
            .for_each(|(_, dates)| dates.renew_now(now));
        watched.expect(now);
    }

    /// Closes links whose peer's certificate has expired. Returns the links to reconnect; the
    /// caller passes each to [`Guard::reschedule`] afterwards.
    pub(crate) fn check_expiry(&self, now: SystemTime) -> Vec<Link> {
        let watched = &mut *lock(&self.watched);
        if watched.next.is_none_or(|next| next > now) {
            return Vec::new();
        }
        let mut renewals = Vec::new();
        watched.links.retain_mut(|(link, dates)| {
            let Some(link) = link.upgrade().filter(|link| !link.is_closed()) else {
                return false;
            };
            match dates.due(now) {
                Some(Due::End) => link.expire(),
                Some(Due::Renewal) => {
                    dates.renewing();
                    renewals.push(link);
                    return true;
                }
                None => return true,
            }
            false
        });
        watched.next = watched.links.iter().map(|(_, dates)| dates.next()).min();
        renewals
    }

    /// Reschedules a link after an attempt to reconnect it, whether or not that succeeded.
    pub(crate) fn reschedule(&self, link: &Link) {
        let settled = link.dates(clock::wall());
        let watched = &mut *lock(&self.watched);
        let mut links = watched.links.iter_mut();
        if let Some((_, dates)) = links.find(|(watched, _)| watched.is(link)) {
            *dates = settled;
            watched.expect(settled.next());
        }
    }

    pub(crate) fn links(&self) -> Vec<Link> {
        let watched = lock(&self.watched);
        watched
            .links
            .iter()
            .filter_map(|(link, _)| link.upgrade())
            .collect()
    }

    /// The newest certificate that each node and catalogue member has presented on a tracked link.
    #[must_use]
    pub fn certificates_of_servers(&self) -> HashMap<Principal, Arc<Certificate>> {
        let mut newest = HashMap::<Principal, Arc<Certificate>>::default();
        let links = self.links();
        for link in links.iter().filter(|link| link.peer().role.may_serve()) {
            let shown = link.certificate();
            let known = newest
                .entry(link.peer().clone())
                .or_insert_with(|| shown.clone());
            if known.issued_ms < shown.issued_ms {
                *known = shown;
            }
        }
        newest
    }
}
