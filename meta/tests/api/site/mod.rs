//! A member behind real links, and principals that talk to it.

use std::assert_matches;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mneme_meta::{Catalogue, CatalogueOpenError, CatalogueOptions, Clock};
use mneme_net::{
    CatalogueLink, Endpoint, Identity, Link, LinkOptions, Role, init_authority, issue,
};
use mneme_proto::codec;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, Change, NodeRegistration, ShardReport, ShardStatus,
    TableRef,
};
use mneme_proto::frame::FrameKind;
use mneme_proto::grant::Level;
use mneme_proto::ids::{Generation, Incarnation, NodeId, Revision, TableGeneration, TableId};
use mneme_proto::map::TableMap;
use mneme_proto::refusal::Refusal;
use tempfile::TempDir;

use crate::fixture::{region, registration, shard_id, spec};

/// A timeout that is longer than any step of these tests.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// A directory with an authority, and certificates and members made in it.
pub struct Site {
    pub path: PathBuf,
    pub clock_ms: Arc<AtomicU64>,
    _dir: Option<TempDir>,
}

impl Site {
    /// Creates a site in a temporary directory, which is removed on drop.
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self::make(dir.path());
        let mut site = Self::at(dir.path());
        site._dir = Some(dir);
        site
    }

    /// Creates a temporary site with a running member, which has founded a cluster.
    pub async fn founded() -> (Self, Catalogue) {
        let site = Self::new();
        let catalogue = site.open(true).await;
        (site, catalogue)
    }

    /// Creates a site in `path`.
    pub fn make(path: &Path) {
        init_authority(&path.join("ca")).unwrap();
    }

    /// Opens the site in `path`.
    pub fn at(path: &Path) -> Self {
        Self {
            path: path.to_path_buf(),
            clock_ms: Arc::new(AtomicU64::new(1_000_000)),
            _dir: None,
        }
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        let out = self.path.join(format!("{role}-{name}"));
        issue(&self.path.join("ca"), role, name, &out).unwrap();
        Identity::load(&out).unwrap()
    }

    pub fn data(&self) -> PathBuf {
        self.path.join("data")
    }

    /// Another member, which joins `others`.
    pub fn member(&self, id: u64, others: &[&Catalogue]) -> CatalogueOptions {
        CatalogueOptions {
            id,
            join: others.iter().map(|m| m.local_addr().into()).collect(),
            identity: self.identity(Role::Catalogue, &format!("m{id}")),
            ..self.options(&self.path.join(format!("data-{id}")), false)
        }
    }

    pub fn options(&self, data: &Path, init: bool) -> CatalogueOptions {
        let clock_ms = self.clock_ms.clone();
        CatalogueOptions {
            id: 1,
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: None,
            data: data.to_path_buf(),
            identity: self.identity(Role::Catalogue, "m1"),
            init,
            join: vec![],
            links: LinkOptions::default(),
            http: Some("127.0.0.1:0".parse().unwrap()),
            clock: Clock::from_fn(move || Duration::from_millis(clock_ms.load(Ordering::Relaxed))),
        }
    }

    pub async fn open(&self, init: bool) -> Catalogue {
        self.try_open(init).await.unwrap()
    }

    pub async fn try_open(&self, init: bool) -> Result<Catalogue, CatalogueOpenError> {
        Catalogue::open(self.options(&self.data(), init)).await
    }

    pub async fn dial(&self, catalogue: &Catalogue, role: Role, name: &str) -> Caller {
        let endpoint = Endpoint::dialer(self.identity(role, name), LinkOptions::default());
        let endpoint = endpoint.unwrap();
        let numbers = AtomicU64::new(1);
        let deadline = Instant::now() + PATIENCE;
        let addr = catalogue.local_addr();
        let link = endpoint
            .connect(addr, Role::Catalogue, deadline)
            .await
            .unwrap();
        Caller {
            link,
            numbers,
            _endpoint: endpoint,
        }
    }

    /// A link of the kind that nodes and clients use, which finds the leader by itself.
    pub fn catalogue(&self, members: &[&Catalogue], role: Role, name: &str) -> CatalogueLink {
        let endpoint = Endpoint::dialer(self.identity(role, name), LinkOptions::default());
        let seeds = members.iter().map(|m| m.local_addr().into()).collect();
        CatalogueLink::new(endpoint.unwrap(), seeds)
    }
}

/// One principal's link.
pub struct Caller {
    pub link: Link,
    numbers: AtomicU64,
    _endpoint: Endpoint,
}

impl Caller {
    pub async fn ask(&self, request: CatalogueRequest) -> CatalogueResponse {
        let body = vec![codec::encode_bytes(&request)];
        let deadline = Instant::now() + PATIENCE;
        let number = self.numbers.fetch_add(1, Ordering::Relaxed);
        let answer = self
            .link
            .call(FrameKind::Control, number, body, deadline)
            .await
            .unwrap();
        assert_eq!(answer.kind, FrameKind::Control);
        codec::decode(&answer.body.into_contiguous()).unwrap()
    }

    pub async fn done(&self, request: CatalogueRequest) {
        let answer = self.ask(request).await;
        assert_matches!(answer, CatalogueResponse::Done { .. });
    }

