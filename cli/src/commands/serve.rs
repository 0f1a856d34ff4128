//! `mneme meta` and `mneme server`: one process of a cluster each, until it is told to end.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use mneme_client::Span;
use mneme_memory::{PoolSpec, parse_size};
use mneme_meta::{Catalogue, CatalogueOptions, Clock};
use mneme_net::rdma::Rdma;
use mneme_net::tcp::TcpMode;
use mneme_net::{HostPort, Identity, LinkOptions};
use mneme_server::limits::{BUSY_POLL_US_DEFAULT, SERVING_THREADS_MAX};
use mneme_server::{Node, NodeError, NodeHandle, NodeOptions, NodeSettings};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use super::members::{self, MembersCommand};
use super::{Session, check, runtime};
use crate::failure::Usage;
use crate::limits::{CLOSE_WAIT, READY_POLL, SHUTDOWN_WAIT};

/// Run a member of the catalogue, or list, add and remove members.
///
/// A catalogue has one, three or five members, and answers while more than half of them run.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct MetaArgs {
    #[command(flatten)]
    member: MemberArgs,
    #[command(subcommand)]
    command: Option<MembersCommand>,
}

impl MetaArgs {
    /// Whether this process is to be a member.
    #[must_use]
    pub fn serves(&self) -> bool {
        self.command.is_none()
    }
}

/// Without a subcommand, clap ensures that the required options are present.
#[derive(Debug, Args)]
struct MemberArgs {
    /// The member's number. It is stored in the data directory and cannot change.
    #[arg(long, value_name = "N", required = true)]
    id: Option<u64>,
    /// The address to listen on.
    #[arg(long, value_name = "HOST:PORT", required = true)]
    listen: Option<HostPort>,
    /// The address that others connect to, if it is not the one of --listen.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<HostPort>,
    /// The data directory.
    #[arg(long, value_name = "DIR", required = true)]
    data: Option<PathBuf>,
    /// The directory of a certificate with the role catalogue, made by `cert issue`.
    #[arg(long, value_name = "DIR", required = true)]
    cert: Option<PathBuf>,
    /// Found a cluster if the data directory holds none.
    #[arg(long, conflicts_with = "join")]
    init: bool,
    /// Join the cluster at these addresses if the data directory holds none.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    join: Vec<HostPort>,
    /// Let all members start with the same command, whose --join lists them all as they advertise
    /// themselves. Member 1 founds a cluster if its data directory holds none and each other member
    /// answers that it has none either.
    #[arg(long, conflicts_with = "init")]
    bootstrap: bool,
    /// The address that serves /livez, /readyz and /metrics.
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<HostPort>,
    /// Turn off segmentation offload, for network cards that lose batched packets.
    #[arg(long)]
    no_gso: bool,
}

