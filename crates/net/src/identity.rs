//! An identity: the certificates and key that a process shows to its peers, loaded from a
//! directory and reloaded when the files change.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use mneme_host::clock;
use ring::hmac;
use rustls::RootCertStore;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, TrustAnchor, UnixTime};
use rustls::sign::CertifiedKey;
use webpki::{EndEntityCert, KeyUsage};

use crate::cert::{
    CA_FILE, CERT_FILE, CertError, Certificate, KEY_FILE, Principal, principal_of, read_text,
};
use crate::{private, tls};

/// A loaded identity. Cheap to clone; immutable: a reload makes a new one.
#[derive(Debug, Clone)]
pub struct Identity {
    dir: PathBuf,
    stamp: Stamp,
    certificate: Certificate,
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) certified: Arc<CertifiedKey>,
    /// Signs stateless resets; the same in every process with this private key.
    pub(crate) reset_key: Arc<hmac::Key>,
}

/// Detects changes of the three files: modification time in nanoseconds, inode and size of each.
type Stamp = [(i64, u64, u64); 3];

impl Identity {
    /// Loads `ca.pem`, `cert.pem` and `key.pem` from `dir`, and checks that they belong
    /// together and are valid now.
    ///
    /// # Errors
    /// [`CertError`] naming the file and what is wrong with it.
    pub fn load(dir: &Path) -> Result<Self, CertError> {
        Self::load_at(dir, clock::wall())
    }

    /// [`Identity::load`], with the validity checked at `now`.
    ///
    /// # Errors
    /// As [`Identity::load`].
    pub fn load_at(dir: &Path, now: SystemTime) -> Result<Self, CertError> {
        // Take the stamp before reading, so that the next check sees a change made in between.
        let stamp = stamp_of(dir)?;
        let ca_path = dir.join(CA_FILE);
        let cert_path = dir.join(CERT_FILE);
        let key_path = dir.join(KEY_FILE);
        let authorities = read_certs(&ca_path)?;
        let chain = read_certs(&cert_path)?;
        let key = PrivateKeyDer::from_pem_slice(read_text(&key_path)?.as_bytes())
            .map_err(|_| CertError::content(&key_path, "holds no private key in PEM"))?;

        if private::is_open_to_others(&key_path) {
            let key = key_path.display();
            tracing::warn!("{key}: other users can read this private key: run `chmod 600 {key}`");
        }
        let reset_key = reset_key_of(key.secret_der());
        let mut roots = RootCertStore::empty();
        for der in authorities {
            roots
                .add(der)
                .map_err(|e| CertError::content(&ca_path, e))?;
        }
        let certificate = examine(&cert_path, &chain, &roots.roots, now)?;
        let certified = CertifiedKey::from_der(chain, key, &tls::provider())
            .map_err(|_| CertError::Mismatch(key_path))?;
        Ok(Self {
            dir: dir.to_owned(),
            stamp,
            certificate,
            roots: Arc::new(roots),
            certified: Arc::new(certified),
            reset_key: Arc::new(reset_key),
        })
    }

    /// The principal that the certificate names.
    #[must_use]
    pub fn principal(&self) -> &Principal {
        &self.certificate.principal
    }

    /// The parsed certificate.
    #[must_use]
    pub fn certificate(&self) -> &Certificate {
        &self.certificate
    }

    /// When the certificate's validity ends.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.certificate.not_after
    }

    /// The certificate's expiry in seconds since 1970, for the metric `cert_not_after_seconds`.
    #[must_use]
    pub fn not_after_s(&self) -> u64 {
        crate::cert::left(self.not_after(), UNIX_EPOCH).as_secs()
    }

    /// The directory it was loaded from.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }
}

/// Decides when to check the certificate files, and whether to accept changed ones. It spawns no
/// task and reads no clock.
#[derive(Debug)]
pub struct Reloader {
    interval: Duration,
    next: Instant,
    /// The stamp of the files that were last refused, so that they are not reported twice.
    refused: Option<Stamp>,
}

/// The result of checking the certificate files.
#[derive(Debug)]
pub enum Reload {
    /// No check was due, the files are unchanged, or the same files were refused before.
    Unchanged,
    /// The files changed and are valid: use this identity.
    Changed(Identity),
    /// The files changed and are invalid: keep the old identity. This is reported only once.
    Refused(CertError),
}

