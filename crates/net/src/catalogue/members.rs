//! The open links to the catalogue's members. A node keeps one to each, so that it needs no
//! handshake after an election. A client keeps its links only until a leader answers it.

use std::sync::Mutex;
use std::time::Instant;

use futures::FutureExt;
use futures::future::select_ok;
use mneme_host::sync::lock;

use super::{AttemptError, Hello, greet};
use crate::limits::CATALOGUE_QUIET;
use crate::{Endpoint, HostPort, Link, Role};

#[derive(Debug)]
pub(super) struct Members {
    pub(super) endpoint: Endpoint,
    /// Whether this end is a node or a member.
    pub(super) is_server: bool,
    links: Mutex<Vec<(HostPort, Link)>>,
}

impl Members {
    pub(super) fn new(endpoint: Endpoint) -> Self {
        Self {
            is_server: endpoint.identity().principal().role.may_serve(),
            links: Mutex::default(),
            endpoint,
        }
    }

    pub(super) fn open(&self, member: &HostPort) -> Option<Link> {
        let mut links = lock(&self.links);
        links.retain(|(_, link)| !link.is_closed());
        links
            .iter()
            .find(|(to, _)| to == member)
            .map(|(_, link)| link.clone())
    }

    /// Sends `Hello` to a member, on the open link if there is one.
    pub(super) async fn greet(
        &self,
        member: &HostPort,
        deadline: Instant,
    ) -> Result<Hello, AttemptError> {
        let dial = async {
            let link = self
                .endpoint
                .connect_host(member, Role::Catalogue, deadline)
                .await?;
            lock(&self.links).retain(|(to, _)| to != member);
            lock(&self.links).push((member.clone(), link.clone()));
            greet(link, member, deadline).await
        };
        let Some(link) = self.open(member) else {
            return dial.await;
        };
        let kept = greet(link, member, deadline);
        if !self.is_server {
            return kept.await;
        }
        // Also dial: the member may have moved, and a lease would expire before the link times out.
        let fresh = tokio::time::sleep(CATALOGUE_QUIET).then(|()| dial);
        Ok(select_ok([kept.boxed(), fresh.boxed()]).await?.0)
    }

    /// Closes a client's links to all members but the leader. Pending calls retry at the leader.
    pub(super) fn keep_only(&self, leader: &Link) {
        if !self.is_server {
            for (_, link) in lock(&self.links).extract_if(.., |(_, link)| !link.is_same(leader)) {
                link.close("another member leads");
            }
        }
    }
}
