//! Bootstrapping a member: it founds a Raft group, joins one, or rejoins its own after a restart.

use std::collections::BTreeMap;

use mneme_host::clock;
use mneme_net::catalogue::{CatalogueError, CatalogueLink};
use mneme_net::{Endpoint, HostPort, Role, cluster_versions};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::frame::FrameKind;
use mneme_proto::ids::ClusterId;
use mneme_proto::mix64::mix64;
use mneme_proto::refusal::Refusal;
use mneme_proto::refusal_code::Code;
use openraft::ServerState;
use openraft::async_runtime::WatchReceiver;
use tokio::time::{sleep, timeout};

use crate::limits::{
    CATCH_UP_WAIT, JOIN_WARNED_AFTER, OFFER_INTERVAL, READY_POLL_INTERVAL, SEEDS_WAIT,
};
use crate::service::member::{Declined, Member};
use crate::service::old_cluster::{is_current, version_of};
use crate::service::{Catalogue, CatalogueOpenError};
use crate::state::command::Command;
use crate::state::history::HistoryChange;

impl Member {
    /// Founds a group with this single member if `init` is set and its store belongs to no group
    /// yet. Returns whether the member belongs to a group afterwards.
    ///
    /// # Errors
    /// A message if Raft has stopped or cannot be initialised.
    pub async fn found(&self, init: bool) -> Result<bool, String> {
        let known = self.raft.is_initialized().await;
        if known.map_err(|error| error.to_string())? {
            return Ok(true);
        }
        let init = init && !self.was_emptied();
        if init {
            let members = BTreeMap::from([(self.id, self.transport.me().1.clone())]);
            let initialised = self.raft.initialize(members).await;
            initialised.map_err(|error| error.to_string())?;
        }
        Ok(init)
    }

    /// Whether the stored membership includes this member. A removed member would wait for ever,
    /// because no leader replicates to it and it starts no election.
    ///
    /// # Errors
    /// A message if Raft has stopped.
    pub async fn is_known(&self) -> Result<bool, String> {
        let id = self.id;
        let known = self.raft.with_raft_state(move |state| {
            let membership = state.membership_state.effective().membership();
            membership.get_node(&id).is_some()
        });
        known.await.map_err(|error| error.to_string())
    }

    /// Waits until this member's group has a leader and a cluster id, and has stored this member's
    /// current address.
    ///
    /// # Errors
    /// A message if Raft has stopped, the member was removed, or the cluster id cannot be written.
    pub async fn until_ready(&self) -> Result<(), String> {
        let removed = self.removed.subscribe();
        let mut metrics = self.raft.metrics();
        loop {
            let (state, leader, known) = {
                let metrics = metrics.borrow_and_update();
                let running = metrics.running_state.as_ref();
                running.map_err(|error| error.to_string())?;
                let membership = metrics.membership_config.membership();
                // While it catches up, a member sees memberships that list its former disk.
                let listed = membership.get_node(&self.id);
                let known = listed.is_some_and(|listed| listed.disk == self.disk());
                (metrics.state, metrics.current_leader, known)
            };
            if *removed.borrow() {
                return Err(was_removed(self.id));
            }
            let is_stored = !self.group.has_moved();
            if is_stored && state == ServerState::Leader && self.name_cluster().await? {
                return Ok(());
            }
            let follows = known && leader.is_some_and(|leader| leader != self.id);
            if is_stored && follows && self.view.read(is_current) {
                return Ok(());
            }
            // Not every step changes Raft's metrics, so poll as well.
            let _ = timeout(READY_POLL_INTERVAL, metrics.changed()).await;
        }
    }

    /// If the cluster has no id yet, writes one with the newest cluster version. A crash after
    /// founding can leave it without. Returns whether a quorum confirmed this member as leader.
    async fn name_cluster(&self) -> Result<bool, String> {
        let named = async {
            self.linearizable().await?;
            if self.view.read(|state| state.cluster().is_none()) {
                // Derived from the founder's random disk id. 0 means "no cluster" in region
                // headers.
                let cluster = ClusterId(mix64(self.disk().0).max(1));
                let found = HistoryChange::Found(cluster, cluster_versions().max);
                self.write(Command::History(found)).await?;
            }
            Ok(())
        };
        match named.await {
            Ok(()) => Ok(true),
            Err(Declined::NotLeader(_)) => Ok(false),
            Err(Declined::Refused(refusal)) => Err(refusal.to_string()),
        }
    }