impl Reloader {
    /// Creates a reloader that checks every `interval`, counted from `now`.
    #[must_use]
    pub fn new(interval: Duration, now: Instant) -> Self {
        Self {
            interval,
            next: now + interval,
            refused: None,
        }
    }

    /// Checks the files of `current` if a check is due at `now`.
    pub fn poll(&mut self, current: &Identity, now: Instant, wall: SystemTime) -> Reload {
        if now < self.next {
            return Reload::Unchanged;
        }
        self.next = now + self.interval;
        self.check_now(current, wall)
    }

    /// Checks the files immediately, as on SIGHUP.
    pub fn check_now(&mut self, current: &Identity, wall: SystemTime) -> Reload {
        // A file that is missing for a moment, between two renames, counts as a change.
        let stamp = stamp_of(&current.dir).unwrap_or_default();
        if stamp == current.stamp || self.refused == Some(stamp) {
            return Reload::Unchanged;
        }
        let loaded = Identity::load_at(&current.dir, wall).and_then(|new| {
            let own = current.principal();
            let why = if new.principal() != own {
                format!("names {}, this process is {own}", new.principal())
            } else if new.certificate.tenant != current.certificate.tenant {
                "names another tenant: restart this process to use it".into()
            } else {
                return Ok(new);
            };
            Err(CertError::content(&current.dir.join(CERT_FILE), why))
        });
        self.refused = loaded.is_err().then_some(stamp);
        loaded.map_or_else(Reload::Refused, Reload::Changed)
    }
}

fn stamp_of(dir: &Path) -> Result<Stamp, CertError> {
    use std::os::unix::fs::MetadataExt;
    let mut stamp = Stamp::default();
    for (slot, file) in stamp.iter_mut().zip([CA_FILE, CERT_FILE, KEY_FILE]) {
        let path = dir.join(file);
        let meta = fs::metadata(&path).map_err(CertError::file(&path))?;
        let modified_ns = meta.mtime() * 1_000_000_000 + meta.mtime_nsec();
        *slot = (modified_ns, meta.ino(), meta.len());
    }
    Ok(stamp)
}

/// Derives the key for QUIC stateless resets from the private key.
fn reset_key_of(private: &[u8]) -> hmac::Key {
    let root = hmac::Key::new(hmac::HMAC_SHA256, private);
    let derived = hmac::sign(&root, b"mneme stateless reset");
    hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
}

fn read_certs(path: &Path) -> Result<Vec<CertificateDer<'static>>, CertError> {
    let text = read_text(path)?;
    let certs = CertificateDer::pem_slice_iter(text.as_bytes())
        .collect::<Result<Vec<_>, _>>()
        .map_err(|e| CertError::content(path, format!("not PEM: {e:?}")))?;
    if certs.is_empty() {
        return Err(CertError::content(path, "holds no certificate in PEM"));
    }
    Ok(certs)
}

/// Checks the chain, and reads its first certificate.
fn examine(
    path: &Path,
    chain: &[CertificateDer<'static>],
    anchors: &[TrustAnchor<'static>],
    now: SystemTime,
) -> Result<Certificate, CertError> {
    let (leaf, intermediates) = chain
        .split_first()
        .expect("read_certs returns at least one");
    let cert = EndEntityCert::try_from(leaf).map_err(|e| CertError::content(path, e))?;
    if principal_of(&cert).is_none() {
        return Err(CertError::content(path, "names no mneme principal"));
    }
    let certificate = Certificate::of_chain(chain)
        .ok_or_else(|| CertError::content(path, "has no valid expiry date"))?;
    let verified = cert.verify_for_usage(
        tls::signature_algorithms().all,
        anchors,
        intermediates,
        UnixTime::since_unix_epoch(crate::cert::left(now, UNIX_EPOCH)),
        KeyUsage::client_auth(),
        None,
        None,
    );
    match verified.map(|_| ()) {
        Ok(()) => Ok(certificate),
        Err(webpki::Error::CertExpired { .. }) => Err(CertError::Expired {
            path: path.to_owned(),
            not_after: certificate.not_after,
        }),
        Err(webpki::Error::CertNotValidYet { time, not_before }) => {
            let why = crate::cert::not_yet_valid(not_before, time);
            Err(CertError::content(path, format!("the {why}")))
        }
        Err(webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey) => {
            Err(CertError::OtherAuthority(path.to_owned()))
        }
        Err(error) => Err(CertError::content(path, error)),
    }
}
