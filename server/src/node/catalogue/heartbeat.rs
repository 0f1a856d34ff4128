//! Heartbeats: they tell the catalogue about the node's pools and renew its lease. What
//! has to happen before a renewal takes effect is in `lease_renewal`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::Instant;

use mneme_net::cluster_versions;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse, DiskReport};
use mneme_proto::heartbeat::{Roster, TableCount, Vitals};
use mneme_proto::refusal::Refusal;
use tokio::task::{JoinSet, block_in_place};
use tokio::time::{MissedTickBehavior, timeout};

use super::ownership::older_catalogue;
use super::{CatalogueConnection, unexpected};
use crate::clock::now_ms;
use crate::limits::{HEARTBEAT_INTERVAL, NODE_LEASE_HELD};
use crate::node::error::NodeError;
use crate::resources::check_disk;

impl CatalogueConnection {
    /// Renews the lease until the node stops. Renewals overlap, so one that waits for a dead leader
    /// does not keep the next from finding the new one.
    pub(crate) async fn heartbeats(self: Arc<Self>) {
        let mut tick = tokio::time::interval(HEARTBEAT_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut renewals = JoinSet::new();
        while !self.stop.is_requested() {
            tick.tick().await;
            if self.engine.lease.has_ended() {
                return;
            }
            while renewals.try_join_next().is_some() {}
            let connection = Arc::clone(&self);
            renewals.spawn(async move {
                let renewed = timeout(NODE_LEASE_HELD, connection.renew_lease()).await;
                if renewed.is_err() {
                    tracing::warn!("a lease renewal came too late");
                }
            });
        }
    }

    /// The counts that the next heartbeat carries.
    pub(crate) fn counts(&self) -> MutexGuard<'_, Option<Vec<TableCount>>> {
        self.counts.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The node's disk report. The node stops taking new shards some time before the log finds the
    /// disk full.
    pub(crate) fn disk(&self) -> DiskReport {
        let mut disk = self.engine.disk();
        if !disk.unwritable
            && let Err(full) = check_disk(self.directory.root())
        {
            (disk.fault, disk.unwritable) = (Some(full), true);
        }
        disk
    }

    async fn renew_lease(&self) {
        let (sent_ms, assigned) = (now_ms(), self.assigned.revision());
        let beat = CatalogueRequest::Heartbeat {
            node: self.registration.node,
            incarnation: self.registration.incarnation(),
            pools: self.pools.reports(),
            disk: self.disk(),
            vitals: Vitals {
                assigned,
                // The lock is held during disk writes, and a heartbeat must not wait for the disk.
                roster: self.roster.try_lock().map_or(0, |roster| roster.digest),
                counts: self.counts().take(),
                activity: self.activity.report(self.engine.pacer.take_received()),
                tenants: self.engine.tenant_report(self.sharing.viewed()),
                versions: cluster_versions(),
            },
        };
        let deadline = Instant::now() + NODE_LEASE_HELD;
        match self.ask_until(deadline, beat).await {
            Ok(CatalogueResponse::Alive { revision, .. }) if revision < assigned => {
                let root = self.directory.root().to_owned();
                self.stop
                    .request(older_catalogue(root, revision, assigned).into());
            }
            Ok(CatalogueResponse::Alive {
                revision,
                term,
                revoked,
                assignments,
                roster,
                version,
                settings,
                tenants,
                ..
            }) => {
                self.engine.follow_tenants(tenants);
                self.engine.pacer.set_rate(settings.copy_bytes_per_s);
                if (1..version).contains(&self.version.fetch_max(version, Ordering::Relaxed)) {
                    tracing::info!(version, "the cluster version has risen");
                }
                self.record_term(term);
                self.release_reassigned(revision, assignments);
                self.engine.lease.renewed(sent_ms);
                self.follow_revocations(revoked).await;
                roster
                    .into_iter()
                    .for_each(|roster| self.record_roster(roster));
            }
            Ok(other) => tracing::warn!(refusal = %unexpected(&other), "no lease renewal"),
            // The process does not speak the cluster version.
            Err(refusal @ Refusal::Conflict { .. }) => {
                self.stop.request(NodeError::Refused(refusal))
            }
            Err(refusal) => tracing::warn!(%refusal, "the lease was not renewed"),
        }
    }

    /// Stores a new roster. If that fails, the next heartbeat's answer brings it again.
    fn record_roster(&self, roster: Roster) {
        if let Ok(mut kept) = self.roster.try_lock()
            && kept.digest != roster.digest
        {
            match block_in_place(|| self.directory.put_roster(&roster)) {
                Ok(()) => *kept = roster,
                Err(error) => tracing::debug!(%error, "the roster was not kept"),
            }
        }
    }

    /// Rewrites the node's record if a rebuild of the catalogue has raised the term, or if an
    /// earlier write failed on a full disk.
    fn record_term(&self, term: u64) {
        // Several answers may arrive at once; one of them writes.
        let is_new = self.term.fetch_max(term, Ordering::Relaxed) < term;
        if self.is_recorded.swap(true, Ordering::Relaxed) && !is_new {
            return;
        }
        let (own, name) = (self.registration.record(term), &self.registration.name);
        if let Err(error) = block_in_place(|| self.directory.put_identity(&own, name)) {
            self.is_recorded.store(false, Ordering::Relaxed);
            tracing::debug!(%error, "the node's record is not written yet");
        }
    }
}
