//! Sees to it that links end with the certificates that their peers showed: at their end, or when
//! they are revoked; and that dialers have made theirs anew before. A thin shell around
//! [`crate::expiry`] and [`crate::revoked`]: it must not decide by itself.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock};
use std::time::SystemTime;

use mneme_proto::revocation::Revocation;

use crate::cert::{Certificate, Principal};
use crate::expiry::{Dates, Due};
use crate::link::{Link, WeakLink};
use crate::revoked::Revoked;

/// The links of an endpoint, by what is due for them, and the certificates that it refuses.
#[derive(Debug, Default)]
pub struct Guard {
    watched: Mutex<Watched>,
    revoked: RwLock<Revoked>,
}

#[derive(Debug, Default)]
struct Watched {
    links: Vec<(WeakLink, Dates)>,
    /// Nothing is due before: then nobody looks through thousands of links.
    next: Option<SystemTime>,
}

impl Watched {
    fn expect(&mut self, at: SystemTime) {
        self.next = Some(self.next.map_or(at, |next| next.min(at)));
    }
}

impl Guard {
    /// Refuses the certificates that `revocations` name, in place of those named before: links with
    /// them are closed, and no new ones come to be.
    pub fn revoke(&self, revocations: &[Revocation]) {
        let revoked = self.revoked.write();
        *revoked.unwrap_or_else(PoisonError::into_inner) = Revoked::new(revocations);
        let links = self.links().into_iter();
        links
            .filter(|link| self.has_revoked(&link.certificate()))
            .for_each(|link| link.revoke());
    }

    /// Whether a certificate is revoked.
    #[must_use]
    pub fn has_revoked(&self, certificate: &Certificate) -> bool {
        self.revoked
            .read()
            .unwrap_or_else(PoisonError::into_inner)
            .holds(certificate)
    }

    /// Whether a certificate that was good once still is. TLS does not ask for a resumed session.
    pub(crate) fn still_accepts(&self, certificate: &Certificate) -> bool {
        SystemTime::now() < certificate.ends() && !self.has_revoked(certificate)
    }

    /// Looks after a link from now on.
    pub(crate) fn watch(&self, link: &Link) {
        let dates = link.dates(SystemTime::now());
        {
            let watched = &mut *self.watched();
            if watched.links.len() == watched.links.capacity() {
                watched.links.retain(|(link, _)| link.is_there());
            }
            watched.links.push((link.downgrade(), dates));
            watched.expect(dates.next());
        }
        // It may have been revoked since the handshake: whoever does that looks at links after.
        if self.has_revoked(&link.certificate()) {
            link.revoke();
        }
    }

    /// This end has a new certificate.
    pub(crate) fn hurry(&self, now: SystemTime) {
        let watched = &mut *self.watched();
        watched
            .links
            .iter_mut()
            .for_each(|(_, dates)| dates.hurry(now));
        watched.expect(now);
    }

    /// Closes links whose time is over. Returns those to be made anew, for [`Guard::settle`].
    pub(crate) fn look(&self, now: SystemTime) -> Vec<Link> {
        let watched = &mut *self.watched();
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

    /// A link was made anew, or could not be.
    pub(crate) fn settle(&self, link: &Link) {
        let settled = link.dates(SystemTime::now());
        let watched = &mut *self.watched();
        let mut links = watched.links.iter_mut();
        if let Some((_, dates)) = links.find(|(watched, _)| watched.is(link)) {
            *dates = settled;
            watched.expect(settled.next());
        }
    }

    pub(crate) fn links(&self) -> Vec<Link> {
        let watched = self.watched();
        watched
            .links
            .iter()
            .filter_map(|(link, _)| link.upgrade())
            .collect()
    }

    fn watched(&self) -> MutexGuard<'_, Watched> {
        self.watched.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The newest certificates that nodes and members have shown on links that stand.
    #[must_use]
    pub fn certificates_of_servers(&self) -> HashMap<Principal, Arc<Certificate>> {
        let mut newest = HashMap::<Principal, Arc<Certificate>>::new();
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
