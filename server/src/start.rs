//! Starting and stopping a node. This is the only module that knows the node, its serving threads
//! and its HTTP server.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, Once, mpsc};
use std::time::Duration;

use mneme_host::blocking::{Thread, cores};
use mneme_memory::pool::machine_bytes;
use mneme_memory::{Pool, PoolSpec};
use mneme_net::advertise::advertised;
use mneme_net::background::boxed;
use mneme_net::catalogue::CatalogueLink;
use mneme_net::http::HttpServer;
use mneme_net::local::boot_id;
use mneme_net::rdma::Rdma;
use mneme_net::tcp::TcpMode;
use mneme_net::{Endpoint, HostPort, Identity, LinkOptions};
use mneme_proto::schema::validate_name;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::timeout;

use crate::caches::files::CacheDir;
use crate::http::{NodeProbe, StartupProbe};
use crate::limits::{
    BACKGROUND_THREADS, Budget, CLOSE_WAIT, SCRUB_INTERVAL_DEFAULT, SERVING_THREADS_MAX,
    SERVING_THREADS_PER_SENDING_THREAD,
};
use crate::node::directory::DataDir;
use crate::node::{Node, NodeError, Process};
use crate::service::{Bound, Listen, Resources, Threads};
use crate::sharing::rdma::RdmaSharing;

/// What a node is started with. Its name is its certificate's.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// Where it listens; port 0 takes a free one.
    pub listen: SocketAddr,
    /// The address to give to peers instead of `listen`.
    pub advertise: Option<HostPort>,
    /// Members of the catalogue, at least one.
    pub catalogue: Vec<HostPort>,
    /// The node's memory pools, at least one.
    pub pools: Vec<PoolSpec>,
    /// The node's data directory.
    pub data: PathBuf,
    /// Bytes of log between two checkpoints of a shard. The default is the total size of all
    /// checkpoints.
    pub checkpoint_after: Option<u64>,
    /// The node's certificate.
    pub identity: Identity,
    /// The node's failure domain.
    pub domain: String,
    /// Where `/livez`, `/readyz` and `/metrics` are served.
    pub http: Option<SocketAddr>,
    /// Whether `/metrics` names tables and tenants; else tables are told apart by id.
    pub metrics_names: bool,
    /// Serving threads, from 1 to [`SERVING_THREADS_MAX`]: see [`NodeOptions::threads_among`].
    pub threads: usize,
    /// How long a serving thread looks for the next request before it sleeps (see
    /// [`mneme_net::BusyPoll`]).
    pub busy_poll: Duration,
    /// Whether clients on its host may use a socket of their own and read regions in place.
    pub local: bool,
    /// Whether clients may use RDMA, and on which device.
    pub rdma: Rdma,
    /// Options of the node's links to clients and to the catalogue.
    pub links: LinkOptions,
}

/// All settings of a node. Programs build [`NodeOptions`] as a struct literal, so new settings go
/// here.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct NodeSettings {
    /// The node's addresses, memory, data directory and identity.
    pub options: NodeOptions,
    /// What clients may use over TCP, at the port number of `listen`.
    pub tcp: TcpMode,
    /// Whether active tenants share the serving threads and the log by their weights. Without it,
    /// requests are served as they arrive. Quotas hold either way.
    pub fair_service: bool,
    /// A directory for the local socket, which clients in other containers mount at the same path.
    /// Without it the socket is abstract, and only the node's network namespace sees it.
    pub socket_dir: Option<PathBuf>,
    /// The time between two checks of each sealed file and checkpoint. The default is a week.
    pub scrub_interval: Duration,
    /// The most memory beside the pools for hot rows of tables on disk; 0 turns that cache off. The
    /// default is up to 256 MiB.
    pub disk_cache_bytes: Option<u64>,
    /// The directory in which caches keep their cold values. Without it the node takes no shards of
    /// caches that have a disk.
    pub cache_dir: Option<PathBuf>,
    /// The bytes that the node may use beside its pools, if the process has a limit.
    pub bytes_beside_pools: Option<u64>,
    /// Whether the caller has checked the host already, for all nodes of the process.
    pub is_host_checked: bool,
}

impl From<NodeOptions> for NodeSettings {
    fn from(options: NodeOptions) -> Self {
        Self {
            options,
            tcp: TcpMode::default(),
            fair_service: true,
            socket_dir: None,
            scrub_interval: SCRUB_INTERVAL_DEFAULT,
            disk_cache_bytes: None,
            cache_dir: None,
            bytes_beside_pools: None,
            is_host_checked: false,
        }
    }
}

