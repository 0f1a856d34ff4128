//! The QUIC transport between members: one link to each, dialled on first use and after a loss.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, UNIX_EPOCH};

use mneme_host::clock;
use mneme_net::cert::{Certificate, left};
use mneme_net::{Endpoint, HostPort, Link, Role};
use mneme_proto::frame::FrameKind;
use tokio::sync::watch;

use crate::limits::MEMBER_DIAL;
use crate::network::{CertEnds, Sent, Wire};

/// Links to other members, by address.
#[derive(Debug)]
pub struct Links {
    endpoint: Endpoint,
    ways: Mutex<BTreeMap<String, Arc<watch::Sender<LinkState>>>>,
    messages: AtomicU64,
}

/// The state of the link to one address.
#[derive(Debug, Default)]
enum LinkState {
    /// Not tried yet.
    #[default]
    New,
    /// A dial is running, and all senders wait for it.
    Dialling,
    Up(Link),
    Failed(String),
}

impl Links {
    /// Dials from `endpoint`.
    #[must_use]
    pub fn new(endpoint: Endpoint) -> Self {
        Self {
            endpoint,
            ways: Mutex::default(),
            messages: AtomicU64::new(1),
        }
    }
}

impl Wire for Links {
    fn send(&self, address: &str, message: Vec<u8>, within: Duration) -> Sent {
        let deadline = clock::now() + within;
        let number = self.messages.fetch_add(1, Ordering::Relaxed);
        let (endpoint, address) = (self.endpoint.clone(), address.to_owned());
        let way = {
            let mut ways = self.ways.lock().unwrap_or_else(PoisonError::into_inner);
            ways.entry(address.clone()).or_default().clone()
        };
        Box::pin(async move {
            let found = tokio::time::timeout_at(deadline.into(), link(endpoint, address, way));
            let link = found.await.map_err(|_| "no link yet".to_owned())??;
            let answer = link.call(FrameKind::Member, number, vec![message.into()], deadline);
            let answer = answer.await.map_err(|error| error.to_string())?;
            match answer.kind {
                FrameKind::Member => Ok(answer.body.into_contiguous().to_vec()),
                other => Err(format!("it answered a message with {other:?}")),
            }
        })
    }

    fn cert_ends(&self) -> CertEnds {
        let shown = self.endpoint.guard().certificates_of_servers();
        let end_s = |certificate: &Certificate| left(certificate.not_after, UNIX_EPOCH).as_secs();
        let nodes = shown.iter().filter(|(peer, _)| peer.role == Role::Node);
        let ways = self.ways.lock().unwrap_or_else(PoisonError::into_inner);
        let member =
            |(address, way): (&String, &Arc<watch::Sender<LinkState>>)| match &*way.borrow() {
                LinkState::Up(link) => Some((address.clone(), end_s(shown.get(link.peer())?))),
                LinkState::New | LinkState::Dialling | LinkState::Failed(_) => None,
            };
        CertEnds {
            own: Some(self.endpoint.identity().not_after_s()),
            nodes: nodes
                .map(|(peer, cert)| (peer.name.clone(), end_s(cert)))
                .collect(),
            members: ways.iter().filter_map(member).collect(),
        }
    }
}

/// Returns the open link to an address, dialling if needed. The dial runs in its own task, because
/// the caller's timeout may be shorter than a handshake.
async fn link(
    endpoint: Endpoint,
    address: String,
    way: Arc<watch::Sender<LinkState>>,
) -> Result<Link, String> {
    let mut watched = way.subscribe();
    let mut was_away = false;
    let mine = way.send_if_modified(|way| {
        was_away = matches!(way, LinkState::Failed(_));
        let dial = match way {
            LinkState::Dialling => false,
            LinkState::Up(link) => link.is_closed(),
            LinkState::New | LinkState::Failed(_) => true,
        };
        if dial {
            *way = LinkState::Dialling;
        }
        dial
    });
    if mine {
        tokio::spawn(async move {
            let dialled = dial(&endpoint, &address).await;
            match &dialled {
                Ok(_) if was_away => tracing::info!(%address, "a member is back"),
                Err(why) if !was_away => tracing::warn!(%address, %why, "a member is away"),
                Ok(_) | Err(_) => {}
            }
            way.send_replace(dialled.map_or_else(LinkState::Failed, LinkState::Up));
        });
    }
    let resolved = watched
        .wait_for(|way| !matches!(way, LinkState::Dialling))
        .await
        .map_err(|_| "the member shuts down".to_owned())?;
    match &*resolved {
        LinkState::Up(link) => Ok(link.clone()),
        LinkState::Failed(why) => Err(why.clone()),
        LinkState::New | LinkState::Dialling => Err("no link yet".into()),
    }
}

async fn dial(endpoint: &Endpoint, address: &str) -> Result<Link, String> {
    let target: HostPort = address
        .parse()
        .map_err(|e: mneme_net::addr::AddrError| e.to_string())?;
    let deadline = clock::now() + MEMBER_DIAL;
    let dialled = endpoint.connect_host(&target, Role::Catalogue, deadline);
    dialled.await.map_err(|error| error.to_string())
}
