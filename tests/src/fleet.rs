//! A running cluster. It is started by the command line only, so it runs with the binary of any
//! release. Its catalogue members and nodes are separate processes, each with its own memory, disk
//! and limits, unless [`Dev`](crate::Dev) has started them all in one `mneme dev`. Methods that
//! start or end a single member or node need separate processes.
//!
//! Methods take a member's id, which starts at 1, and a node's index, which starts at 0. All of
//! them panic on failure.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use crate::command::{Mneme, Output};
use crate::dev::DevSetup;
use crate::folder::ClusterFolder;
use crate::hosts::{Hosts, SmallDisk};
use crate::http;
use crate::limits::{READY, SOON};
use crate::ports::{free_address, free_port};
use crate::process::{Process, binary};
use crate::wait::{wait_for, wait_until};

/// How a node is started.
#[derive(Debug, Clone, Default)]
pub struct NodeSetup {
    /// The node's pool, in MiB.
    pub mib: u64,
    /// The node's further pools.
    pub pools: Vec<String>,
    /// The node's data directory, if not in the fleet's folder.
    pub data: Option<PathBuf>,
    /// A shell command that runs before the node starts, in the same process.
    pub before: Option<String>,
    /// The name of the certificate to use, if it differs from the node's name.
    pub cert: Option<&'static str>,
    /// Further options of `mneme server`.
    pub options: &'static str,
    /// The network namespace and the address of the node's host, if not the test's own.
    pub host: Option<(String, String)>,
}

impl NodeSetup {
    /// A node with a pool of `mib` MiB, and defaults otherwise.
    #[must_use]
    pub fn with_mib(mib: u64) -> Self {
        Self {
            mib,
            ..Self::default()
        }
    }

    /// Adds a pool.
    #[must_use]
    pub fn pool(mut self, pool: String) -> Self {
        self.pools.push(pool);
        self
    }

    /// Sets further options of `mneme server`.
    #[must_use]
    pub fn options(mut self, options: &'static str) -> Self {
        self.options = options;
        self
    }

    /// Puts the node on one of `hosts`.
    #[must_use]
    pub fn on_host(mut self, hosts: &Hosts, host: u32) -> Self {
        self.host = Some((hosts.namespace(host), hosts.address(host)));
        self
    }
}

/// The host of commands and clients, if the fleet has hosts. Member N runs on host N.
pub const CLIENT_HOST: u32 = 4;

/// The host of a [`Group`]'s node.
pub const NODE_HOST: u32 = 5;

/// Where a fleet's processes run. By default all use the test's own host and disk.
#[derive(Debug, Default)]
pub struct Topology {
    /// One host for each process, and any others that the test needs.
    pub hosts: Option<Hosts>,
    /// The id of a member, and the disk for its data.
    pub disk: Option<(u64, SmallDisk)>,
    /// Whether the processes are started without `--http`.
    pub without_http: bool,
    /// The members that run another binary than this build's, by their ids.
    pub binaries: BTreeMap<u64, PathBuf>,
}

impl Topology {
    fn namespace(&self, host: u32) -> Option<String> {
        Some(self.hosts.as_ref()?.namespace(host))
    }

    fn http_option(&self) -> &str {
        if self.without_http {
            ""
        } else {
            "--http 127.0.0.1:0"
        }
    }

    fn launch_member(&self, files: &ClusterFolder, id: u64, start: Start, before: &str) -> Process {
        let name = format!("m{id}");
        let mut others = files.addresses.clone();
        let listen = others.remove(id as usize - 1);
        let data = match &self.disk {
            Some((member, disk)) if *member == id => disk.path().join("data"),
            _ => files.path(&name),
        };
        let start = match (start, id) {
            (Start::Init, _) | (Start::AsAtFirst, 1) => "--init".into(),
            (Start::Join | Start::AsAtFirst, _) => format!("--join {}", others.join(",")),
            (Start::FromDisk, _) => String::new(),
        };
        let paths = files.path_options(&data, &name);
        let http = self.http_option();
        let line = format!("meta --id {id} --listen {listen} {start} {paths} {http}");
        let binary = self.binaries.get(&id).cloned().unwrap_or_else(binary);
        let namespace = self.namespace(id as u32);
        spawn(&binary, &name, before, namespace.as_deref(), &line)
    }
}

