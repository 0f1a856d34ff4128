//! A whole cluster in one process: a catalogue, nodes and certificates in one directory.
//!
//! ```text
//! DIR/lock                       held while the cluster runs
//! DIR/client.toml                for clients
//! DIR/certs/{authority,catalogue,client,node-N}
//! DIR/catalogue[-N]              a catalogue member's data
//! DIR/nodes/node-N               a node's data
//! ```

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Instant, SystemTime};

use anyhow::{Context, anyhow, bail};
use mneme_client::{Client, ClientConfig, RdmaError};
use mneme_memory::PoolSpec;
use mneme_net::cert::{CA_FILE, CERT_FILE};
use mneme_net::limits::CERT_WARNINGS;
use mneme_net::{CertError, HostPort, Identity, Role, cert, private};
use mneme_proto::map::TableState;
use mneme_server::limits::SERVING_THREADS_MAX;
use mneme_server::{Node, NodeHandle, NodeSettings, preflight};
use rustix::fs::{FlockOperation, flock};
use tokio::task::JoinSet;

use crate::limits::{CLOSE_WAIT, LOCK_WAIT, READY_POLL};
use crate::members::{self, Members};
use crate::serving::ServingArgs;

/// The path of the admin's certificate, relative to the cluster's directory.
const CLIENT_IDENTITY: &str = "certs/client";

/// The options of a cluster in one process.
#[derive(Debug)]
pub struct ClusterOptions {
    /// The cluster's directory; it is created if it does not exist.
    pub dir: PathBuf,
    /// The number of storage nodes. The default is the number found in `dir`, or 1.
    pub nodes: Option<u32>,
    /// The number of catalogue members. The default is the number found in `dir`, or 1.
    pub members: Option<u32>,
    /// Where the catalogue answers; further members and nodes take free ports of the same address.
    pub listen: SocketAddr,
    /// The pools of each node.
    pub memory: Vec<PoolSpec>,
    /// Where the catalogue serves HTTP; nodes take free ports of the same address.
    pub http: Option<SocketAddr>,
    /// How each node serves.
    pub serving: ServingArgs,
}

impl ClusterOptions {
    /// The settings of one node.
    fn of_node(
        &self,
        identity: Identity,
        catalogue: Vec<HostPort>,
        threads: usize,
    ) -> NodeSettings {
        let name = &identity.principal().name;
        let pools = self.memory.iter().map(|pool| pool.for_node(name)).collect();
        let data = self.dir.join("nodes").join(name);
        let free_port = |addr: SocketAddr| SocketAddr::new(addr.ip(), 0);
        let listen = free_port(self.listen);
        let mut settings = self
            .serving
            .settings(identity, listen, catalogue, pools, data, threads);
        settings.options.http = self.http.map(free_port);
        settings
    }
}

/// A running cluster.
#[derive(Debug)]
pub struct Cluster {
    catalogue: Members,
    nodes: Vec<(String, NodeHandle)>,
    config: PathBuf,
    /// Whether the directory held no cluster before.
    pub is_new: bool,
    /// Locked until the process ends or this is dropped.
    _lock: File,
}

