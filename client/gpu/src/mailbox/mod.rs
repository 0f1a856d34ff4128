//! The host's side of the protocol with the kernel. The host cannot see a replay, so all state is
//! in these words of pinned memory. The GPU only loads and stores them.
//!
//! **Versions.** A table's word has the address of the version that the GPU may read, or else an
//! odd number that counts the table's switches. The client writes that before it uses a new
//! version, and a version is offered only in place of its own count, so no withdrawn one returns. A
//! lookup stores `started`, fences and reads the word once. The host withdraws the address, fences
//! and reads `started`. So once that lookup is over, none has the version (I-6).
//!
//! **Requests.** A lookup writes its keys, and then its number to `asked`. The host answers with
//! that number, so a late answer reaches no later lookup. One thread answers, so an answer's rows
//! are written after those of all earlier ones.

use std::sync::atomic::Ordering::{Acquire, Relaxed, Release, SeqCst};
use std::sync::atomic::{AtomicU64, Ordering};

use crate::limits::SOURCES_MAX;

#[cfg(test)]
mod tests;

/// An atomic word. The tests use loom's.
pub(crate) trait Word {
    fn get(&self, order: Ordering) -> u64;
    fn set(&self, value: u64, order: Ordering);
    /// Returns whether the word had the value `old`.
    fn replace(&self, old: u64, new: u64) -> bool;
    fn fence(order: Ordering);
}

macro_rules! implement_word {
    ($atomic:ty, $fence:path) => {
        impl Word for $atomic {
            fn get(&self, order: Ordering) -> u64 {
                self.load(order)
            }

            fn set(&self, value: u64, order: Ordering) {
                self.store(value, order);
            }

            fn replace(&self, old: u64, new: u64) -> bool {
                self.compare_exchange(old, new, SeqCst, SeqCst).is_ok()
            }

            fn fence(order: Ordering) {
                $fence(order);
            }
        }
    };
}
implement_word!(AtomicU64, std::sync::atomic::fence);
#[cfg(test)]
implement_word!(loom::sync::atomic::AtomicU64, loom::sync::atomic::fence);

/// The `Mailbox` of `kernel.cu`. Words of different writers are in different cache lines.
#[derive(Debug)]
#[repr(C)]
pub(crate) struct Mailbox<W = AtomicU64, const SOURCES: usize = SOURCES_MAX> {
    started: W,
    started_at: W,
    asked: W,
    finished: W,
    calls_done: W,
    begun: W,
    _padding: [u64; 2],
    failures: W,
    stalls: W,
    cause: [W; 3],
    _more_padding: [u64; 3],
    counts: [W; SOURCES],
    answered: W,
    ended: W,
    _last_padding: [u64; 6],
    stalls_seen: W,
    valid_until: W,
    tables: [W; SOURCES],
}

const _: () = assert!(size_of::<Mailbox>() == 1232);

const fn no_version(switches: u64) -> u64 {
    2 * switches + 1
}

impl<W: Word, const SOURCES: usize> Mailbox<W, SOURCES> {
    /// Withdraws a table's version, because the client is about to make its switch of this number.
    pub(crate) fn switch(&self, table: usize, switches: u64) {
        // An exchange, because loom does not order a plain store with a concurrent exchange.
        while !self.tables[table].replace(self.tables[table].get(Relaxed), no_version(switches)) {}
    }

    /// Lets lookups read a version, unless the table has switched since it was opened.
    pub(crate) fn offer(&self, table: usize, switches: u64, version: u64) -> bool {
        self.tables[table].replace(no_version(switches), version)
    }

    /// Whether lookups read a version of this table.
    pub(crate) fn has_version(&self, table: usize) -> bool {
        self.tables[table].get(Acquire) & 1 == 0
    }

    /// Withdraws a version, unless a switch has. Returns the last lookup that may have taken it.
    pub(crate) fn withdraw(&self, table: usize, switches: u64, version: u64) -> u64 {
        self.tables[table].replace(version, no_version(switches));
        W::fence(SeqCst);
        self.started.get(Relaxed)
    }

    /// The number of the last lookup that has begun early and has taken its versions. It may stay
    /// unfinished for long, but takes none that is offered from now on.
    pub(crate) fn begun(&self) -> u64 {
        self.begun.get(Acquire)
    }

    /// Whether a lookup has finished, or was replaced, and so reads no memory any more.
    pub(crate) fn is_over(&self, number: u64) -> bool {
        self.finished() >= number || self.started.get(Acquire) > number
    }

    /// The number of the last lookup that has finished.
    pub(crate) fn finished(&self) -> u64 {
        self.finished.get(Acquire)
    }

    /// The number of calls outside graphs whose kernels have all run.
    pub(crate) fn calls_done(&self) -> u64 {
        self.calls_done.get(Acquire)
    }

    /// The GPU's timer when the last lookup began.
    pub(crate) fn started_at(&self) -> u64 {
        self.started_at.get(Acquire)
    }

    /// Lets the GPU use what it reads from its versions until its timer has this value (I-7).
    pub(crate) fn renew(&self, until_ns: u64) {
        self.valid_until.set(until_ns, Release);
    }

    /// Tells a lookup that it need not wait for a renewal.
    pub(crate) fn end(&self, number: u64) {
        self.ended.set(number, Release);
    }

    /// The number of a lookup that has asked for rows, and has no answer.
    pub(crate) fn request(&self) -> Option<u64> {
        let asked = self.asked.get(Acquire);
        (asked != self.answered.get(Relaxed) >> 1).then_some(asked)
    }

    /// How many keys the request has for a source.
    pub(crate) fn count(&self, source: usize) -> u64 {
        self.counts[source].get(Relaxed)
    }

    /// Whether no later lookup has begun, so that the counts and keys just read are this one's.
    pub(crate) fn is_current(&self, number: u64) -> bool {
        W::fence(Acquire);
        self.started.get(Relaxed) == number
    }

    /// Answers a request, after its rows have been written.
    pub(crate) fn answer(&self, number: u64, has_rows: bool) {
        self.answered
            .set(2 * number + u64::from(!has_rows), Release);
    }

    /// The number of lookups that have failed.
    pub(crate) fn failures(&self) -> u64 {
        self.failures.get(Acquire)
    }

    /// The cause, the source and the id of the last failure.
    pub(crate) fn cause(&self) -> [u64; 3] {
        self.cause.each_ref().map(|word| word.get(Relaxed))
    }

    /// Lets lookups ask the host again, after one has waited for it in vain.
    pub(crate) fn acknowledge(&self) {
        self.stalls_seen.set(self.stalls.get(Relaxed), Release);
    }
}
