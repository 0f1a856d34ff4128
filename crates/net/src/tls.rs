//! TLS 1.3 between principals: both ends show certificates, and both check chain and role.
//!
//! A server is checked by its role and, if the dialer knows it, its name; never by its address. A
//! resumed session skips these checks; [`crate::resumption`] describes what replaces them.

use std::sync::{Arc, LazyLock, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::sign::SingleCertAndKey;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, RootCertStore, SignatureScheme,
};

use crate::cert::{Certificate, Principal, Role};
use crate::error::HandshakeFault;
use crate::guard::Guard;
use crate::identity::Identity;
use crate::versions::alpn_protocols;

/// The cryptography in use: ring, AES-128-GCM first (it is the fastest on CPUs with AES, and
/// as strong as the P-256 certificates).
pub(crate) fn provider() -> Arc<CryptoProvider> {
    static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let mut provider = ring::default_provider();
        provider.cipher_suites = vec![
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ring::cipher_suite::TLS13_AES_256_GCM_SHA384,
            ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ];
        // A server prefers P-384 whenever both ends have it. That is slower, and costs a client
        // that has sent a key for X25519 another round trip.
        provider.kx_groups = vec![ring::kx_group::X25519, ring::kx_group::SECP256R1];
        Arc::new(provider)
    });
    PROVIDER.clone()
}

pub(crate) fn signature_algorithms() -> WebPkiSupportedAlgorithms {
    provider().signature_verification_algorithms
}

/// The server half's TLS configuration; `guard` knows which certificates are revoked.
pub(crate) fn server_config(
    identity: &Identity,
    guard: Arc<Guard>,
) -> Result<rustls::ServerConfig, rustls::Error> {
    let chain = WebPkiClientVerifier::builder_with_provider(identity.roots.clone(), provider())
        .build()
        .map_err(|e| rustls::Error::General(e.to_string()))?;
    let mut config = rustls::ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(Arc::new(DialerCheck { chain, guard }))
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified.clone())));
    config.alpn_protocols = alpn_protocols();
    Ok(config)
}

/// The dialer's TLS configuration for one peer. `verdict` receives the reason for a rejection.
pub(crate) fn client_config(
    identity: &Identity,
    expect: Expected,
    guard: Arc<Guard>,
    verdict: Verdict,
) -> Result<rustls::ClientConfig, rustls::Error> {
    let check = ServerCheck {
        roots: identity.roots.clone(),
        expect,
        guard,
        verdict,
    };
    let mut config = rustls::ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(check))
        .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.certified.clone())));
    config.alpn_protocols = alpn_protocols();
    config.enable_sni = false;
    Ok(config)
}

/// The peer that a dialer expects to reach.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Expected {
    /// The role that the peer's certificate must have.
    pub role: Role,
    /// The name that the certificate must have, if the dialer knows it.
    pub name: Option<String>,
}

impl From<Role> for Expected {
    fn from(role: Role) -> Self {
        Self { role, name: None }
    }
}

impl From<&Principal> for Expected {
    fn from(principal: &Principal) -> Self {
        Self {
            role: principal.role,
            name: Some(principal.name.clone()),
        }
    }
}

impl Expected {
    /// Checks that `found` has the expected role and name.
    fn check(&self, found: Principal) -> Result<(), HandshakeFault> {
        if found.role != self.role {
            let wanted = self.role;
            return Err(HandshakeFault::Role { wanted, found });
        }
        match self.name.clone() {
            Some(wanted) if wanted != found.name => Err(HandshakeFault::Name { wanted, found }),
            _ => Ok(()),
        }
    }
}

/// Receives the reason why the verifier rejected a server, since quinn passes on only a message.
pub(crate) type Verdict = Arc<OnceLock<HandshakeFault>>;

/// Checks a server's certificate: chain, purpose, role and name, and that it is not revoked.
#[derive(Debug)]
struct ServerCheck {
    roots: Arc<RootCertStore>,
    expect: Expected,
    guard: Arc<Guard>,
    verdict: Verdict,
}

impl ServerCertVerifier for ServerCheck {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let chain = ParsedCertificate::try_from(end_entity).and_then(|cert| {
            rustls::client::verify_server_cert_signed_by_trust_anchor(
                &cert,
                &self.roots,
                intermediates,
                now,
                signature_algorithms().all,
            )
        });
        let checked = match chain {
            Ok(()) => match Certificate::of_chain(std::slice::from_ref(end_entity)) {
                Some(shown) if self.guard.has_revoked(&shown) => Err(HandshakeFault::Revoked {
                    whose: "the peer's",
                }),
                Some(shown) => self.expect.check(shown.principal),
                None => Err(HandshakeFault::NoPrincipal),
            },
            Err(error) => Err(HandshakeFault::of_certificate(&error)),
        };
        checked
            .map(|()| ServerCertVerified::assertion())
            .map_err(|fault| {
                // A handshake verifies only once, so the first reason is kept.
                let _ = self.verdict.set(fault);
                CertificateError::ApplicationVerificationFailure.into()
            })
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2 is not supported".into()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = signature_algorithms();
        rustls::crypto::verify_tls13_signature(message, cert, signed, &algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        signature_algorithms().supported_schemes()
    }
}

/// Checks a dialer's certificate: chain and purpose by rustls, that it names a principal, and that
/// it is not revoked.
#[derive(Debug)]
struct DialerCheck {
    chain: Arc<dyn ClientCertVerifier>,
    guard: Arc<Guard>,
}

impl ClientCertVerifier for DialerCheck {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.chain.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = self
            .chain
            .verify_client_cert(end_entity, intermediates, now)?;
        match Certificate::of_chain(std::slice::from_ref(end_entity)) {
            Some(shown) if self.guard.has_revoked(&shown) => Err(CertificateError::Revoked.into()),
            Some(_) => Ok(verified),
            None => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.chain.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.chain.supported_verify_schemes()
    }
}

impl HandshakeFault {
    /// Converts the error with which rustls rejected a peer's certificate.
    fn of_certificate(error: &rustls::Error) -> Self {
        let rustls::Error::InvalidCertificate(error) = error else {
            return Self::Other(error.to_string());
        };
        match error {
            CertificateError::ExpiredContext { not_after, .. } => Self::Expired {
                whose: "the peer's",
                not_after: Some(UNIX_EPOCH + Duration::from_secs(not_after.as_secs())),
            },
            CertificateError::NotValidYetContext { time, not_before } => {
                let why = crate::cert::not_yet_valid(*not_before, *time);
                Self::Other(format!("the peer's {why}"))
            }
            CertificateError::UnknownIssuer | CertificateError::BadSignature => {
                Self::OtherAuthority
            }
            other => Self::Other(other.to_string()),
        }
    }
}