/// Run a storage node, or check its data directory. Its certificate gives a node its name.
#[derive(Debug, Args)]
#[command(subcommand_negates_reqs = true)]
pub struct ServerArgs {
    /// Members of the catalogue, joined by commas.
    #[arg(
        long,
        value_name = "HOST:PORT,...",
        value_delimiter = ',',
        required = true
    )]
    catalogue: Vec<HostPort>,
    /// The address to listen on.
    #[arg(long, value_name = "HOST:PORT", required = true)]
    listen: Option<HostPort>,
    /// The address that others connect to, if it is not the one of --listen.
    #[arg(long, value_name = "HOST:PORT")]
    advertise: Option<HostPort>,
    /// A memory pool; may be repeated. DRAM: `dram:SIZE[,huge=2M][,numa=N]`, or
    /// `file:PATH,size=SIZE` for a folder. CXL memory: `numa:N,size=SIZE`, or
    /// `dax:DEVICE[,size=SIZE][,trust=shared][,coherence=sealed-only|multi-host]`. Sealed rows in a
    /// folder or on a device are served at once after a restart.
    #[arg(long, value_name = "POOL", num_args = 1.., required = true)]
    memory: Vec<PoolSpec>,
    /// The data directory.
    #[arg(long, value_name = "DIR", required = true)]
    data: Option<PathBuf>,
    /// The directory of a certificate with the role node, made by `cert issue`.
    #[arg(long, value_name = "DIR", required = true)]
    cert: Option<PathBuf>,
    /// The failure domain, such as the rack.
    #[arg(long, value_name = "RACK", default_value = "default")]
    domain: String,
    /// The address that serves /livez, /readyz and /metrics.
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<HostPort>,
    /// Hide the names of tables and tenants in /metrics: tables are labelled by id.
    #[arg(long)]
    no_metrics_names: bool,
    /// Serving threads [default: one for each core that the process may use].
    #[arg(long, value_name = "N", value_parser = serving_threads)]
    threads: Option<usize>,
    /// Microseconds of polling for the next request before a thread sleeps; 0 turns polling off.
    #[arg(long, value_name = "US", default_value_t = BUSY_POLL_US_DEFAULT)]
    busy_poll_us: u64,
    /// Turn off the local socket and reads in place: clients on this host use the network too.
    #[arg(long)]
    no_local: bool,
    /// Serve requests as they arrive, instead of sharing threads and log among active tenants by
    /// their weights. Quotas hold either way.
    #[arg(long)]
    no_fair_service: bool,
    /// Put the local socket into this directory, for clients in other containers that mount it at
    /// the same path [default: an abstract socket, which only this network namespace sees].
    #[arg(long, value_name = "DIR", conflicts_with = "no_local")]
    socket_dir: Option<PathBuf>,
    /// What clients may use over TCP, at the port number of UDP: `tls`, `off`, or `clear`, which
    /// also lets rows travel without encryption to clients that allow it too.
    #[arg(long, value_name = "MODE", default_value_t)]
    tcp: TcpMode,
    #[command(flatten)]
    rdma: RdmaArgs,
    /// Write-ahead log between two checkpoints of a shard, such as 4GiB. Less shortens restarts
    /// and costs disk bandwidth [default: the size of a node's tables on disk, at least 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    checkpoint_after: Option<u64>,
    /// The most memory, beside the pools, for hot rows of tables on disk; 0 turns that cache off
    /// [default: up to 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    disk_cache: Option<u64>,
    /// A directory on a fast local drive, in which caches with --disk-bytes keep their cold values
    /// [default: none, and such caches are placed elsewhere].
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    /// The time between two checks of each sealed file and checkpoint in the background, such as
    /// 12h. The log's files are replaced as often, so that deleted rows leave them [default: 7d].
    #[arg(long, value_name = "TIME")]
    scrub_interval: Option<Span>,
    /// Turn off segmentation offload, for network cards that lose batched packets.
    #[arg(long)]
    no_gso: bool,
    #[command(subcommand)]
    command: Option<ServerCommand>,
}

#[derive(Debug, Subcommand)]
enum ServerCommand {
    Check(check::CheckArgs),
}

// A node's RDMA options. This is no doc comment, which clap would show as the command's help.
#[derive(Debug, Args)]
pub struct RdmaArgs {
    /// The RDMA devices: `auto` for all, or names joined by `+`; then any of
    /// `,port=N,gid=N,tclass=N,sl=N,pkey=N,depth=N`. `mneme doctor` lists them.
    #[arg(long, value_name = "DEVICE", default_value_t)]
    rdma: Rdma,
    /// Turn off RDMA, which is not encrypted.
    #[arg(long)]
    no_rdma: bool,
}

impl From<RdmaArgs> for Rdma {
    fn from(args: RdmaArgs) -> Self {
        if args.no_rdma { Self::Off } else { args.rdma }
    }
}

/// The value of `--threads`.
pub(super) fn serving_threads(text: &str) -> Result<usize, String> {
    let threads = text.parse().ok();
    let legal = threads.filter(|threads| (1..=SERVING_THREADS_MAX).contains(threads));
    legal.ok_or_else(|| format!("a node has 1 to {SERVING_THREADS_MAX} serving threads"))
}

