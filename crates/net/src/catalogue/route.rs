//! Decides which catalogue member to ask next, and when. It does no I/O and reads no clock.

use std::time::{Duration, Instant};

use crate::addr::HostPort;
use crate::limits::{
    CATALOGUE_ELECTION, CATALOGUE_LEADER_START, CATALOGUE_PAUSES, CATALOGUE_RETRY_GAP,
    CATALOGUE_SLOW_LEADER_START, CATALOGUE_STAGGER,
};
use crate::retry::{exponential, jittered};

/// The known members and the last reported leader.
#[derive(Debug, Default)]
pub(super) struct Route {
    /// The configured addresses. They are always candidates, whatever the member list says.
    seeds: Vec<HostPort>,
    /// The latest member list that a member reported.
    members: Vec<HostPort>,
    leader: Option<HostPort>,
    /// Index of the seed that the next dial starts with.
    next: usize,
    /// Since when the connected member has reported that it knows no leader.
    leaderless: Option<Instant>,
    last_retry: Option<Instant>,
    /// How many dials in a row a member has shed, and when the next one may begin.
    overloads: Option<(u32, Instant)>,
    /// The leader that the latest dials began with, and their number, until a leader answers.
    missed: Option<(HostPort, u32)>,
}

impl Route {
    pub(super) fn new(seeds: Vec<HostPort>) -> Self {
        Self {
            seeds,
            ..Self::default()
        }
    }

    /// The addresses to dial, each with its delay from the start: the reported leader, the seeds,
    /// then the other members. Each call starts with a different seed.
    pub(super) fn candidates(&mut self, is_client: bool) -> Vec<(HostPort, Duration)> {
        let first = self.next % self.seeds.len().max(1);
        self.next = first + 1;
        let (before, after) = self.seeds.split_at(first);
        let again = self
            .missed
            .take()
            .filter(|(last, _)| Some(last) == self.leader.as_ref());
        let misses = again.map_or(0, |(_, dials)| dials);
        self.missed = self.leader.clone().map(|leader| (leader, misses + 1));
        // Give the leader a head start. If its host is busy, followers would answer first and only
        // redirect to it again. After two head starts they would have replaced a dead leader.
        let start = match self.leader {
            Some(_) if is_client && misses >= 2 => CATALOGUE_SLOW_LEADER_START,
            Some(_) => CATALOGUE_LEADER_START,
            None => CATALOGUE_STAGGER,
        };
        let leader = self.leader.take().into_iter();
        let others = after.iter().chain(before).chain(&self.members).cloned();
        let mut candidates: Vec<HostPort> = Vec::new();
        for candidate in leader.chain(others) {
            if !candidates.contains(&candidate) {
                candidates.push(candidate);
            }
        }
        let delays = std::iter::successors(Some(start), |delay| Some(*delay + CATALOGUE_STAGGER));
        let delays = std::iter::once(Duration::ZERO).chain(delays);
        candidates.into_iter().zip(delays).collect()
    }

    /// The members, unless there is only one.
    pub(super) fn several_members(&self) -> Vec<HostPort> {
        if self.members.len() > 1 {
            self.members.clone()
        } else {
            Vec::new()
        }
    }

    /// Records that `member` has shed a dial. It gets the next one too, after a growing pause.
    /// `chance` is uniform in `[0, 1)`.
    pub(super) fn overloaded(&mut self, member: HostPort, now: Instant, chance: f64) {
        let before = self.overloads.map_or(0, |(count, _)| count);
        let pause = jittered(exponential(CATALOGUE_PAUSES, before), chance);
        self.overloads = Some((before + 1, now + pause));
        self.leader = Some(member);
    }

    /// Whether that pause still lasts.
    pub(super) fn backs_off(&self, now: Instant) -> bool {
        self.overloads.is_some_and(|(_, until)| now < until)
    }

    /// Whether more than one member or seed is known.
    pub(super) fn has_choice(&self) -> bool {
        self.seeds.len().max(self.members.len()) > 1
    }

    /// Records the member list that a reachable member reported.
    pub(super) fn reached(&mut self, members: &[String]) {
        self.members = members.iter().filter_map(|m| m.parse().ok()).collect();
        self.leaderless = None;
    }

    /// Records that the leader has answered. A follower's answer says nothing about its load.
    pub(super) fn served(&mut self) {
        (self.overloads, self.missed) = (None, None);
    }

