//! `mneme dev`: a whole cluster in one process.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::Context;
use clap::Args;
use mneme_console::{Console, ConsoleSettings};
use mneme_gateway::Gateway;
use mneme_memory::{PoolSpec, parse_size};
use mneme_net::HostPort;
use mneme_net::tcp::TcpMode;
use mneme_server::limits::BUSY_POLL_US_DEFAULT;
use serde::Serialize;

use super::resp::DevGatewayArgs;
use super::serve::{RdmaArgs, optional_addr, serving_threads, socket_addr, terminated};
use super::{Session, runtime};
use crate::cluster::{Cluster, ClusterOptions};
use crate::limits::{DEV_NODES_MAX, SHUTDOWN_WAIT};
use crate::output::print_stderr;
use crate::settings::{data_dir, remember_dev};

/// Run a whole cluster in this process, until SIGINT or SIGTERM.
///
/// Prints `ready config=DIR/client.toml` when every shard serves that can; commands without
/// --config use that file from then on. After a restart over the same DIR, tables and their rows
/// are back; mutable tables of `--durability memory` are shown as lost. Settings in client.toml
/// stay, except `catalogue` and `identity`. The address of the web console is printed to stderr.
#[derive(Debug, Args)]
pub struct DevArgs {
    /// Directory of certificates, catalogue and nodes [default: mneme/dev in the user's data
    /// directory, which is $XDG_DATA_HOME or ~/.local/share].
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// Storage nodes [default: as many as DIR has, else 1].
    #[arg(long, value_name = "N",
          value_parser = clap::value_parser!(u32).range(1..=i64::from(DEV_NODES_MAX)))]
    nodes: Option<u32>,
    /// Members of the catalogue: 1, 3 or 5 [default: as many as DIR has, else 1].
    #[arg(long, value_name = "M", value_parser = odd_members)]
    members: Option<u32>,
    /// Serving threads of each node [default: the cores divided by the nodes, at least 1].
    #[arg(long, value_name = "N", value_parser = serving_threads)]
    threads: Option<usize>,
    /// The catalogue's address. Further members and nodes take free ports.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7400")]
    listen: HostPort,
    /// A memory pool of each node; may be repeated. DRAM: `dram:SIZE[,huge=2M][,numa=N]`, or
    /// `file:PATH,size=SIZE`, whose sealed rows are served at once after a restart. Each node has
    /// its own folder in PATH. Memory is allocated as rows arrive. CXL memory: `numa:N,size=SIZE`,
    /// or `dax:DEVICE` for one node.
    #[arg(long, value_name = "POOL", num_args = 1.., default_value = "dram:2GiB")]
    memory: Vec<PoolSpec>,
    /// The address where the catalogue serves /readyz and /metrics. Nodes take free ports. All
    /// addresses are printed before `ready`.
    #[arg(long, value_name = "HOST:PORT")]
    http: Option<HostPort>,
    /// The loopback address of the web console. Port 0 takes a free one.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:0")]
    console: HostPort,
    /// Start no web console.
    #[arg(long)]
    no_console: bool,
    /// Hide the names of tables and tenants in /metrics: tables are labelled by id.
    #[arg(long)]
    no_metrics_names: bool,
    /// Microseconds of polling for the next request before a thread sleeps; 0 turns polling off.
    #[arg(long, value_name = "US", default_value_t = BUSY_POLL_US_DEFAULT)]
    busy_poll_us: u64,
    /// Turn off local sockets and reads in place: all clients use the network.
    #[arg(long)]
    no_local: bool,
    /// Serve requests as they arrive, instead of sharing threads and log among active tenants by
    /// their weights. Quotas hold either way.
    #[arg(long)]
    no_fair_service: bool,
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
    /// [default: none, and such caches are refused].
    #[arg(long, value_name = "DIR")]
    cache_dir: Option<PathBuf>,
    #[command(flatten)]
    resp: DevGatewayArgs,
}

