//! A fake node: rows in plain maps, sessions as the protocol wants them, faults on demand.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::{Arc, Mutex, OnceLock};

use bytes::Bytes;
use mneme_net::{Endpoint, Request};
use mneme_proto::batch;
use mneme_proto::codec::{decode, encode_bytes};
use mneme_proto::control::{NodeRequest, NodeResponse, SealedReplica};
use mneme_proto::frame::{
    FrameKind, GroupOutcome, LoadHeader, LoadView, Missing, PartOutcome, PullView, PulledHeader,
    PushMode, PushView, PushedHeader, Status,
};
use mneme_proto::ids::{Epoch, Generation, Incarnation, NodeId, RegionId, SessionId};
use mneme_proto::ids::{ShardIndex, TableGeneration, TableId};
use mneme_proto::limits::SESSION_WINDOW;
use mneme_proto::map::{Descriptor, RegionState, TableMap};
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::sums::Terms;
use mneme_proto::views::pad_to_8;
use tokio::sync::watch;
use zerocopy::IntoBytes;

use crate::calls::floats;
use crate::cluster::{World, lock};
use crate::local::Local;

/// What a node does with one pull or push instead of serving it.
#[derive(Debug, Clone)]
pub enum Fault {
    /// Refuses every group or part.
    Refuse(Refusal),
    /// Never answers.
    Silence,
    /// Serves the request, and cuts the link instead of answering.
    CutAfter,
    /// Like `CutAfter`, and also loses all sessions.
    CutAndForget,
}

/// What a node was asked.
#[derive(Debug, Clone, PartialEq)]
pub enum Seen {
    Pull(Vec<u64>),
    /// (shard, session, sequence) of each part.
    Push(Vec<(u32, u64, u64)>),
    Open(Vec<u32>),
    Void(u32, u64, u64),
    Seal,
}

#[derive(Default)]
struct Session {
    outcomes: BTreeMap<u64, PartOutcome>,
    voided: BTreeSet<u64>,
}

impl Session {
    fn lowest_open(&self) -> u64 {
        let open = |n: &u64| !self.outcomes.contains_key(n) && !self.voided.contains(n);
        (1..).find(open).expect("endless")
    }
}

#[derive(Default)]
pub struct State {
    number: usize,
    world: Arc<World>,
    rows: Mutex<HashMap<u64, Vec<f32>>>,
    /// Rows of sealed generations.
    sealed: Mutex<HashMap<(u64, u64), Vec<u8>>>,
    /// Generations that are held.
    pub held: Mutex<BTreeSet<u64>>,
    sessions: Mutex<HashMap<(u32, u64), Session>>,
    next_session: Mutex<u64>,
    pub faults: Mutex<VecDeque<Fault>>,
    pub seen: Mutex<Vec<Seen>>,
    pub load_frames: Mutex<usize>,
    /// Epochs as the node knows them, where they differ from the map's.
    pub epochs: Mutex<HashMap<u32, u64>>,
    /// While true, pulls and pushes wait before they are answered.
    pub hold: watch::Sender<bool>,
    /// While true, sequences are not voided.
    pub hold_voids: watch::Sender<bool>,
    /// Its local socket, where a test has given it one.
    pub local: OnceLock<Arc<Local>>,
    /// Refuses parts of these shards for good.
    pub refuse_parts: Mutex<BTreeMap<u32, Refusal>>,
}

pub struct Node {
    pub endpoint: Endpoint,
    pub state: Arc<State>,
}

impl Node {
    pub fn start(number: usize, endpoint: Endpoint, world: Arc<World>) -> Self {
        let state = Arc::new(State {
            number,
            world,
            next_session: Mutex::new(number as u64 * 1000),
            ..State::default()
        });
        tokio::spawn(serve(endpoint.clone(), state.clone()));
        Self { endpoint, state }
    }

    pub fn fail(&self, faults: impl IntoIterator<Item = Fault>) {
        lock(&self.state.faults).extend(faults);
    }

    pub fn hold(&self, on: bool) {
        self.state.hold.send_replace(on);
    }

    pub fn row(&self, key: u64) -> Option<Vec<f32>> {
        lock(&self.state.rows).get(&key).cloned()
    }

    pub fn forget_sessions(&self) {
        lock(&self.state.sessions).clear();
    }

    pub fn seen(&self) -> Vec<Seen> {
        lock(&self.state.seen).clone()
    }

