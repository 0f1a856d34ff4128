//! `mneme dev`: a whole cluster in one process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use mneme_client::discovery::last_dev;
use mneme_console::{Console, ConsoleSettings};
use mneme_gateway::Gateway;
use mneme_memory::PoolSpec;
use mneme_net::HostPort;
use serde::Serialize;

use super::Session;
use super::resp::DevGatewayArgs;
use super::serve::{optional_addr, run_to_end, socket_addr, terminated};
use crate::cluster::{CONSOLE_TOKEN, Cluster, ClusterOptions};
use crate::limits::DEV_NODES_MAX;
use crate::output::print_stderr;
use crate::serving::ServingArgs;
use crate::settings::{data_dir, remember_dev};

/// Run a whole cluster in this process, until SIGINT or SIGTERM.
///
/// Prints `ready config=DIR/client.toml` once all available shards are served; commands without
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
    #[command(flatten)]
    serving: ServingArgs,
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
    address: SocketAddr,
}

/// Runs the command.
///
/// # Errors
/// No data directory is known, the cluster cannot start, or one of its nodes or members fails.
pub fn run(args: DevArgs, session: &Session) -> anyhow::Result<()> {
    // A user who gives no directory may have forgotten that of the last cluster.
    let last = last_dev().filter(|config| args.data.is_none() && config.exists());
    let dir = args
        .data
        .or_else(|| Some(data_dir()?.join("dev")))
        .context("no data directory: give --data DIR")?;
    run_to_end(async {
        let options = ClusterOptions {
            dir: dir.clone(),
            nodes: args.nodes,
            members: args.members,
            listen: socket_addr(&args.listen).await?,
            memory: args.memory,
            http: optional_addr(args.http.as_ref()).await?,
            serving: args.serving,
        };
        let console = optional_addr((!args.no_console).then_some(&args.console)).await?;
        let terminated = terminated()?;
        tokio::pin!(terminated);
        let cluster = tokio::select! {
            () = &mut terminated => return Ok(()),
            started = Cluster::start(options) => started?,
        };
        if cluster.is_new && !session.json {
            let mut line = format!("made a new, empty cluster in {}", dir.display());
            if let Some(last) = last
                .as_deref()
                .and_then(Path::parent)
                .filter(|last| *last != dir)
            {
                line += &format!("; to use the last one, give --data {}", last.display());
            }
            print_stderr(&line);
        }
        let gateway = args.resp.start(cluster.config());
        let ended = tokio::select! {
            () = terminated => Ok(()),
            failed = announce(&cluster, console, gateway, session) => failed,
            why = cluster.failed() => Err(anyhow::Error::msg(why)),
        };
        cluster.shutdown().await;
        ended
    })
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
        // With the same token, an open page returns after a restart.
        let token = cluster.config().with_file_name(CONSOLE_TOKEN);
        mneme_console::keep_token(&token)?;
        settings.token_file = Some(token);
        Console::start(settings)
    };
    let running_console = console.map(start).transpose()?;
    let console = running_console.as_ref().map(Console::url);
    let resp = gateway.as_ref().map(Gateway::address);
    cluster.served().await?;
    if let Err(error) = remember_dev(cluster.config()) {
        tracing::warn!("later commands need --config: {error:#}");
    }
    let http = cluster
        .http()
        .map(|(name, address)| HttpLine { name, address });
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
        let mut lines = Vec::from_iter(http.map(|h| format!("http {}={}", h.name, h.address)));
        lines.extend(resp.map(|address| format!("resp {address}")));
        lines.push(format!("ready config={}", ready.config));
        lines.join("\n")
    })?;
    std::future::pending().await
}
