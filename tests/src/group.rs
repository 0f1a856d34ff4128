//! A manually started cluster of three catalogue members and one node, each in its own process.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mneme_client::ClientConfig;
use mneme_client::blocking::Client;
use serde_json::Value;
use tempfile::TempDir;

use crate::command::Mneme;
use crate::hosts::{Hosts, SmallDisk};
use crate::limits::READY;
use crate::ports::free_port;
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
    addresses: Vec<String>,
    config: PathBuf,
    folder: TempDir,
}

fn issue(mneme: &Mneme, role: &str, name: &str) {
    let out = format!("certs/{name}");
    let issue = ["cert", "issue", name, "--authority", "ca", "--role", role];
    mneme.ok(&[&issue[..], &["--out", &out]].concat());
}

fn write_client(config: &Path, addresses: &[String]) {
    let text = format!("catalogue = {addresses:?}\nidentity = \"certs/admin\"\n");
    std::fs::write(config, text).expect("writable");
}

impl Topology {
    fn namespace(&self, host: u32) -> Option<String> {
        let hosts = self.hosts.as_ref()?;
        Some(hosts.namespace(host))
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
        let folder = TempDir::new().expect("a temporary directory");
        let mneme = Mneme::new().in_folder(folder.path());
        mneme.ok(&["cert", "init", "ca"]);
        let members = ["m1", "m2", "m3"].map(|name| ("catalogue", name));
        for (role, name) in members
            .into_iter()
            .chain([("node", "n1"), ("admin", "admin")])
        {
            issue(&mneme, role, name);
        }
        let address = |host| match &topology.hosts {
            Some(hosts) => format!("{}:7400", hosts.address(host)),
            None => format!("127.0.0.1:{}", free_port()),
        };
        let addresses: Vec<_> = (1..=3).map(address).collect();
        let config = folder.path().join("client.toml");
        write_client(&config, &addresses);
        let path = |name: &str| folder.path().join(name).display().to_string();
        let catalogue = addresses.join(",");
        let node = [
            "server",
            "--listen",
            &address(NODE_HOST),
            "--memory",
            "dram:256MiB",
            "--catalogue",
            &catalogue,
            "--data",
            &path("n1"),
            "--cert",
            &path("certs/n1"),
        ]
        .map(String::from);
        let mut members = BTreeMap::new();
        for id in 1..=3 {
            let mut member = Self::launch(&folder, &topology, &addresses, id, id > 1);
            member.line("ready");
            members.insert(id, member);
        }
        let host = topology.namespace(NODE_HOST);
        let mut server = Process::start_in(host.as_deref(), "mneme server", node);
        server.line("ready");
        let group = Self {
            members,
            server,
            topology,
            addresses,
            config,
            folder,
        };
        wait_until(READY, "three votes and a node", || {
            let status = group.mneme().run(&["status", "--json"]);
            status.code == 0 && alive(&status.json()) == 1 && group.list().len() == 3
        });
        group
    }

    /// Starts a member's process, which prints `ready` once it has been admitted.
    fn launch(
        folder: &TempDir,
        topology: &Topology,
        addresses: &[String],
        id: u64,
        joins: bool,
    ) -> Process {
        let path = |name: String| folder.path().join(name).display().to_string();
        let (number, listen) = (id.to_string(), &addresses[id as usize - 1]);
        let data = match &topology.disk {
            Some(disk) if id == 2 => disk.path().join("data").display().to_string(),
            _ => path(format!("d{id}")),
        };
        let cert = path(format!("certs/m{id}"));
        let base = [
            "meta", "--id", &number, "--listen", listen, "--data", &data, "--cert", &cert,
        ];
        let others: Vec<_> = addresses.iter().filter(|other| *other != listen).collect();
        let others = others
            .iter()
            .map(|other| other.as_str())
            .collect::<Vec<_>>()
            .join(",");
        let begin: &[&str] = match joins {
            false => &["--init"],
            true => &["--join", &others],
        };
        let (host, name) = (topology.namespace(id as u32), format!("mneme meta {id}"));
        Process::start_in(host.as_deref(), &name, [&base, begin].concat())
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
        self.addresses[id as usize - 1] = format!("127.0.0.1:{}", free_port());
        write_client(&self.config, &self.addresses);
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
        let process = Self::launch(&self.folder, &self.topology, &self.addresses, id, joins);
        self.members.insert(id, process);
        self.member(id)
    }

    /// Starts another process with a member's number, over a disk of its own.
    #[must_use]
    pub fn second(&self, id: u64) -> Process {
        let path = |name: String| self.folder.path().join(name).display().to_string();
        let (number, listen) = (id.to_string(), format!("127.0.0.1:{}", free_port()));
        let (data, cert) = (path(format!("second{id}")), path(format!("certs/m{id}")));
        let join = self.addresses.join(",");
        let process = [
            "meta", "--id", &number, "--listen", &listen, "--data", &data, "--cert", &cert,
            "--join", &join,
        ];
        Process::start_in(None, "another member", process)
    }

    /// Starts a further member after the first three. It is not put on a host of its own.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn join(&mut self) {
        self.addresses.push(format!("127.0.0.1:{}", free_port()));
        let id = self.addresses.len() as u64;
        let mneme = Mneme::new().in_folder(self.folder.path());
        issue(&mneme, "catalogue", &format!("m{id}"));
        write_client(&self.config, &self.addresses);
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
        let disk = self.folder.path().join(format!("d{id}"));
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
        let config = self.folder.path().join("some.toml");
        write_client(&config, &addresses);
        Mneme::on(config)
    }

    /// The members as `meta list` shows them; none while nobody answers.
    #[must_use]
    pub fn list(&self) -> Vec<Value> {
        let list = self.mneme().run(&["meta", "list", "--json"]);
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
        let mneme = Mneme::on(&self.config);
        match self.topology.namespace(host) {
            Some(namespace) => mneme.in_namespace(namespace),
            None => mneme,
        }
    }

    /// A new client.
    ///
    /// # Panics
    /// If it cannot connect.
    #[must_use]
    pub fn client(&self) -> Client {
        let config = ClientConfig::load(&self.config).expect("a valid client.toml");
        Client::connect(config).expect("the catalogue answers")
    }
}