/// How a member is told of its cluster.
#[derive(Debug, Clone, Copy)]
pub enum Start {
    /// Member 1 gets `--init`, and the others get `--join`.
    AsAtFirst,
    /// `--init`.
    Init,
    /// `--join` with the addresses of all other members.
    Join,
    /// Neither option: its data directory has a cluster.
    FromDisk,
}

/// The fleet of the README: one member, and the nodes `n1` and `n2`.
pub struct Trio;

impl Trio {
    /// Starts the fleet, and waits until both nodes are alive.
    #[must_use]
    pub fn start() -> Fleet {
        let fleet = Fleet::of_members(vec![free_address()], Topology::default());
        fleet.with_nodes_from_n1(2, &NodeSetup::with_mib(256))
    }
}

/// The fleet for tests of the catalogue: three members, and the node `n1`.
pub struct Group;

impl Group {
    /// Starts the fleet on the test's own host.
    #[must_use]
    pub fn start() -> Fleet {
        Self::start_at(Topology::default())
    }

    /// Starts the fleet on the given hosts and disk, without HTTP.
    #[must_use]
    pub fn start_at(mut topology: Topology) -> Fleet {
        topology.without_http = true;
        let mut node = NodeSetup::with_mib(256);
        let addresses = match &topology.hosts {
            Some(hosts) => {
                node = node.on_host(hosts, NODE_HOST);
                [1, 2, 3].map(|id| format!("{}:7400", hosts.address(id)))
            }
            None => [(); 3].map(|()| free_address()),
        };
        let fleet = Fleet::of_members(addresses.into(), topology).with_nodes_from_n1(1, &node);
        wait_until(READY, "three members", || fleet.members().len() == 3);
        fleet
    }
}

/// `mneme meta` as `m1`, `m2` and so on, and `mneme server` as `n0`, `n1` and so on; or one
/// `mneme dev`.
pub struct Fleet {
    /// The process that runs member 1.
    pub meta: Process,
    other_members: Vec<Process>,
    /// The nodes that have a process of their own.
    pub nodes: Vec<Process>,
    /// The hosts and the disk that the processes use.
    pub topology: Topology,
    /// The number in the name of the first node.
    first_node: usize,
    setups: Vec<(NodeSetup, u16)>,
    /// Set if `meta` is a `mneme dev`, which runs the other members and the nodes too.
    dev: Option<DevSetup>,
    files: ClusterFolder,
}

/// Runs `binary` with the arguments in `line`, after the shell command `before`.
fn spawn(binary: &Path, name: &str, before: &str, namespace: Option<&str>, line: &str) -> Process {
    let enter = namespace.map_or_else(String::new, |name| format!("ip netns exec {name}"));
    let line = format!("{before} && exec {enter} '{}' {line}", binary.display());
    Process::of(Path::new("sh"), name, ["-c", &line])
}

/// Nodes that `status --json` calls alive.
#[must_use]
pub fn alive(status: &serde_json::Value) -> usize {
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    nodes.iter().filter(|node| node["alive"] == true).count()
}

impl Deref for Fleet {
    type Target = ClusterFolder;

    fn deref(&self) -> &ClusterFolder {
        &self.files
    }
}

impl Fleet {
    /// Starts one catalogue member, and one node for each pool size in `pools_mib`.
    #[must_use]
    pub fn start(pools_mib: &[u64]) -> Self {
        Self::start_at("127.0.0.1", pools_mib)
    }

    /// Like [`Fleet::start`], with the member at this address of the calling thread's host.
    #[must_use]
    pub fn start_at(address: &str, pools_mib: &[u64]) -> Self {
        Self::start_with(address, 1, pools_mib)
    }

    /// Like [`Fleet::start`], with three members.
    #[must_use]
    pub fn with_three_members(pools_mib: &[u64]) -> Self {
        Self::start_with("127.0.0.1", 3, pools_mib)
    }

    fn start_with(address: &str, members: usize, pools_mib: &[u64]) -> Self {
        let addresses = (0..members).map(|_| format!("{address}:{}", free_port()));
        let mut fleet = Self::of_members(addresses.collect(), Topology::default());
        for &mib in pools_mib {
            fleet.add_ready(NodeSetup::with_mib(mib));
        }
        fleet
    }

