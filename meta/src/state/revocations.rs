//! Revoked certificates in the catalogue's state. Members and nodes refuse them; this file only
//! keeps the list.

use std::cmp::Reverse;

use mneme_host::sort::SharedSort;
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocation;

use crate::limits::{REVOCATION_KEPT, REVOCATIONS_MAX};
use crate::state::command::Outcome;
use crate::state::{State, over_limit};

/// Whether every certificate that the revocation covers has expired anyway.
fn is_over(revocation: &Revocation, now_ms: u64) -> bool {
    let kept_ms = REVOCATION_KEPT.as_millis() as u64;
    revocation.issued_until_ms.saturating_add(kept_ms) < now_ms
}

/// Merges revocations, keeping the latest for each name and role.
pub(super) fn merged<'a>(all: impl Iterator<Item = &'a Revocation>) -> Vec<Revocation> {
    let mut list = Vec::from_iter(all);
    list.shared_sort_by_key(|&r| (&r.name, &r.role, Reverse(r.issued_until_ms)));
    list.dedup_by(|a, b| a.name == b.name && a.role == b.role);
    list.into_iter().cloned().collect()
}

/// Adds a revocation, and drops those whose certificates have all expired by `now_ms`, the
/// leader's time.
pub(super) fn with(
    before: &[Revocation],
    new: Revocation,
    now_ms: u64,
) -> Result<Vec<Revocation>, Refusal> {
    let mut list = before.to_vec();
    list.retain(|old| !is_over(old, now_ms));
    let key = |r: &Revocation| (r.name.clone(), r.role.clone());
    match list.binary_search_by_key(&key(&new), key) {
        Ok(at) => {
            let until_ms = &mut list[at].issued_until_ms;
            *until_ms = new.issued_until_ms.max(*until_ms);
        }
        Err(_) if list.len() >= REVOCATIONS_MAX => {
            return Err(over_limit("revoked names", 1, list.len(), REVOCATIONS_MAX));
        }
        Err(at) => list.insert(at, new),
    }
    Ok(list)
}

/// Removes all revocations of a name.
pub(super) fn without(before: &[Revocation], name: &str) -> Result<Vec<Revocation>, Refusal> {
    let mut list = before.to_vec();
    list.retain(|revocation| revocation.name != name);
    if list.len() == before.len() {
        return Err(Refusal::schema(
            format!("certificate of '{name}'"),
            "it is not revoked: see `mneme cert revoked`",
        ));
    }
    Ok(list)
}

impl State {
    pub(super) fn set_revocations(&mut self, list: Vec<Revocation>) -> Outcome {
        if list != self.revocations.list {
            self.revocations.changed = self.advance();
            self.revocations.list = list;
        }
        self.done()
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::state::command::Command;

    const NOW_MS: u64 = 1_766_602_344_123;

    fn revocation(name: &str, role: Option<&str>, issued_until_ms: u64) -> Revocation {
        Revocation {
            name: name.into(),
            role: role.map(Into::into),
            issued_until_ms,
        }
    }

    fn revoke(state: &mut State, revocation: Revocation) -> Outcome {
        state.apply(Command::Revoke {
            revocation,
            now_ms: NOW_MS,
        })
    }

    fn unrevoke(state: &mut State, name: &str) -> Outcome {
        state.apply(Command::Unrevoke { name: name.into() })
    }

    #[test]
    fn a_later_revocation_of_a_name_takes_the_place_of_the_earlier() {
        let mut state = State::default();
        let [first, later] = [NOW_MS - 2, NOW_MS - 1].map(|until| revocation("ann", None, until));
        revoke(&mut state, first.clone());
        let once = state.revocations().changed;
        revoke(&mut state, later.clone());
        assert!(state.revocations().changed > once);
        let before = state.clone();
        revoke(&mut state, first);
        assert_eq!(state, before, "an earlier one changes nothing");
        assert_eq!(state.revocations().list, [later]);
    }

    #[test]
    fn a_revocation_can_be_undone() {
        let mut state = State::default();
        for role in [None, Some("admin"), Some("client")] {
            revoke(&mut state, revocation("ann", role, NOW_MS));
        }
        revoke(&mut state, revocation("bob", None, NOW_MS));
        assert_eq!(state.revocations().list.len(), 4);
        unrevoke(&mut state, "ann");
        assert_eq!(state.revocations().list, [revocation("bob", None, NOW_MS)]);
        let refused = unrevoke(&mut state, "ann");
        assert_matches!(refused, Outcome::Refused(Refusal::Schema { .. }));
    }

    #[test]
    fn the_list_is_bounded_and_drops_expired_entries() {
        let mut state = State::default();
        let kept_ms = REVOCATION_KEPT.as_millis() as u64;
        revoke(&mut state, revocation("old", None, NOW_MS - kept_ms - 1));
        for number in 0..REVOCATIONS_MAX {
            let done = revoke(&mut state, revocation(&format!("c{number}"), None, NOW_MS));
            assert!(matches!(done, Outcome::Done { .. }), "{number}: {done:?}");
        }
        let full = state.clone();
        let refused = revoke(&mut state, revocation("more", None, NOW_MS));
        assert_matches!(refused, Outcome::Refused(Refusal::Limit { .. }));
        assert_eq!(state, full);
    }
}
