//! Tests that parts with a key in common stay in order, and that no part waits for ever.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;

/// An order, and the parts that wait in it, as a dispatcher keeps them.
struct Queue {
    order: Order,
    added: u64,
    waiting: BTreeSet<u64>,
    unblocked: BTreeSet<u64>,
}

impl Queue {
    fn new(padding_key: Option<u64>) -> Self {
        Self {
            order: Order::new(padding_key),
            added: 0,
            waiting: BTreeSet::new(),
            unblocked: BTreeSet::new(),
        }
    }

    /// Finishes a part. Returns whether any waiting part may now be sent.
    fn finish(&mut self, number: u64) -> bool {
        self.waiting.remove(&number);
        let unblocked = self.order.finish(number).into_iter();
        self.unblocked
            .extend(unblocked.filter(|part| self.waiting.contains(part)));
        !self.unblocked.is_empty()
    }

    /// Takes the parts that may be sent, as one frame of at most `parts_max` parts.
    fn frames(&mut self, parts_max: usize) -> Vec<Vec<u64>> {
        let (mut frame, mut dependents) = (Vec::new(), FrameDependents::default());
        let mut next = std::mem::take(&mut self.unblocked);
        while let Some(part) = next.pop_first() {
            if frame.len() < parts_max && self.waiting.remove(&part) {
                frame.push(part);
                self.order.enter_frame(part, &mut dependents);
                next.extend(std::iter::from_fn(|| dependents.next_follower()));
            }
        }
        Vec::from_iter((!frame.is_empty()).then_some(frame))
    }
}

/// Adds a push of one part. Returns its number, and whether it waits.
fn push(queue: &mut Queue, of: &[u64]) -> (u64, bool) {
    let number = queue.added;
    queue.added += 1;
    queue.order.add(number, of.iter().copied());
    let waits = queue.order.must_wait(number);
    queue.waiting.extend(waits.then_some(number));
    (number, waits)
}

fn ready(queue: &mut Queue) -> Vec<Vec<u64>> {
    queue.frames(usize::MAX)
}

#[test]
fn only_parts_with_a_key_in_common_wait() {
    let mut queue = Queue::new(Some(0));
    let (first, waits) = push(&mut queue, &[0, 1, 2]);
    assert!(!waits);
    assert!(!push(&mut queue, &[0, 3, 4]).1, "all have the padding key");
    let (second, waits) = push(&mut queue, &[2, 9]);
    assert!(waits);
    assert!(ready(&mut queue).is_empty());
    assert!(queue.finish(first));
    assert_eq!(ready(&mut queue), [[second]]);
}

#[test]
fn a_chain_travels_in_one_group() {
    let mut queue = Queue::new(None);
    let (first, _) = push(&mut queue, &[7]);
    let chain: Vec<u64> = (0..10).map(|n| push(&mut queue, &[7, 100 + n]).0).collect();
    queue.finish(first);
    assert_eq!(queue.frames(4), [&chain[..4]], "no more has room");
    for &part in &chain[..3] {
        assert!(!queue.finish(part), "what is next depends on the last one");
    }
    assert!(queue.finish(chain[3]));
    assert_eq!(ready(&mut queue), [&chain[4..]]);
}

/// Cancelling a waiting part does not let its dependents overtake its dependencies.
#[test]
fn an_abandoned_push_still_orders_its_neighbours() {
    let mut queue = Queue::new(None);
    let (first, _) = push(&mut queue, &[1]);
    let (second, _) = push(&mut queue, &[1, 2]);
    let (third, waits) = push(&mut queue, &[2]);
    assert!(waits);
    assert!(queue.waiting.contains(&second));
    assert!(!queue.finish(second));
    assert!(ready(&mut queue).is_empty());
    assert!(queue.finish(first));
    assert_eq!(ready(&mut queue), [[third]]);
}

