//! A word of memory that a process shares with the children that it forks.

use std::io;
use std::ops::Deref;
use std::sync::atomic::AtomicU64;

use super::mapping::Mapping;

/// An atomic that starts as 0, and that a fork does not copy: each process sees the other's stores.
#[derive(Debug)]
pub struct InheritedWord(Mapping);

impl InheritedWord {
    /// Maps a page for the word.
    ///
    /// # Errors
    /// The system refuses another mapping.
    pub fn new() -> io::Result<Self> {
        Mapping::inherited(size_of::<AtomicU64>()).map(Self)
    }
}

impl Deref for InheritedWord {
    type Target = AtomicU64;

    fn deref(&self) -> &AtomicU64 {
        // SAFETY: the page is aligned, writable, mapped as long as `self`, and only used here.
        unsafe { AtomicU64::from_ptr(self.0.base().cast()) }
    }
}