    /// Starts members at these addresses, and no node.
    #[must_use]
    pub fn of_members(addresses: Vec<String>, topology: Topology) -> Self {
        let files = ClusterFolder::new(addresses);
        let start = |id| {
            files.issue("catalogue", &format!("m{id}"));
            topology
                .launch_member(&files, id, Start::AsAtFirst, "true")
                .ready()
        };
        Self {
            meta: start(1),
            other_members: (2..=files.addresses.len() as u64).map(start).collect(),
            nodes: Vec::new(),
            topology,
            first_node: 0,
            setups: Vec::new(),
            dev: None,
            files,
        }
    }

    pub(crate) fn of_dev(data: TempDir, namespace: Option<String>, options: &[&str]) -> Self {
        let options = options.iter().map(|&option| option.to_owned()).collect();
        let dev = DevSetup { options, namespace };
        Self {
            meta: dev.start(data.path()),
            other_members: Vec::new(),
            nodes: Vec::new(),
            topology: Topology::default(),
            first_node: 0,
            setups: Vec::new(),
            dev: Some(dev),
            files: ClusterFolder::of_dev(data),
        }
    }

    fn with_nodes_from_n1(mut self, count: usize, setup: &NodeSetup) -> Self {
        self.first_node = 1;
        for _ in 0..count {
            self.add_ready(setup.clone());
        }
        wait_until(READY, "nodes that are alive", || {
            let status = self.mneme().run("status --json");
            status.code == 0 && alive(&status.json()) == count
        });
        self
    }

    /// Starts one more node, and waits until it serves.
    pub fn add_ready(&mut self, setup: NodeSetup) {
        self.add(setup).line("ready");
    }

    /// Starts one more node, without waiting for it.
    pub fn add(&mut self, setup: NodeSetup) -> &mut Process {
        let node = self.nodes.len();
        self.issue("node", &self.name(node));
        self.setups.push((setup, free_port()));
        self.nodes.push(self.launch(node));
        &mut self.nodes[node]
    }

    /// Kills a node and starts it again, without waiting for it.
    pub fn restart(&mut self, node: usize) -> &mut Process {
        self.nodes[node].kill();
        self.start_again(node)
    }

    /// Stops a node cleanly.
    pub fn stop(&mut self, node: usize) {
        self.nodes[node].stop(SOON);
    }

    /// Starts a node that has ended, without waiting for it.
    pub fn start_again(&mut self, node: usize) -> &mut Process {
        self.nodes[node] = self.launch(node);
        &mut self.nodes[node]
    }

    /// How a node is started from now on.
    pub fn setup(&mut self, node: usize) -> &mut NodeSetup {
        &mut self.setups[node].0
    }

    /// Starts a stopped node and returns the process, which the fleet does not track.
    #[must_use]
    pub fn launch(&self, node: usize) -> Process {
        let data = self.setups[node].0.data.clone();
        let data = data.unwrap_or_else(|| self.path(&self.name(node)));
        self.launch_over(node, &data, &self.address(node))
    }

    /// Starts a second process with a node's certificate, on another directory and port.
    #[must_use]
    pub fn launch_twin(&self, node: usize, data: &str) -> Process {
        self.launch_over(node, &self.path(data), &free_address())
    }

    fn launch_over(&self, node: usize, data: &Path, listen: &str) -> Process {
        let setup = &self.setups[node].0;
        let name = self.name(node);
        let line = format!(
            "server --catalogue {} --listen {listen} --memory dram:{}MiB {} {} {} {}",
            self.addresses.join(","),
            setup.mib,
            setup.pools.join(" "),
            setup.options,
            self.path_options(data, setup.cert.unwrap_or(&name)),
            self.topology.http_option()
        );
        let before = setup.before.as_deref().unwrap_or("true");
        let namespace = setup.host.as_ref().map(|(namespace, _)| namespace.as_str());
        spawn(&binary(), &name, before, namespace, &line)
    }

    fn name(&self, node: usize) -> String {
        format!("n{}", self.first_node + node)
    }

    /// The address at which a node listens.
    #[must_use]
    pub fn address(&self, node: usize) -> String {
        let (setup, port) = &self.setups[node];
        let host = setup.host.as_ref().map_or("127.0.0.1", |(_, ip)| ip);
        format!("{host}:{port}")
    }