impl NodeSettings {
    /// Opens the pools and the data directory, and says where to listen.
    fn open(&self) -> Result<(Vec<Arc<Pool>>, DataDir, Listen), NodeError> {
        let tcp = self.usable_tcp();
        let options = &self.options;
        options.validate()?;
        let room = self.bytes_beside_pools.map(|bytes| bytes / 2);
        if let Some((asked, room)) = self.disk_cache_bytes.zip(room.or_else(machine_bytes))
            && asked > room
        {
            let [asked, room] = [asked, room].map(mneme_proto::readable::bytes);
            return Err(NodeError::Options(format!(
                "--disk-cache {asked}: this node has memory for {room}: give less"
            )));
        }
        if !self.is_host_checked && !cfg!(mneme_simulation) {
            let node = crate::preflight::Nodes {
                count: 1,
                threads: options.threads,
                pools: &options.pools,
            };
            node.check()?;
        }
        if let Some(dir) = &self.cache_dir
            && let Err(error) = CacheDir::check(dir)
        {
            let dir = dir.display();
            let why = format!("--cache-dir {dir}: {error}: give a writable directory");
            // A drive that has failed must not keep the node's tables down.
            let entries = options.data.read_dir();
            let has_data = entries.is_ok_and(|mut all| all.next().is_some());
            let is_no_folder = [ErrorKind::NotADirectory, ErrorKind::AlreadyExists];
            if !has_data || is_no_folder.contains(&error.kind()) {
                return Err(NodeError::Options(why));
            }
            tracing::warn!("caches have only their memory: {why}");
        }
        let pools = options.pools.iter().cloned().map(Pool::open);
        let pools = pools.collect::<Result<Vec<_>, _>>()?;
        let directory = DataDir::open(&options.data)?;
        mneme_host::disk::free_bytes(&options.data).map_err(|error| {
            let data = options.data.display();
            NodeError::Options(format!(
                "statfs cannot tell the free space of {data}: {error}: give another --data"
            ))
        })?;
        let listen = Listen {
            addr: options.listen,
            identity: options.identity.clone(),
            links: options.links.clone(),
            tcp,
            local: options.local,
            socket_dir: self.socket_dir.clone(),
            threads: options.threads,
            busy_poll: options.busy_poll,
            fair_service: self.fair_service,
            revoked: directory.revocations()?,
        };
        Ok((pools, directory, listen))
    }

    /// The memory that the node may use beside its pools. Without a limit, that is a sixteenth of
    /// the host's memory, or the default if that is more.
    fn budget(&self) -> Budget {
        let of_host = || (machine_bytes().unwrap_or(0) / 16).max(Budget::default().bytes);
        Budget {
            bytes: self.bytes_beside_pools.unwrap_or_else(of_host),
            serving_threads: self.options.threads,
            disk_cache: self.disk_cache_bytes,
        }
    }

    /// The TCP mode, or `Off` if the HTTP service has been given the node's own port number.
    fn usable_tcp(&self) -> TcpMode {
        let port = self.options.listen.port();
        let is_taken = port != 0 && self.options.http.is_some_and(|http| http.port() == port);
        if !is_taken || self.tcp == TcpMode::Off {
            return self.tcp;
        }
        tracing::warn!(
            "--http has TCP port {port}, so clients use quic, which is slower: give --http \
             another port, or give --tcp off"
        );
        TcpMode::Off
    }
}

impl NodeOptions {
    /// The serving threads per node if `nodes` nodes share this process's cores equally. The number
    /// of cores follows from the CPU affinity and the cgroup's quota.
    #[must_use]
    pub fn threads_among(nodes: usize) -> usize {
        (cores() / nodes.max(1)).clamp(1, SERVING_THREADS_MAX)
    }

    fn validate(&self) -> Result<(), NodeError> {
        if self.pools.is_empty() || self.catalogue.is_empty() {
            let why = "a node needs at least one --memory pool and one --catalogue address";
            return Err(NodeError::Options(why.into()));
        }
        if !(1..=SERVING_THREADS_MAX).contains(&self.threads) {
            let threads = self.threads;
            let why = format!("--threads {threads}: give 1 to {SERVING_THREADS_MAX}");
            return Err(NodeError::Options(why));
        }
        validate_name("domain", &self.domain).map_err(|error| NodeError::Options(error.to_string()))
    }
}

/// A started node. Dropping the handle stops it.
pub struct NodeHandle {
    node: Arc<Node>,
    local_addr: SocketAddr,
    http: Option<HttpServer>,
    /// Ends the serving threads when it is dropped or sent to.
    stop: Option<oneshot::Sender<()>>,
    serving: Option<Thread>,
    background: Option<(Runtime, JoinSet<()>)>,
    log_finished: Once,
}

