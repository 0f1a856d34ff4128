//! What a node needs around it, over real links: a scripted catalogue and a bare client.
#![allow(
    clippy::unwrap_used,
    reason = "a test's support may panic as its tests do"
)]

mod client;
mod frames;
mod script;

use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use mneme_net::tcp::TcpLink;
use mneme_net::{Endpoint, HostPort, Identity, Link, LinkOptions, Role, init_authority, issue};
use mneme_proto::control::{ShardReport, ShardStatus};
use mneme_proto::grant::{Grant, Level};
use mneme_proto::ids::{ClusterId, Epoch, Incarnation, NodeId, Revision, TableGeneration, TableId};
use mneme_proto::map::{
    Descriptor, Medium, NodeEntry, ReplicaEntry, ReplicaRole, ShardEntry, TableMap, TableState,
};
use mneme_proto::schema::{Dtype, Durability, Optimizer, RowSchema, TableKind, TableSpec};
use mneme_server::limits::BUSY_POLL_US_DEFAULT;
use mneme_server::{Node, NodeHandle, NodeOptions};

pub use client::{Client, Door};
pub use frames::{bytes, floats, pull_body};
use script::{Script, serve};

pub const CLUSTER: ClusterId = ClusterId(77);
pub const TABLE: TableId = TableId(9);

pub struct World {
    pub dir: tempfile::TempDir,
    pub runtime: tokio::runtime::Runtime,
    pub script: Arc<Mutex<Script>>,
    pub catalogue: HostPort,
    _endpoint: Endpoint,
}

fn identity(ca: &Path, role: Role, name: &str) -> Identity {
    let out = ca.parent().unwrap().join(format!("{role}-{name}"));
    if !out.exists() {
        issue(ca, role, name, &out).unwrap();
    }
    Identity::load(&out).unwrap()
}

/// Waits for a condition, with a deadline.
pub fn until(what: &str, mut met: impl FnMut() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !met() {
        assert!(Instant::now() < deadline, "waited too long for {what}");
        std::thread::yield_now();
        std::thread::park_timeout(Duration::from_millis(5));
    }
}

