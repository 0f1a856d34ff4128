//! Founding a cluster without an operator, for members that are always started with the same
//! command. The first member founds one only when every other member says that it belongs to none.
//! A first member that has lost its disk therefore never founds a second cluster.

use mneme_host::clock;
use mneme_net::{Endpoint, HostPort, Role};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::refusal::Refusal;
use tokio::time::sleep;

use super::{Catalogue, CatalogueOpenError};
use crate::limits::{OFFER_INTERVAL, SEEDS_WAIT};

/// How a member that has never been in a Raft group refuses `Hello`.
pub(super) const NOT_FOUNDED: &str = "the catalogue is not founded yet";

impl Catalogue {
    /// Like [`Catalogue::ready`], but founds a cluster if this member belongs to none and all
    /// members that it was told to join say the same of themselves. Only one member of a group may
    /// call this.
    ///
    /// # Errors
    /// As [`Catalogue::ready`].
    pub async fn ready_or_found(&self) -> Result<(), CatalogueOpenError> {
        tokio::select! {
            ready = self.ready() => ready,
            why = self.found_among_new(), if !self.belongs => {
                let path = self.path.clone();
                Err(CatalogueOpenError::Raft { path, why })
            }
        }
    }

    /// Returns only if Raft cannot be initialised, with the reason.
    async fn found_among_new(&self) -> String {
        while !self.are_all_new().await {
            sleep(OFFER_INTERVAL).await;
        }
        tracing::info!("no other member belongs to a cluster, so this one founds it");
        match self.member.found(true).await {
            Ok(_) => std::future::pending().await,
            Err(why) => why,
        }
    }

    async fn are_all_new(&self) -> bool {
        for other in &self.join {
            if is_new(&self.endpoint, other).await != Some(true) {
                return false;
            }
        }
        true
    }
}

/// Whether a member has never been in a group; `None` if it does not answer.
async fn is_new(endpoint: &Endpoint, member: &HostPort) -> Option<bool> {
    let deadline = clock::now() + 2 * SEEDS_WAIT;
    let link = endpoint.connect_host(member, Role::Catalogue, deadline);
    let link = link.await.ok()?;
    let hello = vec![CatalogueRequest::Hello.to_bytes()];
    let answer = link.call(FrameKind::Control, 0, hello, deadline).await;
    link.close("it was only asked for its cluster");
    let answer = answer.ok()?;
    let (kind, body) = (answer.kind, answer.body.into_contiguous());
    let answer = match kind {
        FrameKind::Refused => CatalogueResponse::Refused(Refusal::from_bytes(&body).ok()?),
        _ => CatalogueResponse::from_bytes(&body).ok()?,
    };
    let why = NOT_FOUNDED.into();
    Some(answer == CatalogueResponse::Refused(Refusal::Unavailable { why }))
}
