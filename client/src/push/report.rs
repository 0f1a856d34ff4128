//! What the caller is told of a push, given the outcome of each part.

use std::sync::Arc;

use mneme_proto::refusal::Refusal;

use super::part::{Outcome, Push};
use crate::error::{
    ClientError, Fate, NodeFault, PartFate, PushFailure, PushSource, Unavailable, UnavailableKeys,
};
use crate::options::PushReport;
use crate::router::Router;

/// The report of a push if all its parts were applied.
pub(super) fn success(outcomes: &[Outcome]) -> Option<PushReport> {
    let mut report = PushReport {
        parts: outcomes.len() as u32,
        ..PushReport::default()
    };
    for outcome in outcomes {
        let Fate::Applied { rows } = outcome.fate else {
            return None;
        };
        report.rows += u64::from(rows);
        report.ignored += u64::from(outcome.ignored);
    }
    Some(report)
}

/// Each key of the applied parts of a delete by key, and whether it had a row.
pub(super) fn deleted(push: &Push, outcomes: &[Outcome]) -> impl Iterator<Item = (u64, bool)> {
    let keys = push.merged.keys.as_chunks().0;
    let parts = push.merged.parts.iter().zip(outcomes);
    parts.flat_map(|(part, outcome)| {
        let keys = keys[part.keys.clone()].iter().enumerate();
        keys.filter_map(|(at, key)| {
            let Fate::Applied { rows } = outcome.fate else {
                return None;
            };
            let had_row = rows > 0 && outcome.ignored >> at & 1 == 0;
            Some((u64::from_le_bytes(*key), had_row))
        })
    })
}

/// The error of a push of which some part was not applied, or is in doubt.
pub(super) fn failure(
    router: &Router,
    push: &Push,
    outcomes: Vec<Outcome>,
    source: Arc<dyn PushSource>,
) -> ClientError {
    let table = &router.name;
    // Its other parts can only have reached the rows that the reset has removed.
    let is_fenced = |own: &Outcome| match &own.fate {
        Fate::Refused(why) | Fate::InDoubt(NodeFault::Refused(why)) => {
            matches!(why, Refusal::Fenced { .. })
        }
        _ => false,
    };
    if outcomes.iter().any(is_fenced) {
        let table = table.clone();
        return Refusal::Fenced { table }.into();
    }
    let is_in_doubt = outcomes.iter().any(Outcome::is_in_doubt);
    let is_partly_applied = outcomes.iter().any(Outcome::is_applied);
    let parts = outcomes.into_iter().zip(&push.merged.parts);
    let parts = parts.map(|(outcome, part)| {
        let fate = match outcome.fate {
            Fate::Refused(refusal) => Fate::Refused(refusal.of_table(table)),
            Fate::NotSent(why) => Fate::NotSent(why.of_table(table)),
            Fate::InDoubt(why) => Fate::InDoubt(why.of_table(table)),
            applied @ Fate::Applied { .. } => applied,
        };
        PartFate::new(part.shard, part.keys.len() as u32, fate)
    });
    let failure = PushFailure::new(table.clone(), parts.collect()).with_source(source);
    if is_in_doubt {
        return ClientError::InDoubt(failure);
    }
    if is_partly_applied {
        return ClientError::PartlyRefused(failure);
    }
    let first = failure.refusals().next().cloned();
    let refused = failure.refusals().count();
    match first {
        None => ClientError::Unavailable(unavailable(router, failure)),
        Some(refusal) if refused == failure.parts.len() => refusal.into(),
        Some(_) => ClientError::PartlyRefused(failure),
    }
}

/// Names each node with each of its faults once.
fn unavailable(router: &Router, failure: PushFailure) -> Unavailable {
    let mut faults: Vec<UnavailableKeys> = Vec::new();
    for part in &failure.parts {
        let Fate::NotSent(why) = part.fate.clone() else {
            continue;
        };
        let fault = UnavailableKeys::new(router.node(part.shard).map(Arc::as_ref), Vec::new(), why);
        if !faults.contains(&fault) {
            faults.push(fault);
        }
    }
    Unavailable {
        table: failure.table.clone(),
        faults,
        push: Some(Box::new(failure)),
    }
}