fn odd_members(text: &str) -> Result<u32, String> {
    let members = text.parse().ok();
    let legal = members.filter(|members| matches!(members, 1 | 3 | 5));
    legal.ok_or_else(|| "a catalogue has 1, 3 or 5 members".into())
}

#[derive(Serialize)]
struct Ready {
    ready: bool,
    config: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    http: Vec<HttpLine>,
    #[serde(skip_serializing_if = "Option::is_none")]
    console: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    resp: Option<SocketAddr>,
}

#[derive(Serialize)]
struct HttpLine {
    name: String,
    address: String,
}

/// Runs the command.
///
/// # Errors
/// No data directory is known, the cluster cannot start, or one of its nodes or members fails.
pub fn run(args: DevArgs, session: &Session) -> anyhow::Result<()> {
    let dir = args
        .data
        .or_else(|| Some(data_dir()?.join("dev")))
        .context("no data directory: give --data DIR")?;
    let runtime = runtime()?;
    let ended = runtime.block_on(async {
        let options = ClusterOptions {
            dir,
            nodes: args.nodes,
            members: args.members,
            threads: args.threads,
            busy_poll: Duration::from_micros(args.busy_poll_us),
            listen: socket_addr(&args.listen).await?,
            memory: args.memory,
            local: !args.no_local,
            rdma: args.rdma.into(),
            tcp: args.tcp,
            fair_service: !args.no_fair_service,
            http: optional_addr(args.http.as_ref()).await?,
            metrics_names: !args.no_metrics_names,
            checkpoint_after: args.checkpoint_after,
            disk_cache: args.disk_cache,
            cache_dir: args.cache_dir,
        };
        let console = optional_addr(Some(&args.console).filter(|_| !args.no_console)).await?;
        let terminated = terminated()?;
        tokio::pin!(terminated);
        let cluster = tokio::select! {
            () = &mut terminated => return Ok(()),
            started = Cluster::start(options) => started?,
        };
        let gateway = args.resp.start(cluster.config());
        let ended = tokio::select! {
            () = terminated => Ok(()),
            failed = announce(&cluster, console, gateway, session) => failed,
            why = cluster.failed() => Err(anyhow::Error::msg(why)),
        };
        cluster.shutdown().await;
        ended
    });
    runtime.shutdown_timeout(SHUTDOWN_WAIT);
    ended
}

/// Prints `ready` once the whole cluster serves, then waits for ever. It returns only on an error.
async fn announce(
    cluster: &Cluster,
    console: Option<SocketAddr>,
    gateway: impl Future<Output = anyhow::Result<Option<Gateway>>>,
    session: &Session,
) -> anyhow::Result<()> {
    let gateway = gateway.await?;
    let start = |listen| {
        let mut settings = ConsoleSettings::new(cluster.admin_config().into(), listen);
        settings.on_demand = true;
        Console::start(settings)
    };
    let running_console = console.map(start).transpose()?;
    let console = running_console.as_ref().map(Console::url);
    let resp = gateway.as_ref().map(Gateway::address);
    cluster.served().await?;
    if let Err(error) = remember_dev(cluster.config()) {
        tracing::warn!("later commands need --config: {error:#}");
    }
    let http = cluster.http().map(|(name, address)| HttpLine {
        name,
        address: address.to_string(),
    });
    let ready = Ready {
        ready: true,
        config: cluster.config().display().to_string(),
        http: http.collect(),
        console: console.map(str::to_owned),
        resp,
    };
    if let Some(url) = console.filter(|_| !session.json) {
        // Not to stdout, where programs expect `ready` first.
        print_stderr(&format!("console {url}"));
    }
    session.print(&ready, || {
        let http = ready.http.iter();
        let mut lines: Vec<String> = http
            .map(|h| format!("http {}={}", h.name, h.address))
            .collect();
        lines.extend(resp.map(|address| format!("resp {address}")));
        lines.push(format!("ready config={}", ready.config));
        lines.join("\n")
    })?;
    std::future::pending().await
}
