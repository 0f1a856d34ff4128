//! A lower bound of the GPU's timer, which the host cannot read. Each lookup reports when it began.

use std::time::Instant;

use crate::limits::TIMER_DRIFT;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Timer {
    /// The timer had reached this value by that moment.
    base: (u64, Instant),
    /// The last report, and when it was last read.
    seen: (u64, Instant),
}

impl Timer {
    /// Begins with the report of another mailbox, which was read before `now`.
    pub(crate) const fn new(reported_ns: u64, now: Instant) -> Self {
        Self {
            base: (reported_ns, now),
            seen: (0, now),
        }
    }

    /// A value that the timer has reached by `now`.
    pub(crate) fn at(&self, now: Instant) -> u64 {
        let passed_ns = now.saturating_duration_since(self.base.1).as_nanos() as u64;
        self.base.0 + passed_ns - passed_ns / TIMER_DRIFT
    }

    /// Takes the latest report, which was read before `now`. A new one that is read late says
    /// little, so it counts only if it raises the bound, or shows that the timer was set back.
    pub(crate) fn observe(&mut self, reported_ns: u64, now: Instant) {
        let (last_ns, last_read) = std::mem::replace(&mut self.seen, (reported_ns, now));
        let expected = self.at(last_read)..self.at(now);
        if reported_ns != last_ns && !expected.contains(&reported_ns) {
            self.base = (reported_ns, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND_NS: u64 = 1_000_000_000;

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn the_bound_stays_below_a_slow_timer_for_a_day() {
        let start = Instant::now();
        let timer = Timer::new(7, start);
        let slow_ns = 7 + 86_400 * (SECOND_NS - SECOND_NS / 5000);
        assert!(timer.at(after(start, 86_400)) <= slow_ns);
    }

    #[test]
    fn a_fresh_report_corrects_the_drift() {
        let start = Instant::now();
        let mut timer = Timer::new(0, start);
        timer.observe(86_400 * SECOND_NS, after(start, 86_400));
        assert_eq!(timer.at(after(start, 86_400)), 86_400 * SECOND_NS);
    }

    #[test]
    fn a_report_that_is_read_after_a_freeze_does_not_lower_the_bound() {
        let start = Instant::now();
        let mut timer = Timer::new(0, start);
        timer.observe(SECOND_NS, after(start, 10));
        assert!(timer.at(after(start, 10)) > 9 * SECOND_NS);
    }

    #[test]
    fn the_bound_follows_a_timer_that_was_set_back() {
        let start = Instant::now();
        let mut timer = Timer::new(100 * SECOND_NS, start);
        timer.observe(5, after(start, 1));
        assert_eq!(timer.at(after(start, 1)), 5);
    }
}