fn links(no_gso: bool) -> LinkOptions {
    LinkOptions {
        segmentation_offload: !no_gso,
        ..LinkOptions::default()
    }
}

/// Says that a process serves, and where.
#[derive(Serialize)]
pub(super) struct Ready {
    ready: bool,
    listen: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    http: Option<String>,
}

impl Ready {
    pub(super) fn print(
        session: &Session,
        listen: SocketAddr,
        http: Option<SocketAddr>,
    ) -> anyhow::Result<()> {
        let ready = Self {
            ready: true,
            listen: listen.to_string(),
            http: http.map(|addr| addr.to_string()),
        };
        session.print(&ready, || {
            let http = ready.http.iter().map(|addr| format!(" http={addr}"));
            format!("ready listen={}{}", ready.listen, http.collect::<String>())
        })
    }
}

/// Runs a member until SIGINT or SIGTERM.
///
/// # Errors
/// The certificate or an address is unusable, or the member cannot start or fails while it runs.
pub fn meta(args: MetaArgs, session: &Session) -> anyhow::Result<()> {
    match args.command {
        Some(command) => members::run(&command, session),
        None => serve_member(args.member, session),
    }
}

impl MemberArgs {
    /// Translates `--bootstrap` into `--join` and `--init`. Returns whether this member founds the
    /// cluster if all other members are new.
    fn resolve_bootstrap(&mut self) -> Result<bool, Usage> {
        if !self.bootstrap {
            return Ok(false);
        }
        if self.join.is_empty() {
            return Err(Usage("--bootstrap needs --join with all members".into()));
        }
        let own = self.advertise.as_ref();
        let founds = self.id == Some(1);
        let own = own.or(self.listen.as_ref());
        self.join.retain(|member| Some(member) != own);
        self.init = founds && self.join.is_empty();
        Ok(founds)
    }
}

fn serve_member(mut args: MemberArgs, session: &Session) -> anyhow::Result<()> {
    let founds = args.resolve_bootstrap()?;
    let (Some(id), Some(listen), Some(data), Some(cert)) =
        (args.id, args.listen, args.data, args.cert)
    else {
        bail!("which member? give --id, --listen, --data and --cert");
    };
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let identity = Identity::load(&cert)?;
        let options = CatalogueOptions {
            id,
            listen: socket_addr(&listen).await?,
            advertise: args.advertise,
            data,
            identity,
            init: args.init,
            join: args.join,
            links: links(args.no_gso),
            http: optional_addr(args.http.as_ref()).await?,
            clock: Clock::boot(),
        };
        let terminated = terminated()?;
        tokio::pin!(terminated);
        let catalogue = Catalogue::start(options).await?;
        let ready = async {
            if founds {
                catalogue.ready_or_found().await?;
            } else {
                catalogue.ready().await?;
            }
            Ready::print(session, catalogue.local_addr(), catalogue.http_addr())
        };
        // A member may wait long for the rest of its group, so signals must end the wait.
        let ready = tokio::select! {
            () = &mut terminated => None,
            ready = ready => Some(ready),
        };
        let why = match ready {
            None => None,
            Some(Err(error)) => {
                catalogue.shutdown().await;
                return Err(error);
            }
            Some(Ok(())) => tokio::select! {
                () = terminated => None,
                why = catalogue.failed() => Some(why),
            },
        };
        if timeout(CLOSE_WAIT, catalogue.shutdown()).await.is_err() {
            tracing::warn!("not everything closed in time; nothing acknowledged is lost by that");
        }
        match why {
            Some(why) => bail!("the catalogue stopped: {why}"),
            None => Ok(()),
        }
    });
    runtime.shutdown_timeout(SHUTDOWN_WAIT);
    ended
}

