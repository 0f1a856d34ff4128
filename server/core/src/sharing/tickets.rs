//! Tickets and sessions of the local socket. A Unix socket has no certificates, so a ticket issued
//! over QUIC carries the principal to it. The caller supplies time and randomness; there is no I/O.

use std::sync::Arc;

use mneme_host::random::HashMap;
use mneme_net::Certificate;
use tokio::sync::watch;

use crate::limits::{
    LOCAL_SESSION_IDLE, LOCAL_SESSIONS_MAX, TICKET_LIFE, TICKETS_PER_PRINCIPAL_MAX,
};
use crate::sharing::client_leases::SessionNumber;

/// An unguessable secret of 32 random bytes that identifies a principal.
pub type Token = [u8; 32];

/// The authenticated peer of a local connection.
#[derive(Debug, Clone)]
pub struct LocalPeer {
    /// The certificate that the peer presented when it got its ticket.
    pub certificate: Arc<Certificate>,
    /// The peer's session.
    pub session: SessionNumber,
    /// The token that the peer presents on further connections.
    pub token: Token,
    /// Closed when the session is ended.
    open: watch::Receiver<()>,
}

impl LocalPeer {
    /// Resolves when the session is ended: its connections must close.
    pub async fn ended(&self) {
        let mut open = self.open.clone();
        // Nothing is ever sent.
        while open.changed().await.is_ok() {}
    }
}

/// All tickets and sessions.
#[derive(Debug, Default)]
pub struct Tickets {
    /// Tickets that have not been redeemed, oldest first.
    unused: Vec<SocketTicket>,
    sessions: HashMap<Token, SocketSession>,
    last: u64,
}

#[derive(Debug)]
struct SocketTicket {
    token: Token,
    certificate: Arc<Certificate>,
    until_ms: u64,
}

#[derive(Debug)]
struct SocketSession {
    peer: LocalPeer,
    connections: usize,
    /// When the session's last connection ended.
    left_ms: u64,
    /// `None` once the session was ended. It stays listed, because its lease may still be valid.
    open: Option<watch::Sender<()>>,
}

impl Tickets {
    /// Issues `token` as a ticket for `certificate`. It can be used once, within `TICKET_LIFE`.
    pub fn issue(&mut self, certificate: &Certificate, token: Token, now_ms: u64) {
        self.unused.retain(|ticket| ticket.until_ms > now_ms);
        let own = self.unused.iter().enumerate();
        let principal = certificate.qualified();
        let mut own = own.filter(|(_, ticket)| ticket.certificate.qualified() == principal);
        let oldest = own.next().map(|(at, _)| at);
        if let Some(oldest) = oldest
            && own.count() + 1 >= TICKETS_PER_PRINCIPAL_MAX
        {
            self.unused.remove(oldest);
        }
        self.unused.push(SocketTicket {
            token,
            certificate: Arc::new(certificate.clone()),
            until_ms: now_ms + TICKET_LIFE.as_millis() as u64,
        });
    }

    /// Authenticates a connection by `token`. A ticket is consumed, and opens a session with the
    /// token `fresh`. The token of an open session joins that session. Each success counts as a
    /// connection until [`Tickets::leave`].
    pub fn enter(&mut self, token: &Token, fresh: Token, now_ms: u64) -> Option<LocalPeer> {
        if let Some(session) = self.sessions.get_mut(token) {
            session.open.as_ref()?;
            session.connections += 1;
            return Some(session.peer.clone());
        }
        let at = self.unused.iter().position(|t| t.token == *token)?;
        if self.sessions.len() >= LOCAL_SESSIONS_MAX {
            return None;
        }
        let ticket = self.unused.remove(at);
        if ticket.until_ms <= now_ms {
            return None;
        }
        self.last += 1;
        let (sender, open) = watch::channel(());
        let peer = LocalPeer {
            certificate: ticket.certificate,
            session: SessionNumber(self.last),
            token: fresh,
            open,
        };
        let session = SocketSession {
            peer: peer.clone(),
            connections: 1,
            left_ms: now_ms,
            open: Some(sender),
        };
        self.sessions.insert(fresh, session);
        Some(peer)
    }

    /// Records that a connection of `peer` has ended.
    pub fn leave(&mut self, peer: &LocalPeer, now_ms: u64) {
        if let Some(session) = self.sessions.get_mut(&peer.token) {
            session.connections -= 1;
            session.left_ms = now_ms;
        }
    }

    /// Ends all sessions and tickets whose certificates satisfy `over`. The sessions' regions are
    /// released only after `LOCAL_SESSION_IDLE` without a connection, when their leases have
    /// expired.
    pub fn end(&mut self, over: impl Fn(&Certificate) -> bool) {
        self.unused.retain(|ticket| !over(&ticket.certificate));
        let ended = |session: &&mut SocketSession| over(&session.peer.certificate);
        for session in self.sessions.values_mut().filter(ended) {
            session.open = None;
        }
    }

