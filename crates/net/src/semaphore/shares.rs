//! The accounting of [`super::FairSemaphore`], without I/O: decides whether a party may take a
//! permit.

use std::hash::Hash;

use mneme_host::random::HashMap;

/// A party may hold up to this many times the number of free permits. A single party thus gets 8/9
/// of all permits, two get 8/17 each, and a party that holds none gets one whenever any is free.
const TIMES_FREE: usize = 8;

/// The number of free permits, and how many each party holds.
#[derive(Debug)]
pub(super) struct Shares<P> {
    free: usize,
    held: HashMap<P, usize>,
}

impl<P: Hash + Eq + Clone> Shares<P> {
    pub(super) fn new(permits: usize) -> Self {
        Self {
            free: permits,
            held: HashMap::default(),
        }
    }

    /// Whether each of `parties` may take one more permit.
    pub(super) fn has_capacity(&self, parties: &[P]) -> bool {
        let most = self.free.saturating_mul(TIMES_FREE);
        let held = |party| self.held.get(party).copied().unwrap_or(0);
        self.free > 0 && parties.iter().all(|party| held(party) < most)
    }

    /// Takes a permit and charges it to all of `parties`, if each may take one more.
    pub(super) fn try_take(&mut self, parties: &[P]) -> bool {
        if !self.has_capacity(parties) {
            return false;
        }
        self.free -= 1;
        for party in parties {
            *self.held.entry(party.clone()).or_default() += 1;
        }
        true
    }

    /// The number of free permits.
    pub(super) fn free(&self) -> usize {
        self.free
    }

    /// Releases a permit that was taken for `parties`.
    pub(super) fn give_back(&mut self, parties: &[P]) {
        self.free += 1;
        for party in parties {
            if let Some(held) = self.held.get_mut(party) {
                *held -= 1;
                if *held == 0 {
                    self.held.remove(party);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn fill(shares: &mut Shares<u8>, party: u8) -> usize {
        std::iter::from_fn(|| shares.try_take(&[party]).then_some(())).count()
    }

    #[test]
    fn a_lone_party_gets_nearly_all_permits_and_leaves_some() {
        let mut shares = Shares::new(900);
        assert_eq!(fill(&mut shares, 1), 800);
        assert_eq!(fill(&mut shares, 2), 89);
        assert!(shares.try_take(&[3]), "a newcomer has a permit");
        for _ in 0..800 {
            shares.give_back(&[1]);
        }
        assert!(fill(&mut shares, 2) > 600, "shares follow who asks");
    }

    #[test]
    fn a_permit_counts_for_all_its_parties() {
        let mut shares = Shares::new(9);
        let both = std::iter::from_fn(|| shares.try_take(&["host", "ann"]).then_some(()));
        assert_eq!(both.count(), 8);
        assert!(!shares.try_take(&["host", "bob"]), "the host has its share");
        assert!(shares.try_take(&["other", "bob"]));
    }

    proptest! {
        /// I-12, I-13: the bound is never exceeded, a party that holds nothing gets a free permit,
        /// and no state remains for parties that have released everything.
        #[test]
        fn permits_are_bounded_and_a_new_party_gets_a_free_one(
            steps in prop::collection::vec((0u8..6, any::<bool>()), 0..400),
        ) {
            let mut shares = Shares::new(40);
            let mut held = [0usize; 6];
            for (party, takes) in steps {
                let own = usize::from(party);
                if takes {
                    let taken: usize = held.iter().sum();
                    let may = shares.try_take(&[party]);
                    prop_assert!(!may || taken < 40);
                    prop_assert!(may || taken == 40 || held[own] > 0);
                    held[own] += usize::from(may);
                } else if held[own] > 0 {
                    shares.give_back(&[party]);
                    held[own] -= 1;
                }
            }
            for (party, held) in held.iter().enumerate() {
                (0..*held).for_each(|_| shares.give_back(&[party as u8]));
            }
            prop_assert_eq!((shares.free, shares.held.len()), (40, 0));
        }
    }
}