/// Runs a node until SIGINT or SIGTERM.
///
/// # Errors
/// The certificate or an address is unusable, or the node cannot start or fails while it runs.
pub fn server(mut args: ServerArgs, session: &Session) -> anyhow::Result<()> {
    if let Some(ServerCommand::Check(args)) = &args.command {
        return check::run(args, session);
    }
    let (Some(listen), Some(data), Some(cert)) = (args.listen, args.data, args.cert) else {
        bail!("which node? give --listen, --data and --cert");
    };
    let bytes_beside_pools = crate::cgroup::fit(&mut args.memory, 1);
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let identity = Identity::load(&cert)?;
        let options = NodeOptions {
            listen: socket_addr(&listen).await?,
            advertise: args.advertise,
            catalogue: args.catalogue,
            pools: args.memory,
            data,
            identity,
            domain: args.domain,
            http: optional_addr(args.http.as_ref()).await?,
            metrics_names: !args.no_metrics_names,
            threads: args
                .threads
                .unwrap_or_else(|| NodeOptions::threads_among(1)),
            checkpoint_after: args.checkpoint_after,
            busy_poll: Duration::from_micros(args.busy_poll_us),
            local: !args.no_local,
            rdma: args.rdma.into(),
            links: links(args.no_gso),
        };
        let terminated = terminated()?;
        tokio::pin!(terminated);
        loop {
            let mut settings = NodeSettings::from(options.clone());
            settings.tcp = args.tcp;
            settings.disk_cache_bytes = args.disk_cache;
            settings.cache_dir.clone_from(&args.cache_dir);
            settings.bytes_beside_pools = bytes_beside_pools;
            settings.fair_service = !args.no_fair_service;
            settings.socket_dir.clone_from(&args.socket_dir);
            settings.scrub_interval = args.scrub_interval.map_or(settings.scrub_interval, |s| s.0);
            let starting = tokio::task::spawn_blocking(|| Node::start_with_settings(settings));
            let node = tokio::select! {
                // A node that still waits for its catalogue has acknowledged nothing, so it is
                // abandoned.
                () = &mut terminated => return Ok(()),
                node = starting => node.context("starting the node")??,
            };
            let mut again = false;
            let why = tokio::select! {
                () = &mut terminated => {
                    node.hand_over().await;
                    None
                }
                error = announce(&node, session) => Some(error),
                why = node.failed() => {
                    again = matches!(*why, NodeError::Rebuilt);
                    Some(anyhow::anyhow!("the node stopped: {why}"))
                }
            };
            tokio::task::spawn_blocking(|| node.shutdown())
                .await
                .context("stopping the node")?;
            if !again {
                return why.map_or(Ok(()), Err);
            }
        }
    });
    runtime.shutdown_timeout(SHUTDOWN_WAIT);
    ended
}

/// Prints `ready` once the node serves, then waits for ever. It returns only on an error.
async fn announce(node: &NodeHandle, session: &Session) -> anyhow::Error {
    while !node.ready() {
        tokio::time::sleep(READY_POLL).await;
    }
    match Ready::print(session, node.local_addr(), node.http_addr()) {
        Ok(()) => std::future::pending().await,
        Err(error) => error,
    }
}

/// Returns a future that resolves on SIGINT or SIGTERM. Both handlers are installed immediately.
///
/// # Errors
/// A signal handler cannot be installed.
pub fn terminated() -> anyhow::Result<impl Future<Output = ()>> {
    let mut interrupt = signal(SignalKind::interrupt()).context("SIGINT")?;
    let mut terminate = signal(SignalKind::terminate()).context("SIGTERM")?;
    Ok(async move {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    })
}

/// The first address of a name.
///
/// # Errors
/// The name cannot be resolved, or has no address.
pub async fn socket_addr(addr: &HostPort) -> anyhow::Result<SocketAddr> {
    let found = addr.resolve().await.with_context(|| addr.to_string())?;
    found
        .first()
        .copied()
        .with_context(|| format!("{addr}: the name has no address"))
}

/// Resolves an optional address to its first socket address.
///
/// # Errors
/// The name cannot be resolved, or has no address.
pub async fn optional_addr(addr: Option<&HostPort>) -> anyhow::Result<Option<SocketAddr>> {
    match addr {
        Some(addr) => socket_addr(addr).await.map(Some),
        None => Ok(None),
    }
}