    /// Ends one session as [`Tickets::end`] does.
    pub fn end_session(&mut self, token: &Token) {
        if let Some(session) = self.sessions.get_mut(token) {
            session.open = None;
        }
    }

    /// Forgets sessions that have had no connection for a while.
    pub fn forget_idle(&mut self, now_ms: u64) -> Vec<SessionNumber> {
        let idle_ms = LOCAL_SESSION_IDLE.as_millis() as u64;
        let idle = |session: &SocketSession| {
            session.connections == 0 && now_ms.saturating_sub(session.left_ms) > idle_ms
        };
        let ended = self.sessions.extract_if(|_, session| idle(session));
        ended.map(|(_, session)| session.peer.session).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::testing::client;

    #[test]
    fn a_ticket_works_once_and_expires() {
        let mut tickets = Tickets::default();
        tickets.issue(&client("ann"), [1; 32], 0);
        assert!(tickets.enter(&[9; 32], [8; 32], 0).is_none());
        let ann = tickets.enter(&[1; 32], [2; 32], 5).expect("a ticket");
        assert_eq!((&*ann.certificate, ann.token), (&client("ann"), [2; 32]));
        assert!(tickets.enter(&[1; 32], [3; 32], 5).is_none(), "it was used");
        let again = tickets.enter(&[2; 32], [4; 32], 1 << 40);
        assert_eq!(again.expect("a session").session, ann.session);

        let life_ms = TICKET_LIFE.as_millis() as u64;
        tickets.issue(&client("ann"), [5; 32], 0);
        assert!(tickets.enter(&[5; 32], [6; 32], life_ms).is_none());
    }

    #[tokio::test]
    async fn a_session_ends_with_its_certificate() {
        let mut tickets = Tickets::default();
        for (token, name) in [(1, "ann"), (2, "bob"), (3, "ann")] {
            tickets.issue(&client(name), [token; 32], 0);
        }
        let ann = tickets.enter(&[1; 32], [11; 32], 0).expect("a ticket");
        let bob = tickets.enter(&[2; 32], [12; 32], 0).expect("a ticket");
        tickets.end(|certificate| certificate.principal.name == "ann");
        ann.ended().await;
        for token in [11, 3] {
            assert!(
                tickets.enter(&[token; 32], [13; 32], 0).is_none(),
                "{token}"
            );
        }
        // I-6: the ended session stays listed until its lease has certainly expired.
        assert_eq!(tickets.forget_idle(0), []);
        tickets.leave(&ann, 0);
        let later_ms = LOCAL_SESSION_IDLE.as_millis() as u64 + 1;
        assert_eq!(tickets.forget_idle(later_ms), [ann.session]);
        let open = tokio::time::timeout(Duration::ZERO, bob.ended()).await;
        assert!(open.is_err(), "bob's goes on");
        assert!(tickets.enter(&[12; 32], [14; 32], 0).is_some());
    }

    #[test]
    fn the_tickets_of_one_principal_do_not_evict_those_of_another() {
        let mut tickets = Tickets::default();
        tickets.issue(&client("ann"), [255; 32], 0);
        for token in 0..=TICKETS_PER_PRINCIPAL_MAX {
            tickets.issue(&client("bob"), [token as u8; 32], 0);
        }
        assert_eq!(tickets.unused.len(), TICKETS_PER_PRINCIPAL_MAX + 1);
        assert!(tickets.enter(&[0; 32], [99; 32], 1).is_none(), "his oldest");
        assert!(tickets.enter(&[1; 32], [98; 32], 1).is_some());
        assert!(tickets.enter(&[255; 32], [97; 32], 1).is_some());
    }

    #[test]
    fn sessions_end_some_time_after_their_last_connection() {
        let idle_ms = LOCAL_SESSION_IDLE.as_millis() as u64;
        let mut tickets = Tickets::default();
        tickets.issue(&client("ann"), [1; 32], 0);
        let ann = tickets.enter(&[1; 32], [2; 32], 0).expect("a ticket");
        tickets.enter(&[2; 32], [3; 32], 0).expect("a session");
        tickets.leave(&ann, 10);
        assert_eq!(tickets.forget_idle(10 + 2 * idle_ms), []);
        tickets.leave(&ann, 20);
        assert_eq!(tickets.forget_idle(20 + idle_ms), []);
        assert_eq!(tickets.forget_idle(21 + idle_ms), [ann.session]);
        assert!(tickets.enter(&[2; 32], [3; 32], 30 + idle_ms).is_none());
    }
}
