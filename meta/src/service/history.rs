//! The leader's part in the catalogue's *history*, the sequence of its leaders' random ids. A
//! leader records its id before its first change, and answers a node only if the history contains
//! the leader and revision that the node last followed.

use std::sync::Arc;

use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::lineage::{NodeCall, NodeReply, Position};
use tokio::time::timeout;

use crate::limits::{NODES_MAX, WRITE_WAIT};
use crate::service::answer::{Answer, RequestOrigin, done};
use crate::service::caller::Caller;
use crate::service::member::{Declined, Member};
use crate::state::State;
use crate::state::command::Command;
use crate::state::history::HistoryChange;

impl Member {
    /// Appends a random leader id to the history, once per Raft term. Without it, nodes could not
    /// tell the changes of a catalogue restarted from old files from the original leader's changes.
    pub(super) async fn record_leader(&self) -> Result<(), Declined> {
        let due_in = || {
            let (leases, _) = self.leader.leases();
            let is_recorded =
                |state: &State| leases.is_recorded && !state.history().leaders().is_empty();
            let is_due = self
                .view
                .read(|s| s.upkeep().has_second_version() && !is_recorded(s));
            is_due.then(|| leases.term())
        };
        if due_in().is_none() {
            return Ok(());
        }
        let _alone = self.recording.lock().await;
        if let Some(term) = due_in() {
            // The top bit gives every id the same encoded length, which keeps simulations
            // repeatable.
            let leads = HistoryChange::Leads(mneme_host::random::<u64>() | 1 << 63);
            self.propose(Command::History(leads)).await?;
            let (mut leases, _) = self.leader.leases();
            leases.is_recorded |= leases.term() == term;
        }
        Ok(())
    }

    /// Answers the `request` in a node's call.
    pub(super) async fn answer_node(
        self: &Arc<Self>,
        peer: &Caller,
        number: u64,
        call: NodeCall,
        request: CatalogueRequest,
    ) -> Answer {
        self.linearizable().await?;
        let position = call.position;
        let (is_known, has_leader, has_refused) = self.view.read(|state| {
            (
                position.is_none_or(|position| state.went_through(position)),
                !state.history().leaders().is_empty(),
                state.history().refusing().contains_key(&peer.name),
            )
        });
        if !has_leader {
            // A catalogue with a full disk still renews leases.
            let _ = timeout(WRITE_WAIT, self.record_leader()).await;
        }
        let mut probe = Vec::new();
        let mut response = None;
        if is_known {
            let beat = match &request {
                CatalogueRequest::Heartbeat {
                    node,
                    incarnation,
                    vitals,
                    ..
                } => Some((*node, *incarnation, vitals.assigned)),
                _ => None,
            };
            let enters = beat.is_some() || matches!(request, CatalogueRequest::Register(_));
            let answer = self.answer_confirmed(peer, number, request).await?;
            if has_refused && enters {
                let obeys = HistoryChange::Obeys(peer.name.clone());
                // The next heartbeat tries again.
                let _ = self.write(Command::History(obeys)).await;
            }
            if let Some(((node, incarnation, assigned), health)) = beat.zip(call.health) {
                let (mut leases, now) = self.leader.leases();
                leases.record_health(node, incarnation, assigned, health, now);
                probe = self.view.read(|state| leases.probes(state, node));
            }
            response = Some(answer.to_bytes().into());
        }
        // Read the history last, so that it is at least as new as the response.
        let known = position.filter(|_| is_known).map(|at| at.leader);
        Ok(CatalogueResponse::Followed(NodeReply {
            lineage: self.view.read(|state| state.lineage(known)),
            probe,
            response,
        }))
    }

    /// Records that a node rejects this history, and answers whether an operator has readmitted it.
    pub(super) async fn note_refusal(&self, name: String, position: Position) -> Answer {
        let (known, is_recordable) = self.view.read(|state| {
            let known = state.history().refusing().get(&name).copied();
            let has_room = known.is_some() || state.history().refusing().len() < NODES_MAX;
            (known, has_room && !state.went_through(position))
        });
        let known = known.filter(|known| known.position == position);
        if known.is_none() && is_recordable {
            tracing::error!("node '{name}' refuses this catalogue: see `mneme status`");
            let refuses = HistoryChange::Refuses(name, position);
            self.write(Command::History(refuses)).await?;
        }
        Ok(CatalogueResponse::Rejoins(
            known.is_some_and(|known| known.is_taken_back),
        ))
    }

    /// Readmits a node that has followed another history, at an operator's request.
    pub(super) async fn rejoin_node(&self, origin: &RequestOrigin<'_>, name: String) -> Answer {
        let command = Command::History(HistoryChange::TakeBack(name));
        let outcome = self.write(origin.once(command)).await?;
        self.wake_for_promotions();
        done(outcome)
    }
}
