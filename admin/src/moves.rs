//! Waits until the cluster has finished moving copies of shards.

use std::time::Instant;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Maintenance, MaintenanceStatus, MoveCause, MoveGroup, Refusal};
use mneme_proto::tenant::split_name;

use crate::limits::{HEARTBEAT_AWAITED_MAX, MOVES_BLOCKED_MAX};

/// What a [`MoveWait`] waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Awaited {
    /// Until no copy moves or needs to.
    All,
    /// Until this node holds no shard.
    Drain(String),
    /// Until the rebalancing has ended.
    Rebalance,
    /// Until this table has as many copies as it should, in its tier.
    Settings(String),
    /// Until this table's rows are in new regions.
    Relocation(String),
}

impl Awaited {
    fn includes(&self, group: &MoveGroup, own_tenant: &str) -> bool {
        let is_of = |table| {
            let (tenant, name) = split_name(table, own_tenant);
            group.table == name && group.tenant.as_ref().is_none_or(|own| own == tenant)
        };
        match self {
            Self::All => true,
            Self::Drain(node) => group.from.as_ref() == Some(node),
            Self::Rebalance => group.cause == MoveCause::Rebalance,
            Self::Settings(table) => {
                let causes = [MoveCause::Repair, MoveCause::Trim, MoveCause::Tier];
                is_of(table) && causes.contains(&group.cause)
            }
            // Also wait for moves with other causes: those copies are still in their old regions.
            Self::Relocation(table) => {
                is_of(table) && (group.cause != MoveCause::Repair || group.running > 0)
            }
        }
    }
}

/// A wait for moves. Call [`MoveWait::poll`] at every
/// [`MOVES_POLL_INTERVAL`](crate::limits::MOVES_POLL_INTERVAL) until it returns `None`.
#[derive(Debug)]
pub struct MoveWait {
    awaited: Awaited,
    /// When the moves were last seen not to be blocked.
    unblocked: Instant,
    begun: Instant,
    /// Whether each node has sent a heartbeat since `begun`, or is dead.
    has_all_heartbeats: bool,
}

impl MoveWait {
    /// Begins to wait.
    #[must_use]
    pub fn new(awaited: Awaited) -> Self {
        let now = Instant::now();
        Self {
            awaited,
            unblocked: now,
            begun: now,
            has_all_heartbeats: false,
        }
    }

    /// Sets `has_all_heartbeats` if every node is dead or has sent a heartbeat during the wait.
    /// Until then a node may have died unnoticed, so that its repairs are not planned yet.
    fn check_heartbeats(&mut self, client: &Client) -> Result<(), ClientError> {
        let waited = self.begun.elapsed();
        let mut nodes = client.status()?.nodes.into_iter();
        match nodes.find(|n| !n.entry.dead && u128::from(n.silent_ms) >= waited.as_millis()) {
            Some(node) if waited >= HEARTBEAT_AWAITED_MAX => {
                let name = node.entry.name;
                let why = format!("node '{name}' sends no heartbeats: see `mneme node list`");
                return Err(blocked(&why));
            }
            silent => self.has_all_heartbeats = silent.is_none(),
        }
        Ok(())
    }

    /// Returns the bytes that are left, or `None` when the moves have ended. It returns `None` only
    /// after heartbeats that are newer than the start of the wait.
    ///
    /// # Errors
    /// [`Refusal::Unavailable`] with the obstacle if the moves have been blocked for some seconds,
    /// or were cancelled; [`ClientError::Catalogue`].
    pub fn poll(&mut self, client: &Client) -> Result<Option<u64>, ClientError> {
        if !self.has_all_heartbeats {
            self.check_heartbeats(client)?;
        }
        let status = client.maintenance_status()?;
        let tenant = &client.config().tenant;
        let is_awaited = |group: &&MoveGroup| self.awaited.includes(group, tenant);
        let own = || status.moves.iter().filter(is_awaited);
        let is_left = match &self.awaited {
            Awaited::Drain(node) if !status.draining.contains(node) => {
                return Err(blocked("the drain was cancelled"));
            }
            Awaited::Drain(name) => {
                let mut nodes = client.status()?.nodes.into_iter();
                nodes.any(|node| node.entry.name == *name && node.shards > 0)
            }
            Awaited::All | Awaited::Rebalance if status.is_rebalancing => true,
            _ => own().next().is_some(),
        };
        if !is_left {
            return Ok((!self.has_all_heartbeats).then_some(0));
        }
        let obstacle = own().find_map(|g| Some((g.listed_name(tenant), g.waits_for.as_ref()?)));
        match obstacle.filter(|_| own().all(|group| group.waits_for.is_some())) {
            Some((table, why)) if self.unblocked.elapsed() >= MOVES_BLOCKED_MAX => {
                return Err(blocked(&format!(
                    "the moves of table '{table}' are blocked, and resume automatically when they \
                     can: {why}"
                )));
            }
            Some(_) => {}
            None => self.unblocked = Instant::now(),
        }
        Ok(Some(own().map(|group| group.bytes_left).sum()))
    }
}

fn blocked(why: &str) -> ClientError {
    ClientError::Refused(Refusal::unavailable(why))
}

/// Makes the `change` of the cluster's settings and sets `even_primaries`, or refuses both.
///
/// # Errors
/// As [`Client::maintain`] and [`Client::set_even_primaries`].
#[doc(hidden)]
pub fn set_cluster(
    client: &Client,
    change: Maintenance,
    even_primaries: Option<bool>,
) -> Result<MaintenanceStatus, ClientError> {
    let Some(evens) = even_primaries else {
        return client.maintain(change);
    };
    let nothing = Maintenance::Set {
        repair_after_ms: None,
        copy_bytes_per_s: None,
    };
    if change != nothing {
        client.maintain(change)?;
    }
    client.set_even_primaries(evens)
}
