//! Callers and a node on a virtual clock.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use mneme_proto::mix64::mix64;

use super::*;

const US: u64 = 1000;
const MS: u64 = 1000 * US;
const START: u64 = 10_000 * MS;

/// A kind of call. Kinds arrive in turn.
#[derive(Clone, Copy)]
struct Kind {
    bytes: u64,
    /// The node's time for it.
    work_ns: u64,
    deadline_ns: u64,
}

const SMALL: Kind = Kind {
    bytes: 7000,
    work_ns: 20 * US,
    deadline_ns: 20 * MS,
};

/// Threads that take requests from a queue, and a node that serves one call at a time.
#[derive(Clone, Copy)]
struct Scene<'k> {
    kinds: &'k [Kind],
    /// The offered work, relative to the node's capacity.
    load: f64,
    threads: usize,
    /// Whether a call gets its whole deadline, however long its request was queued.
    is_whole: bool,
    /// The time on the wire of the call with this number.
    delay_ns: fn(u64) -> u64,
    /// For how long the node pauses in the beginning.
    pause_ns: u64,
}

const RANKING: Scene<'_> = Scene {
    kinds: &[SMALL],
    load: 3.0,
    threads: 64,
    is_whole: false,
    delay_ns: |number| 30 * US + mix64(number) % (300 * US),
    pause_ns: 0,
};

#[derive(Debug, Default, Clone, Copy)]
struct Outcome {
    timely: u64,
    late: u64,
    refused: u64,
}

impl Scene<'_> {
    const LENGTH_NS: u64 = 5000 * MS;

    /// What becomes of the calls of each kind.
    fn play(self) -> Vec<Outcome> {
        let work_ns: u64 = self.kinds.iter().map(|own| own.work_ns).sum();
        let every_ns = (work_ns as f64 / self.kinds.len() as f64 / self.load) as u64;
        let mut outcomes = vec![Outcome::default(); self.kinds.len()];
        let (load, mut free_ns, mut now) = (Load::default(), START + self.pause_ns, START);
        let timeouts = Timeouts::default();
        // The end and the number of each call in flight, with its beginning, timeout and entry.
        let mut flying = BinaryHeap::<Reverse<(u64, u64, [u64; 2], Entry)>>::new();
        for number in 0..Self::LENGTH_NS / every_ns {
            let due_ns = START + number * every_ns;
            now = now.max(due_ns);
            while let Some(&Reverse((end_ns, own, [begun_ns, within_ns], entry))) = flying.peek()
                && (end_ns <= now || flying.len() == self.threads)
            {
                flying.pop();
                now = now.max(end_ns);
                let bytes = self.kinds[own as usize % self.kinds.len()].bytes;
                let within = Duration::from_nanos(within_ns);
                let call = Ended {
                    bytes,
                    entry: Some(entry),
                    took: Duration::from_nanos(end_ns - begun_ns),
                };
                let outcome = &mut outcomes[own as usize % self.kinds.len()];
                if call.took < within {
                    outcome.timely += 1;
                    load.answered(end_ns, call);
                } else {
                    outcome.late += 1;
                    load.missed(end_ns, call, true);
                }
                load.leave(entry);
            }
            let at = number as usize % self.kinds.len();
            let kind = self.kinds[at];
            let queued_ns = (now - due_ns) * u64::from(!self.is_whole);
            let within_ns = kind.deadline_ns.saturating_sub(queued_ns);
            let (bytes, within) = (kind.bytes, Duration::from_nanos(within_ns));
            let demand = Demand {
                bytes,
                within,
                is_shortened: timeouts.is_shortened(within),
            };
            if within.is_zero() || load.is_full(now, demand) {
                outcomes[at].refused += 1;
                continue;
            }
            // The node drops a call that has expired, at half the cost.
            let has_expired = free_ns.max(now) > now + within_ns;
            free_ns = free_ns.max(now) + kind.work_ns / (1 + u64::from(has_expired));
            let end_ns = (free_ns + (self.delay_ns)(number)).min(now + within_ns);
            let entry = load.enter(demand);
            timeouts.add(within);
            flying.push(Reverse((end_ns, number, [now, within_ns], entry)));
        }
        outcomes
    }

    /// Checks that the node's time goes to timely calls, and that few sent calls are late.
    #[track_caller]
    fn holds(self) -> Vec<Outcome> {
        let all = self.play();
        let useful = |(own, kind): (&Outcome, &Kind)| own.timely * kind.work_ns;
        let useful_ns: u64 = all.iter().zip(self.kinds).map(useful).sum();
        let late: u64 = all.iter().map(|own| own.late).sum();
        let sent: u64 = all.iter().map(|own| own.timely + own.late).sum();
        assert!(useful_ns > Self::LENGTH_NS * 9 / 10, "{useful_ns}: {all:?}");
        assert!(late * 100 <= sent * 3, "{all:?}");
        all
    }
}