    /// Records a member's `NotLeader` answer. Returns whether to switch to another member: yes if
    /// it named a leader, or if it has had no leader for longer than an election takes.
    pub(super) fn told(&mut self, leader: Option<HostPort>, now: Instant) -> bool {
        if leader.is_some() {
            self.leader = leader;
            return true;
        }
        let since = *self.leaderless.get_or_insert(now);
        now.saturating_duration_since(since) >= CATALOGUE_ELECTION
    }

    /// Reserves and returns the time of a retry, at least `pause` after `now`. Retries keep a
    /// minimum gap, so that many waiting callers do not multiply the load during an outage.
    pub(super) fn turn(&mut self, now: Instant, pause: Duration) -> Instant {
        let free = self.last_retry.map(|last| last + CATALOGUE_RETRY_GAP);
        let turn = (now + pause).max(free.unwrap_or(now));
        self.last_retry = Some(turn);
        turn
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overloaded_member_is_dialled_again_after_growing_pauses() {
        let seeds = ["a:1", "b:1"].map(|seed| seed.parse::<HostPort>().unwrap());
        let (mut route, now) = (Route::new(seeds.to_vec()), Instant::now());
        for pause in [500, 1000, 2000, 4000, 8000, 8000].map(Duration::from_millis) {
            route.overloaded(seeds[1].clone(), now, 1.0);
            assert!(route.backs_off(now + pause / 2) && !route.backs_off(now + pause));
            assert_eq!(route.candidates(true)[0].0, seeds[1]);
        }
        route.reached(&[]);
        assert!(route.backs_off(now), "only a follower may have answered");
        route.served();
        assert!(!route.backs_off(now));
    }

    #[test]
    fn a_client_waits_longer_for_a_leader_that_followers_keep_naming() {
        let mut route = Route::new(vec![at(1), at(2)]);
        let start = |route: &mut Route, leader, is_client| {
            route.reached(&[]);
            route.told(Some(at(leader)), Instant::now());
            route.candidates(is_client)[1].1
        };
        let (short, long) = (CATALOGUE_LEADER_START, CATALOGUE_SLOW_LEADER_START);
        let starts = [1, 1, 1, 2, 2, 2].map(|leader| start(&mut route, leader, true));
        assert_eq!(starts, [short, short, long, short, short, long]);
        assert_eq!(start(&mut route, 2, false), short, "a lease cannot wait");
        route.served();
        assert_eq!(start(&mut route, 2, true), short);
    }

    fn at(port: u16) -> HostPort {
        format!("m:{port}").parse().unwrap()
    }

    #[test]
    fn seeds_are_never_forgotten() {
        let mut route = Route::new(vec![at(1), at(2)]);
        let ms = Duration::from_millis;
        let (none, step, start) = (ms(0), CATALOGUE_STAGGER, CATALOGUE_LEADER_START);
        assert_eq!(route.candidates(true), [(at(1), none), (at(2), step)]);
        route.reached(&["m:2".into(), "m:3".into()]);
        assert!(route.told(Some(at(3)), Instant::now()));
        let leader_first = [(at(3), none), (at(2), start), (at(1), start + step)];
        assert_eq!(route.candidates(true), leader_first);
        // The reported leader comes first only once.
        let by_seeds = [(at(1), none), (at(2), step), (at(3), step * 2)];
        assert_eq!(route.candidates(true), by_seeds);
    }

    #[test]
    fn a_leaderless_member_is_given_the_time_of_one_election() {
        let start = Instant::now();
        let mut route = Route::new(vec![at(1)]);
        assert!(!route.told(None, start));
        assert!(!route.told(None, start + CATALOGUE_ELECTION / 2));
        assert!(route.told(None, start + CATALOGUE_ELECTION));
        route.reached(&[]);
        assert!(!route.told(None, start + CATALOGUE_ELECTION));
    }

    /// A thousand callers together retry no faster than one.
    #[test]
    fn retries_keep_a_minimum_gap() {
        let start = Instant::now();
        let mut route = Route::new(vec![at(1)]);
        let pause = Duration::from_millis(1);
        let turns: Vec<_> = (0..1000).map(|_| route.turn(start, pause)).collect();
        assert_eq!(turns[0], start + pause);
        let gaps = turns
            .array_windows()
            .map(|[before, after]| *after - *before);
        assert!(gaps.min() >= Some(CATALOGUE_RETRY_GAP));
    }
}