    pub fn pulls(&self) -> Vec<Vec<u64>> {
        Vec::from_iter(self.seen().into_iter().filter_map(|seen| match seen {
            Seen::Pull(keys) => Some(keys),
            _ => None,
        }))
    }

    pub fn pushes(&self) -> Vec<(u32, u64, u64)> {
        Vec::from_iter(self.seen().into_iter().flat_map(|seen| match seen {
            Seen::Push(parts) => parts,
            _ => Vec::new(),
        }))
    }

    /// The number of requests so far that are of some kind.
    pub fn count(&self, is_of_kind: impl Fn(&Seen) -> bool) -> usize {
        self.seen().into_iter().filter(is_of_kind).count()
    }
}

fn encode_refusals(refusals: Vec<Refusal>) -> Bytes {
    if refusals.is_empty() {
        Bytes::new()
    } else {
        encode_bytes(&refusals)
    }
}

async fn serve(endpoint: Endpoint, state: Arc<State>) {
    while let Some(link) = endpoint.accept().await {
        let state = state.clone();
        tokio::spawn(async move {
            while let Some(request) = link.next().await {
                tokio::spawn(state.clone().answer(request));
            }
        });
    }
}

impl State {
    async fn answer(self: Arc<Self>, mut request: Request) {
        let Ok((_, kind, body)) = request.read().await else {
            return;
        };
        let body = body.into_contiguous();
        let data = matches!(kind, FrameKind::Pull | FrameKind::Push | FrameKind::Batch);
        self.note(kind, &body);
        let fault = if data {
            lock(&self.faults).pop_front()
        } else {
            None
        };
        let seals = kind == FrameKind::Control
            && matches!(decode(&body), Ok(NodeRequest::SealShards { .. }));
        lock(&self.seen).extend(seals.then_some(Seen::Seal));
        if data || seals {
            let mut held = self.hold.subscribe();
            let _ = held.wait_for(|held| !held).await;
        }
        if kind == FrameKind::Control
            && let Ok(NodeRequest::ResolveSequence { .. }) = decode(&body)
        {
            let mut held = self.hold_voids.subscribe();
            let _ = held.wait_for(|held| !held).await;
        }
        if matches!(fault, Some(Fault::Silence)) {
            request.given_up().await;
            return;
        }
        let refuse = match &fault {
            Some(Fault::Refuse(refusal)) => Some(refusal.clone()),
            _ => None,
        };
        let (kind, answer) = self.work(kind, &body, refuse);
        if let Some(Fault::CutAfter | Fault::CutAndForget) = fault {
            if matches!(fault, Some(Fault::CutAndForget)) {
                lock(&self.sessions).clear();
            }
            request.link().close("cut");
            return;
        }
        let _ = request.answer(kind, answer).await;
    }

    /// Answers a frame, whatever brought it.
    pub fn work(
        &self,
        kind: FrameKind,
        body: &[u8],
        refuse: Option<Refusal>,
    ) -> (FrameKind, Vec<Bytes>) {
        match kind {
            FrameKind::Pull => (FrameKind::Pulled, self.pull(body, refuse)),
            FrameKind::Push => match refuse {
                Some(why @ Refusal::Malformed { .. }) => (FrameKind::Refused, vec![why.to_bytes()]),
                refuse => (FrameKind::Pushed, self.push(body, refuse)),
            },
            FrameKind::Batch => {
                let items = batch::parse(body).expect("a batch").into_iter().flatten();
                let answers = items.map(|(kind, body)| Some(self.work(kind, body, refuse.clone())));
                (FrameKind::Batch, batch::encode(answers.collect()))
            }
            FrameKind::Load => {
                *lock(&self.load_frames) += 1;
                (FrameKind::Control, vec![self.load(body)])
            }
            FrameKind::Control => {
                let response = self.control(decode(body).expect("a request"));
                (FrameKind::Control, vec![encode_bytes(&response)])
            }
            other => panic!("a client sent {other:?}"),
        }
    }

    pub fn note(&self, kind: FrameKind, body: &[u8]) {
        let keys = |body| {
            PullView::parse(body)
                .expect("a pull")
                .keys
                .iter()
                .map(|key| key.get())
        };
        let seen = match kind {
            FrameKind::Pull => Seen::Pull(keys(body).collect()),
            FrameKind::Batch => {
                let items = batch::parse(body).expect("a batch").into_iter().flatten();
                let (pulls, others): (Vec<_>, _) = items.partition(|own| own.0 == FrameKind::Pull);
                for (kind, body) in others {
                    self.note(kind, body);
                }
                if pulls.is_empty() {
                    return;
                }
                Seen::Pull(pulls.into_iter().flat_map(|(_, body)| keys(body)).collect())
            }
            FrameKind::Push => {
                let view = PushView::parse(body).expect("a push");
                let part = |p: &mneme_proto::frame::PushPart| {
                    (p.shard.get(), p.session.get(), p.sequence.get())
                };
                Seen::Push(view.parts.iter().map(part).collect())
            }
            _ => return,
        };
        lock(&self.seen).push(seen);
    }