impl Node {
    /// Starts a node. Returns once it is registered and listens; its shards are created afterwards.
    /// Blocks the calling thread, which may belong to a runtime.
    ///
    /// # Errors
    /// [`NodeError`]; everything that was started is stopped again.
    pub fn start(options: NodeOptions) -> Result<NodeHandle, NodeError> {
        Self::start_with_settings(options.into())
    }

    /// Like [`Node::start`], with settings of a type that later releases extend.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub fn start_with_settings(settings: NodeSettings) -> Result<NodeHandle, NodeError> {
        let (pools, directory, listen) = settings.open()?;
        let scrub_interval = settings.scrub_interval;
        let sending_threads = settings.options.threads / SERVING_THREADS_PER_SENDING_THREAD;
        let background = Builder::new_multi_thread()
            .worker_threads(BACKGROUND_THREADS + sending_threads)
            .thread_name("mneme-background")
            .enable_all()
            .build()?;
        let serving = Threads::spawn(listen)?;
        let bound = serving.bound()?;
        let (done, started) = mpsc::channel();
        background.spawn(boxed({
            let bound = bound.clone();
            async move {
                let started = enter(settings, pools, directory, &bound).await;
                // The send fails only if the thread that waits below has ended.
                let _ = done.send(started);
            }
        }));
        let failed = |_| NodeError::Options("the task that starts the node has panicked".into());
        let started = started.recv().map_err(failed).flatten();
        match started {
            Ok((node, http)) => {
                let tasks = node.spawn_tasks(background.handle(), scrub_interval);
                let (stop, thread) = serving.serve(resources(&node, background.handle()));
                Ok(NodeHandle {
                    node,
                    local_addr: bound.endpoint.local_addr(),
                    http,
                    stop: Some(stop),
                    serving: Some(thread),
                    background: Some((background, tasks)),
                    log_finished: Once::new(),
                })
            }
            Err(error) => {
                drop(bound);
                drop(serving);
                background.shutdown_background();
                Err(error)
            }
        }
    }
}

/// Runs a node on the current runtime, which is that of a simulated process, and gives it to
/// `started`. When that future ends, the node stops in the same order as [`NodeHandle`] stops it.
///
/// # Errors
/// Why the node does not start, or has stopped by itself.
#[cfg(mneme_simulation)]
pub fn run_simulated(
    settings: NodeSettings,
    started: Box<dyn FnOnce(Arc<Node>) -> futures::future::LocalBoxFuture<'static, ()>>,
) -> futures::future::LocalBoxFuture<'static, Result<(), Arc<NodeError>>> {
    Box::pin(async move {
        let (pools, directory, listen) = settings.open()?;
        let (bound, serve) = crate::service::on_this_thread(&listen).map_err(NodeError::from)?;
        let scrub_interval = settings.scrub_interval;
        let (node, _) = enter(settings, pools, directory, &bound).await?;
        let _tasks = node.spawn_tasks(&Handle::current(), scrub_interval);
        let stop = async {
            started(Arc::clone(&node)).await;
            node.hand_over().await;
        };
        let ended = tokio::select! {
            () = stop => Ok(()),
            () = serve(resources(&node, &Handle::current())) => Ok(()),
            error = node.failed() => Err(error),
        };
        let deadline = mneme_host::clock::now() + CLOSE_WAIT;
        bound.endpoint.close("the node stops", deadline).await;
        node.close_log();
        let _ = timeout(2 * CLOSE_WAIT, node.record_final_positions()).await;
        ended
    })
}

fn resources(node: &Arc<Node>, background: &Handle) -> Resources {
    Resources {
        engine: Arc::clone(node.engine()),
        sharing: Arc::clone(node.sharing()),
        background: node.clone(),
        runtime: background.clone(),
    }
}