    /// Checks that a member started with `--join` does not already belong to another cluster: its
    /// directory may have been used to found one by mistake. The check passes if no seed answers.
    ///
    /// # Errors
    /// A message if the seeds belong to another cluster.
    pub(super) async fn check_seeds(
        &self,
        endpoint: &Endpoint,
        seeds: &[HostPort],
    ) -> Result<(), String> {
        if seeds.is_empty() {
            return Ok(());
        }
        let catalogue = CatalogueLink::new(endpoint.clone(), seeds.to_vec());
        let hello = catalogue.ask(CatalogueRequest::Hello, clock::now() + SEEDS_WAIT);
        let own = self.view.read(|state| state.cluster());
        match hello.await {
            Ok(CatalogueResponse::Hello { cluster, .. }) if own != Some(cluster) => {
                let seeds: Vec<_> = seeds.iter().map(ToString::to_string).collect();
                Err(format!(
                    "it is of another cluster than the one to join at {}: give an empty --data, or \
                     start without --join",
                    seeds.join(",")
                ))
            }
            _ => Ok(()),
        }
    }

    /// Waits until another member has sent a message, and returns the addresses of the senders.
    async fn until_contacted(&self) -> Vec<HostPort> {
        tracing::warn!("waiting for the other members: if none knows this address, give --join");
        loop {
            let addresses = self.transport.addresses();
            let seeds = Vec::from_iter(addresses.iter().filter_map(|at| at.parse().ok()));
            if !seeds.is_empty() {
                return seeds;
            }
            sleep(OFFER_INTERVAL).await;
        }
    }

    /// Sends join requests to the members at `seeds` until one is accepted. Returns only if the
    /// request is rejected for good, with the reason; after a success it stays pending.
    pub(super) async fn join_via(&self, endpoint: &Endpoint, mut seeds: Vec<HostPort>) -> String {
        if seeds.is_empty() {
            seeds = self.until_contacted().await;
        }
        let given = Vec::from_iter(seeds.iter().map(ToString::to_string)).join(",");
        let warn = async {
            sleep(JOIN_WARNED_AFTER).await;
            tracing::warn!(
                "cannot join at {given} yet: --join needs the address of another member that runs"
            );
            std::future::pending().await
        };
        let catalogue = CatalogueLink::new(endpoint.clone(), seeds);
        tokio::select! {
            biased;
            why = self.ask_to_join(&catalogue) => why,
            never = warn => never,
        }
    }

    async fn ask_to_join(&self, catalogue: &CatalogueLink) -> String {
        let (member, node) = self.transport.me();
        let mut last_error = String::new();
        loop {
            if let Some(version) = version_of(catalogue).await
                && let Err(why) = cluster_versions().check("this member", version)
            {
                return why;
            }
            let join = CatalogueRequest::Join {
                member,
                disk: node.disk.0,
                address: node.address.clone(),
            };
            match catalogue.ask(join, clock::now() + CATCH_UP_WAIT).await {
                Ok(_) => return std::future::pending().await,
                Err(error @ (CatalogueError::Rejected(_) | CatalogueError::Codec(_))) => {
                    return error.to_string();
                }
                Err(error) => {
                    let why = error.to_string();
                    if why != last_error {
                        tracing::warn!(%why, "cannot join the catalogue yet");
                        last_error = why;
                    }
                }
            }
            if self.was_emptied() {
                // The member itself knows that its old disk is gone.
                let add = CatalogueRequest::AddMember { member };
                let _ = catalogue.ask(add, clock::now() + CATCH_UP_WAIT).await;
            }
            sleep(OFFER_INTERVAL).await;
        }
    }
}

/// The message with which a removed member exits.
pub(super) fn was_removed(member: u64) -> String {
    format!(
        "member {member} was taken out of the catalogue: to join again it needs an empty data \
         directory"
    )
}

impl Catalogue {
    /// Like [`Catalogue::ready`], but founds a cluster if this member belongs to none and all
    /// members that it was told to join belong to none either. Only one member of a group may call
    /// this.
    ///
    /// This is for members that are always started with the same command. A first member that has
    /// lost its disk never founds a second cluster, because the others still belong to the first.
    ///
    /// # Errors
    /// As [`Catalogue::ready`].
    pub async fn ready_or_found(&self) -> Result<(), CatalogueOpenError> {
        tokio::select! {
            ready = self.ready() => ready,
            why = self.found_among_new(), if !self.belongs && !self.member.was_emptied() => {
                Err(CatalogueOpenError::raft(&self.path, why))
            }
        }
    }

    /// Founds the cluster once all other members report having none. Returns only with an error.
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
    let kind = answer.kind;
    let body = answer.body.into_contiguous();
    let answer = match kind {
        FrameKind::Refused => CatalogueResponse::Refused(Refusal::from_bytes(&body).ok()?),
        _ => CatalogueResponse::from_bytes(&body).ok()?,
    };
    Some(matches!(answer, CatalogueResponse::Refused(why) if why.has_code(Code::NotFounded)))
}
