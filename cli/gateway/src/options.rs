//! The options of a gateway, and why it may not start.

use std::net::SocketAddr;
use std::path::PathBuf;

use mneme_client::ClientError;

use crate::keys::Mapping;
use crate::limits::{BUFFER_BYTES_DEFAULT, CONNECTIONS_DEFAULT, THREADS_MAX};

/// Where a gateway listens, and what it serves.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct GatewayOptions {
    /// The address. Any but a loopback address needs `password_file` and `tls`.
    pub listen: SocketAddr,
    /// Which keys are rows of which table. Without any, a key is `TABLE:KEY`.
    pub mappings: Vec<Mapping>,
    /// Tables of u8 rows that hold a little-endian u32 length and a value of that length. The
    /// gateway records that in each table, so that other gateways know it.
    pub padded: Vec<String>,
    /// A file with the password that clients must give. It is read again when it changes.
    pub password_file: Option<PathBuf>,
    /// The PEM files of the certificate chain and of its key. With them all clients must use TLS.
    /// They are read again when they change.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The number of threads; by default one for each core.
    pub threads: usize,
    /// The most connections at a time.
    pub connections_max: usize,
    /// The memory for the commands and replies of all connections. One connection at a time may
    /// exceed it.
    pub buffer_bytes_max: usize,
}

/// Why a gateway does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GatewayError {
    /// The options contradict each other or a table, or name a file that cannot be used.
    #[error("{0}")]
    Options(String),
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {cause}: choose another address")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The system's error.
        cause: std::io::Error,
    },
    /// A thread cannot be started.
    #[error("cannot start a thread: {0}")]
    Thread(std::io::Error),
    /// The cluster cannot be reached, or a table cannot be opened.
    #[error(transparent)]
    Client(#[from] ClientError),
}

impl GatewayOptions {
    /// A gateway at `listen` for keys of the form `TABLE:KEY`.
    #[must_use]
    pub fn new(listen: SocketAddr) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        Self {
            listen,
            mappings: Vec::new(),
            padded: Vec::new(),
            password_file: None,
            tls: None,
            threads: cores.min(THREADS_MAX),
            connections_max: CONNECTIONS_DEFAULT,
            buffer_bytes_max: BUFFER_BYTES_DEFAULT,
        }
    }

    pub(crate) fn validate(&self) -> Result<(), GatewayError> {
        let is_protected = self.password_file.is_some() && self.tls.is_some();
        let line = if !is_protected && !self.listen.ip().to_canonical().is_loopback() {
            format!(
                "{} is not a loopback address, and all clients act with the gateway's \
                 certificate: give `mneme resp` --password-file, --tls-cert and --tls-key",
                self.listen
            )
        } else if !(1..=THREADS_MAX).contains(&self.threads) {
            format!("--threads: it must be from 1 to {THREADS_MAX}")
        } else if self.connections_max == 0 {
            "--max-connections: it must be at least 1".into()
        } else {
            return Ok(());
        };
        Err(GatewayError::Options(line))
    }
}
