//! Any history of a log, on replicas that get its entries in different ways.

use super::log::{Member, Push, keys_of, memory, plain};
use super::*;
use mneme_memory::MutableWriter;
use mneme_proto::schema::Rounding;

#[derive(Debug, Clone)]
enum Step {
    /// A push of a session, whose sequence is `back` less than the session's next one.
    Push {
        session: usize,
        back: u64,
        mode: usize,
        keys: Vec<u64>,
        value: i8,
    },
    Void {
        session: usize,
        back: u64,
    },
    Init(Vec<u64>),
    Open,
    Expire(u64),
    Seal(u64, bool),
    Wait(u64),
    /// Commits the entries sent since the last commit, which every replica now holds.
    Commit,
    /// A replica joins.
    Join,
}

fn step() -> impl Strategy<Value = Step> {
    let keys = || prop::collection::btree_set(0u64..12, 0..6).prop_map(Vec::from_iter);
    prop_oneof![
        12 => (0usize..3, 0u64..3, 0usize..4, keys(), any::<i8>()).prop_map(
            |(session, back, mode, keys, value)| Step::Push { session, back, mode, keys, value }
        ),
        1 => (0usize..3, 0u64..3).prop_map(|(session, back)| Step::Void { session, back }),
        1 => keys().prop_map(Step::Init),
        1 => Just(Step::Open),
        1 => (0u64..300).prop_map(Step::Expire),
        1 => (1u64..3, 0u8..4).prop_map(|(load, turn)| Step::Seal(load, turn == 0)),
        2 => (0u64..100).prop_map(Step::Wait),
        5 => Just(Step::Commit),
        1 => Just(Step::Join),
    ]
}

/// Tables whose rows are kept in different ways.
fn tables() -> [TableSpec; 4] {
    let adagrad = adagrad(0.5, 1e-8, 0.1);
    let init = uniform(-1.0, 1.0);
    [
        TableSpec {
            init,
            padding_key: Some(3),
            ..table(2, adagrad)
        },
        TableSpec {
            schema: RowSchema::single(Dtype::Bf16, 3),
            rounding: Rounding::Stochastic,
            ..table(3, adagrad)
        },
        TableSpec {
            kind: TableKind::Dense { rows: 12 },
            init,
            ..table(2, adagrad)
        },
        TableSpec {
            schema: RowSchema::single(Dtype::U8, 3),
            ..spec("t")
        },
    ]
}

/// A primary with its replicas, and beside it a shard that applies each part at once.
struct Group {
    primary: Member<MutableWriter>,
    alone: Member<PlainRows>,
    backup: Member<PlainRows>,
    twice: Member<MutableWriter>,
    joiner: Option<(Member<MutableWriter>, Option<u64>)>,
    /// Entries since the last commit.
    sent: Vec<Vec<u8>>,
    sessions: Vec<(SessionId, u64)>,
    pushes: BTreeMap<(SessionId, u64), (Push, Outcome)>,
    now_ms: u64,
}

impl Group {
    fn new(spec: &TableSpec) -> Self {
        let rules = Arc::new(TableRules::new(TableId(7), spec));
        Self {
            primary: Member::new(&rules, memory(&rules)),
            alone: Member::new(&rules, plain(&rules)),
            backup: Member::new(&rules, plain(&rules)),
            twice: Member::new(&rules, memory(&rules)),
            joiner: None,
            sent: Vec::new(),
            sessions: Vec::new(),
            pushes: BTreeMap::new(),
            now_ms: 1_000_000,
        }
    }

    /// Sends the entry that the primary has just ordered.
    fn send(&mut self) {
        let entry = self.primary.hold();
        self.backup.receive(&entry).expect("in order");
        if let Some((joiner, _)) = &mut self.joiner {
            joiner.receive(&entry).expect("in order");
        }
        self.twice.apply(&entry, 2);
        self.sent.push(entry);
    }

    fn push(
        &mut self,
        session: SessionId,
        sequence: u64,
        (mode, keys, value): (usize, &[u64], i8),
    ) {
        let rules = Arc::clone(&self.primary.shard.rules);
        let modes = [
            PushMode::Gradient,
            PushMode::Add,
            PushMode::Assign,
            PushMode::Delete,
        ];
        let lanes = vec![f32::from(value); keys.len() * rules.dim];
        let payload = match modes[mode] {
            PushMode::Assign => vec![value as u8 & 0x3F; keys.len() * rules.row_bytes],
            PushMode::Delete => vec![],
            _ => bytes(&lanes),
        };
        let push = Push {
            session,
            sequence,
            mode: modes[mode],
            keys: keys.to_vec(),
            payload,
        };
        let known = self.pushes.get(&(session, sequence)).cloned();
        let (push, first) = known.map_or((push, None), |(push, first)| (push, Some(first)));
        match self.primary.order(&push, self.now_ms) {
            Ok(Ordered::Entry) => {
                assert_eq!(first, None, "I-2: {push:?} is ordered again");
                self.send();
                let outcome = self.alone.push(&push, self.now_ms).expect("ordered");
                self.pushes
                    .insert((session, sequence), (push, told(outcome)));
            }
            Ok(Ordered::Settled(settled)) => {
                let last = self.primary.shard.last();
                let keys = keys_of(&push.keys);
                let outcome = self.primary.shard.outcome(&settled, last, &keys);
                assert_eq!(Some(told(outcome)), first.or(Some(Outcome::Voided)));
            }
            Ok(Ordered::InFlight(index)) => assert!(index > self.primary.shard.last()),
            Err(refusal) => assert!(!refusal.to_string().is_empty()),
        }
    }

