//! The lineage of a catalogue: which leaders made its revisions.
//!
//! A catalogue that is started from an old copy of its directory reuses revision numbers. But its
//! new leaders have other ids, so a node can detect that this is not the history that it has seen.

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};

use crate::health::NodeHealth;
use crate::ids::Revision;
use crate::limits::LEADERS_KEPT;
use crate::map::NodeEntry;

/// One leader in a [`Lineage`].
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leader {
    /// Drawn at random by the leader.
    pub id: u64,
    /// The last revision before its first change.
    pub from: Revision,
    /// How often the catalogue had been rebuilt. A rebuild counts as a leader of the new term.
    pub term: u64,
}

/// A point in a catalogue's history.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    /// The id of the leader.
    pub leader: u64,
    /// A revision that the node has seen under this leader.
    pub revision: Revision,
}

/// A catalogue's history up to a revision. It has no leaders before cluster version 2.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Lineage {
    /// The last [`LEADERS_KEPT`] leaders, oldest first.
    pub leaders: Vec<Leader>,
    /// The revision at which the history ends.
    pub revision: Revision,
}

/// Appends a leader, and forgets the oldest one if there are too many.
pub fn append(leaders: &mut Vec<Leader>, leader: Leader) {
    leaders.push(leader);
    leaders.drain(..leaders.len().saturating_sub(LEADERS_KEPT));
}

/// Whether the history of `leaders`, which ends at `revision`, went through `position`.
#[must_use]
pub fn contains(leaders: &[Leader], revision: Revision, position: Position) -> bool {
    let at = leaders.iter().rposition(|l| l.id == position.leader);
    at.is_some_and(|at| position.revision <= leaders.get(at + 1).map_or(revision, |l| l.from))
}

impl Lineage {
    /// The end of the history, if it has a leader.
    #[must_use]
    pub fn end(&self) -> Option<Position> {
        let leader = self.leaders.last()?.id;
        let revision = self.revision;
        Some(Position { leader, revision })
    }

    /// Whether `earlier` is a prefix of this history. An empty history is a prefix of every other.
    #[must_use]
    pub fn continues(&self, earlier: &Self) -> bool {
        let end = earlier.end();
        end.is_none_or(|end| contains(&self.leaders, self.revision, end))
    }

    /// Whether neither history continues the other, so that their revisions cannot be compared.
    #[must_use]
    pub fn diverges_from(&self, other: &Self) -> bool {
        !self.continues(other) && !other.continues(self)
    }

    /// Whether this catalogue was rebuilt, without the node whose history is `own`, from a prefix
    /// of that history. The node then accepts the catalogue, because an operator chose to rebuild.
    #[must_use]
    pub fn was_rebuilt_without(&self, own: &Self) -> bool {
        let term = own.revision.term();
        let rebuild = self.leaders.iter().position(|leader| leader.term > term);
        let base = rebuild.map(|at| Self {
            leaders: self.leaders[..at].to_vec(),
            revision: self.leaders[at].from,
        });
        self.revision.term() > term && base.is_none_or(|base| own.continues(&base))
    }
}

/// A node's request, which the catalogue carries out only if its history contains `position`.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeCall {
    /// The latest point of the catalogue's history that the node has seen, if any.
    pub position: Option<Position>,
    /// The node's health; set if the request is a heartbeat.
    pub health: Option<NodeHealth>,
    /// The archived request.
    pub request: Vec<u8>,
}

/// The answer to a [`NodeCall`]. Refusals and redirections are not wrapped in it.
#[derive(Debug, Clone, PartialEq, Archive, Serialize, Deserialize)]
pub struct NodeReply {
    /// The catalogue's history. To a node that already knows the current leader and whose call was
    /// carried out, only that leader is sent.
    pub lineage: Lineage,
    /// In the answer to a heartbeat: the peers whose reachability the node must test.
    pub probe: Vec<NodeEntry>,
    /// The archived response; none if the history does not contain the call's position.
    pub response: Option<Vec<u8>>,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::limits::TERM_NUMBERS_BITS;

    const REBUILT: u64 = 1 << TERM_NUMBERS_BITS;

    /// Leaders as their ids and first revisions. Ids from 100 on are of the term after a rebuild.
    fn lineage(leaders: &[(u64, u64)], revision: u64) -> Lineage {
        let leader = |&(id, from): &(u64, u64)| Leader {
            id,
            from: Revision(from),
            term: id / 100,
        };
        Lineage {
            leaders: leaders.iter().map(leader).collect(),
            revision: Revision(revision),
        }
    }

    #[test]
    fn a_catalogue_restored_from_an_old_copy_diverges_at_any_revision() {
        let followed = lineage(&[(1, 0)], 20);
        assert!(lineage(&[(1, 0), (2, 20)], 20).continues(&followed));
        let restored = lineage(&[(1, 0), (3, 10)], 500);
        assert!(restored.diverges_from(&followed));
        assert!(restored.continues(&lineage(&[(1, 0)], 10)));
        assert!(restored.continues(&Lineage::default()));
        assert!(!Lineage::default().continues(&followed));
    }

    #[test]
    fn a_rebuild_accepts_nodes_whose_history_extends_its_own() {
        let rebuilt = lineage(&[(1, 0), (100, 20)], REBUILT + 5);
        assert!(rebuilt.was_rebuilt_without(&lineage(&[(1, 0), (2, 25)], 30)));
        assert!(!rebuilt.was_rebuilt_without(&lineage(&[(1, 0), (3, 10)], 500)));
        // An old copy of the rebuilt catalogue is refused like any other.
        assert!(!rebuilt.was_rebuilt_without(&lineage(&[(1, 0), (100, 20)], REBUILT + 9)));
    }

    #[test]
    fn only_the_last_leaders_are_kept() {
        let mut leaders = Vec::new();
        for id in 0..=LEADERS_KEPT as u64 {
            let (from, term) = (Revision(id), 0);
            append(&mut leaders, Leader { id, from, term });
        }
        assert_eq!((leaders.len(), leaders[0].id), (LEADERS_KEPT, 1));
    }
}
