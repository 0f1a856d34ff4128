//! `mneme console` and `mneme top`: the cluster in a browser and in a terminal.

use std::io::{IsTerminal, stdin, stdout};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use anyhow::{Context, bail};
use clap::Args;
use mneme_admin::reports::Traffic;
use mneme_console::{Console, ConsoleSettings, TlsFiles};
use mneme_net::HostPort;
use serde_json::json;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

use super::serve::{socket_addr, terminated};
use super::{Session, runtime};
use crate::failure::Usage;

/// Serve a web page that shows the cluster, until SIGINT or SIGTERM.
///
/// Prints `ready url=ADDRESS`. The address holds a token, without which no request is answered. The
/// console changes nothing, and shows only what the client's certificate may see.
#[derive(Debug, Args)]
pub struct ConsoleArgs {
    /// The address to listen on. Any but a loopback address needs --tls-cert and --tls-key.
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:7490")]
    listen: HostPort,
    /// The certificate chain for HTTPS, in PEM. Browsers must trust it.
    #[arg(long, value_name = "FILE")]
    tls_cert: Option<PathBuf>,
    /// The private key of that certificate, in PEM.
    #[arg(long, value_name = "FILE")]
    tls_key: Option<PathBuf>,
    /// A file with the token, so that the address survives a restart [default: a random token].
    #[arg(long, value_name = "FILE")]
    token_file: Option<PathBuf>,
}

/// Show problems, rows per second and latency by table, node, path and tenant, until `q`.
///
/// With --once or --json, or without a terminal, it prints the rates of the last two seconds once.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Print the rates once, as text.
    #[arg(long)]
    once: bool,
}

/// Runs `console`.
///
/// # Errors
/// The cluster does not answer, or the address, a certificate or the token cannot be used.
pub fn console(args: ConsoleArgs, session: &Session) -> anyhow::Result<()> {
    // Checked here, because clap does not count options from the configuration file as given.
    if args.tls_cert.is_some() != args.tls_key.is_some() {
        bail!(Usage("give both --tls-cert and --tls-key".into()));
    }
    let runtime = runtime()?;
    let listen = runtime.block_on(socket_addr(&args.listen))?;
    let mut settings = ConsoleSettings::new(session.client_settings()?, listen);
    let tls = args.tls_cert.zip(args.tls_key);
    settings.tls = tls.map(|(cert, key)| TlsFiles { cert, key });
    settings.token_file = args.token_file;
    let console = Console::start(settings)?;
    // A wrong address or certificate is an error here, as in every other command.
    session.client()?.close();
    runtime.block_on(async {
        let terminated = terminated()?;
        let url = console.url();
        let ready = json!({ "ready": true, "url": url });
        session.print(&ready, || format!("ready url={url}"))?;
        terminated.await;
        Ok(())
    })
}

/// Runs `top`.
///
/// # Errors
/// No cluster is configured, the catalogue is unreachable, or the terminal cannot be used.
pub fn top(args: &TopArgs, session: &Session) -> anyhow::Result<()> {
    let client = session.client()?;
    if args.once || session.json || !stdout().is_terminal() || !stdin().is_terminal() {
        let traffic = Traffic::of(&client)?;
        client.close();
        return session.print(&traffic, || traffic.text());
    }
    client.close();
    let stop = Arc::new(AtomicBool::new(false));
    for signal in [SIGHUP, SIGINT, SIGTERM] {
        signal_hook::flag::register(signal, Arc::clone(&stop)).context("handling signals")?;
    }
    Ok(mneme_console::top(session.client_settings()?, &stop)?)
}
