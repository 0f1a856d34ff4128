//! Turns the differences between two overviews into events, so that a brief incident still shows.

use std::collections::{BTreeMap, BTreeSet};

use mneme_client::TableState;
use serde::Serialize;

use super::{Node, Overview, Severity, Subject, Table};

/// A change that the console has seen.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct Event {
    pub(crate) time_ms: u64,
    /// `None` for good or ordinary news.
    pub(crate) severity: Option<Severity>,
    pub(crate) text: String,
}

#[derive(Default)]
struct Changes(Vec<(Option<Severity>, String)>);

impl Changes {
    fn add(&mut self, severity: Option<Severity>, subject: Option<Subject<'_>>, verb: [&str; 2]) {
        let said = subject.map(|subject| (severity, subject.says(verb[0], verb[1])));
        self.0.extend(said);
    }
}

/// Lists the changes between two overviews. Their true order is unknown, so causes come before
/// effects: an election before the catalogue's return, the end of moves before a table's repair.
pub(super) fn between(before: &Overview, now: &Overview) -> Vec<(Option<Severity>, String)> {
    let mut changes = Changes::default();
    let leader = |of: &Overview| {
        let leader = of.members.iter().find(|member| member.role == "leader");
        leader.map(|member| member.name.clone())
    };
    let has_changed = before.answered_ms != 0 && leader(now) != leader(before);
    if let Some(new) = leader(now).filter(|_| has_changed) {
        let text = format!("Member {new} became the leader.");
        changes.0.push((None, text));
    }
    if before.answered_ms != before.time_ms {
        changes.0.push((None, "The catalogue answers.".into()));
    }
    if before.answered_ms == 0 {
        return changes.0;
    }
    of_nodes(before, now, &mut changes);
    of_moves(before, now, "have ended", &mut changes);
    of_tables(before, now, &mut changes);
    of_bundles(before, now, &mut changes);
    of_moves(now, before, "are planned", &mut changes);
    changes.0
}

fn of_nodes(before: &Overview, now: &Overview, changes: &mut Changes) {
    let earlier: BTreeMap<_, _> = before.nodes.iter().map(|n| (&n.name, n)).collect();
    let that = |has_changed: fn(Option<&Node>, &Node) -> bool| {
        let nodes = now.nodes.iter();
        let nodes = nodes.filter(|node| has_changed(earlier.get(&node.name).copied(), node));
        Subject::new("Node", nodes.map(|node| &node.name))
    };
    let died = that(|was, is| was.is_some_and(|was| was.state != "dead") && is.state == "dead");
    changes.add(Some(Severity::Critical), died, ["died"; 2]);
    let back = that(|was, is| was.is_some_and(|was| was.state == "dead") && is.state != "dead");
    changes.add(None, back, ["is back", "are back"]);
    let restarted = that(|was, is| {
        was.is_some_and(|was| was.state != "dead" && was.incarnation != is.incarnation)
    });
    changes.add(None, restarted, ["restarted"; 2]);
    changes.add(None, that(|was, _| was.is_none()), ["joined"; 2]);
    let drained = that(|was, is| was.is_some_and(|was| !was.is_draining) && is.is_draining);
    changes.add(None, drained, ["is being drained", "are being drained"]);
    let undrained = that(|was, is| was.is_some_and(|was| was.is_draining) && !is.is_draining);
    changes.add(None, undrained, ["takes shards again", "take shards again"]);
}

/// Reports each label that was set, moved or removed.
fn of_bundles(before: &Overview, now: &Overview, changes: &mut Changes) {
    let labels = |of: &Overview| BTreeMap::from_iter(of.bundles.iter().flat_map(|b| b.labels()));
    let (mut earlier, later) = (labels(before), labels(now));
    for (label, number) in later {
        let text = match earlier.remove(&label) {
            Some(was) if was == number => continue,
            Some(was) => format!("{label} moved from version {was} to {number}."),
            None => format!("{label} names version {number}."),
        };
        changes.0.push((None, text));
    }
    let removed = earlier.into_keys();
    (changes.0).extend(removed.map(|label| (None, format!("{label} was removed."))));
}

fn of_tables(before: &Overview, now: &Overview, changes: &mut Changes) {
    let that = |has_changed: fn(&Table, &Table) -> bool| {
        let has_changed = |is: &&Table| before.table(is.id).is_some_and(|was| has_changed(was, is));
        let tables = now.tables.iter().filter(has_changed);
        Subject::new("Table", tables.map(|table| &table.label))
    };
    let lost = that(|was, is| was.state != is.state && is.state == TableState::Lost);
    changes.add(Some(Severity::Critical), lost, ["lost rows"; 2]);
    let short = that(|was, is| was.under_replicated_shards == 0 && is.under_replicated_shards > 0);
    let verb = ["lacks copies", "lack copies"];
    changes.add(Some(Severity::Warning), short, verb);
    let repaired = that(|was, is| was.under_replicated_shards > 0 && !is.is_troubled());
    let verb = [
        "is repaired: it has all its copies again",
        "are repaired: they have all their copies again",
    ];
    changes.add(None, repaired, verb);
    let published = that(|was, is| was.generation != is.generation);
    let verb = ["changed its version", "changed their versions"];
    changes.add(None, published, verb);
    // Not "created" or "dropped": a changed grant also adds a table to the list or removes it.
    for (of, other, verb) in [(before, now, "disappeared"), (now, before, "appeared")] {
        let only = of.tables.iter().filter(|t| other.table(t.id).is_none());
        let only = Subject::new("Table", only.map(|table| &table.label));
        changes.add(None, only, [verb; 2]);
    }
}

/// Reports the causes of moves that `with` has and `without` lacks.
fn of_moves(with: &Overview, without: &Overview, verb: &str, changes: &mut Changes) {
    let causes = |of: &Overview| BTreeSet::from_iter(of.moves.iter().map(|group| group.cause));
    for cause in causes(with).difference(&causes(without)) {
        let text = format!("Moves of copies {verb}: {}.", cause.word());
        changes.0.push((None, text));
    }
}