/// Registers the node, if its catalogue is there, and starts its HTTP service.
async fn enter(
    settings: NodeSettings,
    pools: Vec<Arc<Pool>>,
    directory: DataDir,
    bound: &Bound,
) -> Result<(Arc<Node>, Option<HttpServer>), NodeError> {
    let budget = settings.budget();
    let options = settings.options;
    let endpoint = &bound.endpoint;
    let address = advertised(endpoint.local_addr(), options.advertise.as_ref())
        .map_err(NodeError::Options)?;
    let dialer = Endpoint::dialer(options.identity.clone(), options.links.clone())?;
    let guards = [endpoint.guard(), dialer.guard()];
    let starting = Arc::new(StartupProbe::default());
    let mut http = None;
    if let Some(addr) = options.http {
        let server = HttpServer::bind(addr, starting.clone()).await;
        http = Some(server.map_err(|source| NodeError::Http { addr, source })?);
    }
    let node = Node::enter(Process {
        name: options.identity.principal().name.clone(),
        address,
        domain: options.domain,
        host: boot_id().filter(|_| bound.socket.is_some()),
        socket: bound.socket.clone(),
        tcp: bound.tcp,
        rdma: RdmaSharing::open(&options.rdma),
        pools,
        directory,
        cache_dir: settings.cache_dir,
        checkpoint_after: options.checkpoint_after,
        budget,
        catalogue: CatalogueLink::new(dialer.clone(), options.catalogue),
        dialer,
        guards,
    })
    .await?;
    // Announced only now, so that a failed start prints nothing but its error.
    node.sharing().rdma().announce();
    let shown = NodeProbe {
        node: Arc::clone(&node),
        endpoint: endpoint.clone(),
        names: options.metrics_names,
    };
    starting.0.get_or_init(|| shown);
    Ok((node, http))
}

/// Ends a node's tasks before their runtime, because a task that is working on shards would outlive
/// the runtime and find no timers. If a task takes too long, the runtime is leaked until the
/// process ends.
fn end_background(background: Runtime, mut tasks: JoinSet<()>) {
    let ended = background.block_on(async { timeout(CLOSE_WAIT, tasks.shutdown()).await });
    match ended {
        Ok(()) => background.shutdown_timeout(CLOSE_WAIT),
        Err(_) => std::mem::forget(background),
    }
}

impl NodeHandle {
    /// Where it listens.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Where it serves HTTP.
    #[must_use]
    pub fn http_addr(&self) -> Option<SocketAddr> {
        self.http.as_ref().map(HttpServer::local_addr)
    }

    /// The address that the node advertises to clients and the catalogue.
    #[must_use]
    pub fn address(&self) -> &str {
        self.node.address()
    }

    /// The node.
    #[must_use]
    pub fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Whether all shards that belong here are made and the lease is live.
    #[must_use]
    pub fn ready(&self) -> bool {
        self.node.is_ready()
    }

    /// Waits until the node stops by itself, and says why.
    pub async fn failed(&self) -> Arc<NodeError> {
        self.node.failed().await
    }

    /// Hands the node's primaries over to other copies, so that their clients need not wait for its
    /// lease to end. The node serves no mutable rows afterwards: call [`NodeHandle::shutdown`]
    /// next. It takes five seconds at most, and does nothing without replicated tables.
    pub async fn hand_over(&self) {
        if let Some((background, _)) = &self.background {
            let node = Arc::clone(&self.node);
            let task = background.spawn(boxed(async move { node.hand_over().await }));
            // If the task has panicked, the panic hook has printed that already.
            let _ = task.await;
        }
    }

    /// Ends the node's log and records where it ends, so that the next start notices files that
    /// lack acknowledged pushes. Tables of durability `disk` take no push afterwards. It is part of
    /// [`NodeHandle::shutdown`]; call it earlier if the catalogue is to stop at the same time.
    /// Blocks for a moment.
    pub fn finish_log(&self) {
        let Some((background, _)) = &self.background else {
            return;
        };
        self.log_finished.call_once(|| {
            self.node.close_log();
            let (done, recorded) = mpsc::channel();
            let node = Arc::clone(&self.node);
            background.spawn(boxed(async move {
                node.record_final_positions().await;
                let _ = done.send(());
            }));
            let _ = recorded.recv_timeout(2 * CLOSE_WAIT);
        });
    }

    /// Stops the node: closes its links, ends its threads. Blocks for a moment.
    pub fn shutdown(mut self) {
        self.end();
    }

    fn end(&mut self) {
        // Regions that are dropped from here on are dropped only because the process ends.
        self.node.pools().iter().for_each(|pool| pool.leave());
        drop(self.stop.take());
        self.serving.take().into_iter().for_each(Thread::join);
        self.finish_log();
        if let Some((background, tasks)) = self.background.take() {
            // Wait for the tasks, so that the data directory is free on return. Use a new thread,
            // because the caller may be inside a runtime, which must not block on another runtime.
            let end = move || end_background(background, tasks);
            Thread::spawn("mneme-end", end)
                .expect("the system starts one more thread")
                .join();
        }
    }
}

impl Drop for NodeHandle {
    fn drop(&mut self) {
        self.end();
    }
}

impl std::fmt::Debug for NodeHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeHandle")
            .field("local_addr", &self.local_addr)
            .finish_non_exhaustive()
    }
}

const _: () = assert!(CLOSE_WAIT.as_millis() <= Duration::from_secs(1).as_millis());
