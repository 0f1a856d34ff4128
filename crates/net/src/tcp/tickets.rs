//! One-time tickets that authenticate unencrypted TCP connections, which present no certificate. A
//! dialer fetches a ticket over an encrypted link, and the ticket identifies its principal.

use std::sync::Mutex;
use std::time::Instant;

use mneme_host::random::HashMap;
use mneme_host::sync::lock;
use ring::rand::{SecureRandom, SystemRandom};

use crate::cert::Certificate;
use crate::limits::{TCP_TICKET_LIFE, TCP_TICKETS_MAX};
use crate::semaphore::{FairPermit, FairSemaphore, Party};

/// The unused tickets of one listener.
#[derive(Debug)]
pub struct TcpTickets {
    unused: Mutex<HashMap<[u8; 32], TcpTicket>>,
    permits: FairSemaphore,
}

#[derive(Debug)]
struct TcpTicket {
    certificate: Certificate,
    until: Instant,
    _permit: FairPermit,
}

impl TcpTickets {
    pub(super) fn new() -> Self {
        Self {
            unused: Mutex::default(),
            permits: FairSemaphore::new(TCP_TICKETS_MAX, 0),
        }
    }

    /// Issues a ticket that admits one connection as `certificate`, within [`TCP_TICKET_LIFE`].
    /// Returns `None` if the principal has its share of unused tickets already.
    #[must_use]
    pub fn issue(&self, certificate: &Certificate, now: Instant) -> Option<[u8; 32]> {
        let mut unused = lock(&self.unused);
        let parties = vec![Party::Principal(certificate.qualified())];
        if !self.permits.has_capacity(&parties) {
            unused.retain(|_, ticket| now < ticket.until);
        }
        let ticket = TcpTicket {
            _permit: self.permits.try_take(parties)?,
            certificate: certificate.clone(),
            until: now + TCP_TICKET_LIFE,
        };
        let mut token = [0; 32];
        SystemRandom::new().fill(&mut token).ok()?;
        unused.insert(token, ticket);
        Some(token)
    }

    /// Uses a ticket up, and returns its certificate if it was valid.
    pub(super) fn redeem(&self, token: &[u8], now: Instant) -> Option<Certificate> {
        let ticket = lock(&self.unused).remove(token)?;
        (now < ticket.until).then_some(ticket.certificate)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cert::{Principal, Role};

    fn certificate(name: &str) -> Certificate {
        Certificate {
            tenant: None,
            principal: Principal {
                role: Role::Client,
                name: name.into(),
            },
            issued_ms: 0,
            not_after: std::time::UNIX_EPOCH,
        }
    }

    #[test]
    fn a_ticket_serves_once_and_briefly() {
        let (tickets, ann, now) = (TcpTickets::new(), certificate("ann"), Instant::now());
        let [first, second] = [(); 2].map(|()| tickets.issue(&ann, now).unwrap());
        assert_eq!(tickets.redeem(&first[..31], now), None);
        assert_eq!(tickets.redeem(&first, now), Some(ann));
        assert_eq!(tickets.redeem(&first, now), None);
        assert_eq!(tickets.redeem(&second, now + TCP_TICKET_LIFE), None);
    }

    /// I-12, I-13: unused tickets are bounded, and one principal cannot take them all.
    #[test]
    fn a_principal_has_its_share_of_tickets() {
        let (tickets, ann, now) = (TcpTickets::new(), certificate("ann"), Instant::now());
        let issued = std::iter::from_fn(|| tickets.issue(&ann, now));
        assert!(issued.take(TCP_TICKETS_MAX).count() < TCP_TICKETS_MAX);
        assert!(tickets.issue(&certificate("bob"), now).is_some());
        assert!(tickets.issue(&ann, now + TCP_TICKET_LIFE).is_some());
    }
}
