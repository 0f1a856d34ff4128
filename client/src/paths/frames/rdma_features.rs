//! Tries each feature of a card that mneme uses on one route, and compares the bytes that arrive.

use std::sync::Arc;

use bytes::Bytes;
use mneme_net::rdma::{Destination, FramePair, Pair, Read, ReadPair, Reader, Route, Shared};
use mneme_proto::frame::FrameKind;
use mneme_proto::limits::RDMA_TEST_BYTES;
use mneme_proto::rdma::{ECHO, Purpose, test_byte};

use super::quic::QuicNode;
use super::rdma_rail::{MakePairs, Rail, in_device, soon};
use super::rdma_test::reason;
use crate::paths::adapter::Adapter;

/// The result of trying one feature.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize)]
#[non_exhaustive]
pub struct RdmaFeatureTest {
    /// What was tried.
    pub name: &'static str,
    /// What went wrong; `None` if the feature works.
    pub fault: Option<String>,
}

type Outcome = Result<(), String>;

/// The READs of one test, which lie one after the other in the node's window.
#[derive(Clone, Copy)]
struct Reads {
    count: usize,
    head_bytes: usize,
    row_bytes: usize,
    is_registered: bool,
}

/// More rows than one chain or one queue pair takes at once.
const ROWS: Reads = Reads {
    count: 200,
    head_bytes: 16,
    row_bytes: 264,
    is_registered: false,
};

struct Tester<'a> {
    to: &'a Arc<QuicNode>,
    route: &'a Route,
}

pub(super) async fn test_features(to: &Arc<QuicNode>, route: &Route) -> Vec<RdmaFeatureTest> {
    let tester = Tester { to, route };
    let registered = Reads {
        is_registered: true,
        ..ROWS
    };
    let large = Reads {
        count: 1,
        head_bytes: 0,
        row_bytes: RDMA_TEST_BYTES,
        ..ROWS
    };
    let mut tests = Vec::new();
    let mut add = |name, outcome: Outcome| {
        let fault = outcome.err();
        tests.push(RdmaFeatureTest { name, fault });
    };
    let read = |reads| tester.read(Adapter::read_pairs, reads);
    let wrong_key = tester.wrong_key().await;
    add("a READ with a wrong key is refused", wrong_key);
    add("chains of READs", read(ROWS).await);
    let name = "READs into a registered buffer, with two elements";
    add(name, read(registered).await);
    add("a READ of many packets", read(large).await);
    let sleeping = tester.read(Adapter::sleeping_pairs, ROWS).await;
    add("completions by interrupt", sleeping);
    if route.takes_frames() {
        add("an inline frame", tester.echo(16).await);
        let segmented = tester.echo(4 * RDMA_TEST_BYTES).await;
        add("a frame of many segments", segmented);
    }
    tests
}

impl Tester<'_> {
    async fn open<P: Pair>(&self, make: MakePairs<P>, purpose: Purpose) -> Result<Rail<P>, String> {
        let opened = Rail::open(self.to, make, purpose, self.route.clone(), false).await;
        opened.map_err(|fault| reason(&fault.why))
    }

    async fn read(&self, make: MakePairs<ReadPair>, reads: Reads) -> Outcome {
        let rail = self.open(make, Purpose::Test).await?;
        let outcome = self.compare(&rail, reads, 0).await;
        rail.close(self.to).await;
        outcome
    }

    /// mneme relies on this after it has deregistered rows (I-6).
    async fn wrong_key(&self) -> Outcome {
        let rail = self.open(Adapter::read_pairs, Purpose::Test).await?;
        let outcome = self.compare(&rail, Reads { count: 1, ..ROWS }, 1).await;
        let has_failed = rail.broken().is_some();
        rail.close(self.to).await;
        match outcome {
            Err(_) if has_failed => Ok(()),
            _ => Err("the queue pair did not fail".into()),
        }
    }

    /// READs with the window's key, in which the bits of `flipped` are changed.
    async fn compare(&self, rail: &Rail<ReadPair>, of: Reads, flipped: u32) -> Outcome {
        let window = rail.window.ok_or("the node has offered no memory")?;
        let stride = of.head_bytes + of.row_bytes;
        let reads = Vec::from_iter((0..of.count).map(|at| Read {
            address: window.address + (at * stride) as u64,
            rkey: window.rkey ^ flipped,
            position: at as u32,
        }));
        let (mut rows, memory) = Shared::new(vec![u8::MAX; of.count * of.row_bytes]);
        let adapter = self.to.adapter().clone();
        let register = move || {
            of.is_registered
                .then(|| adapter.register(memory))
                .transpose()
        };
        let landing = in_device(register).await.map_err(|why| reason(&why))?;
        if let Some(landing) = &landing
            && landing.distance(&self.route.device).is_none()
        {
            return Err("the card has refused the buffer: check `ulimit -l`".into());
        }
        let to = Destination {
            rows: &mut rows,
            head_bytes: of.head_bytes,
            row_bytes: of.row_bytes,
            landing: landing.as_ref(),
        };
        let mut landed = 0;
        let mut wrong = 0;
        let check = |position: u32, head: &[u8], row: &[u8]| {
            let offsets = (position as usize * stride..).take(stride);
            let expected = offsets.map(test_byte);
            landed += 1;
            wrong += usize::from(head.iter().chain(row).copied().ne(expected));
        };
        Reader::read(&Vec::from_iter(rail.spread(&reads)), to, soon(), check).await;
        let count = of.count;
        if landed < count {
            let why = rail.broken().unwrap_or("no answer in time");
            Err(format!("{landed} of {count} READs have completed: {why}"))
        } else if wrong > 0 {
            Err(format!("{wrong} of {landed} READs returned wrong bytes"))
        } else {
            Ok(())
        }
    }

    async fn echo(&self, bytes: usize) -> Outcome {
        let rail: Rail<FramePair> = self.open(Adapter::frame_pairs, Purpose::Frames).await?;
        let body = Bytes::from_iter(ECHO.iter().copied().chain((0..bytes).map(test_byte)));
        let link = self.to.link(0, soon()).await;
        let version = link.map_err(|fault| fault.to_string())?.version();
        let answer = rail
            .pair()
            .call_in(version, FrameKind::Control, 1, vec![body.clone()], soon())
            .await;
        rail.close(self.to).await;
        let answer = answer.map_err(|error| error.to_string())?;
        if answer.body.into_contiguous() == body {
            Ok(())
        } else {
            Err("the echoed bytes differ from the sent ones".into())
        }
    }
}