    fn commit(&mut self) {
        let last = self.primary.shard.next().0 - 1;
        self.primary.commit(LogIndex(last));
        // Copied rows may reflect entries that the new replica has not committed yet.
        if let Some((joiner, cursor)) = &mut self.joiner
            && let Some(from) = *cursor
        {
            *cursor = self
                .primary
                .shard
                .copy_rows(from, 3, &mut self.primary.work);
            let mut piece = Vec::new();
            self.primary.work.entry.encode(&mut piece);
            joiner.work.entry.decode(&piece).expect("a piece");
            joiner.shard.take_rows(&mut joiner.work).expect("room");
        }
        // Repeated entries change nothing.
        for entry in self.sent.drain(..) {
            self.backup.commit(LogIndex(last));
            self.backup.receive(&entry).expect("it is there");
            if let Some((joiner, _)) = &mut self.joiner {
                joiner.commit(LogIndex(last));
                joiner.receive(&entry).expect("it is there");
            }
        }
    }

    fn join(&mut self) {
        if self.joiner.is_some() {
            return;
        }
        self.commit();
        let (rules, mut head) = (&self.primary.shard.rules, Vec::new());
        self.primary.shard.copy_head(&mut head);
        let shard = Shard::of_copy(Arc::clone(rules), 0, &head, memory(rules));
        let joiner = Member {
            shard: Replica::new(shard.expect("a head")),
            work: Work::default(),
        };
        self.joiner = Some((joiner, Some(0)));
    }

    fn step(&mut self, step: &Step) {
        let now_ms = self.now_ms;
        let Member { shard, work } = &mut self.primary;
        let ordered = match step {
            Step::Push {
                session,
                back,
                mode,
                keys,
                value,
            } => {
                if let Some((id, next)) = self.sessions.get_mut(*session) {
                    let sequence = next.saturating_sub(*back).max(1);
                    *next = (*next).max(sequence + 1);
                    let id = *id;
                    self.push(id, sequence, (*mode, keys, *value));
                }
                return;
            }
            Step::Void { session, back } => {
                let Some((id, next)) = self.sessions.get(*session) else {
                    return;
                };
                let (id, sequence) = (*id, next.saturating_sub(*back).max(1));
                let ordered = shard.order_void(id, sequence, now_ms, work) == Ok(Ordered::Entry);
                if ordered {
                    self.alone.shard.void(id, sequence, now_ms).expect("open");
                }
                ordered
            }
            Step::Init(keys) => {
                let keys = keys_of(keys);
                let ordered = shard.order_init(EPOCH, &keys, now_ms, work) == Ok(true);
                if ordered {
                    let Member { shard, work } = &mut self.alone;
                    shard.init(EPOCH, &keys, now_ms, work).expect("room");
                }
                ordered
            }
            Step::Open => {
                let id = shard.order_open(now_ms, || 100 + now_ms + work_id(&self.sessions), work);
                let Member { shard, work } = &mut self.alone;
                shard.order(work, now_ms, Body::Open(id));
                shard.apply(&work.entry);
                self.sessions.insert(0, (id, 1));
                true
            }
            Step::Expire(ago) => {
                let first = shard.waiting.first().map_or(u64::MAX, |e| e.time_ms);
                let until_ms = shard
                    .last_ms()
                    .saturating_sub(*ago)
                    .min(first.saturating_sub(1));
                shard.order(work, now_ms, Body::Expire { until_ms });
                let Member { shard, work } = &mut self.alone;
                shard.order(work, now_ms, Body::Expire { until_ms });
                shard.apply(&work.entry);
                true
            }
            Step::Seal(load, seals) => {
                let load = TableGeneration(*load);
                let ordered = shard.order_seal(load, *seals, now_ms, work);
                if ordered {
                    let body = work.entry.body.clone();
                    let Member { shard, work } = &mut self.alone;
                    shard.order(work, now_ms, body);
                    shard.apply(&work.entry);
                }
                ordered
            }
            Step::Wait(ms) => {
                self.now_ms += ms;
                return;
            }
            Step::Commit => return self.commit(),
            Step::Join => return self.join(),
        };
        if ordered {
            self.send();
        }
    }
}

fn work_id(sessions: &[(SessionId, u64)]) -> u64 {
    sessions.len() as u64
}

proptest! {
    /// I-1, I-2, I-10: replicas that get the same entries have bit-identical rows, sessions and
    /// time, and equal a shard that applied each part on arrival. Applying an entry twice changes
    /// nothing, and a copy begun at any moment equals the original once it has caught up.
    #[test]
    fn replicas_are_equal_bit_for_bit(
        kind in 0usize..4,
        steps in prop::collection::vec(step(), 1..120),
    ) {
        let mut group = Group::new(&tables()[kind]);
        group.step(&Step::Open);
        group.step(&Step::Commit);
        for step in &steps {
            group.step(step);
        }
        group.join();
        while group.joiner.as_ref().is_some_and(|(_, cursor)| cursor.is_some()) {
            group.commit();
        }
        group.commit();
        let state = group.primary.state();
        prop_assert_eq!(&group.alone.state(), &state, "applied at once");
        group.backup.commit(LogIndex(u64::MAX));
        prop_assert_eq!(&group.backup.state(), &state, "a backup");
        prop_assert_eq!(&group.twice.state(), &state, "applied twice");
        let (mut joiner, _) = group.joiner.expect("it joined");
        joiner.commit(LogIndex(u64::MAX));
        prop_assert_eq!(&joiner.state(), &state, "a copy");
    }
}
