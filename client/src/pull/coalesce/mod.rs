//! The coalescer decides when small pulls to one node share a frame. [`queues`] drives it, and
//! [`joint`] is the shared frame.
//!
//! It is a state machine without I/O. Its events are the arrival of a pull, the end of a frame, and
//! the expiry of the open frame's *bound* (its maximum wait); it answers what to send. A pull that
//! finds the link idle is sent at once. Others collect in the open frame until the link is idle,
//! the frame is full, or the bound expires. An expired bound lets a second frame overtake a slow
//! one, but not a third, so that frames stay full under heavy load.
//!
//! The driver must report the end of every frame exactly once, however it ended. The coalescer does
//! not track cancelled callers: their frame is sent without them.

pub(super) mod joint;
pub(super) mod queues;

use crate::limits::COALESCED_IN_FLIGHT;

/// What to do with a pull that has arrived.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// Send the pull now, as a frame of its own.
    Straight,
    /// The pull joins the open frame.
    Joins {
        /// The pull is the first in the frame. Call [`Coalescer::handle_due`] when the bound has
        /// passed, unless the frame has been sent by then.
        opens: bool,
        /// The pull has filled the frame, which must be sent now.
        fills: bool,
    },
}

/// One node's small pulls of one table and kind.
#[derive(Debug)]
pub(crate) struct Coalescer {
    frame_keys: usize,
    /// Frames under way.
    in_flight: u32,
    /// Keys of the open frame, while there is one.
    gathered: Option<usize>,
    /// Whether the open frame's bound expired while the limit of frames in flight was reached. It
    /// is then sent as soon as any frame ends.
    late: bool,
}

impl Coalescer {
    /// Creates a coalescer whose frames are full at `frame_keys` keys.
    pub(crate) fn new(frame_keys: usize) -> Self {
        Self {
            frame_keys,
            in_flight: 0,
            gathered: None,
            late: false,
        }
    }

    /// A pull of `keys` keys arrives.
    pub(crate) fn handle_arrival(&mut self, keys: usize) -> Arrival {
        if self.in_flight == 0 && self.gathered.is_none() {
            self.in_flight = 1;
            return Arrival::Straight;
        }
        let gathered = self.gathered.unwrap_or(0) + keys;
        let opens = self.gathered.replace(gathered).is_none();
        let fills = gathered >= self.frame_keys && self.send();
        Arrival::Joins { opens, fills }
    }

    /// A frame ended: answered, failed or given up. Returns whether to send the open one.
    pub(crate) fn handle_end(&mut self) -> bool {
        debug_assert!(self.in_flight > 0, "more frames ended than were sent");
        self.in_flight -= 1;
        (self.in_flight == 0 || self.late) && self.send()
    }

    /// The open frame has waited for the bound. Returns whether to send it.
    pub(crate) fn handle_due(&mut self) -> bool {
        self.late = self.gathered.is_some() && self.in_flight >= COALESCED_IN_FLIGHT;
        !self.late && self.send()
    }

    fn send(&mut self) -> bool {
        self.late = false;
        let sends = self.gathered.take().is_some();
        self.in_flight += u32::from(sends);
        sends
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const OPENS: Arrival = Arrival::Joins {
        opens: true,
        fills: false,
    };
    const JOINS: Arrival = Arrival::Joins {
        opens: false,
        fills: false,
    };

    #[test]
    fn an_idle_link_takes_a_pull_at_once() {
        let mut c = Coalescer::new(100);
        assert_eq!(c.handle_arrival(10), Arrival::Straight);
        assert!(!c.handle_end());
        assert_eq!(c.handle_arrival(10), Arrival::Straight);
    }

    #[test]
    fn a_busy_link_gathers_until_it_is_idle() {
        let mut c = Coalescer::new(100);
        c.handle_arrival(10);
        assert_eq!(c.handle_arrival(10), OPENS);
        assert_eq!(c.handle_arrival(10), JOINS);
        assert!(c.handle_end());
        // The joint frame is now in flight, so the next pull opens another one.
        assert_eq!(c.handle_arrival(10), OPENS);
    }

    #[test]
    fn the_bound_sends_although_the_link_is_busy() {
        let mut c = Coalescer::new(100);
        c.handle_arrival(10);
        c.handle_arrival(10);
        assert!(c.handle_due());
        // Two frames are under way: the link is idle after both.
        assert_eq!(c.handle_arrival(10), OPENS);
        assert!(!c.handle_end());
        assert!(c.handle_end());
    }

    #[test]
    fn who_waited_long_enough_goes_with_the_next_end() {
        let mut c = Coalescer::new(100);
        c.handle_arrival(10);
        c.handle_arrival(10);
        assert!(c.handle_due());
        c.handle_arrival(10);
        assert!(!c.handle_due(), "both ways are taken");
        assert_eq!(c.handle_arrival(10), JOINS);
        assert!(c.handle_end());
    }

    #[test]
    fn a_full_frame_goes_at_once() {
        let mut c = Coalescer::new(100);
        c.handle_arrival(10);
        c.handle_arrival(60);
        let fills = Arrival::Joins {
            opens: false,
            fills: true,
        };
        assert_eq!(c.handle_arrival(40), fills);
        assert_eq!(c.handle_arrival(10), OPENS);
    }

    proptest! {
        /// Every frame is sent exactly once. None waits on an idle link, and none waits past the
        /// bound unless the limit of frames in flight is reached.
        #[test]
        fn nobody_is_lost_or_late(steps in prop::collection::vec((0u8..4, 1usize..60), 1..200)) {
            let mut c = Coalescer::new(100);
            let (mut open, mut flying, mut due) = (None::<usize>, 0u32, false);
            for (step, keys) in steps {
                let sends = match step {
                    0 | 1 => match c.handle_arrival(keys) {
                        Arrival::Straight => {
                            prop_assert!(flying == 0 && open.is_none());
                            flying = 1;
                            false
                        }
                        Arrival::Joins { opens, fills } => {
                            prop_assert_eq!(opens, open.is_none());
                            open = Some(open.unwrap_or(0) + keys);
                            prop_assert_eq!(fills, open >= Some(100));
                            fills
                        }
                    },
                    2 if flying > 0 => {
                        flying -= 1;
                        c.handle_end()
                    }
                    3 if open.is_some() && !due => {
                        due = true;
                        c.handle_due()
                    }
                    _ => false,
                };
                if sends {
                    prop_assert!(open.take().is_some(), "sent twice");
                    (flying, due) = (flying + 1, false);
                }
                prop_assert!(open.is_none() || flying > 0, "it waits on an idle link");
                prop_assert!(!due || flying >= COALESCED_IN_FLIGHT, "it waits too long");
            }
        }
    }
}
