//! TLS peers with any certificate or none, and any ALPN. The tests of `net` include this file by
//! its path, because they cannot depend on this crate.

use std::path::Path;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{DigitallySignedStruct, SignatureScheme};

type Pair = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

/// Reads `cert.pem` and `key.pem` in `dir`.
pub fn pair(dir: &Path) -> Pair {
    let cert = CertificateDer::from_pem_file(dir.join("cert.pem")).expect("a certificate");
    let key = PrivateKeyDer::from_pem_file(dir.join("key.pem")).expect("a key");
    (vec![cert], key)
}

/// Trusts any server: what the mneme server does is under test, not this client.
#[derive(Debug)]
struct AnyServer;

impl ServerCertVerifier for AnyServer {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

pub fn tls_client(
    dir: Option<&Path>,
    alpn: &[u8],
    provider: CryptoProvider,
) -> rustls::ClientConfig {
    let builder = rustls::ClientConfig::builder_with_provider(Arc::new(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3 is there")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyServer));
    let mut config = match dir.map(pair) {
        Some((chain, key)) => builder.with_client_auth_cert(chain, key).expect("a pair"),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![alpn.to_vec()];
    config
}

/// A QUIC configuration with the certificate in `dir`, or none.
///
/// # Panics
/// If the files cannot be used.
#[must_use]
pub fn client(dir: Option<&Path>, alpn: &[u8]) -> quinn::ClientConfig {
    let config = tls_client(dir, alpn, provider());
    quinn::ClientConfig::new(Arc::new(
        QuicClientConfig::try_from(config).expect("AES-128 is there"),
    ))
}

/// The cryptography of ring, with all its cipher suites.
#[expect(deprecated, reason = "ring has no post-quantum key exchange")]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}

/// A server that shows the certificate of `dir` and asks for none.
pub fn listener(dir: &Path, alpn: &[u8]) -> quinn::Endpoint {
    let (chain, key) = pair(dir);
    let mut config = rustls::ServerConfig::builder_with_provider(Arc::new(provider()))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("TLS 1.3 is there")
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .expect("a pair");
    config.alpn_protocols = vec![alpn.to_vec()];
    let crypto = QuicServerConfig::try_from(config).expect("AES-128 is there");
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    quinn::Endpoint::server(config, ([127, 0, 0, 1], 0).into()).expect("a free port")
}
