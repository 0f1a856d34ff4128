//! The password and the certificate, which are read again when their files change.

use std::path::PathBuf;
use std::sync::Arc;

use ring::digest::{Digest, SHA256, digest};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio_rustls::TlsAcceptor;

use crate::limits::{RELOAD_EVERY, STRANGER_BYTES_MAX};
use crate::options::{GatewayError, GatewayOptions};

#[derive(Debug)]
pub(crate) struct Credentials {
    /// The password's digest. Comparing digests leaks nothing about the password through timing.
    password: Option<Loaded<Digest>>,
    tls: Option<Loaded<Arc<ServerConfig>>>,
}

/// A value that is parsed from files.
#[derive(Debug)]
struct Loaded<T> {
    /// The option and the path of each file.
    files: Vec<File>,
    parse: Parse<T>,
    value: watch::Sender<T>,
    /// The digest of the files when they were last read, or why they could not be read.
    seen: watch::Sender<Result<Vec<u8>, String>>,
}

type File = (&'static str, PathBuf);
type Parse<T> = fn(&[File], &[Vec<u8>]) -> Result<T, String>;

fn unusable((option, path): &File, why: impl std::fmt::Display) -> String {
    format!("{option} {}: {why}", path.display())
}

fn read(files: &[File]) -> Result<Vec<Vec<u8>>, String> {
    let read = |file: &File| std::fs::read(&file.1).map_err(|why| unusable(file, why));
    files.iter().map(read).collect()
}

fn digest_of(contents: &[Vec<u8>]) -> Vec<u8> {
    digest(&SHA256, &contents.concat()).as_ref().into()
}

impl<T> Loaded<T> {
    fn new(files: Vec<File>, parse: Parse<T>) -> Result<Self, GatewayError> {
        let contents = read(&files).map_err(GatewayError::Options)?;
        let value = parse(&files, &contents).map_err(GatewayError::Options)?;
        Ok(Self {
            files,
            parse,
            value: watch::Sender::new(value),
            seen: watch::Sender::new(Ok(digest_of(&contents))),
        })
    }

    /// Reloads changed files. If they are invalid, it keeps the old value and warns once.
    fn reload(&self) {
        // A pipe, such as that of a shell's `<(...)`, can be read only once.
        let is_pipe = |file: &File| file.1.metadata().is_ok_and(|found| !found.is_file());
        if self.files.iter().any(is_pipe) {
            return;
        }
        let contents = read(&self.files);
        let seen = contents.as_deref().map(digest_of).map_err(String::clone);
        if self.seen.send_replace(seen.clone()) == seen {
            return;
        }
        match contents.and_then(|contents| (self.parse)(&self.files, &contents)) {
            Ok(value) => {
                self.value.send_replace(value);
                tracing::info!("{} was reloaded", self.files[0].1.display());
            }
            Err(why) => tracing::warn!("{why}; the previous contents stay in use"),
        }
    }
}

impl Credentials {
    pub(crate) fn load(options: &GatewayOptions) -> Result<Self, GatewayError> {
        let password = |file| Loaded::new(vec![("--password-file", file)], password);
        let tls = |(cert, key)| Loaded::new(vec![("--tls-cert", cert), ("--tls-key", key)], tls);
        Ok(Self {
            password: options.password_file.clone().map(password).transpose()?,
            tls: options.tls.clone().map(tls).transpose()?,
        })
    }

    /// Reloads the files periodically. Existing connections are not affected.
    pub(crate) async fn follow(self: Arc<Self>) -> ! {
        while self.password.is_some() || self.tls.is_some() {
            tokio::time::sleep(RELOAD_EVERY).await;
            let own = Arc::clone(&self);
            let reload = move || {
                own.password.iter().for_each(Loaded::reload);
                own.tls.iter().for_each(Loaded::reload);
            };
            // The panic hook has already printed a panic.
            let _ = spawn_blocking(reload).await;
        }
        std::future::pending().await
    }

    pub(crate) const fn has_password(&self) -> bool {
        self.password.is_some()
    }

    /// Whether this is the password, or none is needed.
    pub(crate) fn accepts(&self, given: &[u8]) -> bool {
        let is_same = |own: &Loaded<Digest>| {
            let own = *own.value.borrow();
            digest(&SHA256, given).as_ref() == own.as_ref()
        };
        self.password.as_ref().is_none_or(is_same)
    }

    pub(crate) fn acceptor(&self) -> Option<TlsAcceptor> {
        Some(self.tls.as_ref()?.value.borrow().clone().into())
    }
}

/// Hashes the password in a file, without a trailing line break.
fn password(files: &[File], contents: &[Vec<u8>]) -> Result<Digest, String> {
    let text = str::from_utf8(&contents[0]).map_err(|why| unusable(&files[0], why))?;
    let text = text.trim_start_matches('\u{feff}');
    let most = STRANGER_BYTES_MAX / 4;
    match text.trim_end_matches(['\r', '\n']) {
        line if line.is_empty() || line.len() > most || line.contains('\n') => {
            let why = format!("it must be one line of 1 to {most} bytes");
            Err(unusable(&files[0], why))
        }
        line => Ok(digest(&SHA256, line.as_bytes())),
    }
}

fn tls(files: &[File], contents: &[Vec<u8>]) -> Result<Arc<ServerConfig>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&contents[0]).collect();
    let chain = chain.map_err(|why| unusable(&files[0], why))?;
    if chain.is_empty() {
        return Err(unusable(&files[0], "it holds no certificate in PEM"));
    }
    let key = PrivateKeyDer::from_pem_slice(&contents[1]);
    let key = key.map_err(|why| unusable(&files[1], why))?;
    #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .and_then(|config| config.with_no_client_auth().with_single_cert(chain, key))
        .map_err(|why| unusable(&files[1], format!("it does not match --tls-cert: {why}")))?;
    Ok(Arc::new(config))
}
