//! Sends requests to the catalogue as nodes and clients do: finds the leader and retries unanswered
//! requests.

use std::sync::Arc;
use std::time::Duration;

use mneme_net::Principal;
use mneme_proto::control::{CatalogueRequest, CatalogueResponse};
use mneme_proto::ids::Revision;
use tokio::time::{Instant, sleep};

use crate::group::{Group, MEMBERS};
use crate::world::{Dice, Host, World};

/// The timeout of one attempt, on top of any wait that the request itself asks for.
const PATIENCE: Duration = Duration::from_millis(800);

/// A principal on a host.
pub struct Caller {
    world: Arc<World>,
    group: Group,
    host: Host,
    peer: Principal,
    at: Host,
    seen: Revision,
    dice: Dice,
}

impl Caller {
    /// Creates a caller that starts at a random member.
    #[must_use]
    pub fn new(
        world: &Arc<World>,
        group: &Group,
        host: Host,
        peer: Principal,
        purpose: &str,
    ) -> Self {
        let dice = world.dice((host, purpose));
        Self {
            at: MEMBERS[dice.below(3) as usize],
            dice,
            world: world.clone(),
            group: group.clone(),
            host,
            peer,
            seen: Revision(0),
        }
    }

    /// Retries `request` until it gets a final answer, which may be a refusal. Returns `None` on
    /// timeout; the request may or may not have taken effect then.
    pub async fn ask(
        &mut self,
        request: CatalogueRequest,
        within: Duration,
    ) -> Option<CatalogueResponse> {
        let deadline = Instant::now() + within;
        let number = self.dice.below(u64::MAX);
        let waits = match &request {
            CatalogueRequest::Watch { wait_ms, .. } => Duration::from_millis((*wait_ms).into()),
            CatalogueRequest::CreateTable { .. } => Duration::from_secs(1),
            CatalogueRequest::Join { .. } | CatalogueRequest::AddMember { .. } => within,
            _ => Duration::ZERO,
        };
        while Instant::now() < deadline {
            self.world.awake(self.host).await;
            let patience = (waits + PATIENCE).min(deadline - Instant::now());
            let (group, peer) = (self.group.clone(), self.peer.clone());
            let asked = group.ask(self.host, &peer, self.at, number, &request, patience);
            let answer = asked.await;
            self.world.awake(self.host).await;
            match answer {
                Some(CatalogueResponse::NotLeader {
                    leader: Some((leader, _)),
                }) => self.at = leader,
                Some(CatalogueResponse::Refused(refusal)) if refusal.is_transient() => {}
                Some(answer) if !matches!(answer, CatalogueResponse::NotLeader { .. }) => {
                    self.look_at_revision(&answer);
                    return Some(answer);
                }
                // Try the next member, as `mneme_net::catalogue` does. With a random choice, one
                // seed in a few hundred never reaches the leader.
                _ => self.at = MEMBERS[self.at as usize % MEMBERS.len()],
            }
            sleep(self.dice.millis(10, 200)).await;
        }
        None
    }

    /// Checks that the revisions in answers never decrease, even across changes of leader.
    fn look_at_revision(&mut self, answer: &CatalogueResponse) {
        let revision = match answer {
            CatalogueResponse::Alive { revision, .. }
            | CatalogueResponse::Done { revision }
            | CatalogueResponse::Maps { revision, .. }
            | CatalogueResponse::Changes { revision, .. }
            | CatalogueResponse::Compacted { revision } => *revision,
            _ => return,
        };
        // A repeated request is answered with the revision of its first execution.
        let repeated = matches!(answer, CatalogueResponse::Done { .. });
        if revision < self.seen && !repeated {
            let (host, seen) = (self.host, self.seen);
            let rule = format!("host {host} saw revision {seen} and then {revision}");
            self.world.oracle.broken(&rule);
        }
        self.seen = self.seen.max(revision);
    }
}