    fn table(&self, table: u64) -> TableMap {
        self.world.map(table).expect("a table")
    }

    fn check_epoch(&self, map: &TableMap, shard: u32, asked: u64) -> Option<Refusal> {
        let known = map.shards[shard as usize].epoch.0;
        let current = lock(&self.epochs).get(&shard).copied().unwrap_or(known);
        (asked != current).then_some(Refusal::WrongEpoch {
            shard: ShardIndex(shard),
            asked: Epoch(asked),
            current: Epoch(current),
        })
    }

    fn pull(&self, body: &[u8], refuse: Option<Refusal>) -> Vec<Bytes> {
        let view = PullView::parse(body).expect("a pull");
        let map = self.table(view.header.table.get());
        let (row_bytes, asked) = (map.spec.row_bytes() as usize, view.header.generation.get());
        let gone = asked != 0 && !lock(&self.held).contains(&asked);
        let mut keys = view.keys.iter();
        let (mut outcomes, mut refusals) = (Vec::new(), Vec::new());
        let (mut statuses, mut rows) = (Vec::new(), Vec::new());
        for group in view.groups {
            let refusal = refuse
                .clone()
                .or_else(|| self.check_epoch(&map, group.shard.get(), group.epoch.get()));
            let refusal = refusal.or_else(|| {
                gone.then_some(Refusal::GenerationGone {
                    asked: TableGeneration(asked),
                    current: map.generation,
                })
            });
            for key in keys.by_ref().take(group.keys.get() as usize) {
                let found = match asked {
                    0 => lock(&self.rows)
                        .get(&key.get())
                        .map(|row| row.as_bytes().to_vec()),
                    _ => lock(&self.sealed).get(&(asked, key.get())).cloned(),
                };
                statuses.push(match (&refusal, &found, view.missing) {
                    (Some(_), ..) => 0,
                    (None, Some(_), _) => Status::Found as u8,
                    (None, None, Missing::Error) => Status::Missing as u8,
                    (None, None, _) => Status::Default as u8,
                });
                rows.extend(found.unwrap_or_else(|| vec![0; row_bytes]));
            }
            refusals.extend(refusal.clone());
            let number = if refusal.is_some() {
                refusals.len() as u32
            } else {
                0
            };
            outcomes.push(GroupOutcome {
                shard: group.shard,
                refusal: number.into(),
            });
        }
        let refused = encode_refusals(refusals);
        let header = PulledHeader {
            groups: view.header.groups,
            keys: view.header.keys,
            row_bytes: (row_bytes as u32).into(),
            refusals_bytes: (refused.len() as u32).into(),
        };
        statuses.resize(statuses.len() + pad_to_8(statuses.len()), 0);
        let head = [header.as_bytes(), outcomes.as_bytes(), &statuses].concat();
        vec![head.into(), rows.into(), refused]
    }

    fn push(&self, body: &[u8], refuse: Option<Refusal>) -> Vec<Bytes> {
        let view = PushView::parse(body).expect("a push");
        let map = self.table(view.header.table.get());
        let width = view.header.value_bytes.get() as usize;
        let (mut outcomes, mut refusals, mut at) = (Vec::new(), Vec::new(), 0);
        let mut left_open = None;
        let mut sums = vec![0.0; view.values_bytes() / 4];
        let payload = Terms::of_push(&view).map_or(view.payload, |(terms, rows)| {
            terms.add_up_f32(rows, width / 4, &mut sums);
            sums.as_bytes()
        });
        for part in view.parts {
            let range = at..at + part.keys.get() as usize;
            at = range.end;
            let keys: Vec<u64> = view.keys[range.clone()].iter().map(|k| k.get()).collect();
            assert!(keys.is_sorted_by(|a, b| a < b), "keys ascend strictly");
            let values = &payload[range.start * width..range.end * width];
            let done = match (&refuse, &left_open) {
                (Some(refusal), _) => Err(refusal.clone()),
                (_, Some((of, refusal))) if *of == part.shard => Err(Refusal::clone(refusal)),
                _ => self.part(&map, part, view.mode, &keys, values),
            };
            if let Err(refusal) = &done {
                left_open = Some((part.shard, refusal.clone()));
            }
            outcomes.push(done.unwrap_or_else(|refusal| {
                refusals.push(refusal);
                PartOutcome {
                    shard: part.shard,
                    refusal: (refusals.len() as u32).into(),
                    rows: 0.into(),
                    ignored: 0.into(),
                    index: 0.into(),
                }
            }));
        }
        let refused = encode_refusals(refusals);
        let header = PushedHeader {
            parts: view.header.parts,
            refusals_bytes: (refused.len() as u32).into(),
        };
        let head = [header.as_bytes(), outcomes.as_bytes()].concat();
        vec![head.into(), refused]
    }

