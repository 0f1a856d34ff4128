//! TLS 1.3 for the peers, by rustls with the cipher that mneme uses.

use std::io::{self, BufReader, IoSlice, Read, Write};
use std::net::TcpStream;
use std::sync::Arc;

use anyhow::Result;
use quinn::rustls::crypto::{CryptoProvider, ring};
use quinn::rustls::pki_types::PrivatePkcs8KeyDer;
use quinn::rustls::version::TLS13;
use quinn::rustls::{self, ClientConnection, ServerConnection, StreamOwned};

/// Bytes that one read of a socket may return.
const READ_BYTES: usize = 256 << 10;

/// A connection, with or without TLS.
pub(crate) trait Duplex: Read + Write + Send {}

impl<T: Read + Write + Send> Duplex for T {}

/// A self-signed certificate, and the configurations of a server that shows it and of its clients.
#[derive(Debug)]
pub(crate) struct Tls {
    pub(crate) cert_pem: String,
    pub(crate) key_pem: String,
    client: Arc<rustls::ClientConfig>,
    server: Arc<rustls::ServerConfig>,
}

impl Tls {
    pub(crate) fn new() -> Result<Self> {
        let made = rcgen::generate_simple_self_signed(vec!["localhost".into()])?;
        #[expect(deprecated, reason = "ring has no post-quantum key exchange")]
        let provider = Arc::new(CryptoProvider {
            cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
            kx_groups: vec![ring::kx_group::X25519],
            ..ring::default_provider()
        });
        let mut roots = rustls::RootCertStore::empty();
        roots.add(made.cert.der().clone())?;
        let client = rustls::ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .with_root_certificates(roots)
            .with_no_client_auth();
        let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
        let server = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_no_client_auth()
            .with_single_cert(vec![made.cert.der().clone()], key.into())?;
        Ok(Self {
            cert_pem: made.cert.pem(),
            key_pem: made.signing_key.serialize_pem(),
            client: Arc::new(client),
            server: Arc::new(server),
        })
    }

    pub(crate) fn client(&self, socket: TcpStream) -> Result<Box<dyn Duplex>> {
        let tls = ClientConnection::new(self.client.clone(), "localhost".try_into()?)?;
        Ok(Box::new(StreamOwned::new(tls, Buffered::new(socket))))
    }

    pub(crate) fn server(&self, socket: TcpStream) -> Result<Box<dyn Duplex>> {
        let tls = ServerConnection::new(self.server.clone())?;
        Ok(Box::new(StreamOwned::new(tls, Buffered::new(socket))))
    }
}

/// A socket with a read buffer. rustls alone reads 4 KiB at a time, which would slow the peers.
struct Buffered(BufReader<TcpStream>);

impl Buffered {
    fn new(socket: TcpStream) -> Self {
        Self(BufReader::with_capacity(READ_BYTES, socket))
    }
}

impl Read for Buffered {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.0.read(into)
    }
}

impl Write for Buffered {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
