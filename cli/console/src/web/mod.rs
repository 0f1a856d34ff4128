//! The web console: a listener on a thread of its own, and the routes behind it.
//!
//! * `access` lets only requests with the token in, and sets the headers that confine the page.
//! * `assets` has the page. `api` has the JSON routes, and `details` their queries to the cluster.

mod access;
mod api;
mod assets;
mod details;

use std::io::{self, Write};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::middleware::from_fn_with_state;
use mneme_client::ClientSettings;
use mneme_net::http::{Handshake, serve};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::oneshot;
use tokio_rustls::TlsAcceptor;

use crate::limits::{QUESTIONS_MAX, REQUEST_TIMEOUT, TOKEN_BYTES};
use crate::monitor::{Monitor, Running};
use access::Secrets;

/// The certificate with which the console speaks HTTPS. It is not the cluster's: browsers must
/// trust it.
#[derive(Debug, Clone)]
pub struct TlsFiles {
    /// The certificate chain, in PEM.
    pub cert: PathBuf,
    /// Its private key, in PEM.
    pub key: PathBuf,
}

/// What a console is started with.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConsoleSettings {
    /// The cluster, and the certificate with which the console acts.
    pub client: ClientSettings,
    /// Where it listens; port 0 takes a free one.
    pub listen: SocketAddr,
    /// Required unless `listen` is a loopback address.
    pub tls: Option<TlsFiles>,
    /// A file with the token. Without it, each start makes a random one.
    pub token_file: Option<PathBuf>,
    /// Whether polling starts only when a user opens the page. The charts then begin empty.
    pub on_demand: bool,
}

impl ConsoleSettings {
    /// Settings without TLS, and with a random token.
    #[must_use]
    pub const fn new(client: ClientSettings, listen: SocketAddr) -> Self {
        Self {
            client,
            listen,
            tls: None,
            token_file: None,
            on_demand: false,
        }
    }
}

/// Why a console does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsoleError {
    /// The token and the rows would cross a network unencrypted.
    #[error(
        "the console cannot listen on {0} without TLS: use a loopback address, or run `mneme \
         console` with --tls-cert and --tls-key"
    )]
    NeedsTls(SocketAddr),
    /// A certificate, key or token cannot be used.
    #[error("{}: {why}", path.display())]
    File {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// The address cannot be bound.
    #[error("the console cannot listen on {0}: {1}")]
    Listen(SocketAddr, io::Error),
    /// The client's certificate cannot be loaded, or a thread cannot be started.
    #[error(transparent)]
    Start(#[from] io::Error),
}

fn unusable(path: &Path, why: impl ToString) -> ConsoleError {
    let path = path.to_owned();
    let why = why.to_string();
    ConsoleError::File { path, why }
}

/// A running console. Dropping it stops it, without blocking.
#[derive(Debug)]
pub struct Console {
    address: SocketAddr,
    url: String,
    _monitor: Running,
    _stop: oneshot::Sender<()>,
}

impl Console {
    /// Starts the console on threads of its own, and returns when it listens. It does not wait for
    /// the cluster: the page reports a cluster that does not answer.
    ///
    /// # Errors
    /// [`ConsoleError`].
    pub fn start(settings: ConsoleSettings) -> Result<Self, ConsoleError> {
        let listen = settings.listen;
        if settings.tls.is_none() && !listen.ip().to_canonical().is_loopback() {
            return Err(ConsoleError::NeedsTls(listen));
        }
        let tls = settings.tls.as_ref().map(acceptor).transpose()?;
        let token = settings.token_file.as_deref().map(read_token).transpose()?;
        let listener = std::net::TcpListener::bind(listen);
        let listener = listener.map_err(|error| ConsoleError::Listen(listen, error))?;
        listener.set_nonblocking(true)?;
        let address = listener.local_addr()?;
        let secrets = Arc::new(Secrets::new(token, address.port(), tls.is_some()));
        let scheme = if tls.is_some() { "https" } else { "http" };
        let host = if address.ip().is_unspecified() {
            format!("localhost:{}", address.port())
        } else {
            address.to_string()
        };
        let url = format!("{scheme}://{host}/?token={}", secrets.token());
        let monitor = Monitor::start(settings.client, settings.on_demand)?;
        let router = api::routes(monitor.0.clone()).fallback(assets::serve);
        let router = router.layer(from_fn_with_state(secrets, access::check));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(QUESTIONS_MAX)
            .build()?;
        let (stop, stopped) = oneshot::channel();
        let run = move || {
            runtime.block_on(async {
                tokio::select! {
                    _ = stopped => {}
                    error = accept(listener, tls, router) => {
                        tracing::error!(%error, "the console has stopped");
                    }
                }
            });
        };
        let thread = std::thread::Builder::new().name("mneme-console".into());
        thread.spawn(run)?;
        Ok(Self {
            address,
            url,
            _monitor: monitor,
            _stop: stop,
        })
    }

    /// The address on which it listens.
    #[must_use]
    pub const fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// The address of the page, with the token. Whoever has it sees what the console sees.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }
}

/// Writes a random token to `path` unless that file exists, for [`ConsoleSettings::token_file`].
///
/// # Errors
/// [`ConsoleError::File`] if it cannot be written.
pub fn keep_token(path: &Path) -> Result<(), ConsoleError> {
    // A kill or a power cut may have left it empty.
    if path.metadata().is_ok_and(|file| file.len() > 0) {
        return Ok(());
    }
    let written = mneme_net::private::create(path)
        .and_then(|mut file| file.write_all(access::random().as_bytes()));
    written.map_err(|error| unusable(path, error))
}

fn read_token(path: &Path) -> Result<String, ConsoleError> {
    let text = std::fs::read_to_string(path).map_err(|error| unusable(path, error))?;
    let token = text.trim();
    let (least, most) = TOKEN_BYTES.into_inner();
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_".contains(c);
    if !TOKEN_BYTES.contains(&token.len()) || !token.chars().all(is_plain) {
        let why = format!("a token has {least} to {most} letters, digits, '-' and '_'");
        return Err(unusable(path, why));
    }
    Ok(token.to_owned())
}

fn acceptor(TlsFiles { cert, key }: &TlsFiles) -> Result<TlsAcceptor, ConsoleError> {
    let read = |path: &Path| std::fs::read(path).map_err(|error| unusable(path, error));
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read(cert)?).collect();
    let chain = chain.ok().filter(|chain| !chain.is_empty());
    let chain = chain.ok_or_else(|| unusable(cert, "holds no certificate in PEM"))?;
    let private = PrivateKeyDer::from_pem_slice(&read(key)?);
    let private = private.map_err(|_| unusable(key, "holds no private key in PEM"))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|config| {
            config
                .with_no_client_auth()
                .with_single_cert(chain, private)
        })
        .map_err(|error| unusable(key, format!("not usable with {}: {error}", cert.display())))?;
    Ok(Arc::new(config).into())
}

/// Accepts and serves connections. It returns only if the listener cannot be used at all.
async fn accept(bound: std::net::TcpListener, tls: Option<TlsAcceptor>, app: Router) -> io::Error {
    let listener = match TcpListener::from_std(bound) {
        Ok(listener) => listener,
        Err(error) => return error,
    };
    let handshake = |stream: TcpStream| -> Handshake {
        let tls = tls.clone();
        Box::pin(async move {
            stream.set_nodelay(true)?;
            Ok(match tls {
                Some(tls) => Box::new(tls.accept(stream).await?) as _,
                None => Box::new(stream) as _,
            })
        })
    };
    match serve(listener, app, REQUEST_TIMEOUT, handshake).await {}
}
