//! Starts a cluster whose version is below those that this release speaks.
//!
//! The leader raises the version before it answers any request. That cannot be undone, so a member
//! first checks that no process of an older release runs, and makes a backup of its file.

use futures::future::join_all;
use mneme_host::clock;
use mneme_net::catalogue::CatalogueLink;
use mneme_net::{Endpoint, HandshakeFault, HostPort, NetError, Role, cluster_versions};
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::maintenance::{Maintenance, Versions};
use mneme_proto::version::{CLUSTER_VERSION_FIRST, CLUSTER_VERSIONS, WIRE_VERSION};

use tokio::time::sleep;

use crate::limits::{OFFER_INTERVAL, OLD_PROCESS_WAIT, SEEDS_WAIT};
use crate::log_store::unchanged::LockedFile;
use crate::service::CatalogueOptions;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::Command;
use crate::state::maintenance::Announcer;
use crate::state_machine::StateMachine;

const OLDEST: u32 = *CLUSTER_VERSIONS.start();

/// Whether the cluster is founded, and its version must be raised.
pub(super) fn is_old(state: &State) -> bool {
    state.cluster().is_some() && state.upkeep().version < OLDEST
}

/// Whether the cluster is founded, and its version needs no raising.
pub(super) fn is_current(state: &State) -> bool {
    state.cluster().is_some() && !is_old(state)
}

/// The cluster version that the leader reports, if it answers soon.
pub(super) async fn version_of(catalogue: &CatalogueLink) -> Option<u32> {
    let with_rebalance = false;
    let request = CatalogueRequest::ListMoves { with_rebalance };
    match catalogue.ask(request, clock::now() + SEEDS_WAIT).await {
        Ok(CatalogueResponse::Maintenance(status)) => Some(status.version),
        _ => None,
    }
}

/// If the member's file is that of an old cluster, checks that the cluster is stopped, and backs
/// the file up. It changes no file before that.
///
/// # Errors
/// A message if a process of an older release runs, or if the backup cannot be written.
pub(super) async fn prepare(file: LockedFile, options: &CatalogueOptions) -> Result<(), String> {
    // A file that cannot be read is reported when it is opened for use.
    let replay = |store| StateMachine::replay(&store, |state| !is_current(state)).ok();
    let stored = file.read(options.id).and_then(replay);
    let Some((state, membership)) = stored.filter(|(state, _)| is_old(state)) else {
        return Ok(());
    };
    let version = state.upkeep().version;
    let others = membership.nodes.iter().filter(|(id, _)| **id != options.id);
    let mut members = Vec::from_iter(others.filter_map(|(_, other)| other.address.parse().ok()));
    members.extend(options.join.iter().cloned());
    let nodes = state.nodes().map(|node| node.entry.address.parse());
    let nodes = Vec::<HostPort>::from_iter(nodes.flatten());

    let endpoint = Endpoint::dialer(options.identity.clone(), options.links.clone());
    let endpoint = endpoint.map_err(|error| error.to_string())?;
    let to_members = members.iter().map(|at| (at, Role::Catalogue));
    let all = to_members.chain(nodes.iter().map(|at| (at, Role::Node)));
    let older = join_all(all.map(|(at, role)| older_process(&endpoint, at, role))).await;
    if let Some(process) = older.into_iter().flatten().next() {
        // This member may only have missed the end of the last upgrade.
        let catalogue = CatalogueLink::new(endpoint, members.clone());
        if !members.is_empty() && version_of(&catalogue).await >= Some(OLDEST) {
            return Ok(());
        }
        return Err(format!(
            "the cluster has version {version}, and {process} runs an older release: upgrade all \
             processes to release 0.7.0 and run `mneme cluster finalize`, or stop them all before \
             you start this release"
        ));
    }
    let backup = file.back_up(state.revision());
    let backup = backup.map_err(|error| format!("its backup cannot be written: {error}"))?;
    tracing::warn!(
        "the cluster version will rise from {version} to {OLDEST}, which cannot be undone: \
         releases before 0.7.0 cannot open this cluster afterwards, and {} has the catalogue as it \
         was",
        backup.display()
    );
    Ok(())
}

/// Names the process at this address if it answers, and is of an older release.
async fn older_process(endpoint: &Endpoint, at: &HostPort, role: Role) -> Option<String> {
    let link = endpoint.connect_host(at, role, clock::now() + OLD_PROCESS_WAIT);
    let is_older = match link.await {
        Ok(link) => {
            link.close("it was only asked for its version");
            link.version() < WIRE_VERSION
        }
        Err(NetError::Handshake { why, .. }) => matches!(why, HandshakeFault::Version { .. }),
        Err(_) => false,
    };
    is_older.then(|| format!("the {} at {at}", role.word()))
}

impl Member {
    /// Returns with a message once this member follows a leader that serves at an old version. Only
    /// an older release does that. It was missed at the start if it did not answer then.
    pub(super) async fn until_led_by_older(&self, endpoint: &Endpoint) -> String {
        loop {
            sleep(OFFER_INTERVAL).await;
            let leader = self.group.leader().filter(|(id, _)| *id != self.id);
            if let Some(at) = leader.and_then(|(_, at)| at.parse().ok())
                && self.view.read(is_old)
                && let Some(version) =
                    version_of(&CatalogueLink::new(endpoint.clone(), vec![at])).await
                && let Err(why) = cluster_versions().check("this member", version)
            {
                return why;
            }
        }
    }
    /// Raises an old cluster to the oldest version that this release speaks, in commands that
    /// release 0.7.0 can apply too. Nodes need not run: their next process speaks that version, or
    /// is turned away.
    pub(super) async fn raise_version(&self) -> Result<(), Declined> {
        let _alone = self.raising.lock().await;
        if !self.view.read(is_old) {
            return Ok(());
        }
        let mut processes = vec![Announcer::Member(self.id)];
        self.view.read(|state| {
            let older = state.nodes().filter(|node| node.versions.max < OLDEST);
            let entries = older.map(|node| &node.entry);
            processes.extend(entries.map(|own| Announcer::Node(own.node, own.incarnation)));
        });
        for who in processes {
            let versions = Versions::new(CLUSTER_VERSION_FIRST, OLDEST, "");
            self.write(Command::Announce { who, versions }).await?;
        }
        let change = Maintenance::Finalize;
        let members = vec![self.id];
        self.write(Command::Maintain { change, members }).await?;
        tracing::warn!("the cluster version has risen to {OLDEST}");
        Ok(())
    }
}