    /// Kills a node, and waits until the catalogue has declared it dead.
    pub fn lose(&mut self, node: usize) {
        self.nodes[node].kill();
        wait_until(SOON, "a dead node", || self.node(node)["state"] == "dead");
    }

    /// The problems that the catalogue reports of nodes, each as `NODE CAUSE`.
    #[must_use]
    pub fn problems(&self) -> Vec<String> {
        let nodes = self.client().health().expect("a report").nodes;
        Vec::from_iter(nodes.iter().map(|p| format!("{} {}", p.node, p.cause)))
    }

    /// A node's line of `node list`.
    #[must_use]
    pub fn node(&self, node: usize) -> Value {
        self.ok("node list")["nodes"][node].clone()
    }

    /// Runs commands as an administrator.
    #[must_use]
    pub fn mneme(&self) -> Mneme {
        self.mneme_at(CLIENT_HOST)
    }

    /// Runs commands as an administrator on `host`.
    #[must_use]
    pub fn mneme_at(&self, host: u32) -> Mneme {
        let mneme = Mneme::on(self.config()).in_folder(self.folder());
        match self.topology.namespace(host) {
            Some(namespace) => mneme.in_namespace(namespace),
            None => mneme,
        }
    }

    /// Runs commands with a new client's certificate, which names `tenant` if one is given.
    #[must_use]
    pub fn mneme_as(&self, name: &str, tenant: Option<&str>) -> Mneme {
        Mneme::on(self.principal_in(name, tenant)).in_folder(self.folder())
    }

    /// Runs commands that know only these members' addresses.
    #[must_use]
    pub fn mneme_of(&self, members: &[u64]) -> Mneme {
        let address = |id: &u64| self.addresses[*id as usize - 1].clone();
        let addresses: Vec<_> = members.iter().map(address).collect();
        Mneme::on(self.write_config("some", &addresses))
    }

    /// Runs a command that must succeed, and parses what it prints with `--json`.
    pub fn ok(&self, line: &str) -> Value {
        self.mneme().json(line)
    }

    /// Runs a command that must be refused with a line that has all of `parts`.
    pub fn refused(&self, line: &str, parts: &[&str]) -> Output {
        self.mneme().refused(1, line, parts)
    }
}

/// All processes together.
impl Fleet {
    /// The only process of a `mneme dev`.
    pub fn process(&mut self) -> &mut Process {
        assert!(self.dev.is_some(), "this fleet has separate processes");
        &mut self.meta
    }

    /// The nodes come first, so that the catalogue still answers while they stop.
    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        let members = self.other_members.iter_mut().chain([&mut self.meta]);
        self.nodes.iter_mut().chain(members)
    }

    /// Kills every process.
    pub fn kill_all(&mut self) {
        self.processes().for_each(Process::kill);
    }

    /// Stops every process cleanly.
    pub fn stop_all(&mut self) {
        self.processes().for_each(|process| process.stop(SOON));
    }

    /// Starts every process again after all have ended, and waits until they serve.
    pub fn start_all(&mut self) {
        let have_ended = self.processes().all(|process| process.ended().is_some());
        assert!(have_ended, "end it before it is started again");
        if let Some(dev) = &self.dev {
            self.meta = dev.start(self.files.folder());
            return;
        }
        // A member may wait for a majority, so all are started before the first is awaited.
        let members = 1..=self.addresses.len() as u64;
        for id in members.clone() {
            self.launch_member(id, Start::FromDisk);
        }
        for id in members {
            self.member(id).line("ready");
        }
        for node in 0..self.nodes.len() {
            self.start_again(node).line("ready");
        }
    }

    /// Like [`Fleet::start_all`], with other options of `mneme dev` from now on.
    pub fn start_all_with(&mut self, options: &[&str]) {
        let dev = self.dev.as_mut().expect("a `mneme dev`");
        dev.options = options.iter().map(|&option| option.to_owned()).collect();
        self.start_all();
    }

    /// Kills every process, starts them again, and waits until they serve.
    pub fn restart_all(&mut self) {
        self.kill_all();
        self.start_all();
    }

    /// The metrics of all members and nodes.
    #[must_use]
    pub fn metrics(&self) -> String {
        let page = |port| http::get(port, "/metrics").expect("an answer").body;
        self.http_ports().into_iter().map(page).collect()
    }

    /// The ports that answer `/healthz`, ascending for each process. There must be one.
    #[must_use]
    pub fn http_ports(&self) -> Vec<u16> {
        let members = std::iter::once(&self.meta).chain(&self.other_members);
        let ports = Vec::from_iter(members.chain(&self.nodes).flat_map(Process::tcp_ports));
        let answers = |port: &u16| http::get(*port, "/healthz").is_some_and(|r| r.status == 200);
        let found: Vec<u16> = ports.iter().copied().filter(answers).collect();
        assert!(!found.is_empty(), "none of {ports:?} answers /healthz");
        found
    }
}