/// Keys of finished pushes are forgotten even if the table is never idle.
#[test]
fn the_queue_of_a_busy_table_stays_bounded() {
    let mut queue = Queue::new(None);
    let mut before = push(&mut queue, &[u64::MAX]).0;
    for round in 0..1000 {
        let new: Vec<u64> = (round * 100..round * 100 + 100).collect();
        let (part, waits) = push(&mut queue, &new);
        assert!(!waits);
        queue.finish(before);
        before = part;
    }
    assert!(
        queue.order.last.len() <= 2 * ORDER_KEYS_SLACK,
        "{}",
        queue.order.last.len()
    );
    queue.finish(before);
    assert!(queue.order.last.is_empty() && queue.order.unfinished.is_empty());
    assert_eq!(queue.order.keys, 0);
}

#[derive(Debug, Clone)]
enum Step {
    /// A push of these keys.
    Push(Vec<u64>),
    /// One of the parts that were sent is answered, or must be sent again.
    Answer(usize, bool),
    /// The caller cancels a waiting part.
    Drop(usize),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let keys = prop::collection::btree_set(0u64..12, 1..4);
    let step = prop_oneof![
        4 => keys.prop_map(|keys| Step::Push(keys.into_iter().collect())),
        4 => (any::<usize>(), prop::bool::weighted(0.8)).prop_map(|(n, ok)| Step::Answer(n, ok)),
        1 => any::<usize>().prop_map(Step::Drop),
    ];
    prop::collection::vec(step, 1..80)
}

/// A model of the parts: their keys, and whether each is waiting, in flight or finished.
#[derive(Default)]
struct World {
    keys: BTreeMap<u64, Vec<u64>>,
    /// Frames under way.
    sent: Vec<Vec<u64>>,
    waiting: Vec<u64>,
    /// Parts that were applied or given up.
    over: Vec<u64>,
}

impl World {
    fn send(&mut self, frames: Vec<Vec<u64>>) {
        for frame in frames {
            for (at, part) in frame.iter().enumerate() {
                let earlier = self.keys.range(..part).filter(|(number, keys)| {
                    let shares = keys.iter().any(|key| self.keys[part].contains(key));
                    shares && !self.over.contains(number)
                });
                for (number, _) in earlier {
                    assert!(frame[..at].contains(number), "{part} overtakes {number}");
                }
            }
            self.waiting.retain(|part| !frame.contains(part));
            self.sent.push(frame);
        }
    }
}

proptest! {
    /// Under any mix of answers, resends and cancellations, a part is sent only once all earlier
    /// parts that share a key are finished or ahead in its frame. No part waits for ever.
    #[test]
    fn pushes_of_a_key_stay_in_order_and_none_is_lost(steps in steps()) {
        let mut queue = Queue::new(None);
        let mut world = World::default();
        let last = steps.len();
        let rest = (0..).map(|_| Step::Answer(0, true));
        for (at, step) in steps.into_iter().chain(rest).enumerate() {
            if at >= last && world.sent.is_empty() {
                break;
            }
            match step {
                Step::Push(keys) => {
                    let (number, waits) = push(&mut queue, &keys);
                    world.keys.insert(number, keys);
                    if waits {
world.waiting.push(number)
} else {
world.send(vec![vec![number]])
}
                }
                Step::Answer(pick, applied) if !world.sent.is_empty() => {
                    let pick = pick % world.sent.len();
                    for part in world.sent.swap_remove(pick) {
                        if applied {
                            world.over.push(part);
                            queue.finish(part);
                        } else if queue.order.must_wait(part) {
                            world.waiting.push(part);
                            queue.waiting.insert(part);
                        } else {
                            world.send(vec![vec![part]]);
                        }
                    }
                }
                Step::Drop(pick) if !world.waiting.is_empty() => {
                    let part = world.waiting.swap_remove(pick % world.waiting.len());
                    prop_assert!(queue.waiting.contains(&part));
                    world.over.push(part);
                    queue.finish(part);
                }
                _ => {}
            }
            world.send(ready(&mut queue));
        }
        prop_assert!(world.waiting.is_empty(), "{:?} wait for ever", world.waiting);
        prop_assert!(queue.order.unfinished.is_empty());
    }
}
