//! One or three catalogue members and any number of nodes, each with its own memory, disk and
//! limits. It uses the command line only, so it runs with the binary of any release.

use std::ops::Deref;
use std::path::{Path, PathBuf};

use serde_json::Value;

use crate::command::{Mneme, Output};
use crate::folder::ClusterFolder;
use crate::limits::SOON;
use crate::ports::free_port;
use crate::process::{Process, Signal, binary};
use crate::wait::wait_until;

/// How a node is started.
#[derive(Debug, Clone, Default)]
pub struct NodeSetup {
    /// The node's pool, in MiB.
    pub mib: u64,
    /// The node's further pools.
    pub pools: Vec<String>,
    /// The node's data directory, if not in the fleet's folder.
    pub data: Option<PathBuf>,
    /// A shell command that runs before it, in its process.
    pub before: Option<String>,
    /// The name in its certificate, if not its own.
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
}

/// `mneme meta`, and `mneme server` as `n0`, `n1` and so on.
pub struct Fleet {
    /// The member.
    pub meta: Process,
    /// Members 2 and 3, if the fleet has them.
    pub other_members: Vec<Process>,
    /// The nodes.
    pub nodes: Vec<Process>,
    setups: Vec<(NodeSetup, u16)>,
    files: ClusterFolder,
}

/// Starts the member at index `at` of `addresses`. `before` is a shell command.
fn member(folder: &Path, addresses: &[String], at: usize, before: &str) -> Process {
    let (id, listen, folder) = (at + 1, &addresses[at], folder.display());
    let start = match at {
        0 => "--init".into(),
        _ => format!("--join {}", addresses[0]),
    };
    let line = format!(
        "{before} && exec '{}' meta --id {id} --listen {listen} --data '{folder}/m{id}' \
         --cert '{folder}/certs/m1' {start} --http 127.0.0.1:0",
        binary().display()
    );
    Process::of(Path::new("sh"), "mneme meta", ["-c", &line]).ready()
}

impl Deref for Fleet {
    type Target = ClusterFolder;

    fn deref(&self) -> &ClusterFolder {
        &self.files
    }
}

impl Fleet {
    /// Starts the member, and nodes with pools of so many MiB.
    ///
    /// # Panics
    /// If any step fails. All other methods also panic on failure.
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
        let files = ClusterFolder::new(addresses.collect());
        let start = |at| member(files.folder(), &files.addresses, at, "true");
        let (meta, other_members) = (start(0), (1..members).map(start).collect());
        let mut fleet = Self {
            meta,
            other_members,
            nodes: Vec::new(),
            setups: Vec::new(),
            files,
        };
        for &mib in pools_mib {
            fleet.add(NodeSetup::with_mib(mib)).line("ready");
        }
        fleet
    }

    /// Starts one more node, without waiting for it.
    pub fn add(&mut self, setup: NodeSetup) -> &mut Process {
        let node = self.nodes.len();
        self.issue("node", &format!("n{node}"));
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
        self.nodes[node].signal(Signal::TERM);
        assert!(self.nodes[node].wait(SOON).success());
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

    /// Starts the member again after it has ended.
    pub fn start_meta(&mut self) {
        self.start_member(0, "true");
    }

    /// The process of the member with the id `at + 1`.
    pub fn member(&mut self, at: usize) -> &mut Process {
        match at {
            0 => &mut self.meta,
            _ => &mut self.other_members[at - 1],
        }
    }

    /// Starts a member that has ended, after the shell command `before`.
    pub fn start_member(&mut self, at: usize, before: &str) {
        *self.member(at) = member(self.folder(), &self.addresses, at, before);
    }

    /// Kills the member and starts it again.
    pub fn restart_meta(&mut self) {
        self.meta.kill();
        self.start_meta();
    }

    fn launch(&self, node: usize) -> Process {
        let ((setup, port), name) = (&self.setups[node], format!("n{node}"));
        let (enter, address) = match &setup.host {
            Some((namespace, address)) => (format!("ip netns exec {namespace}"), address.as_str()),
            None => (String::new(), "127.0.0.1"),
        };
        let line = format!(
            "{} && exec {enter} '{}' server --catalogue {} --listen {address}:{port} \
             --memory dram:{}MiB {} {} --data '{}' --cert '{}' --http 127.0.0.1:0",
            setup.before.as_deref().unwrap_or("true"),
            binary().display(),
            self.addresses.join(","),
            setup.mib,
            setup.pools.join(" "),
            setup.options,
            setup.data.as_ref().unwrap_or(&self.path(&name)).display(),
            self.path("certs")
                .join(setup.cert.unwrap_or(&name))
                .display(),
        );
        Process::of(Path::new("sh"), &name, ["-c", &line])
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

    /// Runs commands as the client `admin`.
    #[must_use]
    pub fn mneme(&self) -> Mneme {
        Mneme::on(self.config()).in_folder(self.folder())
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
