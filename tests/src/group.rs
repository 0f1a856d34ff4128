//! A manually started cluster of three catalogue members and one node, each in its own process.

use std::collections::BTreeMap;
use std::ops::Deref;

use serde_json::Value;

use crate::command::Mneme;
use crate::folder::ClusterFolder;
use crate::hosts::{Hosts, SmallDisk};
use crate::limits::READY;
use crate::ports::free_address;
use crate::process::Process;
use crate::trio::alive;
use crate::wait::{wait_for, wait_until};

/// The host of commands and clients, if the group has hosts. Member N runs on host N.
pub const CLIENT_HOST: u32 = 4;

/// The host of the node.
pub const NODE_HOST: u32 = 5;

/// Optional separate hosts and a small disk for a group's processes.
#[derive(Debug, Default)]
pub struct Topology {
    /// One host for each process, and any others that the test needs.
    pub hosts: Option<Hosts>,
    /// The disk for the data of member 2.
    pub disk: Option<SmallDisk>,
}

/// Three `mneme meta` and one `mneme server`.
pub struct Group {
    /// The members that run, by number.
    pub members: BTreeMap<u64, Process>,
    /// The node.
    pub server: Process,
    /// The hosts and the disk that the processes use.
    pub topology: Topology,
    files: ClusterFolder,
}

impl Topology {
    fn namespace(&self, host: u32) -> Option<String> {
        let hosts = self.hosts.as_ref()?;
        Some(hosts.namespace(host))
    }
}

impl Deref for Group {
    type Target = ClusterFolder;

    fn deref(&self) -> &ClusterFolder {
        &self.files
    }
}

impl Group {
    /// Starts one member with `--init`, two with `--join`, and the node.
    ///
    /// # Panics
    /// If anything of it fails.
    #[must_use]
    pub fn start() -> Self {
        Self::start_at(Topology::default())
    }

    /// Starts the group on the given hosts and disk.
    ///
    /// # Panics
    /// If anything of it fails.
    #[must_use]
    pub fn start_at(topology: Topology) -> Self {
        let address = |host| match &topology.hosts {
            Some(hosts) => format!("{}:7400", hosts.address(host)),
            None => free_address(),
        };
        let files = ClusterFolder::new((1..=3).map(address).collect());
        files.issue("catalogue", "m2");
        files.issue("catalogue", "m3");
        files.issue("node", "n1");
        let start = |id| (id, Self::launch(&files, &topology, id, id > 1).ready());
        let members = (1..=3).map(start).collect();
        let (listen, catalogue) = (address(NODE_HOST), files.addresses.join(","));
        let line = format!("server --listen {listen} --memory dram:256MiB --catalogue {catalogue}");
        let node = files.arguments(&line, "n1", "n1");
        let host = topology.namespace(NODE_HOST);
        let server = Process::start_in(host.as_deref(), "mneme server", node).ready();
        let group = Self {
            members,
            server,
            topology,
            files,
        };
        wait_until(READY, "three votes and a node", || {
            let status = group.mneme().run("status --json");
            status.code == 0 && alive(&status.json()) == 1 && group.list().len() == 3
        });
        group
    }

    /// Starts a member's process, which prints `ready` once it has been admitted.
    fn launch(files: &ClusterFolder, topology: &Topology, id: u64, joins: bool) -> Process {
        let mut others = files.addresses.clone();
        let listen = others.remove(id as usize - 1);
        let data = match &topology.disk {
            Some(disk) if id == 2 => disk.path().join("data").display().to_string(),
            _ => format!("d{id}"),
        };
        let begin = match joins {
            false => "--init".into(),
            true => format!("--join {}", others.join(",")),
        };
        let line = format!("meta --id {id} --listen {listen} {begin}");
        let args = files.arguments(&line, &data, &format!("m{id}"));
        let (host, name) = (topology.namespace(id as u32), format!("mneme meta {id}"));
        Process::start_in(host.as_deref(), &name, args)
    }

    /// Starts a member again.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn restart(&mut self, id: u64) {
        self.begin(id).line("ready");
    }

    /// Gives a member another address for its next start. Commands know it; the node does not.
    pub fn readdress(&mut self, id: u64) {
        self.files.addresses[id as usize - 1] = free_address();
        self.write_config("client", "admin", &self.addresses);
    }

    /// Restarts a member without `--join`, and does not wait for it.
    pub fn begin_alone(&mut self, id: u64) -> &mut Process {
        self.begin_as(id, false)
    }

    /// Restarts a member without waiting until it is admitted.
    pub fn begin(&mut self, id: u64) -> &mut Process {
        self.begin_as(id, id > 1)
    }

    /// Restarts any member with `--join`, and does not wait for it.
    pub fn begin_joining(&mut self, id: u64) -> &mut Process {
        self.begin_as(id, true)
    }

    fn begin_as(&mut self, id: u64, joins: bool) -> &mut Process {
        let process = Self::launch(&self.files, &self.topology, id, joins);
        self.members.insert(id, process);
        self.member(id)
    }

    /// Starts another process with a member's number, over a disk of its own.
    #[must_use]
    pub fn second(&self, id: u64) -> Process {
        let (listen, join) = (free_address(), self.addresses.join(","));
        let line = format!("meta --id {id} --listen {listen} --join {join}");
        let args = self.arguments(&line, &format!("second{id}"), &format!("m{id}"));
        Process::start("another member", args)
    }

    /// Starts a further member after the first three. It is not put on a host of its own.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn join(&mut self) {
        self.files.addresses.push(free_address());
        let id = self.addresses.len() as u64;
        self.issue("catalogue", &format!("m{id}"));
        self.write_config("client", "admin", &self.addresses);
        self.restart(id);
    }

    /// A member's process.
    ///
    /// # Panics
    /// If there is none.
    pub fn member(&mut self, id: u64) -> &mut Process {
        self.members.get_mut(&id).expect("it was started")
    }

    /// Deletes the data directory of a stopped member.
    ///
    /// # Panics
    /// If the member has no data directory.
    pub fn wipe(&self, id: u64) {
        let disk = self.folder().join(format!("d{id}"));
        std::fs::remove_dir_all(disk).expect("its disk");
    }

    /// Runs commands that know only these members' addresses.
    ///
    /// # Panics
    /// If their file cannot be written.
    #[must_use]
    pub fn mneme_of(&self, members: &[u64]) -> Mneme {
        let address = |id: &u64| self.addresses[*id as usize - 1].clone();
        let addresses: Vec<_> = members.iter().map(address).collect();
        Mneme::on(self.write_config("some", "admin", &addresses))
    }

    /// The members as `meta list` shows them; none while nobody answers.
    #[must_use]
    pub fn list(&self) -> Vec<Value> {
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
    ///
    /// # Panics
    /// If no leader appears in time.
    #[must_use]
    pub fn leader(&self) -> u64 {
        wait_for(READY, "a leader", || {
            let list = self.list();
            let leader = list.iter().find(|member| member["role"] == "leader")?;
            leader["id"].as_u64()
        })
    }

    /// Runs commands as the client `admin`.
    #[must_use]
    pub fn mneme(&self) -> Mneme {
        self.mneme_at(CLIENT_HOST)
    }

    /// Runs commands as the client `admin` on `host`.
    #[must_use]
    pub fn mneme_at(&self, host: u32) -> Mneme {
        let mneme = Mneme::on(self.config());
        match self.topology.namespace(host) {
            Some(namespace) => mneme.in_namespace(namespace),
            None => mneme,
        }
    }
}
