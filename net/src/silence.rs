//! Tells a peer that is gone from a link that is idle, long before the idle timeout: calls are not
//! to wait for it, nor answers to hold memory. Without I/O: it sees a link's counts of datagrams.

use crate::limits::SILENT_LOOKS_MAX;

/// What a look at a link found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Peer {
    /// Something came since the last look.
    Heard,
    /// Nothing came.
    Quiet,
    /// It has left packets unacknowledged for too long.
    Gone,
}

/// The silence of one link. It counts looks, not time: a process that was stopped blames nobody.
#[derive(Debug, Default)]
pub(crate) struct Silence {
    sent: u64,
    received: u64,
    /// Looks that found more sent and nothing received. The first may be for an acknowledgement,
    /// which gets no answer.
    unanswered: u32,
    /// Looks after the second of these.
    suspected: u32,
}

impl Silence {
    /// So many datagrams were sent and received up to now.
    pub(crate) fn look(&mut self, sent: u64, received: u64) -> Peer {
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
        match self.suspected >= SILENT_LOOKS_MAX {
            true => Peer::Gone,
            false => Peer::Quiet,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_link_is_not_given_up() {
        let mut silence = Silence::default();
        assert_eq!(silence.look(5, 5), Peer::Heard);
        // A late acknowledgement, a long pause, a keep-alive that is answered after the look.
        assert!((0..100).all(|_| silence.look(6, 5) == Peer::Quiet));
        assert_eq!(silence.look(7, 5), Peer::Quiet);
        assert_eq!(silence.look(7, 6), Peer::Heard);
        assert!((0..100).all(|_| silence.look(7, 6) == Peer::Quiet));
    }

    #[test]
    fn retransmissions_without_an_answer_end_it() {
        let mut silence = Silence::default();
        silence.look(5, 5);
        let backing_off = [12, 13, 14, 14, 15, 15, 15, 15];
        let mut looks = backing_off.into_iter().map(|sent| silence.look(sent, 5));
        assert_eq!(looks.position(|peer| peer == Peer::Gone), Some(5));
    }
}
