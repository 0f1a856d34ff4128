//! Bundles: edits that race with each other, and commands that must not take a version's tables
//! (I-16).

use std::assert_matches;

use mneme_meta::state::command::{Command, Outcome};
use mneme_proto::bundle::{BundleEdit, BundleName, LIVE};
use mneme_proto::control::TableRef;
use mneme_proto::ids::TableId;
use mneme_proto::map::TableState;
use mneme_proto::refusal::Refusal;

use crate::fixture::{Cluster, Process, refusal_of, reset_command, spec};

fn name() -> BundleName {
    BundleName::parse("ranker", &spec("t").tenant).unwrap()
}

/// Applies an edit whose right was checked for these mutable tables, or for a new bundle.
fn edit(cluster: &mut Cluster, edit: BundleEdit, at_stake: Option<&[TableId]>) -> Outcome {
    let command = Command::EditBundle(name(), None, edit, at_stake.map(Vec::from));
    cluster.state.apply(command)
}

fn done(cluster: &mut Cluster, change: BundleEdit) {
    let outcome = edit(cluster, change, Some(&[]));
    assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

fn begin(number: u64) -> BundleEdit {
    BundleEdit::Begin {
        number: Some(number),
        note: String::new(),
        writers: Vec::new(),
        replace_open: true,
        spare_ms: 0,
    }
}

fn drop_of(number: u64, unused: Option<&[TableId]>) -> BundleEdit {
    let unused = unused.map(Vec::from);
    BundleEdit::Drop { number, unused }
}

/// Three versions with a mutable table each. The second also reuses that of the first.
fn three_versions() -> (Cluster, [Process; 1], [TableId; 3]) {
    let mut cluster = Cluster::new();
    let mut nodes = cluster.register_all(["n1"]);
    let tables = [1, 2, 3].map(|number| {
        edit(&mut cluster, begin(number), (number > 1).then_some(&[]));
        let table = cluster.served_table(spec(&format!("ranker.{number}.t{number}")), &mut nodes);
        let reuse = Vec::from_iter((number == 2).then(|| ("t1".into(), 1)));
        let adopt = false;
        done(
            &mut cluster,
            BundleEdit::Commit {
                number,
                reuse,
                adopt,
            },
        );
        table
    });
    (cluster, nodes, tables)
}

fn assert_conflict(outcome: Outcome) {
    let refusal = refusal_of(outcome);
    assert!(matches!(refusal, Refusal::Conflict { .. }), "{refusal}");
}

#[test]
fn an_edit_drops_no_mutable_table_for_which_its_right_was_not_checked() {
    let (mut cluster, _, [first, second, _]) = three_versions();
    assert_conflict(edit(&mut cluster, begin(9), None));
    done(&mut cluster, drop_of(1, None));
    assert_conflict(edit(&mut cluster, drop_of(2, None), Some(&[second])));
    edit(&mut cluster, drop_of(2, None), Some(&[first, second]));
    assert_eq!(cluster.state.tables().count(), 1);
}

#[test]
fn a_prune_loses_against_a_label_and_against_a_change_of_what_is_shared() {
    let (mut cluster, _, [first, second, _]) = three_versions();
    let label = |label: &str, from, to| BundleEdit::Label {
        label: label.into(),
        from,
        to,
    };
    let prune = |cluster: &mut Cluster, all: &[TableId]| {
        edit(cluster, drop_of(2, Some(&[second])), Some(all))
    };
    assert_conflict(prune(&mut cluster, &[second]));
    done(&mut cluster, label(LIVE, None, Some(3)));
    assert_conflict(edit(&mut cluster, label(LIVE, None, Some(1)), Some(&[])));
    done(&mut cluster, label("canary", None, Some(2)));
    assert_conflict(prune(&mut cluster, &[second]));
    done(&mut cluster, label("canary", Some(2), None));
    done(&mut cluster, drop_of(1, None));
    assert_conflict(prune(&mut cluster, &[first, second]));
    assert_eq!(cluster.state.tables().count(), 3);
}

#[test]
fn a_table_of_a_version_is_not_abandoned_while_it_is_reset() {
    let (mut cluster, _, [.., table]) = three_versions();
    let options = vec![("protect".into(), "false".into())];
    let unprotect = Command::SetTable {
        table: TableRef::Id(table),
        options,
    };
    for command in [
        unprotect,
        reset_command(table),
        Command::AbandonTable { table },
    ] {
        let outcome = cluster.state.apply(command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    assert_eq!(cluster.table_state(table), TableState::Creating);
}

#[test]
fn of_two_jobs_that_find_a_version_too_old_only_one_replaces_it() {
    let mut cluster = Cluster::new();
    let mut begin_at = |now_ms, at_stake| {
        let edit = BundleEdit::Begin {
            number: None,
            note: String::new(),
            writers: Vec::new(),
            replace_open: true,
            spare_ms: 1000,
        };
        let command = Command::EditBundle(name(), None, edit, at_stake);
        cluster.state.apply(Command::Dated(now_ms, command.into()))
    };
    assert_matches!(begin_at(0, None), Outcome::BundleBegun(_));
    assert_matches!(begin_at(1000, Some(Vec::new())), Outcome::BundleBegun(_));
    assert_contains!(
        refusal_of(begin_at(1001, Some(Vec::new()))),
        "has been open"
    );
}
