//! Buffers that a thread keeps from one call for the next.

use std::cell::RefCell;
use std::ops::{Deref, DerefMut};
use std::thread::LocalKey;

use crate::limits::{PLAN_KEYS_KEPT, PLANS_KEPT};

pub(crate) trait Reused: Default + 'static {
    fn kept() -> &'static LocalKey<Kept<Self>>;

    /// The number of keys that it has room for.
    fn room(&self) -> usize;

    fn clear(&mut self);
}

/// One thread's idle buffers, and the total number of keys that they have room for.
pub(crate) struct Kept<T>(RefCell<(Vec<WithRoom<T>>, usize)>);

type WithRoom<T> = (Box<T>, usize);

impl<T> Kept<T> {
    pub(super) const fn new() -> Self {
        Self(RefCell::new((Vec::new(), 0)))
    }
}

/// Buffers from the pool. Dropping them clears them and returns them to the current thread.
pub(crate) struct Pooled<T: Reused>(Option<Box<T>>);

impl<T: Reused> Pooled<T> {
    #[inline]
    pub(crate) fn take() -> Self {
        let kept = T::kept().try_with(|kept| {
            let (all, sum) = &mut *kept.0.borrow_mut();
            let (own, room) = all.pop()?;
            *sum -= room;
            Some(own)
        });
        Self(Some(kept.ok().flatten().unwrap_or_default()))
    }
}

impl<T: Reused> Deref for Pooled<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("it is there until the drop")
    }
}

impl<T: Reused> DerefMut for Pooled<T> {
    fn deref_mut(&mut self) -> &mut T {
        self.0.as_mut().expect("it is there until the drop")
    }
}

impl<T: Reused> Drop for Pooled<T> {
    #[inline]
    fn drop(&mut self) {
        let Some(mut own) = self.0.take() else { return };
        own.clear();
        let room = own.room();
        // A thread that is ending keeps nothing.
        let _ = T::kept().try_with(|kept| {
            let (all, sum) = &mut *kept.0.borrow_mut();
            if all.len() < PLANS_KEPT && *sum + room <= PLAN_KEYS_KEPT {
                *sum += room;
                all.push((own, room));
            }
        });
    }
}