impl Cluster {
    /// Starts the catalogue and the nodes, and returns when all listen. Needs a multi-threaded
    /// runtime.
    ///
    /// # Errors
    /// The directory is in use or does not fit the options, a certificate cannot be made, or a
    /// member or node cannot start. Whatever had started is stopped again.
    pub async fn start(mut options: ClusterOptions) -> anyhow::Result<Self> {
        let dir = &options.dir;
        private::directory(dir, is_own).with_context(|| dir.display().to_string())?;
        let lock = lock_soon(dir).await?;
        let is_new = !dir.join("nodes").exists();
        let names = node_names(dir, options.nodes)?;
        let device = options.memory.iter().find(|pool| pool.device.is_some());
        if let Some(pool) = device.filter(|_| names.len() > 1) {
            bail!("pool '{pool}': only one node can own a device: give --nodes 1");
        }
        let bytes_beside_pools = crate::cgroup::fit(&mut options.memory, names.len());
        let threads = options.serving.threads(names.len());
        let planned = preflight::Nodes {
            count: names.len(),
            threads: threads.min(SERVING_THREADS_MAX),
            pools: &options.memory,
        };
        planned.check()?;
        let config = dir.join("client.toml");
        let settings = read_client_config(&config)?;
        let certs = Certificates::new(dir)?;
        let identity = |name: &str| certs.identity(Role::Catalogue, name);
        let catalogue =
            Members::start(dir, options.members, options.listen, options.http, identity).await?;
        let addresses = catalogue.addresses();
        // Write the client's files before the nodes start: they may wait for `mneme catalogue
        // rebuild`, which needs these files.
        certs.identity(Role::Admin, "client")?;
        write_client_config(&config, &settings, addresses.clone())?;
        // Check for a device here, so that the warning is logged once and not by every node.
        let opened = options.serving.rdma.choice().open();
        let absent = opened
            .err()
            .filter(|why| matches!(why, RdmaError::NoDevice(_)));
        options.serving.rdma.no_rdma |= absent.is_some();
        let mut starting = JoinSet::new();
        for name in names {
            let identity = certs.identity(Role::Node, &name)?;
            let mut node = options.of_node(identity, addresses.clone(), threads);
            node.bytes_beside_pools = bytes_beside_pools;
            node.is_host_checked = true;
            starting
                .spawn_blocking(move || Node::start_with_settings(node).map(|node| (name, node)));
        }
        let mut nodes = Vec::new();
        let mut refused = None;
        while let Some(started) = starting.join_next().await {
            match started.context("starting a node")? {
                Ok(node) => nodes.push(node),
                Err(error) => refused = refused.or(Some(error)),
            }
        }
        if let Some(error) = refused {
            // Shut down in order, so that the error is not buried under logs about lost links.
            drop(nodes);
            catalogue.shutdown().await;
            return Err(error.into());
        }
        if let Some(why) = absent {
            tracing::warn!("clients on other hosts use TCP or QUIC: {why}");
        }
        nodes.sort_by(|a, b| a.0.cmp(&b.0));
        Ok(Self {
            catalogue,
            nodes,
            config,
            is_new,
            _lock: lock,
        })
    }

    /// The clients' configuration file, in the directory as it was named.
    #[must_use]
    pub fn config(&self) -> &Path {
        &self.config
    }

    /// The configuration of the cluster's admin, without the user's own settings in `client.toml`.
    #[must_use]
    pub fn admin_config(&self) -> ClientConfig {
        let identity = self.config.with_file_name(CLIENT_IDENTITY);
        ClientConfig::new(self.catalogue.addresses(), identity)
    }

    /// The name and HTTP address of each catalogue member and node.
    pub fn http(&self) -> impl Iterator<Item = (String, SocketAddr)> {
        let nodes = self.nodes.iter();
        let nodes = nodes.filter_map(|(name, node)| Some((name.clone(), node.http_addr()?)));
        self.catalogue.http().chain(nodes)
    }

    /// Waits until every shard of every table serves, except those that are lost or out of service.
    ///
    /// # Errors
    /// The client cannot connect, or the cluster does not answer.
    pub async fn served(&self) -> anyhow::Result<()> {
        while !self.nodes.iter().all(|(_, node)| node.ready()) {
            tokio::time::sleep(READY_POLL).await;
        }
        let client = Client::connect(self.admin_config()).await?;
        while !all_served(&client, self.nodes.len()).await? {
            tokio::time::sleep(READY_POLL).await;
        }
        client.close().await;
        Ok(())
    }

    /// Waits until a catalogue member or node stops by itself, and returns which one and why.
    pub async fn failed(&self) -> String {
        let mut nodes = JoinSet::new();
        for (name, handle) in &self.nodes {
            let name = name.clone();
            let node = handle.node().clone();
            nodes.spawn(async move { format!("{name} stopped: {}", node.failed().await) });
        }
        tokio::select! {
            why = self.catalogue.failed() => why,
            Some(Ok(why)) = nodes.join_next() => why,
        }
    }

    /// Closes everything, within two seconds.
    pub async fn shutdown(self) {
        let closed = async {
            // Stop the nodes first, because they report the ends of their logs to the catalogue.
            let mut finishing = JoinSet::new();
            for (_, node) in self.nodes {
                finishing.spawn_blocking(|| {
                    node.finish_log();
                    node
                });
            }
            // Shut down concurrently, because each part waits a while to notify its peers.
            let mut closing = JoinSet::new();
            while let Some(Ok(node)) = finishing.join_next().await {
                closing.spawn_blocking(|| node.shutdown());
            }
            closing.spawn(self.catalogue.shutdown());
            while closing.join_next().await.is_some() {}
        };
        close_in_time(closed).await;
    }
}

/// Waits for a shutdown, but no longer than [`CLOSE_WAIT`].
pub async fn close_in_time(closed: impl Future<Output = ()>) {
    if tokio::time::timeout(CLOSE_WAIT, closed).await.is_err() {
        tracing::warn!("the shutdown timed out; no acknowledged write is lost");
    }
}