#[test]
fn goodput_holds_when_requests_spend_their_time_in_the_callers_queue() {
    for load in [1.1, 1.5, 3.0, 10.0] {
        Scene { load, ..RANKING }.holds();
    }
}

#[test]
fn goodput_holds_with_one_thread() {
    let delay_ns = |number| mix64(number) % (2 * US);
    for load in [1.5, 3.0] {
        let threads = 1;
        Scene {
            load,
            threads,
            delay_ns,
            ..RANKING
        }
        .holds();
    }
}

#[test]
fn goodput_holds_when_calls_with_whole_deadlines_queue_at_the_node() {
    let deadline_ns = 2 * MS;
    Scene {
        kinds: &[Kind {
            deadline_ns,
            ..SMALL
        }],
        threads: 256,
        is_whole: true,
        ..RANKING
    }
    .holds();
}

#[test]
fn calls_with_time_to_spare_are_served_beside_hurried_and_large_ones() {
    let patient = Kind {
        deadline_ns: 5000 * MS,
        ..SMALL
    };
    let large = Kind {
        bytes: 280_000,
        work_ns: 200 * US,
        ..SMALL
    };
    let kinds = &[patient, SMALL, SMALL, SMALL, large];
    let all = Scene { kinds, ..RANKING }.holds();
    assert_eq!([all[0].late, all[0].refused], [0, 0]);
}

#[test]
fn few_of_a_few_large_calls_are_late() {
    let large = Kind {
        bytes: 2_800_000,
        work_ns: 2 * MS,
        ..SMALL
    };
    let kinds = &[large];
    Scene { kinds, ..RANKING }.holds();
}

#[test]
fn pauses_make_few_large_calls_late_because_few_are_in_flight() {
    let large = Kind {
        bytes: 280_000,
        work_ns: 200 * US,
        ..SMALL
    };
    Scene {
        kinds: &[large],
        threads: 256,
        is_whole: true,
        delay_ns: |number| 12 * MS * u64::from(mix64(number).is_multiple_of(10)),
        ..RANKING
    }
    .holds();
}

#[test]
fn a_distant_node_with_some_late_calls_is_not_shed_for_long_after_a_pause() {
    let distant = Scene {
        load: 0.1,
        threads: 1000,
        is_whole: true,
        delay_ns: |number| 14 * MS + 10 * MS * u64::from(mix64(number).is_multiple_of(20)),
        ..RANKING
    };
    assert_eq!(distant.play()[0].refused, 0);
    let pause_ns = 100 * MS;
    let [paused] = Scene {
        pause_ns,
        ..distant
    }
    .play()[..] else {
        unreachable!()
    };
    assert!(
        (1..paused.timely / 10).contains(&paused.refused),
        "{paused:?}"
    );
}

#[test]
fn pauses_do_not_make_the_gate_refuse_calls_with_their_whole_timeout() {
    let deadline_ns = 5 * MS;
    let scene = Scene {
        kinds: &[Kind {
            deadline_ns,
            ..SMALL
        }],
        delay_ns: |number| 500 * US + 10 * MS * u64::from(mix64(number).is_multiple_of(200)),
        ..RANKING
    };
    scene.holds();
}

const HURRIED: Demand = Demand {
    bytes: 1000,
    within: Duration::from_millis(4),
    is_shortened: false,
};

/// Sends so many calls at once, and returns them as they are after `took_ms`.
fn calls(node: &Load, count: usize, took_ms: u64) -> Vec<Ended> {
    let call = |_| Ended {
        bytes: HURRIED.bytes,
        entry: Some(node.enter(HURRIED)),
        took: Duration::from_millis(took_ms),
    };
    let all = Vec::from_iter((0..count).map(call));
    (all.iter().flat_map(|own| own.entry)).for_each(|own| node.leave(own));
    all
}

/// A node at which one call after the other has taken 6 ms.
fn slow_node(is_answering: bool) -> Load {
    let node = Load::default();
    (0..100).for_each(|_| _ = node.missed(START, calls(&node, 1, 6)[0], is_answering));
    node
}

