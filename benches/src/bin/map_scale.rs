//! A catalogue of many shards over a thousand nodes: what its maps cost members, nodes and clients,
//! in bytes and time.
//!
//! The real catalogue and client are used, over QUIC. Nodes are simulated: each registers, renews
//! its lease and reports its shards, but holds no rows.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use mneme_allocator as _;
use mneme_client::{Client, ClientConfig, Table};
use mneme_meta::log_store::format;
use mneme_meta::state::State;
use mneme_meta::state::record::TableRecord;
use mneme_meta::{Catalogue, CatalogueOptions, Clock, Member};
use mneme_net::{Identity, LinkOptions, Principal, Role, init_authority, issue};
use mneme_proto::codec;
use mneme_proto::control::{
    CatalogueRequest, CatalogueResponse, NodeRegistration, PoolReport, ShardReport, ShardStatus,
    TableRef,
};
use mneme_proto::heartbeat::Vitals;
use mneme_proto::ids::{
    Epoch, Generation, Incarnation, NodeId, RegionId, ShardId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::limits::SHARDS_MAX;
use mneme_proto::map::{
    Coherence, CostOrigin, Descriptor, Medium, PathCost, PathEntry, PathKind, RegionState,
    TableMap, TableState, Tier,
};
use mneme_proto::schema::{Dtype, RowSchema, TableKind, TableSpec};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Requests of simulated nodes under way at once.
const AT_ONCE: usize = 64;

/// Pause between two renewals of a node's lease, which lasts three times as long.
const RENEWAL: Duration = Duration::from_secs(1);

/// Timeout for a new table to appear in the catalogue's state.
const MADE_WAIT: Duration = Duration::from_secs(30);

/// Measures maps of many tables over many nodes.
#[derive(Debug, Parser)]
struct Options {
    /// Storage nodes.
    #[arg(long, default_value_t = 1000)]
    nodes: u32,
    /// Tables, each of 4096 shards.
    #[arg(long, default_value_t = 16)]
    tables: u32,
    /// Keys that are looked up for one figure.
    #[arg(long, default_value_t = 1_000_000)]
    keys: u64,
}

/// One line of the result.
fn line(what: &str, bytes: Option<usize>, took: Duration) {
    let bytes = bytes.map_or(String::new(), |bytes| bytes.to_string());
    println!("| {what} | {bytes} | {:.1} |", took.as_secs_f64() * 1e3);
}

fn main() -> Result<()> {
    mneme_benches::cores::pin_servers();
    measure()
}

// With one thread, a long request would delay the simulated heartbeats.
#[tokio::main(worker_threads = 2)]
async fn measure() -> Result<()> {
    let options = Options::parse();
    let folder = tempfile::tempdir()?;
    let catalogue = open(folder.path()).await?;
    catalogue.ready().await?;
    let (running, stopped) = watch::channel(());
    let cluster = Cluster {
        member: catalogue.member().clone(),
        admin: principal(Role::Admin, "admin"),
        stopped,
    };
    let before = resident_bytes()?;
    let nodes = cluster.register(options.nodes).await?;
    let start = Instant::now();
    cluster.create(options.tables).await?;
    let made = start.elapsed();
    cluster.serve(&nodes).await?;
    let served = start.elapsed() - made;
    let shards = u64::from(options.tables * SHARDS_MAX);
    let memory = resident_bytes()?.saturating_sub(before) / shards;
    println!("{shards} shards over {} nodes\n", nodes.len());

    println!("| what | bytes | ms |\n|---|---:|---:|");
    line("create the tables", None, made);
    line("all nodes report their shards", None, served);
    cluster.time_snapshot()?;
    cluster.time_node(&nodes[0]).await?;
    let config = config(folder.path(), &catalogue)?;
    let client = Client::connect(config.clone()).await?;
    let tables = cluster.time_reload(&client, options.tables).await?;
    cluster.time_change(&tables[0]).await?;
    let start = Instant::now();
    for key in 0..options.keys {
        let table = &tables[(key % tables.len() as u64) as usize];
        std::hint::black_box(table.node_of(key)?);
    }
    let found = format!("a warm client finds the nodes of {} keys", options.keys);
    line(&found, None, start.elapsed());
    println!("\nThe catalogue's process holds {memory} B per shard.");
    client.close().await;
    drop(running);
    catalogue.shutdown().await;
    Ok(())
}

async fn open(folder: &Path) -> Result<Catalogue> {
    let authority = folder.join("ca");
    init_authority(&authority)?;
    issue(&authority, Role::Catalogue, "m1", &folder.join("m1"))?;
    issue(&authority, Role::Admin, "admin", &folder.join("admin"))?;
    let options = CatalogueOptions {
        id: 1,
        listen: "127.0.0.1:0".parse()?,
        advertise: None,
        data: folder.join("data"),
        identity: Identity::load(&folder.join("m1"))?,
        init: true,
        join: vec![],
        links: LinkOptions::default(),
        http: None,
        clock: Clock::boot(),
    };
    Ok(Catalogue::open(options).await?)
}

fn config(folder: &Path, catalogue: &Catalogue) -> Result<ClientConfig> {
    let file = folder.join("client.toml");
    let address = catalogue.local_addr();
    std::fs::write(
        &file,
        format!("catalogue = [\"{address}\"]\nidentity = \"admin\"\n"),
    )?;
    Ok(ClientConfig::load(&file)?)
}

fn principal(role: Role, name: &str) -> Principal {
    let name = name.to_owned();
    Principal { role, name }
}

fn resident_bytes() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next());
    Ok(kib.context("a process has a VmRSS line")?.parse::<u64>()? * 1024)
}

