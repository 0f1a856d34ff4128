//! The baseline for the `quic` path: plain quinn, with one stream per call. The request is the
//! keys, and the answer is as many bytes from memory as their rows would have. The server and each
//! client run on their own current-thread runtime, with MTU 6500 and GSO. There are no frames, real
//! rows or checks.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context, Result};
use bytes::Bytes;
use quinn::rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use tokio::runtime::Runtime;
use zerocopy::IntoBytes;

use super::{Peer, Reader};
use crate::cores::start_server;
use crate::limits::BATCH_MAX;

const MTU: u16 = 6500;

fn transport() -> quinn::TransportConfig {
    let mut config = quinn::TransportConfig::default();
    config
        .initial_mtu(MTU)
        .min_mtu(1200)
        .max_concurrent_bidi_streams(1024u32.into())
        .send_window(64 << 20)
        .stream_receive_window((32u32 << 20).into())
        .receive_window((64u32 << 20).into());
    let mut discovery = quinn::MtuDiscoveryConfig::default();
    discovery.upper_bound(MTU);
    config.mtu_discovery_config(Some(discovery));
    config
}

fn bind(server: Option<quinn::ServerConfig>) -> Result<quinn::Endpoint> {
    let socket = socket2::Socket::new(socket2::Domain::IPV4, socket2::Type::DGRAM, None)?;
    // The kernel clamps these sizes to its limit, equally for every peer.
    socket.set_recv_buffer_size(8 << 20)?;
    socket.set_send_buffer_size(8 << 20)?;
    socket.bind(&SocketAddr::from((Ipv4Addr::LOCALHOST, 0)).into())?;
    let runtime = Arc::new(quinn::TokioRuntime);
    let mut config = quinn::EndpointConfig::default();
    config
        .max_udp_payload_size(MTU)
        .context("a legal payload size")?;
    let endpoint = quinn::Endpoint::new(config, server, socket.into(), runtime)?;
    Ok(endpoint)
}

/// Starts a server thread that answers every key of a stream with `row_bytes` of `answer`; returns
/// its address and certificate. The thread ends with the process.
fn serve(answer: Bytes, row_bytes: usize) -> Result<BareQuinn> {
    let made = rcgen::generate_simple_self_signed(vec!["localhost".into()])?;
    let certificate = made.cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let mut server = quinn::ServerConfig::with_single_cert(vec![certificate.clone()], key.into())?;
    server.transport_config(Arc::new(transport()));
    let (address_out, address_in) = std::sync::mpsc::channel();
    std::thread::spawn(move || -> Result<()> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        runtime.block_on(async move {
            let endpoint = bind(Some(server))?;
            address_out.send(endpoint.local_addr()?)?;
            while let Some(incoming) = endpoint.accept().await {
                let answer = answer.clone();
                tokio::spawn(async move {
                    let connection = incoming.await?;
                    while let Ok((mut send, mut receive)) = connection.accept_bi().await {
                        let mut asked = 0;
                        while let Some(chunk) = receive.read_chunk(1 << 20, true).await? {
                            asked += chunk.bytes.len();
                        }
                        send.write_chunk(answer.slice(..asked / 8 * row_bytes))
                            .await?;
                        send.finish()?;
                    }
                    anyhow::Ok(())
                });
            }
            Ok(())
        })
    });
    Ok(BareQuinn {
        address: address_in.recv().context("the server thread ended")?,
        certificate,
    })
}

/// A peer that transfers the bytes of rows of one size over plain QUIC.
#[derive(Debug)]
pub struct BareQuinn {
    address: SocketAddr,
    certificate: CertificateDer<'static>,
}

impl BareQuinn {
    /// Starts the server, for batches of up to [`BATCH_MAX`] keys.
    ///
    /// # Errors
    /// If the certificate or the socket cannot be created.
    pub fn start(row_bytes: usize) -> Result<Self> {
        let answer = Bytes::from(vec![7; BATCH_MAX * row_bytes]);
        start_server(|| serve(answer, row_bytes))
    }
}

impl Peer for BareQuinn {
    fn name(&self) -> &'static str {
        "bare quinn"
    }

    fn reader(&self) -> Result<Box<dyn Reader + '_>> {
        let mut roots = quinn::rustls::RootCertStore::empty();
        roots.add(self.certificate.clone())?;
        let mut client = quinn::ClientConfig::with_root_certificates(Arc::new(roots))?;
        client.transport_config(Arc::new(transport()));
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()?;
        let connection = runtime.block_on(async {
            let connecting = bind(None)?.connect_with(client, self.address, "localhost")?;
            anyhow::Ok(connecting.await?)
        })?;
        Ok(Box::new(Connected {
            runtime,
            connection,
        }))
    }

    fn holds_rows(&self) -> bool {
        false
    }
}

struct Connected {
    runtime: Runtime,
    connection: quinn::Connection,
}

impl Reader for Connected {
    fn read(&mut self, keys: &[u64], out: &mut [u8]) -> Result<()> {
        let request = Bytes::copy_from_slice(keys.as_bytes());
        self.runtime.block_on(async {
            let (mut send, mut receive) = self.connection.open_bi().await?;
            send.write_chunk(request).await?;
            send.finish()?;
            let mut at = 0;
            while let Some(chunk) = receive.read_chunk(usize::MAX, true).await? {
                out[at..at + chunk.bytes.len()].copy_from_slice(&chunk.bytes);
                at += chunk.bytes.len();
            }
            anyhow::ensure!(at == out.len(), "{at} B came, not {}", out.len());
            Ok(())
        })
    }
}
