//! A cluster by hand: an authority, a catalogue member and two nodes, each a process of its own,
//! started with the commands that the README shows.

use std::ops::Deref;

use crate::command::Mneme;
use crate::folder::ClusterFolder;
use crate::limits::READY;
use crate::ports::free_address;
use crate::process::Process;
use crate::wait::wait_until;

/// `mneme meta` and two `mneme server`.
pub struct Trio {
    /// The catalogue.
    pub meta: Process,
    /// The nodes `n1` and `n2`.
    pub servers: Vec<Process>,
    node_addresses: [String; 2],
    files: ClusterFolder,
}

impl Deref for Trio {
    type Target = ClusterFolder;

    fn deref(&self) -> &ClusterFolder {
        &self.files
    }
}

impl Trio {
    /// Makes certificates, starts the three, and waits until both nodes are known.
    ///
    /// # Panics
    /// If anything of it fails.
    #[must_use]
    pub fn start() -> Self {
        let files = ClusterFolder::new(vec![free_address()]);
        files.issue("node", "n1");
        files.issue("node", "n2");
        let mut trio = Self {
            meta: Self::meta(&files, "--init"),
            servers: Vec::new(),
            node_addresses: [free_address(), free_address()],
            files,
        };
        for index in 0..2 {
            let server = trio.server(index);
            trio.servers.push(server);
        }
        let mneme = trio.mneme();
        wait_until(READY, "two nodes that are alive", || {
            let output = mneme.run("status --json");
            output.code == 0 && alive(&output.json()) == 2
        });
        trio
    }

    fn meta(files: &ClusterFolder, options: &str) -> Process {
        let listen = &files.addresses[0];
        let line = format!("meta --id 1 --listen {listen} --http 127.0.0.1:0 {options}");
        Process::start("mneme meta", files.arguments(&line, "meta", "m1")).ready()
    }

    /// Kills the catalogue (`kill -9`) and starts it again.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn restart_meta(&mut self) {
        self.meta.kill();
        self.meta = Self::meta(&self.files, "");
    }

    /// Kills the catalogue, takes its disk away, and founds a new one in its place.
    ///
    /// # Panics
    /// If it does not become ready.
    pub fn lose_catalogue(&mut self) {
        self.meta.kill();
        std::fs::remove_dir_all(self.path("meta")).expect("its disk is there");
        self.meta = Self::meta(&self.files, "--init");
    }

    /// Starts node `index` (0 or 1), the first time or again.
    ///
    /// # Panics
    /// If it does not become ready.
    #[must_use]
    pub fn server(&self, index: usize) -> Process {
        self.launch(index).ready()
    }

    /// Starts node `index` without waiting until it serves.
    #[must_use]
    pub fn launch(&self, index: usize) -> Process {
        self.launch_over(index, &format!("n{}", index + 1), self.address(index))
    }

    /// Starts a second process with the certificate of node `index`, on another directory and port.
    #[must_use]
    pub fn launch_twin(&self, index: usize, data: &str) -> Process {
        self.launch_over(index, data, &free_address())
    }

    fn launch_over(&self, index: usize, data: &str, listen: &str) -> Process {
        let name = format!("n{}", index + 1);
        let line = format!(
            "server --catalogue {} --listen {listen} --memory dram:256MiB --http 127.0.0.1:0",
            self.catalogue()
        );
        let args = self.arguments(&line, data, &name);
        Process::start(&format!("mneme server {name}"), args)
    }

    /// Runs commands as the client `admin`.
    #[must_use]
    pub fn mneme(&self) -> Mneme {
        Mneme::on(self.config())
    }

    /// The address of the catalogue.
    #[must_use]
    pub fn catalogue(&self) -> &str {
        &self.addresses[0]
    }

    /// The address of node `index`.
    #[must_use]
    pub fn address(&self, index: usize) -> &str {
        &self.node_addresses[index]
    }
}

/// Nodes that `status --json` calls alive.
#[must_use]
pub fn alive(status: &serde_json::Value) -> usize {
    let nodes = status["nodes"].as_array().map_or(&[][..], Vec::as_slice);
    nodes.iter().filter(|node| node["alive"] == true).count()
}