fn table_name(table: u32) -> String {
    format!("t{table}")
}

/// The catalogue's only member, called directly instead of over links.
#[derive(Clone)]
struct Cluster {
    member: Arc<Member>,
    admin: Principal,
    /// Signals the simulated nodes to stop.
    stopped: watch::Receiver<()>,
}

/// A simulated node.
#[derive(Clone)]
struct Registered {
    peer: Principal,
    node: NodeId,
    incarnation: Incarnation,
}

/// A shard as its node reports it.
type Placed = (ShardId, Epoch);

impl Cluster {
    async fn ask(&self, peer: &Principal, request: CatalogueRequest) -> Result<CatalogueResponse> {
        match self.member.answer(peer, rand::random(), request).await {
            CatalogueResponse::Refused(refusal) => Err(refusal.into()),
            answer => Ok(answer),
        }
    }

    /// Runs `work` for each of `items`, up to `AT_ONCE` at a time.
    async fn each<I, T, F>(
        &self,
        items: impl IntoIterator<Item = I>,
        work: impl Fn(Self, I) -> F,
    ) -> Result<Vec<T>>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let (mut running, mut done) = (JoinSet::new(), Vec::new());
        for item in items {
            if running.len() == AT_ONCE {
                done.extend(running.join_next().await.transpose()?.transpose()?);
            }
            running.spawn(work(self.clone(), item));
        }
        while let Some(ended) = running.join_next().await {
            done.push(ended??);
        }
        Ok(done)
    }

    async fn register(&self, nodes: u32) -> Result<Vec<Registered>> {
        let register = |cluster: Self, node: u32| async move {
            let name = format!("n{node}");
            let peer = principal(Role::Node, &name);
            let registration = NodeRegistration {
                address: address(node),
                domain: format!("rack{}", node % 40),
                name,
                pools: vec![pool()],
                media: vec![medium(node)],
                held: vec![],
                succeeds: None,
            };
            match cluster
                .ask(&peer, CatalogueRequest::Register(registration))
                .await?
            {
                CatalogueResponse::Registered {
                    node, incarnation, ..
                } => {
                    let node = Registered {
                        peer,
                        node,
                        incarnation,
                    };
                    // Start renewing at once: registering the other nodes takes longer than a
                    // lease.
                    tokio::spawn(cluster.renew(node.clone()));
                    Ok(node)
                }
                other => bail!("a registration is answered {other:?}"),
            }
        };
        self.each(0..nodes, register).await
    }

    /// Renews a node's lease until the run ends. A refused heartbeat is only reported.
    async fn renew(mut self, node: Registered) {
        let mut vitals = Vitals::default();
        while timeout(RENEWAL, self.stopped.changed()).await.is_err() {
            let heartbeat = CatalogueRequest::Heartbeat {
                node: node.node,
                incarnation: node.incarnation,
                pools: vec![pool()],
                disk: Default::default(),
                vitals: vitals.clone(),
            };
            match self.ask(&node.peer, heartbeat).await {
                // Like a real node, ask only for later changes in the next heartbeat.
                Ok(CatalogueResponse::Alive {
                    revision, roster, ..
                }) => {
                    vitals.assigned = revision;
                    vitals.roster = roster.map_or(vitals.roster, |roster| roster.digest);
                }
                other => eprintln!("{}: {other:?}", node.peer),
            }
        }
    }

    /// Creates tables, without waiting for their nodes to report the shards.
    async fn create(&self, tables: u32) -> Result<()> {
        let mut revisions = self.member.view().revisions();
        for table in 0..tables {
            let create = CatalogueRequest::CreateTable {
                request: u64::from(table) + 1,
                spec: spec(&table_name(table)),
                loading: false,
                expected_rows: None,
                options: Default::default(),
            };
            let name = table_ref(table);
            let made = revisions.wait_for(|_| {
                let view = self.member.view();
                view.read(|state| state.table(&name).is_ok())
            });
            // The answer would wait for the nodes, so watch the state instead.
            tokio::select! {
                answer = self.ask(&self.admin, create) => bail!("{name} is answered {answer:?}"),
                made = timeout(MADE_WAIT, made) => drop(made??),
            }
        }
        Ok(())
    }

    /// Reports all shards as serving, on behalf of their nodes.
    async fn serve(&self, nodes: &[Registered]) -> Result<()> {
        let mut shards: BTreeMap<NodeId, Vec<Placed>> = BTreeMap::new();
        self.member.view().read(|state| {
            for table in state.tables() {
                for (shard, index) in table.shards.iter().zip(0..) {
                    let id = ShardId {
                        table: table.id,
                        shard: ShardIndex(index),
                    };
                    let its = shards.entry(shard.replicas[0].node).or_default();
                    its.push((id, shard.epoch));
                }
            }
        });
        let report = |cluster: Self, node: Registered| {
            let mine = shards.get(&node.node).cloned().unwrap_or_default();
            async move { cluster.report(&node, mine).await }
        };
        self.each(nodes.iter().cloned(), report).await?;
        let mut tables = self.member.view().read(|state| {
            let tables = state.tables().map(TableRecord::state);
            tables.collect::<Vec<_>>()
        });
        tables.retain(|state| *state != TableState::Mutable);
        let left = tables.len();
        ensure!(
            left == 0,
            "{left} tables are not served: did nodes lose their leases?"
        );
        Ok(())
    }

    async fn report(&self, node: &Registered, shards: Vec<Placed>) -> Result<()> {
        let take = CatalogueRequest::TakeGenerations {
            node: node.node,
            incarnation: node.incarnation,
            count: shards.len() as u32,
        };
        let CatalogueResponse::Generations { first, .. } = self.ask(&node.peer, take).await? else {
            bail!("no generations");
        };
        let report = |((shard, epoch), at): (Placed, u64)| ShardReport {
            shard,
            epoch,
            generation: TableGeneration(0),
            status: ShardStatus::Serving(region(Generation(first.0 + at))),
        };
        let report = CatalogueRequest::Report {
            node: node.node,
            incarnation: node.incarnation,
            shards: shards.into_iter().zip(0..).map(report).collect(),
        };
        self.ask(&node.peer, report).await?;
        Ok(())
    }

    /// A table's archived map.
    async fn map(&self, table: u32) -> Result<Vec<u8>> {
        let table = table_ref(table);
        let get = CatalogueRequest::GetMap { table };
        match self.ask(&self.admin, get).await? {
            CatalogueResponse::Map(map) => Ok(map),
            other => bail!("no map, but {other:?}"),
        }
    }

    /// Times encoding a snapshot, which members store on disk and send to joining members.
    fn time_snapshot(&self) -> Result<()> {
        let start = Instant::now();
        let state = self.member.view().read(State::clone);
        let bytes = format::encode("a snapshot", &state)?.len();
        line("a snapshot is written", Some(bytes), start.elapsed());
        Ok(())
    }

    /// Times fetching the maps that a node needs when it starts.
    async fn time_node(&self, node: &Registered) -> Result<()> {
        let (start, mut bytes, mut after) = (Instant::now(), 0, TableId(0));
        loop {
            let node_tables = CatalogueRequest::NodeTables {
                node: node.node,
                after,
            };
            let answer = self.ask(&node.peer, node_tables).await?;
            bytes += codec::encode_bytes(&answer).len();
            let CatalogueResponse::Maps { maps, .. } = answer else {
                bail!("no maps, but {answer:?}");
            };
            let Some(last) = maps.last() else { break };
            after = codec::decode::<TableMap>(last)?.table;
        }
        line(
            "a node loads the maps of its tables",
            Some(bytes),
            start.elapsed(),
        );
        Ok(())
    }

    /// Times opening every table, as a client does after its watch is answered `compacted`.
    async fn time_reload(&self, client: &Client, tables: u32) -> Result<Vec<Table>> {
        let mut bytes = 0;
        for table in 0..tables {
            bytes += self.map(table).await?.len();
        }
        let (start, mut opened) = (Instant::now(), Vec::new());
        for table in 0..tables {
            opened.push(client.table(&table_name(table)).await?);
        }
        line("a client loads every map", Some(bytes), start.elapsed());
        Ok(opened)
    }

    /// Times a change of one table, until a watching client has the new map.
    async fn time_change(&self, table: &Table) -> Result<()> {
        let from = self.member.view().revision();
        let spec = table.spec();
        let start = Instant::now();
        // A client's `set_table` would ask the simulated nodes to confirm.
        let change = CatalogueRequest::SetTable {
            table: table_ref(0),
            options: vec![("max-rows".into(), "1000000000".into())],
        };
        self.ask(&self.admin, change).await?;
        while table.spec() == spec {
            tokio::task::yield_now().await;
        }
        let took = start.elapsed();
        let watch = CatalogueRequest::Watch { from, wait_ms: 0 };
        let told = codec::encode_bytes(&self.ask(&self.admin, watch).await?).len();
        line("one change reaches a client: the notice", Some(told), took);
        let update = CatalogueRequest::UpdateMaps(vec![(table.map().table, from)]);
        let delta = self.ask(&self.admin, update).await?.to_bytes().len();
        line("and the delta that it then asks for", Some(delta), took);
        line(
            "or, for a released client, the map",
            Some(self.map(0).await?.len()),
            took,
        );
        Ok(())
    }
}

