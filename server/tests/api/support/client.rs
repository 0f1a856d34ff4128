//! A bare client: one call, one frame.

use std::os::fd::OwnedFd;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mneme_net::tcp::TcpLink;
use mneme_net::{Link, LocalLink, NetError};
use mneme_proto::codec::{decode, encode};
use mneme_proto::control::{AttachedShard, NodeRequest, NodeResponse};
use mneme_proto::frame::{
    FrameKind, LoadHeader, Missing, PULL_WITH_STATE, PartOutcome, PulledView, PushMode, PushedView,
};
use mneme_proto::ids::{Epoch, RegionId, SessionId, ShardIndex, TableGeneration};
use mneme_proto::map::Descriptor;
use mneme_proto::refusal::Refusal;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

use super::frames::{body_of_part, pull_body, push_part};
use super::{TABLE, bytes, floats};

/// One pull's rows as floats, with status bytes; refusals of its one group as an error.
pub type Rows = Result<Vec<(u8, Vec<f32>)>, Refusal>;

fn soon() -> Instant {
    Instant::now() + Duration::from_secs(20)
}

/// The connection to the node.
pub enum Door {
    Quic(Link),
    Tcp(TcpLink),
    Local(LocalLink),
}

pub struct Client {
    pub door: Door,
    pub handle: tokio::runtime::Handle,
}

impl Client {
    pub fn call(&self, kind: FrameKind, body: Vec<u8>) -> Result<Bytes, Refusal> {
        self.call_with_files(kind, body).map(|(body, _)| body)
    }

    fn call_with_files(
        &self,
        kind: FrameKind,
        body: Vec<u8>,
    ) -> Result<(Bytes, Vec<OwnedFd>), Refusal> {
        let (deadline, body) = (soon(), vec![body.into()]);
        let called = self.handle.block_on(async {
            match &self.door {
                Door::Quic(link) => {
                    let answer = link.call(kind, 1, body, deadline).await?;
                    Ok::<_, NetError>((answer, Vec::new()))
                }
                Door::Tcp(link) => Ok((link.call(kind, 1, body, deadline).await?, Vec::new())),
                Door::Local(link) => link.call_with_files(kind, 1, body, deadline).await,
            }
        });
        let (answer, files) = called.unwrap();
        let body = answer.body.into_contiguous();
        if answer.kind == FrameKind::Refused {
            assert!(files.is_empty(), "a refusal brings files");
            return Err(decode::<Refusal>(&body).unwrap());
        }
        Ok((body, files))
    }

    /// Connects as this client's principal to the node's local socket.
    pub fn local(&self) -> Self {
        let access = self.control(NodeRequest::LocalAccess).unwrap();
        let NodeResponse::LocalAccess { socket, ticket } = access else {
            panic!("{access:?}");
        };
        let link = LocalLink::connect(&socket, ticket, soon());
        Self {
            door: Door::Local(self.handle.block_on(link).unwrap()),
            handle: self.handle.clone(),
        }
    }

    /// Attaches shard 0.
    pub fn attach(&self, generation: u64) -> Result<(AttachedShard, Vec<OwnedFd>), Refusal> {
        let request = NodeRequest::Attach {
            table: TABLE,
            generation: TableGeneration(generation),
            shards: vec![ShardIndex(0)],
        };
        let (body, files) = self.call_with_files(FrameKind::Control, encode(&request).to_vec())?;
        match decode(&body).unwrap() {
            NodeResponse::Attached { mut shards, .. } => Ok((shards.remove(0), files)),
            other => panic!("{other:?}"),
        }
    }

    /// Renews the lease: for how long mutable and sealed rows may be read, the revision, and what
    /// to detach.
    pub fn renew(&self, applied: u64) -> ([u32; 2], u64, Vec<RegionId>) {
        match self.control(NodeRequest::Renew { applied }).unwrap() {
            NodeResponse::Lease {
                sealed_ms,
                mutable_ms,
                drained,
                detach,
            } => ([mutable_ms, sealed_ms], drained, detach),
            other => panic!("{other:?}"),
        }
    }

    pub fn control(&self, request: NodeRequest) -> Result<NodeResponse, Refusal> {
        let body = self.call(FrameKind::Control, encode(&request).to_vec())?;
        match decode(&body).unwrap() {
            NodeResponse::Refused(refusal) => Err(refusal),
            answer => Ok(answer),
        }
    }

    pub fn open(&self, epoch: u64) -> Result<SessionId, Refusal> {
        let shards = vec![(ShardIndex(0), Epoch(epoch))];
        match self.control(NodeRequest::OpenSessions {
            table: TABLE,
            shards,
        })? {
            NodeResponse::Sessions(sessions) => Ok(sessions[0]),
            other => panic!("{other:?}"),
        }
    }

