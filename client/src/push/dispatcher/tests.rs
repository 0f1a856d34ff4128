//! The dispatcher on a virtual clock, against model shards and a network that loses and delays.

use std::collections::BTreeMap;
use std::time::Duration;

use mneme_proto::codec;
use mneme_proto::frame::PushMode;
use mneme_proto::ids::SessionId;
use mneme_proto::limits::SESSION_WINDOW;
use mneme_proto::map::{ReplicaRole, TableMap, TableState};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::TableKind;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::*;
use crate::error::NodeFault;
use crate::limits::{FRAMES_IN_FLIGHT, PUSH_FRAME_BYTES, VOID_WITHIN};
use crate::options::{PathChoice, Values};
use crate::push::merge::{Extras, merge};
use crate::push::part::{Applied, Outcome, Sequence};
use crate::push::request::{Operation, Reply};
use crate::testing::{replicated_map, router, spec};

const SECOND: Duration = Duration::from_secs(1);
const TIMEOUT: NodeFault = NodeFault::Deadline("the answer");

/// A dispatcher with its clock, and the shards that it pushes to.
struct World {
    dispatcher: Dispatcher,
    budget: Budget,
    now: Instant,
    /// The requests that the dispatcher waits for.
    requests: Vec<(RequestId, Request)>,
    /// Requests that the dispatcher has given up, and that may still reach their node.
    strays: Vec<Operation>,
    finished: BTreeMap<PushId, Vec<Outcome>>,
    sessions: u64,
    /// Whether the push of each used sequence was applied.
    sequences: FxHashMap<Sequence, bool>,
    /// The labels of the pushes that were applied to each key, in order.
    applied: BTreeMap<u64, Vec<u64>>,
}

impl World {
    fn new(dim: u32, shards: u32, nodes: u32) -> Self {
        let now = Instant::now();
        Self {
            dispatcher: Dispatcher::new(Arc::new(router(TableKind::Hashed, dim, shards, nodes))),
            budget: Budget::new(now),
            now,
            requests: Vec::new(),
            strays: Vec::new(),
            finished: BTreeMap::new(),
            sessions: 0,
            sequences: FxHashMap::default(),
            applied: BTreeMap::new(),
        }
    }

