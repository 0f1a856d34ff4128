//! Decides when to request a table's map after the catalogue has announced a change.
//!
//! A change is announced only once, and fetching the map may fail: after a publish all clients ask
//! at the same time. A client therefore retries, with exponential backoff and jitter, until its map
//! has the announced revision.
//!
//! This is a pure state machine: the caller supplies results and random numbers, and does the
//! waiting.

use std::time::Duration;

use mneme_net::retry::{exponential, jittered};
use mneme_proto::ids::Revision;

use crate::limits::{FOLLOW_PAUSE_FIRST, FOLLOW_PAUSE_MAX};

/// The latest announced revision of one table, and the state of the retries to fetch it.
#[derive(Debug, Default)]
pub(crate) struct Following {
    announced: Revision,
    /// Whether a task is fetching the map or pausing between attempts.
    running: bool,
    failures: u32,
    /// Whether the last request failed, so that the next step is a pause.
    rests: bool,
}

/// What to do next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Next {
    /// Ask for the map.
    Ask,
    /// Wait this long, then call `next` again.
    Pause(Duration),
    /// The map has the announced revision.
    Done,
}

impl Following {
    /// Records that the table changed at `revision`. Returns true if no task is fetching its map
    /// yet; the caller must then start one.
    pub(crate) fn announce(&mut self, revision: Revision) -> bool {
        self.announced = self.announced.max(revision);
        !std::mem::replace(&mut self.running, true)
    }

    /// What to do while the map has revision `have`. `chance` is uniform in `[0, 1)`.
    pub(crate) fn next(&mut self, have: Revision, chance: f64) -> Next {
        if have >= self.announced {
            *self = Self {
                announced: self.announced,
                ..Self::default()
            };
            return Next::Done;
        }
        if !std::mem::take(&mut self.rests) {
            return Next::Ask;
        }
        let doublings = self.failures.saturating_sub(1);
        let full = exponential([FOLLOW_PAUSE_FIRST, FOLLOW_PAUSE_MAX], doublings);
        Next::Pause(jittered(full, chance))
    }

    /// Records that a request failed or returned no newer map.
    pub(crate) fn failed(&mut self) {
        self.failures += 1;
        self.rests = true;
    }

    /// Stops following, because the table is gone.
    pub(crate) fn stop(&mut self) {
        *self = Self::default();
    }
}

#[cfg(test)]
mod tests {
    use std::cmp::Reverse;
    use std::collections::BinaryHeap;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::limits::CONNECT_TIMEOUT;

    #[test]
    fn one_task_fetches_until_the_map_has_the_announced_revision() {
        let mut following = Following::default();
        assert!(following.announce(Revision(5)));
        assert_eq!(following.next(Revision(3), 0.5), Next::Ask);
        assert!(!following.announce(Revision(7)), "somebody asks already");
        // A map requested before the second announcement is too old.
        assert_eq!(following.next(Revision(5), 0.5), Next::Ask);
        assert_eq!(following.next(Revision(7), 0.5), Next::Done);
        assert!(!following.announce(Revision(6)) || following.next(Revision(7), 0.5) == Next::Done);
        assert!(following.announce(Revision(8)));
    }

    #[test]
    fn pauses_grow_up_to_a_bound() {
        let mut following = Following::default();
        following.announce(Revision(1));
        let mut pause = |chance| {
            following.failed();
            let Next::Pause(pause) = following.next(Revision(0), chance) else {
                panic!("a failure is followed by a pause");
            };
            assert_eq!(following.next(Revision(0), chance), Next::Ask);
            pause
        };
        assert_eq!(pause(0.0), FOLLOW_PAUSE_FIRST / 2);
        assert!(pause(0.0) < pause(0.999));
        for _ in 0..100 {
            assert!(pause(0.999) <= FOLLOW_PAUSE_MAX);
        }
    }

    /// On a virtual clock, 2,000 clients learn of a publish at once, and the catalogue serves 100
    /// maps a second. Every client eventually gets the new map.
    #[test]
    fn every_client_gets_the_new_map_although_most_requests_fail() {
        let mut rng = SmallRng::seed_from_u64(7);
        let mut clients: Vec<(Following, Revision)> = (0..2000)
            .map(|_| (Following::default(), Revision(1)))
            .collect();
        let mut due: BinaryHeap<Reverse<(Duration, usize)>> = BinaryHeap::new();
        for (at, (following, _)) in clients.iter_mut().enumerate() {
            assert!(following.announce(Revision(2)));
            due.push(Reverse((Duration::ZERO, at)));
        }
        // `busy_until` is when the catalogue's queue is empty. It drops requests that time out.
        let (mut busy_until, mut last) = (Duration::ZERO, Duration::ZERO);
        while let Some(Reverse((now, at))) = due.pop() {
            let (following, have) = &mut clients[at];
            match following.next(*have, rng.random()) {
                Next::Done => last = now,
                Next::Pause(pause) => due.push(Reverse((now + pause, at))),
                Next::Ask => {
                    let sent = busy_until.max(now) + Duration::from_millis(10);
                    if sent - now <= CONNECT_TIMEOUT {
                        (busy_until, *have) = (sent, Revision(2));
                        due.push(Reverse((busy_until, at)));
                    } else {
                        following.failed();
                        due.push(Reverse((now + CONNECT_TIMEOUT, at)));
                    }
                }
            }
        }
        assert!(clients.iter().all(|(_, have)| *have == Revision(2)));
        assert!(
            last < Duration::from_mins(10),
            "the last one has it after {last:?}"
        );
    }
}
