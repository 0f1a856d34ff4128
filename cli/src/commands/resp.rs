//! `mneme resp`: the gateway for Redis clients, until it is told to end.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::Args;
use mneme_client::ClientSettings;
use mneme_gateway::limits::CONNECTIONS_DEFAULT;
use mneme_gateway::{Gateway, GatewayOptions, Mapping};
use mneme_net::HostPort;

use super::serve::{Ready, socket_addr, terminated};
use super::staleness::StalenessArgs;
use super::{Session, runtime};

/// The address of a gateway that is given none.
const LISTEN_DEFAULT: &str = "127.0.0.1:6379";

/// Serve rows to Redis clients, until SIGINT or SIGTERM.
///
/// It answers GET, MGET, SET, MSET, DEL, EXISTS, SCAN and DBSIZE, and keeps no state. All its
/// clients act with its certificate. On a node's host it reads the node's rows in place. Prints
/// `ready listen=ADDRESS` when it serves. After the signal it answers the pending commands.
#[derive(Debug, Args)]
pub struct RespArgs {
    /// The address. Any but a loopback address needs --password-file, --tls-cert and --tls-key.
    #[arg(long, value_name = "HOST:PORT", default_value = LISTEN_DEFAULT)]
    listen: HostPort,
    #[command(flatten)]
    keys: KeyArgs,
    /// A file with the password that clients must give. It is read again when it changes.
    #[arg(long, value_name = "FILE")]
    password_file: Option<PathBuf>,
    /// The certificate chain in PEM. With it all clients must use TLS. It is read again when it
    /// changes.
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    tls_cert: Option<PathBuf>,
    /// The certificate's private key in PEM.
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    tls_key: Option<PathBuf>,
    /// Serving threads [default: one for each core].
    #[arg(long, value_name = "N")]
    threads: Option<usize>,
    /// The most connections at a time.
    #[arg(long, value_name = "N", default_value_t = CONNECTIONS_DEFAULT)]
    max_connections: usize,
    /// The memory for the commands and replies of all connections. Slow clients are disconnected
    /// if others are waiting for this memory [default: 256MiB].
    #[arg(long, value_name = "SIZE", value_parser = mneme_memory::parse_size)]
    max_buffer_bytes: Option<u64>,
    #[command(flatten)]
    staleness: StalenessArgs,
}

/// Which keys of Redis clients are which rows.
#[derive(Debug, Args)]
#[group(id = "keys")]
struct KeyArgs {
    /// Redis keys that begin with PREFIX are rows of TABLE, such as item:=items; may be repeated.
    /// The longest prefix counts, and the rest is the row's key [default: a key is TABLE:KEY].
    #[arg(long, value_name = "PREFIX=TABLE", num_args = 1..)]
    map: Vec<Mapping>,
    /// A table of u8 rows that takes Redis values of any length up to 4 B less than a row; may be
    /// repeated. The table records this, so other gateways need not be told. In other tables a
    /// value is exactly one row.
    #[arg(long, value_name = "TABLE", num_args = 1..)]
    padded: Vec<String>,
}

impl KeyArgs {
    /// Builds the options of a gateway at `listen` from `--map` and `--padded`.
    fn options(self, listen: SocketAddr) -> GatewayOptions {
        let mut options = GatewayOptions::new(listen);
        options.mappings = self.map;
        options.padded = self.padded;
        options
    }
}

/// The gateway of `mneme dev`.
#[derive(Debug, Args)]
#[command(mut_group("keys", |keys| keys.requires("resp")))]
pub struct DevGatewayArgs {
    /// Also serve Redis clients at this loopback address, as `mneme resp` does.
    #[arg(long, value_name = "HOST:PORT", num_args = 0..=1, default_missing_value = LISTEN_DEFAULT)]
    resp: Option<HostPort>,
    #[command(flatten)]
    keys: KeyArgs,
}

impl DevGatewayArgs {
    /// Starts the gateway, if one was asked for, as the client that the file `config` describes.
    /// Its tables need not exist yet.
    ///
    /// # Errors
    /// [`mneme_gateway::GatewayError`], or the file is invalid.
    pub async fn start(self, config: &Path) -> anyhow::Result<Option<Gateway>> {
        let Some(listen) = &self.resp else {
            return Ok(None);
        };
        let options = self.keys.options(socket_addr(listen).await?);
        Ok(Some(
            Gateway::start(options, ClientSettings::load(config)?).await?,
        ))
    }
}

/// Runs the command.
///
/// # Errors
/// [`mneme_gateway::GatewayError`], or no cluster is configured.
pub fn run(args: RespArgs, session: &Session) -> anyhow::Result<()> {
    let settings = args.staleness.client_settings(session)?;
    runtime()?.block_on(async {
        let mut options = args.keys.options(socket_addr(&args.listen).await?);
        options.password_file = args.password_file;
        options.tls = args.tls_cert.zip(args.tls_key);
        options.threads = args.threads.unwrap_or(options.threads);
        options.connections_max = args.max_connections;
        if let Some(bytes) = args.max_buffer_bytes {
            options.buffer_bytes_max = bytes as usize;
        }
        let gateway = Gateway::start(options, settings).await?;
        for error in gateway.missing_tables().await? {
            tracing::warn!("some keys get an error until their table can be opened: {error}");
        }
        let terminated = terminated()?;
        Ready::print(session, gateway.address(), None)?;
        terminated.await;
        gateway.shutdown().await;
        Ok(())
    })
}