    /// Watches from `from`, and returns the revision reached and the changes up to it.
    pub async fn watch(&self, from: Revision, wait_ms: u32) -> (Revision, Vec<Change>) {
        match self.ask(CatalogueRequest::Watch { from, wait_ms }).await {
            CatalogueResponse::Changes { revision, changes } => (revision, changes),
            other => panic!("no changes: {other:?}"),
        }
    }

    pub async fn refused(&self, request: CatalogueRequest) -> Refusal {
        match self.ask(request).await {
            CatalogueResponse::Refused(refusal) => refusal,
            other => panic!("not refused: {other:?}"),
        }
    }

    pub async fn map(&self, request: CatalogueRequest) -> TableMap {
        match self.ask(request).await {
            CatalogueResponse::Map(map) => codec::decode(&map).unwrap(),
            other => panic!("no map: {other:?}"),
        }
    }

    pub async fn table(&self, name: &str) -> TableMap {
        self.map(get_map(name)).await
    }

    pub async fn revision(&self) -> Revision {
        match self.ask(CatalogueRequest::Hello).await {
            CatalogueResponse::Hello { revision, .. } => revision,
            other => panic!("no greeting: {other:?}"),
        }
    }
}

pub fn named(name: &str) -> TableRef {
    TableRef::Name {
        tenant: "default".into(),
        name: name.into(),
    }
}

/// A node that serves whatever it is told to, as the server crate's does.
pub struct TestNode {
    pub caller: Caller,
    pub node: NodeId,
    pub incarnation: Incarnation,
    pub next: u64,
}

impl TestNode {
    /// The first process of a node, or one that starts again over its directory.
    pub async fn enter(site: &Site, catalogue: &Catalogue, name: &str) -> Self {
        let caller = site.dial(catalogue, Role::Node, name).await;
        let last = catalogue.member().view().read(|state| {
            let mut nodes = state.nodes().map(|node| &node.entry);
            nodes.find(|n| n.name == name).map(|n| n.incarnation)
        });
        let registration = NodeRegistration {
            succeeds: last,
            ..registration(name, vec![])
        };
        match caller.ask(CatalogueRequest::Register(registration)).await {
            CatalogueResponse::Registered {
                node,
                incarnation,
                first_generation,
                ..
            } => Self {
                caller,
                node,
                incarnation,
                next: first_generation.0,
            },
            other => panic!("not registered: {other:?}"),
        }
    }

    pub async fn maps(&self) -> Vec<TableMap> {
        let request = CatalogueRequest::NodeTables {
            node: self.node,
            after: TableId(0),
        };
        match self.caller.ask(request).await {
            CatalogueResponse::Maps { maps, .. } => {
                maps.iter().map(|m| codec::decode(m).unwrap()).collect()
            }
            other => panic!("no maps: {other:?}"),
        }
    }

    /// Reports every shard of this node that has no region yet; `fail` says it cannot.
    pub async fn work(&mut self, fail: bool) {
        let mut shards = Vec::new();
        for map in self.maps().await {
            for (shard, index) in map.shards.iter().zip(0..) {
                // The map has regions only for this node's own shards.
                let mine = shard.primary();
                if mine.is_none_or(|mine| mine.region.is_some() || mine.lost) {
                    continue;
                }
                let status = if fail {
                    ShardStatus::Failed("pool dram:1MiB is full".into())
                } else {
                    self.next += 1;
                    ShardStatus::Serving(region(Generation(self.next - 1), 0))
                };
                shards.push(ShardReport {
                    shard: shard_id(map.table, index),
                    epoch: shard.epoch,
                    generation: TableGeneration(0),
                    status,
                });
            }
        }
        let request = CatalogueRequest::Report {
            node: self.node,
            incarnation: self.incarnation,
            shards,
        };
        self.caller.done(request).await;
    }

    /// Follows the catalogue for ever, as a node does.
    pub async fn run(mut self, fail: bool) {
        let mut from = Revision(0);
        loop {
            let watch = CatalogueRequest::Watch {
                from,
                wait_ms: 10_000,
            };
            match self.caller.ask(watch).await {
                CatalogueResponse::Changes { revision, .. }
                | CatalogueResponse::Compacted { revision } => from = revision,
                other => panic!("not a watch's answer: {other:?}"),
            }
            self.work(fail).await;
        }
    }

    pub fn take_generation(&self) -> CatalogueRequest {
        CatalogueRequest::TakeGenerations {
            node: self.node,
            incarnation: self.incarnation,
            count: 1,
        }
    }

    pub fn heartbeat(&self) -> CatalogueRequest {
        CatalogueRequest::Heartbeat {
            node: self.node,
            incarnation: self.incarnation,
            pools: vec![],
            disk: Default::default(),
            vitals: Default::default(),
        }
    }
}

pub fn get_map(name: &str) -> CatalogueRequest {
    CatalogueRequest::GetMap { table: named(name) }
}

pub fn begin_load(name: &str) -> CatalogueRequest {
    CatalogueRequest::BeginLoad {
        table: named(name),
        stand_ins: false,
    }
}

pub fn give(table: &str, principal: &str, level: Option<Level>) -> CatalogueRequest {
    CatalogueRequest::Grant {
        table: named(table),
        principal: principal.into(),
        level,
    }
}

pub fn create_request(request: u64, name: &str) -> CatalogueRequest {
    CatalogueRequest::CreateTable {
        request,
        spec: spec(name),
        loading: false,
        expected_rows: None,
        options: Default::default(),
    }
}
