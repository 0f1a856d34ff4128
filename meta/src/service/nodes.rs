//! The requests by which a node registers, renews its lease, finds its tables and reports on them.

use mneme_proto::control::{
    CatalogueResponse, CopyRemoval, DiskReport, NodeRegistration, PoolReport,
};
use mneme_proto::heartbeat::Vitals;
use mneme_proto::ids::{Incarnation, NodeId, TableId};
use mneme_proto::limits::SHARDS_MAX;
use mneme_proto::refusal::Refusal;

use crate::limits::MAPS_BYTES;
use crate::service::answer::{Answer, done, unexpected};
use crate::service::leader::LeaderView;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::{Command, Outcome};
use crate::state::maintenance::Announcer;
use crate::state::nodes::check_pools;

pub(super) fn node_tables(state: &State, node: NodeId, after: TableId) -> CatalogueResponse {
    let mut budget = MAPS_BYTES;
    let here = state
        .tables()
        .filter(|table| table.id > after && table.is_followed_by(node));
    let maps = here.map(|table| state.map_on(table, node).to_bytes().into());
    // The last map may exceed the budget, so that an answer always holds at least one.
    let fits = |map: &Vec<u8>| {
        let fits = budget > 0;
        budget = budget.saturating_sub(map.len());
        fits
    };
    CatalogueResponse::Maps {
        revision: state.revision(),
        maps: maps.take_while(fits).collect(),
    }
}

impl Member {
    pub(super) async fn register(&self, registration: NodeRegistration) -> Answer {
        self.check_no_rebuild_pending()?;
        let name = registration.name.clone();
        let pools = registration.pools.clone();
        let outcome = self.write(Command::Register(registration)).await?;
        let Outcome::Registered {
            node,
            incarnation,
            generations,
            revision,
        } = outcome
        else {
            return Err(unexpected(&outcome));
        };
        tracing::info!(%name, %node, %incarnation, "a node registered");
        let (mut leases, now) = self.leader.leases();
        leases.record_heartbeat(node, incarnation, now, pools);
        self.leader.notify_renewal();
        Ok(CatalogueResponse::Registered {
            cluster: self.view.read(|s| s.cluster()).unwrap_or_default(),
            term: self.view.read(State::term),
            node,
            incarnation,
            first_generation: generations.first,
            generations: generations.count,
            revision,
        })
    }

    pub(super) async fn take_generations(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        count: u32,
    ) -> Answer {
        let command = Command::TakeGenerations {
            node,
            incarnation,
            count,
        };
        match self.write(command).await? {
            Outcome::Generations(block) => Ok(CatalogueResponse::Generations {
                first: block.first,
                count: block.count,
            }),
            other => Err(unexpected(&other)),
        }
    }

    /// Renews a node's lease. The preceding quorum round began after the heartbeat arrived, so a
    /// deposed leader renews no lease.
    pub(super) async fn heartbeat(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        pools: Vec<PoolReport>,
        disk: DiskReport,
        vitals: Vitals,
    ) -> Answer {
        check_pools(&pools)?;
        let assigned = vitals.assigned;
        let roster = vitals.roster;
        let (dead, is_announced) = {
            // Check and record under one lock, so that the next registration sees this renewal.
            let (mut leases, now) = self.leader.leases();
            let known = self.view.read(|state| {
                let record = state.check_incarnation(node, incarnation)?;
                Ok::<_, Refusal>((record.entry.dead, record.versions == vitals.versions))
            })?;
            if leases.is_condemned(node) {
                let why = "the node's lease was over: it is being declared dead";
                return Err(Refusal::unavailable(why).into());
            }
            leases.record_heartbeat(node, incarnation, now, pools);
            leases.record_disk(node, disk);
            if let Some(counts) = vitals.counts {
                leases.counts.record(node, counts);
            }
            leases.moves.activity.insert(node, vitals.activity);
            known
        };
        if !is_announced {
            let who = Announcer::Node(node, incarnation);
            let versions = vitals.versions;
            // A catalogue with a full disk still renews leases.
            if let Err(Declined::Refused(refusal @ Refusal::Conflict { .. })) =
                self.write(Command::Announce { who, versions }).await
            {
                return Err(refusal.into());
            }
        }
        if dead {
            let returned = Command::NodeReturned { node, incarnation };
            self.write(returned).await?;
            tracing::info!(%node, %incarnation, "a dead node is back");
        }
        let tenants = self.leader.update(|state, leases, now| {
            leases.tenant_shares(state, (node, incarnation), vitals.tenants, now)
        });
        self.leader.notify_renewal();
        let members = self.group.members().into_iter().map(|(_, at)| at).collect();
        self.view.read(|state| {
            state.check_incarnation(node, incarnation)?;
            Ok(CatalogueResponse::Alive {
                revision: state.revision(),
                term: state.term(),
                revoked: state.revocations().changed,
                assignments: state.assignments(node, assigned),
                roster: state.roster(roster),
                members,
                version: state.upkeep().version,
                settings: state.upkeep().settings,
                tenants,
            })
        })
    }

    /// Removes copies from their replica sets at the request of their primary, `node`.
    pub(super) async fn remove_copies(
        &self,
        node: NodeId,
        incarnation: Incarnation,
        table: TableId,
        mut copies: Vec<CopyRemoval>,
    ) -> Answer {
        self.leader.read(|view| {
            let LeaderView { state, leases, now } = *view;
            copies.retain(|copy| leases.may_remove(state, node, table, copy, now));
        });
        if copies.is_empty() {
            let why = "the primary's own disk is sick";
            return Err(Refusal::conflict("the removal of copies", why).into());
        }
        let by = (node, incarnation);
        let fits_batch = copies.len() <= SHARDS_MAX as usize;
        let removal = Command::RemoveCopies { by, table, copies };
        if !fits_batch {
            return self.write_report(removal).await;
        }
        let write = |removals| async {
            match self.write(Command::Batch(removals)).await? {
                Outcome::Batch(outcomes) => Ok(outcomes),
                other => Err(unexpected(&other)),
            }
        };
        match self.removals.run(removal, write).await? {
            Outcome::Refused(refusal) => Err(refusal.into()),
            outcome => done(outcome),
        }
    }

    /// Commits a node's report on its copies. A repeat changes nothing.
    pub(super) async fn write_report(&self, command: Command) -> Answer {
        let outcome = self.write(command).await?;
        self.wake_for_promotions();
        done(outcome)
    }
}