impl World {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let ca = dir.path().join("ca");
        init_authority(&ca).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .enable_all()
            .build()
            .unwrap();
        let script = Arc::new(Mutex::new(Script {
            revision: 1,
            ..Script::default()
        }));
        let endpoint = runtime.block_on(async {
            let me = identity(&ca, Role::Catalogue, "m1");
            Endpoint::bind("127.0.0.1:0".parse().unwrap(), me, LinkOptions::default()).unwrap()
        });
        let catalogue = endpoint.local_addr().to_string().parse().unwrap();
        let (accepting, shared) = (endpoint.clone(), Arc::clone(&script));
        runtime.spawn(async move {
            while let Some(link) = accepting.accept().await {
                tokio::spawn(serve(link, Arc::clone(&shared)));
            }
        });
        Self {
            dir,
            runtime,
            script,
            catalogue,
            _endpoint: endpoint,
        }
    }

    /// A new world with a running node and a client of it.
    pub fn with_client() -> (Self, NodeHandle, Client) {
        let world = Self::new();
        let node = world.start();
        let client = world.client(&node);
        (world, node, client)
    }

    /// A new world with a running node, a table, and a client that connects afterwards.
    pub fn with_table(spec: TableSpec) -> (Self, NodeHandle, Client) {
        let world = Self::new();
        let node = world.start();
        world.create(spec);
        let client = world.client(&node);
        (world, node, client)
    }

    pub fn start(&self) -> NodeHandle {
        self.start_with(true)
    }

    /// Starts the node, with a local socket or without.
    pub fn start_with(&self, local: bool) -> NodeHandle {
        let ca = self.dir.path().join("ca");
        let node = Node::start(NodeOptions {
            rdma: mneme_net::rdma::Rdma::Off,
            links: LinkOptions::default(),
            listen: "127.0.0.1:0".parse().unwrap(),
            advertise: None,
            catalogue: vec![self.catalogue.clone()],
            pools: vec!["dram:64MiB".parse().unwrap()],
            data: self.dir.path().join("node"),
            identity: identity(&ca, Role::Node, "n1"),
            domain: "rack".into(),
            http: Some("127.0.0.1:0".parse().unwrap()),
            metrics_names: true,
            threads: 3,
            checkpoint_after: None,
            busy_poll: Duration::from_micros(BUSY_POLL_US_DEFAULT),
            local,
        });
        let node = node.unwrap();
        until("the node to be ready", || node.ready());
        node
    }

    pub fn client(&self, node: &NodeHandle) -> Client {
        self.peer(node, Role::Client, "c1")
    }

    pub fn peer(&self, node: &NodeHandle, role: Role, name: &str) -> Client {
        self.connect(node, role, name, |_, link| Door::Quic(link))
    }

    pub fn tcp_client(&self, node: &NodeHandle, name: &str) -> Client {
        let door = |dialer: &Endpoint, link| Door::Tcp(TcpLink::beside(dialer, &link));
        self.connect(node, Role::Client, name, door)
    }

    fn connect(
        &self,
        node: &NodeHandle,
        role: Role,
        name: &str,
        door: impl FnOnce(&Endpoint, Link) -> Door,
    ) -> Client {
        let ca = self.dir.path().join("ca");
        let door = self.runtime.block_on(async {
            let me = identity(&ca, role, name);
            let endpoint = Endpoint::dialer(me, LinkOptions::default()).unwrap();
            let deadline = Instant::now() + Duration::from_secs(20);
            let link = endpoint.connect(node.local_addr(), Role::Node, deadline);
            door(&endpoint, link.await.unwrap())
        });
        Client {
            door,
            handle: self.runtime.handle().clone(),
        }
    }

    /// Changes the table's map, as a command of the catalogue would.
    pub fn change(&self, change: impl FnOnce(&mut TableMap)) {
        let mut script = self.script.lock().unwrap();
        script.revision += 1;
        let revision = Revision(script.revision);
        let map = script.maps.get_mut(&TABLE).unwrap();
        change(map);
        map.loads.retain(|load| *load != map.generation);
        map.revision = revision;
    }

    /// Gives out a generation for a load or a seal.
    pub fn begin_load(&self, generation: u64) -> TableGeneration {
        let generation = TableGeneration(generation);
        self.change(|map| {
            map.allocated = generation;
            map.loads.push(generation);
        });
        generation
    }

    /// What the node told of the pool in which a region stands.
    pub fn medium(&self, region: &Descriptor) -> Medium {
        let script = self.script.lock().unwrap();
        script.media[usize::from(region.medium)].clone()
    }

    /// Creates a table whose shards all belong to node 1's current incarnation.
    pub fn create(&self, spec: TableSpec) {
        let mut script = self.script.lock().unwrap();
        script.revision += 1;
        let incarnation = Incarnation(script.incarnation);
        let shard = ShardEntry {
            epoch: Epoch(1),
            replicas: vec![ReplicaEntry {
                node: 0,
                incarnation,
                role: ReplicaRole::Primary,
                region: None,
                lost: false,
                digest: 0,
                copy: Default::default(),
            }],
            began: Epoch(1),
        };
        let map = TableMap {
            cluster: CLUSTER,
            table: TABLE,
            revision: Revision(script.revision),
            state: TableState::Creating,
            generation: TableGeneration(0),
            previous: TableGeneration(0),
            nodes: vec![NodeEntry {
                node: NodeId(1),
                incarnation,
                name: "n1".into(),
                address: String::new(),
                domain: "rack".into(),
                dead: false,
                media: vec![],
            }],
            shards: vec![shard; spec.shards as usize],
            grants: vec![Grant {
                principal: "c1".into(),
                level: Level::Admin,
            }],
            loads: vec![],
            allocated: TableGeneration(0),
            spec,
            moves: Default::default(),
            options: Default::default(),
        };
        script.maps.insert(TABLE, map);
    }

    /// Drops the table.
    pub fn drop_table(&self) {
        let mut script = self.script.lock().unwrap();
        script.revision += 1;
        script.maps.clear();
    }

    pub fn reports_of(&self, epoch: u64, generation: u64) -> usize {
        let script = self.script.lock().unwrap();
        let fits = |r: &&ShardReport| {
            r.epoch.0 == epoch
                && r.generation.0 == generation
                && matches!(r.status, ShardStatus::Serving(_))
        };
        let mut shards: Vec<_> = script
            .reports
            .iter()
            .filter(fits)
            .map(|r| r.shard.shard)
            .collect();
        shards.sort_unstable();
        shards.dedup();
        shards.len()
    }
}

/// Begins shard 0 anew at this epoch, as a reset does.
pub fn begin(map: &mut TableMap, epoch: u64) {
    (map.shards[0].epoch, map.shards[0].began) = (Epoch(epoch), Epoch(epoch));
}

/// What a node answers over HTTP.
pub fn http(node: &NodeHandle, path: &str) -> String {
    let mut stream = TcpStream::connect(node.http_addr().unwrap()).unwrap();
    write!(
        stream,
        "GET {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n"
    )
    .unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).unwrap();
    answer
}

/// The one value of a metric, whatever its labels.
pub fn metric(node: &NodeHandle, name: &str) -> u64 {
    let metrics = http(node, "/metrics");
    let lines = metrics.lines().filter(|line| {
        let rest = line.strip_prefix(name);
        rest.is_some_and(|rest| rest.starts_with([' ', '{']))
    });
    // The series of one metric come in any order, so they are added up.
    let values = lines.filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok());
    let sum = values.reduce(|sum, value| sum + value);
    sum.unwrap_or_else(|| panic!("no {name} in\n{metrics}"))
}

/// A hashed f32 table.
pub fn spec(dim: u32, optimizer: Optimizer) -> TableSpec {
    TableSpec {
        shards: 1,
        optimizer,
        default_value: 0.5,
        tenant: "default".into(),
        ..TableSpec::new("t", TableKind::Hashed, RowSchema::single(Dtype::F32, dim))
    }
}

pub fn in_memory(spec: TableSpec) -> TableSpec {
    TableSpec {
        durability: Durability::Memory,
        ..spec
    }
}

pub fn sgd(lr: f64) -> Optimizer {
    Optimizer::sgd(lr)
}
