//! Checks the protocol with loom. `Kernel` makes the accesses of `kernel.cu`, in their order.

use loom::cell::UnsafeCell;
use loom::sync::Arc;
use loom::sync::atomic::{AtomicU64, fence};
use loom::thread::spawn;

use super::*;

const VERSION: u64 = 0x1000;

struct Shared {
    mailbox: Mailbox<AtomicU64, 1>,
    /// The version's rows. loom fails a test in which a read races with their release.
    registered: UnsafeCell<bool>,
    keys: [AtomicU64; 2],
    rows: AtomicU64,
}

fn shared(word: u64) -> Arc<Shared> {
    let zero = AtomicU64::default;
    let mailbox = Mailbox {
        started: zero(),
        started_at: zero(),
        asked: zero(),
        finished: zero(),
        calls_done: zero(),
        begun: zero(),
        _padding: [0; 2],
        failures: zero(),
        stalls: zero(),
        cause: [zero(), zero(), zero()],
        _more_padding: [0; 3],
        counts: [zero()],
        answered: zero(),
        ended: zero(),
        _last_padding: [0; 6],
        stalls_seen: zero(),
        valid_until: zero(),
        tables: [AtomicU64::new(word)],
    };
    Arc::new(Shared {
        mailbox,
        registered: UnsafeCell::new(true),
        keys: [zero(), zero()],
        rows: zero(),
    })
}

struct Kernel(Arc<Shared>);

impl Kernel {
    /// Returns the table's word.
    fn enter(&self, number: u64) -> u64 {
        fence(Release);
        self.0.mailbox.started.store(number, Relaxed);
        fence(SeqCst);
        self.0.mailbox.tables[0].load(Relaxed)
    }

    /// The store of `finished` has no fence, but follows the arrival of all values that were
    /// loaded.
    fn look_up_directly(&self, number: u64) {
        if self.enter(number) == VERSION {
            // SAFETY: loom checks that nothing writes meanwhile.
            assert!(self.0.registered.with(|is| unsafe { *is }));
        }
        self.0.mailbox.finished.store(number, Release);
    }

    /// Asks for the keys `[number, number]`, and gives up if the answer is not there at once.
    fn look_up_in_order(&self, number: u64) -> Option<u64> {
        let Shared {
            mailbox,
            keys,
            rows,
            ..
        } = &*self.0;
        self.enter(number);
        keys.iter().for_each(|key| key.store(number, Relaxed));
        fence(SeqCst);
        mailbox.asked.store(number, Relaxed);
        (mailbox.answered.load(Relaxed) == 2 * number).then(|| {
            fence(SeqCst);
            rows.load(Relaxed)
        })
    }
}

/// I-6.
#[test]
fn a_version_is_released_only_after_the_lookups_that_took_it() {
    for has_switch in [false, true] {
        let mut model = loom::model::Builder::new();
        model.preemption_bound = Some(3);
        model.check(move || {
            let host = shared(VERSION);
            let kernel = Kernel(host.clone());
            let gpu = spawn(move || (1..=2).for_each(|number| kernel.look_up_directly(number)));
            let client = host.clone();
            let switch = spawn(move || has_switch.then(|| client.mailbox.switch(0, 1)));
            let last = host.mailbox.withdraw(0, 0, VERSION);
            if host.mailbox.is_over(last) {
                // SAFETY: loom checks that nothing reads meanwhile.
                host.registered.with_mut(|is| unsafe { *is = false });
            }
            gpu.join().expect("the kernel");
            switch.join().expect("the client");
        });
    }
}

/// I-6.
#[test]
fn a_lookup_that_had_begun_takes_no_later_version() {
    loom::model(|| {
        let host = shared(no_version(0));
        let kernel = Kernel(host.clone());
        let gpu = spawn(move || {
            let word = kernel.enter(1);
            kernel.0.mailbox.begun.store(1, Release);
            word
        });
        let begun = host.mailbox.begun();
        host.mailbox.offer(0, 0, VERSION);
        assert!(gpu.join().expect("the kernel") != VERSION || begun == 0);
    });
}

/// I-8.
#[test]
fn no_lookup_after_a_switch_takes_the_old_version() {
    loom::model(|| {
        let client = shared(no_version(0));
        let host = client.clone();
        let thread = spawn(move || {
            host.mailbox.offer(0, 0, VERSION);
            host.mailbox.withdraw(0, 0, VERSION);
            host.mailbox.offer(0, 0, VERSION);
        });
        client.mailbox.switch(0, 1);
        assert_eq!(Kernel(client.clone()).enter(1), no_version(1));
        thread.join().expect("the thread");
        assert!(client.mailbox.offer(0, 1, 2 * VERSION));
    });
}

/// I-5.
#[test]
fn a_late_answer_reaches_no_later_lookup_and_no_pull_has_the_keys_of_two() {
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(3);
    model.check(|| {
        let host = shared(no_version(0));
        let kernel = Kernel(host.clone());
        let gpu = spawn(move || {
            for number in 1..=2 {
                assert!(
                    kernel
                        .look_up_in_order(number)
                        .is_none_or(|rows| rows == number)
                );
            }
        });
        for _ in 0..2 {
            let Some(number) = host.mailbox.request() else {
                continue;
            };
            let keys = host.keys.each_ref().map(|key| key.load(Relaxed));
            let is_current = host.mailbox.is_current(number);
            if is_current {
                assert_eq!(keys, [number; 2]);
                host.rows.store(number, Relaxed);
            }
            host.mailbox.answer(number, is_current);
        }
        gpu.join().expect("the kernel");
    });
}
