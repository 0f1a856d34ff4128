//! A catalogue, nodes and clients in this process, each with a card of one simulated fabric.

use std::cell::Cell;
use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{ClientConfig, HostPort, PathChoice, Rdma, TableSpec};
use mneme_meta::{Catalogue, CatalogueOptions, Clock};
use mneme_net::{Endpoint, Identity, LinkOptions, Role, init_authority, issue};
use mneme_proto::codec;
use mneme_proto::control::{NodeRequest, NodeResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::rdma::{PairAddress, Purpose, RdmaRequest, RdmaResponse};
use mneme_proto::refusal::Refusal;
use mneme_server::{Node, NodeHandle, NodeOptions};
use mneme_tests::cards::{Card, Fabric, Host, Limits, MLX5, Provider};
use mneme_tests::limits::env_number;
use mneme_tests::rows::Rows;
use mneme_tests::wait_until;
use tempfile::TempDir;
use tokio::runtime::Runtime;

/// The timeout for calls and conditions that must succeed.
pub const PATIENCE: Duration = Duration::from_secs(30);

thread_local! {
    /// The provider of the cards in this thread's test.
    pub static PROVIDER: Cell<Provider> = const { Cell::new(MLX5) };
}

/// A card of the test's provider.
pub fn card(address: &str) -> Card {
    Card::new(PROVIDER.get(), address)
}

pub fn fabric() -> Fabric {
    Fabric::new(env_number("MNEME_SEED").unwrap_or_else(rand::random))
}

pub struct Rig {
    pub nodes: Vec<NodeHandle>,
    catalogue: Option<Catalogue>,
    address: HostPort,
    runtime: Runtime,
    /// The host of the nodes and clients that are created from now on.
    pub host: Host,
    /// The RDMA setting of nodes started from now on. By default it is that of `host`.
    pub node_rdma: Option<Rdma>,
    /// The pool of the nodes that are started from now on.
    pub pool: String,
    dir: TempDir,
    /// Dropped last, because it checks how all other resources were released.
    pub fabric: Fabric,
}

fn identity(dir: &TempDir, role: Role, name: &str) -> Identity {
    let own = dir.path().join(name);
    if !own.exists() {
        issue(&dir.path().join("authority"), role, name, &own).expect("a certificate");
    }
    Identity::load(&own).expect("it was issued")
}

impl Rig {
    pub fn new(nodes: usize) -> Self {
        let (dir, runtime) = (
            TempDir::new().expect("a directory"),
            Runtime::new().expect("a runtime"),
        );
        init_authority(&dir.path().join("authority")).expect("an authority");
        let catalogue = runtime.block_on(Catalogue::start(CatalogueOptions {
            id: 1,
            listen: ([127, 0, 0, 1], 0).into(),
            advertise: None,
            data: dir.path().join("catalogue-data"),
            identity: identity(&dir, Role::Catalogue, "catalogue"),
            init: true,
            join: Vec::new(),
            links: LinkOptions::default(),
            http: None,
            clock: Clock::boot(),
        }));
        let catalogue = catalogue.expect("a catalogue");
        runtime.block_on(catalogue.ready()).expect("it leads");
        let fabric = fabric();
        let mut rig = Self {
            nodes: Vec::new(),
            address: catalogue
                .local_addr()
                .to_string()
                .parse()
                .expect("an address"),
            catalogue: Some(catalogue),
            runtime,
            host: fabric.host(&[card("10.0.0.1")]),
            node_rdma: None,
            pool: "dram:1GiB".into(),
            dir,
            fabric,
        };
        (0..nodes).for_each(|_| rig.start_node());
        rig
    }

    /// Changes the limits of the cards that nodes and clients get from now on.
    pub fn limit(&mut self, change: impl FnOnce(&mut Limits)) {
        let mut card = card("10.0.0.2");
        change(&mut card.provider.limits);
        self.host = self.fabric.host(&[card]);
    }

    /// Starts the next node, or again the last one that was taken out of `nodes`.
    pub fn start_node(&mut self) {
        let name = format!("node-{}", self.nodes.len());
        let node = Node::start(NodeOptions {
            listen: ([127, 0, 0, 1], 0).into(),
            advertise: None,
            catalogue: vec![self.address.clone()],
            pools: vec![self.pool.parse().expect("a pool")],
            data: self.dir.path().join(format!("{name}-data")),
            checkpoint_after: None,
            identity: identity(&self.dir, Role::Node, &name),
            domain: name,
            http: None,
            metrics_names: true,
            threads: 2,
            busy_poll: Duration::ZERO,
            local: false,
            rdma: self.node_rdma.clone().unwrap_or_else(|| self.host.rdma()),
            links: LinkOptions::default(),
        });
        let node = node.expect("a node");
        wait_until(PATIENCE, "the node is ready", || node.ready());
        self.nodes.push(node);
    }

    pub fn stop_catalogue(&mut self) {
        if let Some(catalogue) = self.catalogue.take() {
            self.runtime.block_on(catalogue.shutdown());
        }
    }

    /// A client configuration for `name`, with the admin role if the name is `admin`.
    pub fn config(&self, name: &str, path: PathChoice) -> ClientConfig {
        identity(
            &self.dir,
            if name == "admin" {
                Role::Admin
            } else {
                Role::Client
            },
            name,
        );
        ClientConfig {
            path,
            rdma: self.host.rdma(),
            deadline: PATIENCE,
            busy_poll_us: 0,
            ..ClientConfig::new(vec![self.address.clone()], self.dir.path().join(name))
        }
    }

    pub fn client(&self, path: PathChoice) -> Client {
        Client::connect(self.config("admin", path)).expect("a client")
    }

    /// Makes a table whose keys below `rows` have the rows of [`values`].
    pub fn fill(&self, spec: TableSpec, rows: u64, sealed: bool) -> Rows {
        let (keys, dim) = (Vec::from_iter(0..rows), spec.schema.dim());
        let table = Rows::create(&self.client(PathChoice::Quic), spec);
        table.assign(&keys, &values(&keys, dim));
        if sealed {
            table.table.seal(None).expect("a seal");
        }
        table
    }

    /// Pull frames that the nodes have answered, by any path.
    pub fn pull_frames(&self) -> u64 {
        self.nodes
            .iter()
            .map(|node| node.node().engine().metrics.pulls.get())
            .sum()
    }

    /// Pulls until READs alone bring the rows, and returns them.
    pub fn read(&self, table: &Rows, keys: &[u64]) -> Vec<f32> {
        mneme_tests::wait::wait_for(PATIENCE, "a pull without a frame", || {
            let (before, rows) = (self.pull_frames(), table.pull(keys));
            (self.pull_frames() == before).then_some(rows)
        })
    }

    /// Sends a raw RDMA request to the first node, bypassing the client's own checks.
    pub fn ask(&self, name: &str, request: RdmaRequest) -> Result<RdmaResponse, Refusal> {
        let (identity, by) = (
            identity(&self.dir, Role::Client, name),
            Instant::now() + PATIENCE,
        );
        let body = vec![codec::encode_bytes(&NodeRequest::Rdma(request))];
        let answer = self.runtime.block_on(async {
            let endpoint = Endpoint::dialer(identity, LinkOptions::default())?;
            let link = endpoint
                .connect(self.nodes[0].local_addr(), Role::Node, by)
                .await?;
            link.call(FrameKind::Control, 1, body, by).await
        });
        let answer = answer.expect("an answer");
        let body = answer.body.into_contiguous();
        match (answer.kind, codec::decode(&body)) {
            (FrameKind::Control, Ok(NodeResponse::Rdma(response))) => Ok(response),
            _ => Err(codec::decode(&body).expect("a refusal")),
        }
    }

    /// Asks as `name` for one queue pair on the node's first port.
    pub fn open(&self, name: &str, purpose: Purpose) -> Result<RdmaResponse, Refusal> {
        let RdmaResponse::Ports(mut ports) = self.ask(name, RdmaRequest::Ports)? else {
            panic!("the node lists no ports");
        };
        let request = RdmaRequest::Open {
            port: ports.remove(0).name,
            pairs: vec![PairAddress::default()],
            needed: 1,
            purpose,
        };
        self.ask(name, request)
    }
}

impl Drop for Rig {
    fn drop(&mut self) {
        self.nodes.clear();
        self.stop_catalogue();
    }
}

/// Rows that differ from key to key, and from element to element.
pub fn values(keys: &[u64], dim: u32) -> Vec<f32> {
    let row = |&key: &u64| (0..dim).map(move |at| (key * 31 + u64::from(at) + 1) as f32);
    keys.iter().flat_map(row).collect()
}

/// Keys below `rows` in no order, some of them repeated.
pub fn scattered(count: u64, rows: u64) -> Vec<u64> {
    (0..count)
        .map(|at| mneme_proto::mix64::mix64(at) % rows)
        .collect()
}
