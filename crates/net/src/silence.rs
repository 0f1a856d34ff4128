//! Distinguishes a dead peer from an idle link long before the idle timeout, so that calls stop
//! waiting and unsent answers release their memory. It does no I/O and uses only the link's
//! datagram counters.

use crate::limits::SILENT_CHECKS_MAX;

/// The result of one check of a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Peer {
    /// A datagram has arrived since the last check.
    Heard,
    /// Nothing has arrived since the last check.
    Quiet,
    /// The peer has left packets unacknowledged for too long.
    Gone,
}

/// The failure detector of one link. It counts checks rather than time, so a process that was
/// itself paused does not declare its peers dead.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    sent: u64,
    received: u64,
    /// Checks that found datagrams sent but none received. The first may be due to an
    /// acknowledgement, which needs no reply.
    unanswered: u32,
    /// Checks since `unanswered` reached two.
    suspected: u32,
}

impl Silence {
    /// Performs one check, given the total numbers of datagrams sent and received.
    pub(crate) fn check(&mut self, sent: u64, received: u64) -> Peer {
        if received != self.received {
            *self = Self {
                sent,
                received,
                ..Self::default()
            };
            return Peer::Heard;
        }
        self.suspected += u32::from(self.unanswered >= 2);
        self.unanswered += u32::from(sent != self.sent);
        self.sent = sent;
        if self.suspected >= SILENT_CHECKS_MAX {
            Peer::Gone
        } else {
            Peer::Quiet
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_link_is_not_given_up() {
        let mut silence = Silence::default();
        assert_eq!(silence.check(5, 5), Peer::Heard);
        // A late acknowledgement, a long pause, then a keep-alive answered after the next check.
        assert!((0..100).all(|_| silence.check(6, 5) == Peer::Quiet));
        assert_eq!(silence.check(7, 5), Peer::Quiet);
        assert_eq!(silence.check(7, 6), Peer::Heard);
        assert!((0..100).all(|_| silence.check(7, 6) == Peer::Quiet));
    }

    #[test]
    fn unanswered_retransmissions_mark_the_peer_as_gone() {
        let mut silence = Silence::default();
        silence.check(5, 5);
        let backing_off = [12, 13, 14, 14, 15, 15, 15, 15];
        let mut looks = backing_off.into_iter().map(|sent| silence.check(sent, 5));
        assert_eq!(looks.position(|peer| peer == Peer::Gone), Some(5));
    }
}