async fn all_served(client: &Client, nodes: usize) -> anyhow::Result<bool> {
    let status = client.status().await?;
    if status.nodes.iter().filter(|node| node.alive).count() < nodes {
        return Ok(false);
    }
    // A node that is ready has reported every shard that it could load or recover.
    let mut states = status.tables.iter().map(|table| table.state);
    Ok(states.all(|state| state != TableState::Creating))
}

/// Calls [`lock`], and retries briefly in case a killed process has not exited yet.
async fn lock_soon(dir: &Path) -> anyhow::Result<File> {
    let until = Instant::now() + LOCK_WAIT;
    loop {
        match lock(dir) {
            Err(_) if Instant::now() < until => tokio::time::sleep(READY_POLL).await,
            done => return done,
        }
    }
}

/// Locks the directory for this process. The error names the process that holds the lock.
fn lock(dir: &Path) -> anyhow::Result<File> {
    let path = dir.join("lock");
    let named = || path.display().to_string();
    let mut file = File::options()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .with_context(named)?;
    if let Err(error) = flock(&file, FlockOperation::NonBlockingLockExclusive) {
        if error != rustix::io::Errno::WOULDBLOCK {
            bail!(
                "cannot lock {}: {error}: give a --data on a local disk",
                named()
            );
        }
        let mut holder = String::new();
        // The process id only improves the message, so a failed read is ignored.
        let _ = file.read_to_string(&mut holder);
        bail!(
            "{} is in use by another mneme (process {}): stop it, or give another --data",
            dir.display(),
            holder.trim()
        );
    }
    // Writing the process id may fail on a full disk; the lock holds without it.
    let _ = file
        .set_len(0)
        .and_then(|()| writeln!(file, "{}", std::process::id()));
    Ok(file)
}

/// Returns the names of the nodes to start: `node-1`, `node-2` and so on. Fails if `asked` would
/// leave out a node that has data, because its shards would be unavailable.
fn node_names(dir: &Path, asked: Option<u32>) -> anyhow::Result<Vec<String>> {
    let name = |at: u32| format!("node-{at}");
    let has_data = |at: &u32| dir.join("nodes").join(name(*at)).exists();
    let existing = (1..).take_while(has_data).last().unwrap_or(0);
    let nodes = asked.unwrap_or(existing.max(1));
    if nodes < existing {
        bail!(
            "{} holds {existing} nodes with shards: give --nodes {existing} or more",
            dir.display()
        );
    }
    Ok((1..=nodes).map(name).collect())
}

/// The certificates of a cluster in one process. Missing ones are issued on demand.
struct Certificates {
    dir: PathBuf,
}

impl Certificates {
    fn new(dir: &Path) -> anyhow::Result<Self> {
        let certs = Self {
            dir: dir.join("certs"),
        };
        let authority = certs.authority();
        if !authority.join(CA_FILE).exists() {
            cert::init_authority(&authority)?;
        }
        Ok(certs)
    }

    fn authority(&self) -> PathBuf {
        self.dir.join("authority")
    }

    /// The identity of a node, catalogue member or client. Its certificate is issued at the first
    /// start, and again if it expires soon or has another role.
    fn identity(&self, role: Role, name: &str) -> Result<Identity, CertError> {
        let dir = self.dir.join(name);
        let exists = dir.join(CERT_FILE).exists();
        let lasts = |loaded: &Identity| {
            cert::left(loaded.not_after(), SystemTime::now()) > CERT_WARNINGS[0]
        };
        match exists.then(|| Identity::load(&dir)) {
            Some(Ok(loaded)) if loaded.principal().role == role && lasts(&loaded) => Ok(loaded),
            Some(Err(error)) if !matches!(error, CertError::Expired { .. }) => Err(error),
            Some(_) | None => {
                cert::issue(&self.authority(), role, name, &dir)?;
                Identity::load(&dir)
            }
        }
    }
}

/// Whether a file of this name belongs in a cluster's directory.
fn is_own(name: &str) -> bool {
    let files = [
        "lock",
        "client.toml",
        "client.toml.tmp",
        "nodes",
        "certs",
        CONSOLE_TOKEN,
    ];
    files.contains(&name) || members::number(name).is_some()
}

/// The file in the cluster's directory that holds the console's token.
pub const CONSOLE_TOKEN: &str = "console.token";

