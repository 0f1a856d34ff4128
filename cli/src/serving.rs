//! How a node serves: the options that `mneme server` and `mneme dev` share.
//!
//! The structs have no doc comments, because clap would show them as the command's help.
//! Their `Default` turns polling off, unlike the default of `--busy-poll-us`.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use mneme_memory::{PoolSpec, parse_size};
use mneme_net::rdma::Rdma;
use mneme_net::tcp::TcpMode;
use mneme_net::{HostPort, Identity, LinkOptions};
use mneme_server::limits::{BUSY_POLL_US_DEFAULT, SERVING_THREADS_MAX};
use mneme_server::{NodeOptions, NodeSettings};

#[derive(Debug, Default, Args)]
pub struct ServingArgs {
    /// Hide the names of tables and tenants in /metrics: tables are labelled by id.
    #[arg(long)]
    pub no_metrics_names: bool,
    /// Serving threads of each node [default: the cores that the process may use, divided among its
    /// nodes, at least 1].
    #[arg(long, value_name = "N", value_parser = serving_threads)]
    pub threads: Option<usize>,
    /// Microseconds of polling for the next request before a thread sleeps; 0 turns polling off.
    #[arg(long, value_name = "US", default_value_t = BUSY_POLL_US_DEFAULT)]
    pub busy_poll_us: u64,
    /// Turn off the local socket and reads in place: clients on this host use the network too.
    #[arg(long)]
    pub no_local: bool,
    /// Serve requests as they arrive, instead of sharing threads and log among active tenants by
    /// their weights. Quotas hold either way.
    #[arg(long)]
    pub no_fair_service: bool,
    /// What clients may use over TCP, at the same port number as QUIC: `tls`, `off`, or `clear`,
    /// which also lets rows travel without encryption to clients that allow it too.
    #[arg(long, value_name = "MODE", default_value_t)]
    pub tcp: TcpMode,
    #[command(flatten)]
    pub rdma: RdmaArgs,
    /// Write-ahead log between two checkpoints of a shard, such as 4GiB. Less shortens restarts
    /// and costs disk bandwidth [default: the size of a node's tables on disk, at least 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub checkpoint_after: Option<u64>,
    /// The most memory, beside the pools, for hot rows of tables on disk; 0 turns that cache off
    /// [default: up to 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub disk_cache: Option<u64>,
    /// A directory on a fast local drive, in which caches with --disk-bytes keep their cold values
    /// [default: none, and the node takes no such cache].
    #[arg(long, value_name = "DIR")]
    pub cache_dir: Option<PathBuf>,
}

impl ServingArgs {
    /// The serving threads of each node, in a process that runs `nodes` of them.
    pub fn threads(&self, nodes: usize) -> usize {
        self.threads.unwrap_or(NodeOptions::threads_among(nodes))
    }

    /// The settings of a node that serves no HTTP and is its own failure domain.
    pub fn settings(
        &self,
        identity: Identity,
        listen: SocketAddr,
        catalogue: Vec<HostPort>,
        pools: Vec<PoolSpec>,
        data: PathBuf,
        threads: usize,
    ) -> NodeSettings {
        let mut settings = NodeSettings::from(NodeOptions {
            listen,
            advertise: None,
            catalogue,
            pools,
            data,
            domain: identity.principal().name.clone(),
            identity,
            http: None,
            metrics_names: !self.no_metrics_names,
            threads,
            checkpoint_after: self.checkpoint_after,
            busy_poll: Duration::from_micros(self.busy_poll_us),
            local: !self.no_local,
            rdma: self.rdma.choice(),
            links: LinkOptions::default(),
        });
        settings.tcp = self.tcp;
        settings.disk_cache_bytes = self.disk_cache;
        settings.cache_dir.clone_from(&self.cache_dir);
        settings.fair_service = !self.no_fair_service;
        settings
    }
}

#[derive(Debug, Default, Args)]
pub struct RdmaArgs {
    /// The RDMA devices: `auto` for all, or names joined by `+`; then any of
    /// `,port=N,gid=N,tclass=N,sl=N,pkey=N,depth=N`. `mneme doctor` lists them.
    #[arg(long, value_name = "DEVICE", default_value_t)]
    pub rdma: Rdma,
    /// Turn off RDMA, which is not encrypted.
    #[arg(long)]
    pub no_rdma: bool,
}

impl RdmaArgs {
    /// Whether to use RDMA, and on which devices.
    pub fn choice(&self) -> Rdma {
        if self.no_rdma {
            return Rdma::Off;
        }
        self.rdma.clone()
    }
}

/// Parses the value of `--threads`.
fn serving_threads(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok();
    let legal = threads.filter(|threads| (1..=SERVING_THREADS_MAX).contains(threads));
    legal.ok_or_else(|| format!("a node has 1 to {SERVING_THREADS_MAX} serving threads"))
}