#[test]
fn nothing_is_refused_after_one_late_frame_or_for_a_size_without_a_measure() {
    let node = Load::default();
    (calls(&node, 64, 6).into_iter()).for_each(|own| _ = node.missed(START, own, true));
    assert!(!node.sheds(START));
    let (node, bytes) = (slow_node(true), 1 << 20);
    assert!(node.is_full(START, HURRIED) && !node.is_full(START, Demand { bytes, ..HURRIED }));
}

#[test]
fn a_silent_node_is_never_full() {
    assert!(!slow_node(false).is_full(START, HURRIED));
    let node = slow_node(true);
    node.enter(HURRIED);
    assert!(node.is_full(START + 17 * MS, HURRIED) && !node.is_full(START + 18 * MS, HURRIED));
}

#[test]
fn an_idle_node_is_probed_and_one_timely_probe_shows_its_recovery() {
    let node = slow_node(true);
    assert!(node.is_full(START + MS, HURRIED) && !node.is_full(START + 2 * MS, HURRIED));
    node.answered(START + 3 * MS, calls(&node, 1, 1)[0]);
    assert!(!node.is_full(START + 3 * MS, HURRIED));
}

#[test]
fn an_overload_that_returns_after_a_probe_is_not_ended_by_the_next() {
    let node = slow_node(true);
    for (now_ns, sheds) in [(START + 3 * MS, false), (START + 50 * MS, true)] {
        (0..100).for_each(|_| _ = node.missed(now_ns - 2 * MS, calls(&node, 1, 6)[0], true));
        node.answered(now_ns, calls(&node, 1, 1)[0]);
        assert_eq!(node.sheds(now_ns), sheds);
        assert!(!node.is_full(now_ns, HURRIED));
    }
}

#[test]
fn shedding_ends_later_for_large_calls_but_also_at_a_busy_node() {
    for (bytes, period_ms) in [(1000, 4000), (1 << 20, 16_000)] {
        let (node, took) = (Load::default(), Duration::from_millis(1));
        let call = || Ended {
            bytes,
            entry: Some(node.enter(Demand { bytes, ..HURRIED })),
            took,
        };
        while !node.missed(START, call(), true) {}
        let end_ns = START + period_ms * MS;
        node.answered(end_ns - MS, call());
        assert!(node.sheds(end_ns - MS) && !node.sheds(end_ns));
    }
}

#[test]
fn waves_of_calls_that_end_together_grow_while_they_have_time_to_spare() {
    let (node, took) = (slow_node(true), Duration::from_micros(1500));
    node.margin.store(MARGIN_MAX * ONE, Relaxed);
    node.reopened_ns.store(START, Relaxed);
    let wave = |_| {
        let has_room = |at: &usize| *at == 0 || !node.is_full(START, HURRIED);
        let all = Vec::from_iter((0..64).take_while(has_room).map(|_| node.enter(HURRIED)));
        for own in &all {
            node.margin.store(MARGIN_MAX * ONE, Relaxed);
            let (bytes, entry) = (HURRIED.bytes, Some(*own));
            node.answered(START, Ended { bytes, entry, took });
            node.leave(*own);
        }
        node.margin.store(MARGIN_MAX * ONE, Relaxed);
        all.len()
    };
    let sizes = Vec::from_iter((0..200).map(wave));
    assert_eq!(sizes.last(), Some(&64), "{sizes:?}");
}

#[test]
fn a_refused_thread_yields_after_a_sleep_and_in_a_loop_but_not_while_it_works_off_a_queue() {
    for (apart_ns, growth_ns, expected) in [(MS, 0, 31), (US, 0, 2), (US, 5 * US, 0)] {
        let mut refusals = Refusals::NONE;
        let yields = (0..32).filter(|at| {
            let within = Duration::from_nanos(MS + at * growth_ns);
            let (next, yields) = refusals.after(START + at * apart_ns, within);
            refusals = next;
            yields
        });
        assert_eq!(yields.count(), expected);
    }
}

#[test]
fn one_large_call_among_small_ones_makes_no_node_busy() {
    let (node, bytes) = (Load::default(), 1 << 20);
    (0..4).for_each(|_| _ = node.enter(HURRIED));
    node.enter(Demand { bytes, ..HURRIED });
    assert!(!node.is_busy());
    let second = node.enter(Demand { bytes, ..HURRIED });
    assert!(node.is_busy());
    node.leave(second);
    assert!(!node.is_busy());
}