fn table_ref(table: u32) -> TableRef {
    TableRef::Name {
        tenant: "default".into(),
        name: table_name(table),
    }
}

/// A simulated node's address. Nothing dials it; loopback keeps any mistake on this host.
fn address(node: u32) -> String {
    format!("127.1.{}.{}:7401", node / 250, node % 250)
}

fn pool() -> PoolReport {
    PoolReport {
        spec: "dram:256GiB".into(),
        tier: Tier::Dram,
        limit_bytes: 256 << 30,
        used_bytes: 0,
        damaged_regions: 0,
    }
}

fn spec(name: &str) -> TableSpec {
    TableSpec {
        shards: SHARDS_MAX,
        tenant: "default".into(),
        ..TableSpec::new(name, TableKind::Hashed, RowSchema::single(Dtype::F32, 64))
    }
}

/// A node's description of its pool. The host id and the read cost differ for each node.
fn medium(node: u32) -> Medium {
    let path = |kind, locator, fixed_ns| PathEntry {
        kind,
        locator,
        cost: PathCost {
            fixed_ns,
            row_ns: 60,
            kib_ns: 200,
            setup_us: 2000,
            origin: CostOrigin::Configured,
        },
    };
    let host = format!("1d0a3c8e-6f0b-4b52-9d57-0f5d{node:08x}");
    Medium {
        tier: Tier::Dram,
        coherence: Coherence::Host,
        page_bytes: 4096,
        numa: -1,
        paths: vec![
            path(PathKind::Local, host, 300 + node),
            path(PathKind::Quic, address(node), 50_000),
        ],
    }
}

/// A region as a node describes those of its mutable shards.
fn region(generation: Generation) -> Descriptor {
    Descriptor {
        region: RegionId(generation.0),
        generation,
        state: RegionState::Mutable,
        medium: 0,
        rows: 0,
        bytes: 4096,
        digest: 0,
    }
}