    /// One part to shard 0.
    pub fn push(
        &self,
        epoch: u64,
        session: SessionId,
        sequence: u64,
        mode: PushMode,
        keys: &[u64],
        payload: &[u8],
    ) -> Result<PartOutcome, Refusal> {
        let part = push_part(Epoch(epoch), session, sequence, keys.len());
        let body = body_of_part(TABLE.0, &part, mode, keys, payload);
        let body = self.call(FrameKind::Push, body)?;
        let view = PushedView::parse(&body).unwrap();
        let outcome = view.outcomes[0];
        match outcome.refusal.get() {
            0 => Ok(outcome),
            n => Err(decode::<Vec<Refusal>>(view.refusals)
                .unwrap()
                .remove(n as usize - 1)),
        }
    }

    /// Assigns 1.0 to key 7.
    pub fn assign_one(&self, epoch: u64, session: SessionId, sequence: u64) -> Result<(), Refusal> {
        let value = bytes(&[1.0]);
        let pushed = self.push(epoch, session, sequence, PushMode::Assign, &[7], &value);
        pushed.map(drop)
    }

    /// Pulls the status and the row of one key, with `Missing::Error`.
    pub fn row(&self, epoch: u64, generation: u64, key: u64) -> Result<(u8, Vec<f32>), Refusal> {
        let mut rows = self.pull(epoch, generation, Missing::Error, &[key])?;
        assert_eq!(rows.len(), 1);
        Ok(rows.remove(0))
    }

    /// Begins a load of `rows` rows into shard 0.
    pub fn begin(&self, generation: TableGeneration, rows: u64) -> Result<NodeResponse, Refusal> {
        self.control(NodeRequest::BeginLoad {
            table: TABLE,
            generation,
            shards: vec![(ShardIndex(0), rows)],
        })
    }

    /// Finishes the load of a generation.
    pub fn finish(&self, generation: u64) -> Result<NodeResponse, Refusal> {
        self.control(NodeRequest::FinishLoad {
            table: TABLE,
            generation: TableGeneration(generation),
        })
    }

    /// The region of shard 0, as the node describes it.
    pub fn region(&self) -> Descriptor {
        match self.control(NodeRequest::Describe { table: TABLE }) {
            Ok(NodeResponse::Shards(mut shards)) => shards.remove(0).1,
            other => panic!("{other:?}"),
        }
    }

    pub fn pull(&self, epoch: u64, generation: u64, missing: Missing, keys: &[u64]) -> Rows {
        self.pull_with(epoch, generation, missing, keys, 0)
    }

    pub fn pull_state(&self, epoch: u64, keys: &[u64]) -> Rows {
        self.pull_with(epoch, 0, Missing::Error, keys, PULL_WITH_STATE)
    }

    fn pull_with(
        &self,
        epoch: u64,
        generation: u64,
        missing: Missing,
        keys: &[u64],
        flags: u8,
    ) -> Rows {
        let body = pull_body(TABLE.0, generation, missing, flags, &[(0, epoch, keys)]);
        let body = self.call(FrameKind::Pull, body)?;
        let view = PulledView::parse(&body).unwrap();
        let refusal = view.outcomes[0].refusal.get();
        if refusal > 0 {
            assert!(view.rows.iter().chain(view.statuses).all(|byte| *byte == 0));
            let mut refusals = decode::<Vec<Refusal>>(view.refusals).unwrap();
            return Err(refusals.remove(refusal as usize - 1));
        }
        let row_bytes = (view.header.row_bytes.get() as usize).max(1);
        let rows = view.rows.chunks_exact(row_bytes).map(floats);
        Ok(view.statuses.iter().copied().zip(rows).collect())
    }

    pub fn load(
        &self,
        generation: u64,
        first: u64,
        keys: Option<&[u64]>,
        rows: &[f32],
        count: u32,
    ) -> Result<(), Refusal> {
        let header = LoadHeader {
            table: TABLE.0.into(),
            generation: generation.into(),
            first: first.into(),
            shard: 0.into(),
            rows: count.into(),
            keyed: keys.is_some().into(),
            reserved: [0; 7],
        };
        let keys: Vec<U64> = keys
            .unwrap_or_default()
            .iter()
            .map(|k| (*k).into())
            .collect();
        let body = [header.as_bytes(), keys.as_bytes(), &bytes(rows)].concat();
        self.call(FrameKind::Load, body).map(|_| ())
    }
}
