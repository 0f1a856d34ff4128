//! The options of a gateway, and why it may not start.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use mneme_client::ClientError;
use ring::digest::{Digest, SHA256, digest};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use crate::keys::Mapping;
use crate::limits::{CONNECTIONS_DEFAULT, STRANGER_BYTES_MAX, THREADS_MAX};

/// Where a gateway listens, and what it serves.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct GatewayOptions {
    /// The address. Any but a loopback address needs `password_file` and `tls`.
    pub listen: SocketAddr,
    /// Which keys are rows of which table. Without any, a key is `TABLE:KEY`.
    pub mappings: Vec<Mapping>,
    /// Tables of u8 rows that hold a little-endian u32 length and a value of that length.
    pub padded: Vec<String>,
    /// A file with the password that clients must give.
    pub password_file: Option<PathBuf>,
    /// The PEM files of the certificate chain and of its key. With them all clients must use TLS.
    pub tls: Option<(PathBuf, PathBuf)>,
    /// The number of threads; by default one for each core.
    pub threads: usize,
    /// The most connections at a time.
    pub connections_max: usize,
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

/// A password. Digests are compared, so the time of a comparison tells nothing about it.
#[derive(Debug)]
pub(crate) struct Password(Digest);

impl Password {
    pub(crate) fn is(&self, given: &[u8]) -> bool {
        digest(&SHA256, given).as_ref() == self.0.as_ref()
    }
}

fn unusable(option: &str, file: &Path, why: impl std::fmt::Display) -> GatewayError {
    GatewayError::Options(format!("{option} {}: {why}", file.display()))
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
        }
    }

    pub(crate) fn validate(&self) -> Result<(), GatewayError> {
        let is_protected = self.password_file.is_some() && self.tls.is_some();
        let line = if !is_protected && !self.listen.ip().to_canonical().is_loopback() {
            format!(
                "{} is no loopback address, and all clients act with the gateway's certificate: \
                 `mneme resp` needs --password-file, --tls-cert and --tls-key for it",
                self.listen
            )
        } else if !(1..=THREADS_MAX).contains(&self.threads) {
            format!("--threads: a gateway has 1 to {THREADS_MAX}")
        } else if self.connections_max == 0 {
            "--max-connections: it must be at least 1".into()
        } else {
            return Ok(());
        };
        Err(GatewayError::Options(line))
    }

    /// Reads the password. A line end behind it is no part of it.
    pub(crate) fn password(&self) -> Result<Option<Password>, GatewayError> {
        let Some(file) = &self.password_file else {
            return Ok(None);
        };
        let text =
            std::fs::read_to_string(file).map_err(|e| unusable("--password-file", file, e))?;
        let (text, most) = (text.trim_start_matches('\u{feff}'), STRANGER_BYTES_MAX / 4);
        match text.trim_end_matches(['\r', '\n']) {
            line if line.is_empty() || line.len() > most || line.contains('\n') => {
                let why = format!("it must be one line of 1 to {most} bytes");
                Err(unusable("--password-file", file, why))
            }
            line => Ok(Some(Password(digest(&SHA256, line.as_bytes())))),
        }
    }

    pub(crate) fn acceptor(&self) -> Result<Option<TlsAcceptor>, GatewayError> {
        let Some((chain_file, key_file)) = &self.tls else {
            return Ok(None);
        };
        let chain = CertificateDer::pem_file_iter(chain_file).and_then(Iterator::collect);
        let chain: Vec<_> = chain.map_err(|why| unusable("--tls-cert", chain_file, why))?;
        if chain.is_empty() {
            return Err(unusable(
                "--tls-cert",
                chain_file,
                "it holds no certificate in PEM",
            ));
        }
        let key = PrivateKeyDer::from_pem_file(key_file);
        let key = key.map_err(|why| unusable("--tls-key", key_file, why))?;
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .and_then(|config| config.with_no_client_auth().with_single_cert(chain, key))
            .map_err(|why| {
                unusable(
                    "--tls-key",
                    key_file,
                    format!("it does not fit --tls-cert: {why}"),
                )
            })?;
        Ok(Some(Arc::new(config).into()))
    }
}
