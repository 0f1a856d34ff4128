//! The core of [`super::Places`], without I/O: who may have one more of a bounded number.

use std::collections::HashMap;
use std::hash::Hash;

/// A party may hold up to this many times as many places as are free. One alone thus gets 8 of 9,
/// two get 8 of 17 each, and whoever holds none finds one as long as there is any.
const TIMES_FREE: usize = 8;

/// A bounded number of places, and how many each party holds.
#[derive(Debug)]
pub(super) struct Shares<P> {
    free: usize,
    held: HashMap<P, usize>,
}

impl<P: Hash + Eq + Clone> Shares<P> {
    pub(super) fn new(places: usize) -> Self {
        Self {
            free: places,
            held: HashMap::new(),
        }
    }

    /// Whether each of `parties` may have one more.
    pub(super) fn has_room(&self, parties: &[P]) -> bool {
        let most = self.free.saturating_mul(TIMES_FREE);
        let held = |party| self.held.get(party).copied().unwrap_or(0);
        self.free > 0 && parties.iter().all(|party| held(party) < most)
    }

    /// Takes a place that counts for all of `parties`, if each may have one more.
    pub(super) fn try_take(&mut self, parties: &[P]) -> bool {
        if !self.has_room(parties) {
            return false;
        }
        self.free -= 1;
        for party in parties {
            *self.held.entry(party.clone()).or_default() += 1;
        }
        true
    }

    /// How many places are free.
    pub(super) fn free(&self) -> usize {
        self.free
    }

    /// Gives a place back that was taken for `parties`.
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
    fn one_alone_gets_nearly_all_and_others_still_find_room() {
        let mut shares = Shares::new(900);
        assert_eq!(fill(&mut shares, 1), 800);
        assert_eq!(fill(&mut shares, 2), 89);
        assert!(shares.try_take(&[3]), "a newcomer has a place");
        for _ in 0..800 {
            shares.give_back(&[1]);
        }
        assert!(fill(&mut shares, 2) > 600, "shares follow who asks");
    }

    #[test]
    fn a_place_counts_for_all_its_parties() {
        let mut shares = Shares::new(9);
        let both = std::iter::from_fn(|| shares.try_take(&["host", "ann"]).then_some(()));
        assert_eq!(both.count(), 8);
        assert!(!shares.try_take(&["host", "bob"]), "the host has its share");
        assert!(shares.try_take(&["other", "bob"]));
    }

    proptest! {
        /// I-12, I-13: never more than the bound; whoever holds nothing gets a free place; nothing
        /// is kept of those who left.
        #[test]
        fn places_are_bounded_and_open(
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