/// The catalogue's members.
impl Fleet {
    /// The address of member 1.
    #[must_use]
    pub fn catalogue(&self) -> &str {
        &self.addresses[0]
    }

    /// A member's process.
    pub fn member(&mut self, id: u64) -> &mut Process {
        match id {
            1 => &mut self.meta,
            _ => &mut self.other_members[id as usize - 2],
        }
    }

    /// Starts a member that has ended, without waiting until it is admitted.
    pub fn launch_member(&mut self, id: u64, start: Start) -> &mut Process {
        *self.member(id) = self.topology.launch_member(self, id, start, "true");
        self.member(id)
    }

    /// Starts a member that has ended, and waits until it is admitted.
    pub fn start_member(&mut self, id: u64) {
        self.start_member_after(id, "true");
    }

    /// Like [`Fleet::start_member`], after the shell command `before`.
    pub fn start_member_after(&mut self, id: u64, before: &str) {
        let start = Start::AsAtFirst;
        *self.member(id) = self.topology.launch_member(self, id, start, before).ready();
    }

    /// Starts member 1 again after it has ended.
    pub fn start_meta(&mut self) {
        self.start_member(1);
    }

    /// Kills member 1 and starts it again.
    pub fn restart_meta(&mut self) {
        self.meta.kill();
        self.launch_member(1, Start::FromDisk).line("ready");
    }

    /// Kills member 1, deletes its data, and founds a new catalogue in its place.
    pub fn lose_catalogue(&mut self) {
        self.meta.kill();
        self.wipe_member(1);
        self.start_meta();
    }

    /// Deletes the data directory of a member that has ended.
    pub fn wipe_member(&self, id: u64) {
        std::fs::remove_dir_all(self.path(&format!("m{id}"))).expect("its disk");
    }

    /// Starts one more member, on the test's own host.
    pub fn add_member(&mut self) {
        self.files.addresses.push(free_address());
        let id = self.addresses.len() as u64;
        self.issue("catalogue", &format!("m{id}"));
        self.write_config("client", &self.addresses);
        let member = self.topology.launch_member(self, id, Start::Join, "true");
        self.other_members.push(member.ready());
    }

    /// Gives a member another address for its next start. Commands know it; running nodes do not.
    pub fn readdress(&mut self, id: u64) {
        self.files.addresses[id as usize - 1] = free_address();
        self.write_config("client", &self.addresses);
    }

    /// Starts a second process with a member's id, on another directory and port.
    #[must_use]
    pub fn launch_member_twin(&self, id: u64) -> Process {
        let listen = free_address();
        let join = self.addresses.join(",");
        let paths = self.path_options(&self.path(&format!("twin{id}")), &format!("m{id}"));
        let line = format!("meta --id {id} --listen {listen} --join {join} {paths}");
        spawn(&binary(), "another member", "true", None, &line)
    }

    /// The members as `meta list` shows them; none while nobody answers.
    #[must_use]
    pub fn members(&self) -> Vec<Value> {
        let list = self.mneme().run("meta list --json");
        match list.code {
            0 => list.json()["members"]
                .as_array()
                .cloned()
                .unwrap_or_default(),
            _ => vec![],
        }
    }

    /// Waits for a leader and returns its number.
    #[must_use]
    pub fn leader(&self) -> u64 {
        wait_for(READY, "a leader", || {
            let list = self.members();
            let leader = list.iter().find(|member| member["role"] == "leader")?;
            leader["id"].as_u64()
        })
    }
}
