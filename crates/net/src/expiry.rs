//! Schedules what certificate expiry requires: closing links, reconnecting them beforehand, and
//! logging warnings. It does no I/O and reads no clock; the caller passes the time.

use std::time::{Duration, SystemTime};

use crate::cert::left;
use crate::limits::{CERT_WARNINGS, RENEWAL_PAUSE_MIN};

/// An action that is due for a link.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Due {
    /// The peer's certificate has expired: close the link.
    End,
    /// Either end may have a newer certificate: dial the peer again.
    Renewal,
}

/// The times at which a link must be closed or renewed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Dates {
    ends: SystemTime,
    /// When to reconnect. `None` at the accepting end, because only dialers reconnect.
    renews: Option<SystemTime>,
}

impl Dates {
    /// The schedule of an accepted link. `ends` is the expiry of the peer's certificate.
    pub(crate) const fn accepted(ends: SystemTime) -> Self {
        Self { ends, renews: None }
    }

    /// The schedule of a link that this end dialled. The dialer reconnects to check for newer
    /// certificates each time half of the remaining validity has passed. This finds a certificate
    /// installed only seconds before the old one expires, and costs about 25 handshakes a year.
    pub(crate) fn dialled(own_ends: SystemTime, ends: SystemTime, now: SystemTime) -> Self {
        let left = left(own_ends.min(ends), now);
        let pause = (left / 2).max(RENEWAL_PAUSE_MIN);
        Self {
            ends,
            renews: (left > Duration::ZERO).then(|| now + pause),
        }
    }

    /// Marks a renewal as running, so that it is not started twice.
    pub(crate) fn renewing(&mut self) {
        self.renews = None;
    }

    /// Makes the renewal due at once, because this end has a new certificate. Has no effect on an
    /// accepted link.
    pub(crate) fn renew_now(&mut self, now: SystemTime) {
        self.renews = self.renews.map(|at| at.min(now));
    }

    /// When the next action is due.
    pub(crate) fn next(&self) -> SystemTime {
        self.renews.map_or(self.ends, |at| at.min(self.ends))
    }

    /// The action that is due at `now`, if any.
    pub(crate) fn due(&self, now: SystemTime) -> Option<Due> {
        if self.ends <= now {
            return Some(Due::End);
        }
        let renews = self.renews.is_some_and(|at| at <= now);
        renews.then_some(Due::Renewal)
    }
}

/// Tracks which warnings about the expiry of this end's certificate have been logged.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    /// The certificate's expiry, and how many of [`CERT_WARNINGS`] have been logged for it.
    given: Option<(SystemTime, usize)>,
}

impl Warnings {
    /// Whether to warn about a certificate that expires at `not_after`. True once for each
    /// threshold in `CERT_WARNINGS`.
    pub(crate) fn is_due(&mut self, not_after: SystemTime, now: SystemTime) -> bool {
        let left = left(not_after, now);
        let begun = CERT_WARNINGS.iter().filter(|span| left <= **span).count();
        let given = self.given.filter(|(of, _)| *of == not_after);
        let is_due = begun > given.map_or(0, |(_, given)| given);
        if is_due {
            self.given = Some((not_after, begun));
        }
        is_due
    }
}

#[cfg(test)]
mod tests {
    use std::time::UNIX_EPOCH;

    use super::*;

    const DAY: Duration = Duration::from_hours(24);

    fn at(second: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(second)
    }

    #[test]
    fn a_link_ends_with_the_peers_certificate() {
        for dates in [
            Dates::accepted(at(100)),
            Dates::dialled(at(900), at(100), at(99)),
        ] {
            assert_ne!(dates.due(at(99)), Some(Due::End));
            assert_eq!(dates.due(at(100)), Some(Due::End));
        }
        // When this end's certificate expires, it is the peer that closes the link.
        let own = Dates::dialled(at(100), at(900), at(100));
        assert_eq!((own.due(at(200)), own.next()), (None, at(900)));
    }

    /// For any certificate lifetime: if a certificate is replaced a few seconds before it expires,
    /// the dialer reconnects while at least half of those seconds remain.
    #[test]
    fn a_renewed_certificate_is_found_in_time() {
        for life_s in [10, 3600, 398 * 86_400] {
            let end = at(life_s);
            for left_s in [4, 60, life_s / 3]
                .into_iter()
                .filter(|left| *left < life_s)
            {
                let (mut now, mut looks) = (at(0), 0);
                while now < at(life_s - left_s) {
                    let dates = Dates::dialled(end, end, now);
                    now = dates.next();
                    assert_eq!(dates.due(now), Some(Due::Renewal));
                    looks += 1;
                }
                assert!(
                    end.duration_since(now).expect("before") * 2 >= Duration::from_secs(left_s)
                );
                assert!(looks <= 26, "{looks} handshakes in {life_s} s");
            }
        }
    }

    #[test]
    fn a_new_local_certificate_renews_dialled_links_at_once() {
        let mut dialled = Dates::dialled(at(1000), at(1000), at(0));
        assert_eq!(dialled.due(at(10)), None);
        dialled.renew_now(at(10));
        assert_eq!(
            (dialled.due(at(10)), dialled.next()),
            (Some(Due::Renewal), at(10))
        );
        let mut accepted = Dates::accepted(at(1000));
        accepted.renew_now(at(10));
        assert_eq!(accepted.due(at(10)), None);
    }

    #[test]
    fn a_warning_is_given_once_in_each_span() {
        let end = UNIX_EPOCH + 100 * DAY;
        let mut warnings = Warnings::default();
        let hours = (0..=100 * 24).map(|hour| UNIX_EPOCH + hour * DAY / 24);
        let given = hours.filter(|now| warnings.is_due(end, *now));
        let left: Vec<u64> = given.map(|now| left(end, now).as_secs() / 86_400).collect();
        assert_eq!(left, [30, 7, 1]);

        // A process that starts after several thresholds warns immediately, and only once.
        let mut late = Warnings::default();
        let now = end - 3 * DAY;
        assert!(late.is_due(end, now) && !late.is_due(end, now));
        // The next certificate has warnings of its own.
        assert!(!late.is_due(end + 398 * DAY, now));
        assert!(late.is_due(end + 398 * DAY, end + 390 * DAY + DAY));
    }
}
