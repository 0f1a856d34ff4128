//! `mneme meta` and `mneme server`: one process of a cluster each, until it is told to end.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Context, bail};
use clap::{Args, Subcommand};
use mneme_client::Span;
use mneme_memory::PoolSpec;
use mneme_meta::{Catalogue, CatalogueOptions, Clock};
use mneme_net::{HostPort, Identity, LinkOptions};
use mneme_server::{Node, NodeError, NodeHandle};
use serde::Serialize;
use tokio::signal::unix::{SignalKind, signal};

use super::members::{self, MembersCommand};
use super::{Session, check, runtime};
use crate::cluster::close_in_time;
use crate::failure::Usage;
use crate::limits::{READY_POLL, SHUTDOWN_WAIT};
use crate::serving::ServingArgs;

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
    /// Create a new cluster if the data directory holds none.
    #[arg(long, conflicts_with = "join")]
    init: bool,
    /// Join the cluster at these addresses if the data directory holds none.
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',')]
    join: Vec<HostPort>,
    /// Let all members start with the same command, whose --join lists them all as they advertise
    /// themselves. Member 1 creates a cluster if its data directory holds none and each other
    /// member answers that it has none either.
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
    #[command(flatten)]
    serving: ServingArgs,
    /// Put the local socket into this directory, for clients in other containers that mount it at
    /// the same path [default: an abstract socket, which only this network namespace sees].
    #[arg(long, value_name = "DIR", conflicts_with = "no_local")]
    socket_dir: Option<PathBuf>,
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
    listen: SocketAddr,
    #[serde(skip_serializing_if = "Option::is_none")]
    http: Option<SocketAddr>,
}

impl Ready {
    pub(super) fn print(
        session: &Session,
        listen: SocketAddr,
        http: Option<SocketAddr>,
    ) -> anyhow::Result<()> {
        let ready = Self {
            ready: true,
            listen,
            http,
        };
        let http = String::from_iter(http.map(|addr| format!(" http={addr}")));
        session.print(&ready, || format!("ready listen={listen}{http}"))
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
        let founds = self.id == Some(1);
        let own = self.advertise.as_ref().or(self.listen.as_ref());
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
        bail!("a member needs --id, --listen, --data and --cert");
    };
    run_to_end(async {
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
        close_in_time(catalogue.shutdown()).await;
        why.map_or(Ok(()), |why| bail!("the catalogue stopped: {why}"))
    })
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
        bail!("a node needs --listen, --data and --cert");
    };
    let bytes_beside_pools = crate::cgroup::fit(&mut args.memory, 1);
    run_to_end(async {
        let identity = Identity::load(&cert)?;
        let listen = socket_addr(&listen).await?;
        let threads = args.serving.threads(1);
        let mut settings =
            args.serving
                .settings(identity, listen, args.catalogue, args.memory, data, threads);
        settings.options.advertise = args.advertise;
        settings.options.domain = args.domain;
        settings.options.http = optional_addr(args.http.as_ref()).await?;
        settings.options.links = links(args.no_gso);
        settings.bytes_beside_pools = bytes_beside_pools;
        settings.socket_dir = args.socket_dir;
        settings.scrub_interval = args.scrub_interval.map_or(settings.scrub_interval, |s| s.0);
        let terminated = terminated()?;
        tokio::pin!(terminated);
        loop {
            let settings = settings.clone();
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
    })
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

/// Runs a server's main task, and then gives leftover tasks [`SHUTDOWN_WAIT`] to end.
pub(super) fn run_to_end(task: impl Future<Output = anyhow::Result<()>>) -> anyhow::Result<()> {
    let runtime = runtime()?;
    let ended = runtime.block_on(task);
    runtime.shutdown_timeout(SHUTDOWN_WAIT);
    ended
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