    fn part(
        &self,
        map: &TableMap,
        part: &mneme_proto::frame::PushPart,
        mode: PushMode,
        keys: &[u64],
        values: &[u8],
    ) -> Result<PartOutcome, Refusal> {
        let (shard, sequence) = (part.shard.get(), part.sequence.get());
        if let Some(refusal) = self.check_epoch(map, shard, part.epoch.get()) {
            return Err(refusal);
        }
        let mut sessions = lock(&self.sessions);
        let session =
            sessions
                .get_mut(&(shard, part.session.get()))
                .ok_or(Refusal::UnknownSession {
                    shard: ShardIndex(shard),
                })?;
        let refused = |why: &str| {
            Err(Refusal::Sequence {
                shard: ShardIndex(shard),
                sequence,
                why: why.into(),
            })
        };
        if let Some(outcome) = session.outcomes.get(&sequence) {
            return Ok(*outcome);
        }
        if session.voided.contains(&sequence) {
            return refused("it was voided");
        }
        if sequence >= session.lowest_open() + SESSION_WINDOW {
            return refused("too far ahead");
        }
        if let Some(refusal) = lock(&self.refuse_parts).get(&shard) {
            session.voided.insert(sequence);
            return Err(refusal.clone());
        }
        let mut rows = lock(&self.rows);
        let dim = map.spec.schema.dim() as usize;
        let numbers = floats(values);
        for (i, &key) in keys.iter().enumerate() {
            if mode == PushMode::Delete {
                rows.remove(&key);
                continue;
            }
            let row = rows.entry(key).or_insert_with(|| vec![0.0; dim]);
            for (w, v) in row.iter_mut().zip(&numbers[i * dim..]) {
                *w = match mode {
                    PushMode::Gradient => *w - 0.5 * v,
                    PushMode::Add => *w + v,
                    _ => *v,
                };
            }
        }
        let outcome = PartOutcome {
            shard: part.shard,
            refusal: 0.into(),
            rows: (keys.len() as u32).into(),
            ignored: 0.into(),
            index: sequence.into(),
        };
        session.outcomes.insert(sequence, outcome);
        Ok(outcome)
    }

    fn load(&self, body: &[u8]) -> Bytes {
        if let Some(several) = LoadHeader::several(body) {
            for (_, own) in mneme_proto::batch::parse(several)
                .expect("frames")
                .into_iter()
                .flatten()
            {
                self.load(own);
            }
            return encode_bytes(&NodeResponse::Done);
        }
        let table = self.table(u64::from_le_bytes(body[..8].try_into().expect("8 B")));
        let row_bytes = table.spec.row_bytes();
        let view = LoadView::parse(body, row_bytes).expect("a load");
        let mut sealed = lock(&self.sealed);
        for (i, row) in view.rows.chunks_exact(row_bytes as usize).enumerate() {
            let key = match table.spec.dense_layout() {
                Some(layout) => {
                    layout.row_of(view.header.shard.get(), view.header.first.get() + i as u64)
                }
                None => view.keys[i].get(),
            };
            sealed.insert((view.header.generation.get(), key), row.to_vec());
        }
        encode_bytes(&NodeResponse::Done)
    }