    fn step<T>(&mut self, input: impl FnOnce(&mut Dispatcher, &Context<'_>) -> T) -> T {
        let cx = Context::new(self.now, 0.5, &self.budget);
        let output = input(&mut self.dispatcher, &cx);
        for action in self.dispatcher.poll(&cx) {
            match action {
                Action::Send(id, request) => self.requests.push((id, request)),
                Action::Abort(id) => {
                    let at = self.requests.iter().position(|(own, _)| *own == id);
                    let (_, request) = self.requests.remove(at.expect("it was sent"));
                    self.strays.push(request.operation);
                }
                Action::Finish(id, own) => drop(self.finished.insert(id, own.outcomes)),
                Action::CountRetry(_) => {}
            }
        }
        output
    }

    /// Pushes `label` as the first value of each key.
    fn push(&mut self, label: u64, keys: &[u64], within: Duration) -> PushId {
        let id = self.queue(label, keys, within);
        self.step(|_, _| id)
    }

    /// Like `push`, but leaves the sending to the next step.
    fn queue(&mut self, label: u64, keys: &[u64], within: Duration) -> PushId {
        let (router, mode) = (&self.dispatcher.router, PushMode::Add);
        let values = vec![label as f32; keys.len() * router.spec.schema.dim() as usize];
        let merged = merge(router, mode, keys, Values::F32(&values), Extras::default());
        let push = Push {
            merged: merged.expect("a good push"),
            mode,
            step: 0,
            lr: None,
            fence: None,
            path: PathChoice::Auto,
        };
        let cx = Context::new(self.now, 0.5, &self.budget);
        let id = self.dispatcher.submit(Arc::new(push), &cx);
        self.dispatcher.start(id, self.now + within);
        id
    }

    /// What the shards and the catalogue do with a request.
    fn serve(&mut self, operation: &Operation) -> Reply {
        let done = Applied {
            rows: 1,
            ignored: 0,
        };
        match operation {
            Operation::Push(parts) => {
                let applied = parts
                    .iter()
                    .map(|(part, sequence)| self.apply(part, *sequence));
                let voided = || Refusal::internal("voided");
                Reply::Pushed(
                    applied
                        .map(|is| is.then_some(done).ok_or_else(voided))
                        .collect(),
                )
            }
            Operation::Void(_, sequence) => Reply::Voided(
                self.sequences
                    .entry(*sequence)
                    .or_insert(false)
                    .then_some(done),
            ),
            Operation::OpenSessions(shards, _) => {
                self.sessions += shards.len() as u64;
                Reply::Opened(
                    (0..shards.len() as u64)
                        .map(|n| SessionId(self.sessions - n))
                        .collect(),
                )
            }
            Operation::RefreshMap => Reply::Refreshed,
        }
    }

    fn apply(&mut self, part: &Part, sequence: Sequence) -> bool {
        if let Some(number) = sequence
            .number
            .checked_sub(SESSION_WINDOW)
            .filter(|n| *n > 0)
        {
            let behind = Sequence { number, ..sequence };
            assert!(
                self.sequences.contains_key(&behind),
                "{sequence:?} is too far ahead"
            );
        }
        *self.sequences.entry(sequence).or_insert_with(|| {
            let values = part.push.merged.values_of(part.ranges());
            let label = f32::from_le_bytes(values.as_chunks().0[0]) as u64;
            for key in part.key_values() {
                self.applied.entry(key).or_default().push(label);
            }
            true
        })
    }

    fn answer(&mut self, at: usize) {
        let (id, request) = self.requests.remove(at);
        let reply = self.serve(&request.operation);
        self.step(|dispatcher, cx| dispatcher.handle_reply(id, reply, cx));
    }

    /// Fails a request for the dispatcher. It may still arrive.
    fn lose(&mut self, at: usize) {
        let (id, request) = self.requests.remove(at);
        let reply = match request.operation {
            Operation::RefreshMap => Reply::Refreshed,
            _ => Reply::Unanswered(TIMEOUT),
        };
        self.strays.push(request.operation);
        self.step(|dispatcher, cx| dispatcher.handle_reply(id, reply, cx));
    }

    /// Lets time pass in which no request is answered. Returns how many of them timed out.
    fn silence(&mut self, duration: Duration) -> usize {
        let (end, before) = (self.now + duration, self.strays.len());
        while self.now < end {
            let timeouts = self.requests.iter().map(|(_, request)| request.timeout);
            let next = timeouts.chain(self.dispatcher.next_timeout()).min();
            self.now = next.unwrap_or(end).clamp(self.now, end);
            self.step(|_, _| ());
            while let Some(at) = self
                .requests
                .iter()
                .position(|(_, r)| r.timeout <= self.now)
            {
                self.lose(at);
            }
        }
        self.strays.len() - before
    }

    /// Answers every request until nothing is left to do.
    fn heal(&mut self) {
        loop {
            while !self.requests.is_empty() {
                self.answer(0);
            }
            let Some(next) = self.dispatcher.next_timeout() else {
                return;
            };
            self.now = self.now.max(next);
            self.step(|_, _| ());
        }
    }

    fn deliver_strays(&mut self) {
        for stray in std::mem::take(&mut self.strays) {
            self.serve(&stray);
        }
    }

    fn succeeded(&self, id: PushId) -> bool {
        self.finished[&id].iter().all(Outcome::is_applied)
    }
}

#[test]
fn a_push_outlasts_a_long_pause_of_its_node() {
    let mut world = World::new(1, 1, 1);
    let id = world.push(1, &[7], 600 * SECOND);
    world.answer(0);
    for _ in 0..100 {
        while !world.requests.is_empty() {
            world.lose(0);
        }
        world.silence(SECOND);
    }
    assert!(
        world.finished.is_empty(),
        "the budget is empty, and the push goes on"
    );
    world.deliver_strays();
    world.heal();
    assert!(world.succeeded(id));
    assert_eq!(world.applied[&7], [1]);
}

/// I-2: however long a node is silent, a frame that it has buffered cannot follow a later push.
/// I-2.
#[test]
fn a_session_with_a_part_in_doubt_is_not_ended() {
    for (silence, ended) in [(Duration::ZERO, 1), (10 * VOID_WITHIN, 0)] {
        let mut world = World::new(1, 1, 1);
        world.push(1, &[7], SECOND);
        world.answer(0);
        world.silence(silence);
        world.heal();
        assert_eq!(world.dispatcher.take_idle_sessions().len(), ended);
    }
}

#[test]
fn a_part_in_doubt_holds_its_keys_until_it_is_voided() {
    let mut world = World::new(1, 1, 1);
    let first = world.push(1, &[7], SECOND);
    world.answer(0);
    world.silence(SECOND);
    assert_eq!(world.finished[&first][0].fate, Fate::InDoubt(TIMEOUT));
    world.silence(2 * VOID_WITHIN);
    assert_eq!(
        world.silence(3600 * SECOND),
        0,
        "nothing depends on the void"
    );

    let second = world.push(2, &[7], SECOND);
    assert!(matches!(
        world.requests[..],
        [(
            _,
            Request {
                operation: Operation::Void(..),
                ..
            }
        )]
    ));
    world.heal();
    world.deliver_strays();
    assert!(world.succeeded(second) && world.dispatcher.is_idle());
    assert_eq!(world.applied[&7], [2]);
}

/// I-2: the numbers of later parts pass the cell of the part in doubt many times.
#[test]
fn a_part_in_doubt_outlasts_many_later_parts() {
    let mut world = World::new(1, 2, 2);
    let router = world.dispatcher.router.clone();
    let is_first = |key: &u64| router.shard(*key).is_ok_and(|shard| shard == 0);
    let (silent, healthy): (Vec<_>, Vec<_>) = (0..40).partition(is_first);
    world.push(0, &[silent[0], healthy[0]], SECOND);
    world.heal();
    world.push(1, &silent[..1], SECOND);
    world.silence(10 * VOID_WITHIN);
    for round in 0..100 {
        let keys = healthy.iter().take(1 + round / 10);
        let ids = Vec::from_iter(keys.map(|key| world.push(2, &[*key], SECOND)));
        world.heal();
        assert!(ids.iter().all(|id| world.succeeded(*id)));
    }
    assert!(!world.dispatcher.is_idle());
    world.push(3, &silent[..1], SECOND);
    world.heal();
    world.deliver_strays();
    assert!(world.dispatcher.is_idle());
    assert_eq!(world.applied[&silent[0]], [0, 3]);
}

#[test]
fn a_slow_node_holds_back_only_its_own_frames() {
    // Each part fills more than half a frame.
    let (dim, shards) = (4096, 32);
    let mut world = World::new(dim, shards, 2);
    let keys = shards as usize * PUSH_FRAME_BYTES / (4 * dim as usize);
    let id = world.push(1, &Vec::from_iter(0..keys as u64), SECOND);
    world.answer(0);
    assert_eq!(world.requests.len(), 1 + FRAMES_IN_FLIGHT);
    while world.requests.len() > 1 {
        world.answer(1);
    }
    assert!(world.sequences.len() == 16 && world.finished.is_empty());
    world.heal();
    assert!(world.succeeded(id));
}

/// I-2: the late frame arrives too, and no push is applied twice.
#[test]
fn small_pushes_share_a_frame_but_no_stalled_shard() {
    let mut world = World::new(1, 2, 1);
    let router = world.dispatcher.router.clone();
    let is_first = |key: &u64| router.shard(*key).is_ok_and(|shard| shard == 0);
    let (stalled, healthy): (Vec<_>, Vec<_>) = (0..20).partition(is_first);
    world.push(0, &[stalled[0], healthy[0]], SECOND);
    world.heal();
    let within = Duration::from_millis(20);
    let queue = |world: &mut World, at: usize| {
        let ids = [stalled[at], healthy[at]].map(|key| world.queue(1, &[key], within));
        world.step(|_, _| ids)
    };
    let first = queue(&mut world, 0);
    assert_eq!(world.requests.len(), 1);
    world.silence(within / 4);
    assert_eq!(world.requests.len(), 3, "each shard gets a frame");
    world.answer(2);
    assert!(world.succeeded(first[1]) && !world.finished.contains_key(&first[0]));
    let second = queue(&mut world, 1);
    world.answer(3);
    assert!(
        world.succeeded(second[1]),
        "later pushes do not wait at all"
    );
    world.heal();
    assert!(world.succeeded(first[0]) && world.succeeded(second[0]));
    assert!(
        world
            .applied
            .values()
            .all(|all| all == &[0, 1] || all == &[1])
    );

    world.silence(SECOND);
    queue(&mut world, 0);
    assert_eq!(world.requests.len(), 1, "they share again");
}

/// Has sessions on two shards, and a frame in flight with a push to each.
fn two_pushes_in_a_frame() -> (World, [PushId; 2]) {
    let mut world = World::new(1, 2, 1);
    let router = world.dispatcher.router.clone();
    let is_of = |shard, key: &u64| router.shard(*key).is_ok_and(|own| own == shard);
    let keys = [0, 1].map(|shard| (0..20).find(|key| is_of(shard, key)).expect("a key"));
    world.push(0, &keys, SECOND);
    world.heal();
    let ids = keys.map(|key| world.queue(1, &[key], SECOND));
    world.step(|_, _| ());
    (world, ids)
}

/// Refuses each part of the request at `at`.
fn refuse(world: &mut World, at: usize, why: &Refusal) {
    let (id, request) = world.requests.remove(at);
    let Operation::Push(parts) = request.operation else {
        panic!("it is no push")
    };
    let reply = Reply::Pushed(vec![Err(why.clone()); parts.len()]);
    world.step(|dispatcher, cx| dispatcher.handle_reply(id, reply, cx));
}

#[test]
fn a_full_table_fails_only_the_push_that_it_has_no_room_for() {
    let (mut world, [insert, update]) = two_pushes_in_a_frame();
    let mut spec = spec(TableKind::Hashed, 1, 2);
    spec.limits.max_rows = Some(1);
    let full = spec.rows_max().expect("a limit").refusal("t", 1, 1, 1);
    refuse(&mut world, 0, &full);
    assert_eq!(world.requests.len(), 2);
    refuse(&mut world, 0, &full);
    world.heal();
    assert_eq!(world.finished[&insert][0].fate, Fate::Refused(full));
    assert!(world.succeeded(update));
}

/// I-2: neither frame has applied anything, so the pushes go on in new sessions.
#[test]
fn a_late_frame_of_expired_sessions_leaves_no_doubt() {
    for late_is_answered_first in [true, false] {
        let (mut world, ids) = two_pushes_in_a_frame();
        world.silence(SECOND / 50);
        let expired = Refusal::UnknownSession { shard: 0.into() };
        let order = if late_is_answered_first {
            [0, 0, 0]
        } else {
            [1, 1, 0]
        };
        (order.into_iter()).for_each(|at| refuse(&mut world, at, &expired));
        world.heal();
        assert!(ids.iter().all(|id| world.succeeded(*id)));
    }
}

#[test]
fn a_small_push_does_not_travel_with_a_large_one() {
    let mut world = World::new(1, 1, 1);
    world.push(0, &[0], SECOND);
    world.heal();
    world.queue(1, &[0], SECOND);
    world.push(2, &Vec::from_iter(1..1000), SECOND);
    assert_eq!(world.requests.len(), 2);
}

/// I-2: pushes are lost, delayed, timed out, cancelled and resumed at random. No key gets a push
/// twice or out of order, reports are true, and resuming applies exactly what was missing.
#[test]
fn pushes_apply_once_and_in_order() {
    let seeds = std::env::var("MNEME_PUSH_SEEDS").map_or(60, |n| n.parse().expect("a number"));
    for seed in 0..seeds {
        let mut rng = SmallRng::seed_from_u64(seed);
        let (mut world, mut pushes) = (World::new(1, 4, 2), Vec::new());
        let keys_max = [4, 16, 10_000][seed as usize % 3];
        for _ in 0..400 {
            let (requests, strays) = (world.requests.len(), world.strays.len());
            match rng.random_range(0..20) {
                0..8 => {
                    let keys: BTreeSet<u64> =
                        (0..3).map(|_| rng.random_range(0..keys_max)).collect();
                    let (keys, within) =
                        (Vec::from_iter(keys), SECOND * rng.random_range(1..40) / 4);
                    pushes.push((world.queue(pushes.len() as u64, &keys, within), keys));
                    if rng.random_bool(0.7) {
                        world.step(|_, _| ());
                    }
                }
                8..14 if requests > 0 => world.answer(rng.random_range(0..requests)),
                14..16 if requests > 0 => world.lose(rng.random_range(0..requests)),
                16 if strays > 0 => {
                    let stray = world.strays.swap_remove(rng.random_range(0..strays));
                    world.serve(&stray);
                }
                17 if !pushes.is_empty() => {
                    let (id, _) = pushes[rng.random_range(0..pushes.len())];
                    world.step(|dispatcher, cx| dispatcher.cancel(id, cx));
                }
                _ => drop(world.silence(SECOND / 20)),
            }
        }
        world.step(|_, _| ());
        world.heal();
        world.deliver_strays();
        check_reports(&world, &pushes, seed);
        resume_all(&mut world, &pushes);
        world.deliver_strays();
        for (label, (id, keys)) in (0..).zip(&pushes) {
            let times = |key| world.applied[key].iter().filter(|l| **l == label).count();
            assert!(
                world.succeeded(*id) && keys.iter().all(|key| times(key) == 1),
                "seed {seed}"
            );
        }
        assert!(world.dispatcher.is_idle() && world.dispatcher.pushes.is_empty());
    }
}

fn check_reports(world: &World, pushes: &[(PushId, Vec<u64>)], seed: u64) {
    for labels in world.applied.values() {
        assert!(labels.is_sorted_by(|a, b| a < b), "seed {seed}: {labels:?}");
    }
    let shard = |key: &u64| world.dispatcher.router.shard(*key).expect("hashed");
    for (label, (id, keys)) in (0..).zip(pushes) {
        let shards: BTreeSet<u32> = keys.iter().map(shard).collect();
        for key in keys {
            let outcome = &world.finished[id][shards.range(..shard(key)).count()];
            let is_applied = world.applied.get(key).is_some_and(|l| l.contains(&label));
            assert!(
                outcome.is_in_doubt() || outcome.is_applied() == is_applied,
                "seed {seed}"
            );
        }
    }
}

fn resume_all(world: &mut World, pushes: &[(PushId, Vec<u64>)]) {
    for &(id, _) in pushes.iter().chain(pushes) {
        let deadline = world.now + 60 * SECOND;
        world.step(|dispatcher, _| dispatcher.resolve(id, deadline));
        world.heal();
        world.step(|dispatcher, cx| {
            dispatcher.resubmit(id, cx);
            dispatcher.start(id, deadline);
        });
        world.heal();
    }
    for &(id, _) in pushes {
        world.step(|dispatcher, cx| dispatcher.release(id, cx));
    }
}

/// I-2: an applied part whose answer was lost is not reported as refused when the node refuses the
/// retry without checking its sequence number.
#[test]
fn a_refused_repeat_does_not_hide_that_a_part_was_applied() {
    let mut world = World::new(1, 1, 1);
    let id = world.push(1, &[7], 10 * SECOND);
    world.answer(0);
    world.lose(0);
    world.deliver_strays();
    world.answer(0);
    world.silence(SECOND / 10);
    let (repeat, request) = world.requests.remove(0);
    assert!(matches!(request.operation, Operation::Push(_)));
    let refused = Reply::Pushed(vec![Err(Refusal::NoNodes)]);
    world.step(|dispatcher, cx| dispatcher.handle_reply(repeat, refused, cx));
    world.heal();
    assert!(world.succeeded(id));
    assert_eq!(world.applied[&7], [1]);
}

/// I-2: the part goes to the new primary as soon as the map names it, under its old sequence.
#[test]
fn a_part_waits_for_the_new_primary_and_keeps_its_sequence() {
    let mut map = replicated_map(spec(TableKind::Hashed, 1, 1), 2, 2);
    let router = |map: &TableMap| Arc::new(Router::new(&codec::encode(map)).expect("a map"));
    let mut world = World::new(1, 1, 1);
    world.dispatcher = Dispatcher::new(router(&map));
    let id = world.push(1, &[7], 60 * SECOND);
    world.answer(0);
    map.shards[0].epoch.0 += 1;
    map.shards[0].replicas[0].role = ReplicaRole::Backup;
    world.step(|dispatcher, _| dispatcher.set_router(router(&map)));
    world.lose(0);
    world.deliver_strays();
    for _ in 0..300 {
        while let Some((_, request)) = world.requests.first() {
            assert!(matches!(request.operation, Operation::RefreshMap));
            world.answer(0);
        }
        world.silence(SECOND / 10);
    }
    map.shards[0].epoch.0 += 1;
    map.shards[0].replicas.reverse();
    map.shards[0].replicas[0].role = ReplicaRole::Primary;
    world.step(|dispatcher, _| dispatcher.set_router(router(&map)));
    let (_, request) = world.requests.last().expect("no pause is left");
    assert!(matches!(request.operation, Operation::Push(_)));
    assert_eq!(request.router.node_of(0), 1);
    world.heal();
    assert!(world.succeeded(id));
    assert_eq!((world.sessions, &world.applied[&7]), (1, &vec![1]));
}

/// I-1: a push that began before a reset was known waits until all shards are made anew.
#[test]
fn no_part_goes_to_a_table_that_is_being_emptied() {
    let mut map = replicated_map(spec(TableKind::Hashed, 1, 1), 1, 1);
    let router = |map: &TableMap| Arc::new(Router::new(&codec::encode(map)).expect("a map"));
    let mut world = World::new(1, 1, 1);
    map.state = TableState::Creating;
    world.dispatcher = Dispatcher::new(router(&map));
    let id = world.push(1, &[7], 60 * SECOND);
    for _ in 0..100 {
        while let Some((_, request)) = world.requests.first() {
            assert!(matches!(request.operation, Operation::RefreshMap));
            world.answer(0);
        }
        world.silence(SECOND / 10);
    }
    map.state = TableState::Mutable;
    world.step(|dispatcher, _| dispatcher.set_router(router(&map)));
    world.heal();
    assert!(world.succeeded(id));
}