/// The settings in `client.toml`; empty before the first start.
fn read_client_config(path: &Path) -> anyhow::Result<toml::Table> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.parse().map_err(|error: toml::de::Error| {
        let before = text.bytes().take(error.span().map_or(0, |span| span.start));
        let line = 1 + before.filter(|byte| *byte == b'\n').count();
        let path = path.display();
        let why = error.message();
        anyhow!("'{path}', line {line}: {why}: correct the file, or remove it")
    })
}

/// Writes this cluster's `catalogue` and `identity` into `client.toml`. Other keys are kept, so
/// that a user's setting such as `rdma = "off"` survives a restart.
fn write_client_config(
    path: &Path,
    old: &toml::Table,
    catalogue: Vec<HostPort>,
) -> anyhow::Result<()> {
    let fresh = ClientConfig::new(catalogue, CLIENT_IDENTITY).to_toml()?;
    if old.is_empty() {
        return write_whole(path, &fresh);
    }
    let own = |(key, _): &(String, _)| matches!(key.as_str(), "catalogue" | "identity");
    let mut new = old.clone();
    new.extend(fresh.parse::<toml::Table>()?.into_iter().filter(own));
    if new == *old {
        Ok(())
    } else {
        write_whole(path, &new.to_string())
    }
}

/// Writes a small file atomically: a reader sees the old or the new contents.
fn write_whole(path: &Path, text: &str) -> anyhow::Result<()> {
    let temporary = path.with_extension("toml.tmp");
    private::create(&temporary)
        .and_then(|mut file| file.write_all(text.as_bytes()))
        .and_then(|()| fs::rename(&temporary, path))
        .with_context(|| path.display().to_string())
}

#[cfg(test)]
mod tests {
    use mneme_client::Rdma;

    use super::*;

    #[test]
    fn a_directory_is_locked_by_one_process() {
        let dir = tempfile::tempdir().expect("a folder");
        let held = lock(dir.path()).expect("free");
        let error = lock(dir.path()).expect_err("taken").to_string();
        let line = format!("in use by another mneme (process {})", std::process::id());
        assert!(error.contains(&line), "{error}");
        drop(held);
        lock(dir.path()).expect("free again");
    }

    #[test]
    fn nodes_with_data_are_not_left_out() {
        let dir = tempfile::tempdir().expect("a folder");
        assert_eq!(node_names(dir.path(), None).expect("one"), ["node-1"]);
        for name in ["node-1", "node-2"] {
            fs::create_dir_all(dir.path().join("nodes").join(name)).expect("made");
        }
        assert_eq!(
            node_names(dir.path(), None).expect("two"),
            ["node-1", "node-2"]
        );
        assert_eq!(node_names(dir.path(), Some(3)).expect("three").len(), 3);
        let error = node_names(dir.path(), Some(1))
            .expect_err("fewer")
            .to_string();
        assert!(error.contains("holds 2 nodes"), "{error}");
    }

    #[test]
    fn the_clients_file_keeps_the_users_settings() {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("client.toml");
        let start = |address: &str| {
            let catalogue = vec![address.parse().expect("an address")];
            let old = read_client_config(&path).expect("TOML");
            write_client_config(&path, &old, catalogue.clone()).expect("written");
            let config = ClientConfig::load(&path).expect("valid");
            assert_eq!(config.catalogue, catalogue);
            (config.rdma, fs::read_to_string(&path).expect("there"))
        };
        let fresh = start("127.0.0.1:1");
        let edited = format!("{}rdma = 'off' # not encrypted\n", fresh.1);
        fs::write(&path, &edited).expect("edited");
        assert_eq!(start("127.0.0.1:1"), (Rdma::Off, edited));
        assert_eq!(start("127.0.0.1:2").0, Rdma::Off);
        fs::write(&path, "\nrdma = off").expect("spoilt");
        let error = read_client_config(&path).expect_err("no TOML").to_string();
        assert!(error.contains("line 2"), "{error}");
    }

    #[test]
    fn certificates_are_made_once() {
        let dir = tempfile::tempdir().expect("a folder");
        let read = || fs::read(dir.path().join("certs/node-1/cert.pem")).expect("a certificate");
        let identity = || {
            let certs = Certificates::new(dir.path()).expect("an authority");
            certs.identity(Role::Node, "node-1").expect("an identity")
        };
        assert_eq!(identity().principal().name, "node-1");
        let first = read();
        identity();
        assert_eq!(read(), first);
        let certs = Certificates::new(dir.path()).expect("an authority");
        let other = certs.identity(Role::Admin, "node-1").expect("an identity");
        assert_eq!(other.principal().role, Role::Admin);
    }
}