    pub fn control(&self, request: NodeRequest) -> NodeResponse {
        match request {
            NodeRequest::OpenSessions { shards, .. } => {
                let mut next = lock(&self.next_session);
                let mut opened = Vec::new();
                for (shard, _) in &shards {
                    *next += 1;
                    opened.push(SessionId(*next));
                    lock(&self.sessions).insert((shard.0, *next), Session::default());
                }
                let shards = shards.iter().map(|(shard, _)| shard.0).collect();
                lock(&self.seen).push(Seen::Open(shards));
                NodeResponse::Sessions(opened)
            }
            NodeRequest::ResolveSequence {
                shard,
                session,
                sequence,
                ..
            } => {
                lock(&self.seen).push(Seen::Void(shard.0, session.0, sequence));
                match lock(&self.sessions).get_mut(&(shard.0, session.0)) {
                    Some(found) => {
                        let (applied, missing) = (found.outcomes.contains_key(&sequence), 0);
                        found.voided.extend((!applied).then_some(sequence));
                        NodeResponse::Resolved { applied, missing }
                    }
                    None => NodeResponse::Refused(Refusal::UnknownSession { shard }),
                }
            }
            NodeRequest::BeginLoad { .. }
            | NodeRequest::AbandonLoad { .. }
            | NodeRequest::RefreshTable { .. }
            | NodeRequest::PoolAccess
            | NodeRequest::PoolRenew { .. }
            | NodeRequest::PoolAttach { .. }
            | NodeRequest::Rdma(_)
            | NodeRequest::Replaced { .. }
            | NodeRequest::Persist { .. } => NodeResponse::Done,
            NodeRequest::FinishLoad { table, generation } => {
                lock(&self.held).insert(generation.0);
                NodeResponse::Sealed(self.replicas(table, generation))
            }
            NodeRequest::SealShards { table, generation } => {
                for (key, row) in lock(&self.rows).iter() {
                    let row = row.as_bytes().to_vec();
                    lock(&self.sealed).insert((generation.0, *key), row);
                }
                lock(&self.held).insert(generation.0);
                NodeResponse::Sealed(self.replicas(table, generation))
            }
            NodeRequest::Scan {
                table,
                shard,
                cursor,
                rows_max,
                ..
            } => {
                let shards = self.table(table.0).spec.shards;
                let rows = lock(&self.rows);
                let mut keys: Vec<u64> = rows
                    .keys()
                    .copied()
                    .filter(|k| shard_of_key(*k, shards) == shard.0)
                    .collect();
                keys.sort_unstable();
                let all = keys.len() as u64;
                keys = keys.split_off(cursor as usize);
                keys.truncate(rows_max as usize);
                let bytes = keys
                    .iter()
                    .flat_map(|k| rows[k].as_bytes().to_vec())
                    .collect();
                let next = cursor + keys.len() as u64;
                NodeResponse::Rows {
                    ids: Vec::new(),
                    keys,
                    rows: bytes,
                    next: (next < all).then_some(next),
                }
            }
            NodeRequest::Describe { table } => {
                let mine = self.replicas(table, TableGeneration(0)).into_iter();
                NodeResponse::Shards(mine.map(|r| (r.shard, r.region)).collect())
            }
            NodeRequest::Inspect { table } => {
                let mine = self.replicas(table, TableGeneration(0)).into_iter();
                NodeResponse::Inspected(mneme_proto::recovery::Inspection {
                    served: mine.map(|r| (r.shard, r.region)).collect(),
                    is_on_disk: true,
                    ..Default::default()
                })
            }
            NodeRequest::LocalAccess if self.local.get().is_some() => NodeResponse::LocalAccess {
                socket: self.local.get().expect("it has one").name.clone(),
                ticket: [1; 32],
            },
            NodeRequest::LocalAccess
            | NodeRequest::LocalHello { .. }
            | NodeRequest::Renew { .. }
            | NodeRequest::Attach { .. } => NodeResponse::Refused(Refusal::mode(
                "local access",
                "this node has no local socket",
            )),
            _ => NodeResponse::Refused(Refusal::malformed("this node lacks the request")),
        }
    }

    fn replicas(&self, table: TableId, generation: TableGeneration) -> Vec<SealedReplica> {
        let map = self.table(table.0);
        let replica = |(at, _): (usize, &mneme_proto::map::ShardEntry)| SealedReplica {
            shard: ShardIndex(at as u32),
            node: NodeId(self.number as u64 + 1),
            incarnation: Incarnation(1),
            region: Descriptor {
                region: RegionId(at as u64),
                generation: Generation(generation.0),
                state: RegionState::Sealed,
                medium: 0,
                rows: 10,
                bytes: 100,
                digest: generation.0.min(1),
            },
        };
        let shards = map.shards.iter().enumerate();
        let mine = shards.filter(|(_, shard)| shard.replicas[0].node as usize == self.number);
        mine.map(replica).collect()
    }
}
