//! A sort for lists that no row passes through.
//!
//! The standard sorts are compiled again for each type and each comparison, and take longer to
//! compile than most functions that call them. This one is compiled once, and runs slower.

use std::cmp::Ordering;

/// Stable sorts that share their machine code.
pub trait SharedSort<T> {
    /// Like `sort_by`.
    fn shared_sort_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like `sort_by_key`.
    fn shared_sort_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.shared_sort_by(|a, b| key(a).cmp(&key(b)));
    }

    /// Like `sort`.
    fn shared_sort(&mut self)
    where
        T: Ord,
    {
        self.shared_sort_by(T::cmp);
    }
}

impl<T> SharedSort<T> for [T] {
    fn shared_sort_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let swaps = swaps(self.len(), &mut |a, b| compare(&self[a], &self[b]));
        for (at, other) in swaps.into_iter().enumerate() {
            self.swap(at, other);
        }
    }
}

/// For each position in turn, the position to swap it with so that the list is sorted.
#[inline(never)]
fn swaps(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    let mut order = Vec::from_iter(0..len);
    // Where each element is after the swaps so far, and which element is at each position.
    let mut position_of = order.clone();
    let mut element_at = order.clone();
    order.sort_by(|a, b| compare(*a, *b));
    for (at, wanted) in order.iter_mut().enumerate() {
        let other = position_of[*wanted];
        element_at[other] = element_at[at];
        position_of[element_at[at]] = other;
        *wanted = other;
    }
    order
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn the_order_is_that_of_the_standard_stable_sort() {
        let mut rng = StdRng::seed_from_u64(1);
        for len in 0..200 {
            let mut list = Vec::from_iter((0..len).map(|at| (rng.random_range(0..20), at)));
            let mut wanted = list.clone();
            wanted.sort_by_key(|(key, _)| *key);
            list.shared_sort_by_key(|(key, _)| *key);
            assert_eq!(list, wanted);
        }
    }
}