#[test]
fn a_size_that_is_always_refused_is_tried_again_while_others_keep_the_node_busy() {
    let (node, bytes) = (slow_node(true), 1 << 20);
    let other = Ended {
        bytes,
        entry: Some(node.enter(Demand { bytes, ..HURRIED })),
        took: Duration::from_millis(1),
    };
    let answers = (0..2000).position(|_| {
        node.answered(START, other);
        !node.is_full(START, HURRIED)
    });
    assert!(answers.is_some_and(|count| count > 100), "{answers:?}");
}

/// Gives a program the results of so many calls at once, which could each take `within_ms`. They
/// take `took_ms`, in which other calls begin unless it is a pause.
fn deliver(
    program: &Program,
    now_ns: &mut u64,
    count: u64,
    [took_ms, within_ms]: [u64; 2],
    is_pause: bool,
) {
    let (begun_ns, within) = (*now_ns, Duration::from_millis(within_ms));
    let demand = Demand { within, ..HURRIED };
    let enter = |_| {
        program.watched_at(|| begun_ns)?;
        program.is_full(begun_ns, demand);
        Some(program.enter(demand))
    };
    let calls = Vec::from_iter((0..count).map(enter));
    *now_ns += took_ms * MS;
    for refused_ns in (begun_ns..*now_ns)
        .step_by(MS as usize)
        .filter(|_| !is_pause)
    {
        program.is_full(refused_ns, demand);
    }
    for call in calls {
        program.delivered(
            call,
            [Duration::from_millis(took_ms), within],
            Delivered::Rows,
            || *now_ns,
        );
    }
}

/// A program whose calls have had these timeouts.
fn program_with(timeouts_ms: &[u64], now_ns: &mut u64) -> Program {
    let program = Program::default();
    (timeouts_ms.iter()).for_each(|own| deliver(&program, now_ns, 1, [1, *own], false));
    program
}

const REMAINDERS_MS: &[u64] = &[20, 15, 10, 7];

#[test]
fn a_program_is_shed_neither_for_its_pauses_nor_with_constant_timeouts() {
    for (timeouts_ms, is_pause, sheds) in [
        (REMAINDERS_MS, false, true),
        (REMAINDERS_MS, true, false),
        (&[5, 20, 30, 100, 5000], false, false),
    ] {
        let now_ns = &mut { START };
        let program = program_with(timeouts_ms, now_ns);
        (0..20).for_each(|_| deliver(&program, now_ns, 100, [150, 20], is_pause));
        assert_eq!(program.is_full(*now_ns, HURRIED), sheds);
    }
}

#[test]
fn a_program_that_slows_down_while_it_sheds_admits_no_call_that_would_be_late() {
    let now_ns = &mut { START };
    let program = program_with(REMAINDERS_MS, now_ns);
    (0..3).for_each(|_| deliver(&program, now_ns, 64, [5, 4], false));
    (0..20).for_each(|_| deliver(&program, now_ns, 64, [40, 20], false));
    let within = Duration::from_millis(20);
    let whole = Demand { within, ..HURRIED };
    let mut busy = Vec::from_iter((0..4).map(|_| program.enter(whole)));
    assert!(!program.is_full(*now_ns, whole));
    busy.extend((4..32).map(|_| program.enter(whole)));
    assert!(program.is_full(*now_ns, whole));
}

#[test]
fn only_a_refused_call_with_most_of_its_remaining_time_makes_its_thread_sleep() {
    let sleep_us = |timeouts_ms, within_us, is_shortened| {
        let demand = Demand {
            within: Duration::from_micros(within_us),
            is_shortened,
            ..HURRIED
        };
        let sleep = program_with(timeouts_ms, &mut { START }).sleep_after_refusal(demand);
        sleep.map(|own| own.as_micros())
    };
    assert_eq!(sleep_us(REMAINDERS_MS, 16_000, false), Some(8000));
    assert_eq!(sleep_us(REMAINDERS_MS, 5_000_000, false), Some(10_000));
    assert_eq!(sleep_us(REMAINDERS_MS, 5000, true), Some(0));
    assert_eq!(sleep_us(REMAINDERS_MS, 10, false), Some(0));
    assert_eq!(sleep_us(&[20], 20_000, false), None);
}

#[test]
fn calls_that_fail_in_a_programs_queue_count_also_with_constant_timeouts() {
    let program = Program::default();
    let times = [2 * HURRIED.within, HURRIED.within];
    program.delivered(None, times, Delivered::QueueError, || START);
    assert!(program.watched_at(|| START).is_some());
}
