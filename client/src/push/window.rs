//! The sliding window of a push session: sequences without gaps, at most 64 in use (I-2).

use mneme_proto::limits::SESSION_WINDOW;

/// Hands out the sequences of one session. A sequence is never [`SESSION_WINDOW`] or more above the
/// lowest one in use, because the node keeps only that many outcomes.
#[derive(Debug)]
pub(crate) struct Window {
    next: u64,
    /// The lowest sequence that is still in use.
    lowest: u64,
    /// Bit n: `lowest + n` was released.
    released: u64,
}

impl Default for Window {
    fn default() -> Self {
        Self {
            next: 1,
            lowest: 1,
            released: 0,
        }
    }
}

impl Window {
    /// Whether another sequence may be taken.
    pub(crate) fn is_open(&self) -> bool {
        self.next - self.lowest < SESSION_WINDOW
    }

    /// The next sequence, unless the window is full.
    pub(crate) fn take(&mut self) -> Option<u64> {
        if !self.is_open() {
            return None;
        }
        self.next += 1;
        Some(self.next - 1)
    }

    /// Releases a sequence that was applied, refused or voided. Returns whether the window moved.
    pub(crate) fn release(&mut self, sequence: u64) -> bool {
        debug_assert!((self.lowest..self.next).contains(&sequence));
        self.released |= 1 << (sequence - self.lowest);
        let done = self.released.trailing_ones();
        self.released = self.released.checked_shr(done).unwrap_or(0);
        self.lowest += u64::from(done);
        done > 0
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn sixty_four_in_flight_then_wait() {
        let mut window = Window::default();
        let taken: Vec<u64> = std::iter::from_fn(|| window.take()).collect();
        assert_eq!(taken, (1..=SESSION_WINDOW).collect::<Vec<_>>());
        assert!(!window.release(2), "the lowest holds the window");
        assert_eq!(window.take(), None);
        assert!(window.release(1));
        assert_eq!(
            (window.take(), window.take(), window.take()),
            (Some(65), Some(66), None)
        );
    }

    proptest! {
        /// I-2: sequences have no gaps and never run further ahead than outcomes are kept.
        #[test]
        fn no_gap_and_never_too_far_ahead(picks in prop::collection::vec(any::<u16>(), 1..600)) {
            let mut window = Window::default();
            let (mut open, mut expected) = (Vec::new(), 1);
            for pick in picks {
                if pick % 3 == 0 && !open.is_empty() {
                    window.release(open.remove(pick as usize % open.len()));
                } else if let Some(sequence) = window.take() {
                    prop_assert_eq!(sequence, expected);
                    expected += 1;
                    open.push(sequence);
                }
                if let Some(lowest) = open.iter().min() {
                    prop_assert!(expected - lowest <= SESSION_WINDOW);
                }
            }
        }
    }
}
