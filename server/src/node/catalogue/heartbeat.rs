//! Heartbeats: they tell the catalogue about the node's pools and renew its lease. What
//! has to happen before a renewal takes effect is in `lease_renewal`.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use mneme_host::blocking::block_in_place;
use mneme_host::clock;
use mneme_host::sync::lock;
use mneme_net::background::boxed;
use mneme_net::cluster_versions;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::heartbeat::{Roster, TableCount, Vitals};
use mneme_proto::ids::Revision;
use mneme_proto::refusal::Refusal;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, timeout};

use super::ownership::older_catalogue;
use super::{CatalogueConnection, unexpected};
use crate::clock::now_ms;
use crate::limits::{HEARTBEAT_INTERVAL, NODE_LEASE_HELD};
use crate::node::error::NodeError;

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
            renewals.spawn(boxed(async move {
                let renewed = timeout(NODE_LEASE_HELD, connection.renew_lease()).await;
                if renewed.is_err() {
                    tracing::warn!("a lease renewal came too late");
                }
            }));
        }
    }

    /// The counts that the next heartbeat carries.
    pub(crate) fn counts(&self) -> MutexGuard<'_, Option<Vec<TableCount>>> {
        lock(&self.counts)
    }

    /// Sends a heartbeat, and returns its answer. It needs no disk.
    async fn beat(&self, assigned: Revision) -> Result<CatalogueResponse, Refusal> {
        let beat = CatalogueRequest::Heartbeat {
            node: self.registration.node,
            incarnation: self.registration.incarnation(),
            pools: self.pools.reports(),
            disk: self.engine.disk(),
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
        let deadline = clock::now() + NODE_LEASE_HELD;
        let fault = self.engine.disk_fault().map(|f| f.0);
        let cache_dir_bytes = self.engine.cache_dir.room_bytes();
        let health = self.health.report(fault, cache_dir_bytes);
        let unreached = health.unreached.clone();
        let answer = self.follower.ask_with(beat, Some(health), deadline).await;
        let (answer, probe) = answer.map_err(|error| self.refusal_of(error))?;
        self.health.set_probes(&unreached, probe);
        Ok(answer)
    }

    fn extend_lease(&self, sent_ms: u64, revision: Revision) {
        let before_ms = self.engine.lease.renewed_ms();
        if now_ms() >= before_ms + NODE_LEASE_HELD.as_millis() as u64 {
            self.note_lapse(before_ms, revision);
        }
        self.engine.lease.renewed(sent_ms);
    }

    pub(crate) async fn renew_lease(&self) {
        let sent_ms = now_ms();
        let assigned = self.assigned.revision();
        match self.beat(assigned).await {
            Ok(CatalogueResponse::Alive { revision, .. }) if revision < assigned => {
                let root = self.directory.root().to_owned();
                self.stop
                    .request(older_catalogue(root, revision, assigned).into());
            }
            // The catalogue refuses such a node itself, unless it cannot record its versions.
            Ok(CatalogueResponse::Alive { version, .. })
                if let Err(why) = cluster_versions().check("this node", version) =>
            {
                let refusal = Refusal::conflict("the cluster version", why);
                self.stop.request(NodeError::Refused(refusal));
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
                members,
            }) => {
                self.follower.link.learn(&members);
                self.engine.follow_tenants(tenants);
                self.engine.pacer.set_rate(settings.copy_bytes_per_s);
                if (1..version).contains(&self.version.fetch_max(version, Ordering::Relaxed)) {
                    tracing::info!(version, "the cluster version has risen");
                }
                self.release_reassigned(revision, assignments);
                self.extend_lease(sent_ms, revision);
                self.record_term(term);
                self.follow_revocations(revoked).await;
                if let Some(roster) = roster {
                    self.record_roster(roster);
                }
            }
            Ok(other) => tracing::warn!(refusal = %unexpected(&other), "the lease was not renewed"),
            // This release does not support the cluster version.
            Err(refusal @ Refusal::Conflict { .. }) => {
                self.stop.request(NodeError::Refused(refusal))
            }
            Err(refusal) => tracing::warn!(%refusal, "the lease was not renewed"),
        }
    }

    /// Stores a new list of nodes. If that fails, the next heartbeat's answer brings it again.
    fn record_roster(&self, roster: Roster) {
        if let Ok(mut kept) = self.roster.try_lock()
            && kept.digest != roster.digest
        {
            match block_in_place(|| self.directory.put_roster(&roster)) {
                Ok(()) => *kept = roster,
                Err(error) => tracing::debug!(%error, "cannot store the list of nodes"),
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
        let own = self.registration.record(term);
        let name = &self.registration.name;
        if let Err(error) = block_in_place(|| self.directory.put_identity(&own, name)) {
            self.is_recorded.store(false, Ordering::Relaxed);
            tracing::debug!(%error, "the node's record is not written yet");
        }
    }
}
