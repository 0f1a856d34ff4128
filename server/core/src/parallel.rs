//! Parallel work on many shards, for the steps that visit all rows of a table: sealing, computing
//! digests and writing files. It runs on background threads only, so no pull waits for it.

use std::panic::resume_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use mneme_host::blocking::cores;
use mneme_host::sort::SharedSort;
use mneme_host::sync::lock;

/// Applies `work` to every item, on as many threads as the machine has cores. The results are in
/// the order of the items.
///
/// # Errors
/// The first failure in item order. No new item is started after a failure.
pub fn parallel_map<I, A: Send, E: Send>(
    items: impl IntoIterator<Item = I, IntoIter: Send>,
    work: impl Fn(I) -> Result<A, E> + Sync,
) -> Result<Vec<A>, E> {
    let items = items.into_iter();
    // Counting the cores reads files.
    let is_small = matches!(items.size_hint(), (_, Some(0 | 1)));
    map_on_threads(if is_small { 1 } else { cores() }, items, work)
}

/// Like [`parallel_map`], on at most `threads` threads.
pub(crate) fn map_on_threads<I, A: Send, E: Send>(
    threads: usize,
    items: impl IntoIterator<Item = I, IntoIter: Send>,
    work: impl Fn(I) -> Result<A, E> + Sync,
) -> Result<Vec<A>, E> {
    let items = items.into_iter();
    let most = items.size_hint().1.unwrap_or(usize::MAX);
    let next = Mutex::new(items.enumerate());
    let failed = AtomicBool::new(false);
    let run = || {
        let mut done = Vec::new();
        while !failed.load(Ordering::Relaxed) {
            let item = lock(&next).next();
            let Some((at, item)) = item else { break };
            let answer = work(item);
            if answer.is_err() {
                failed.store(true, Ordering::Relaxed);
            }
            done.push((at, answer));
        }
        done
    };

    let mut done = thread::scope(|scope| {
        // If the system refuses a thread, the others do its work.
        let spawn = |_| thread::Builder::new().spawn_scoped(scope, run).ok();
        let others: Vec<_> = (1..threads.min(most)).map_while(spawn).collect();
        let mut done = run();
        for other in others {
            done.extend(other.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
        done
    });
    done.shared_sort_by_key(|(at, _)| *at);
    done.into_iter().map(|(_, answer)| answer).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::AtomicUsize;

    use super::*;

    #[test]
    fn results_are_in_the_order_of_the_items() {
        let squares = parallel_map(0..1000_u64, |n| Ok::<_, ()>(n * n)).expect("no failure");
        assert!(squares.iter().zip(0..).all(|(square, n)| *square == n * n));
        assert_eq!(parallel_map([], |n: u8| Ok::<_, ()>(n)), Ok(vec![]));
    }

    /// Every item before the failure was begun, and few after it.
    #[test]
    fn a_failure_ends_the_work_early() {
        let begun = AtomicUsize::new(0);
        let failed = parallel_map(0..1_000_000, |n| {
            begun.fetch_add(1, Ordering::Relaxed);
            if n == 3 { Err(n) } else { Ok(()) }
        });
        assert_eq!(failed, Err(3));
        assert!(begun.load(Ordering::Relaxed) < 1_000_000);
    }

    #[test]
    fn a_panic_is_passed_on() {
        let ran = std::panic::catch_unwind(|| {
            parallel_map(0..8, |n| {
                assert_ne!(n, 5, "planted");
                Ok::<_, ()>(n)
            })
        });
        ran.expect_err("the panic");
    }
}
