//! A primary with one backup: memory, silence and the minimum of copies. The simulation checks the
//! log under faults.

use mneme_proto::ids::NodeId;

use super::*;
use crate::limits::{
    BACKUP_IDLE_SILENCE, BACKUP_LOOK_INTERVAL, BACKUP_SHORTAGE_KEPT, BACKUP_SILENCE, BACKUP_STALL,
    CUT_OFF_WAIT, RETRY_PAUSE,
};

const OTHER: NodeId = NodeId(2);
const MEMBER: Member = Member {
    node: OTHER,
    is_dead: false,
    is_gone: false,
};

fn copy(room: Option<u64>) -> Logged {
    let rules = Arc::new(TableRules::new(TableId(1), &spec("t")));
    let mut rows = PlainRows::default();
    rows.room = room;
    Replica::new(Shard::new(rules, 0, EPOCH, rows))
}

/// A primary with an open session and a row at `KEY`, and its backup, which has memory for `room`
/// rows.
fn pair(min_copies: u32, room: Option<u64>) -> (Logged, Logged) {
    let (mut primary, mut backup) = (copy(None), copy(room));
    backup.follow(EPOCH);
    primary.lead(EPOCH, &[MEMBER], min_copies, 0);
    exchange(&mut primary, &mut backup);
    let opened = primary.open_session(EPOCH, 0, || SESSION.0);
    assert_eq!(opened, Ok(SESSION));
    exchange(&mut primary, &mut backup);
    insert(&mut primary, &mut backup, 1, KEY, 0);
    (primary, backup)
}

fn exchange_at(primary: &mut Logged, backup: &mut Logged, now_ms: u64) {
    let (mut bytes, work) = (Vec::new(), &mut Work::default());
    primary.write_append(OTHER, usize::MAX, &mut bytes);
    let append = &Append::parse_all(&bytes).expect("a message")[0];
    primary.confirm(OTHER, append.reply(backup.accept(append, work)), now_ms);
    primary.commit(work);
}

fn exchange(primary: &mut Logged, backup: &mut Logged) {
    exchange_at(primary, backup, 0);
}

/// Pushes as a node does: again once the backup has answered a request for memory.
fn insert(primary: &mut Logged, backup: &mut Logged, sequence: u64, key: u64, ms: u64) -> Outcome {
    let outcome = add_to(primary, sequence, key, ms).or_else(|_| {
        assert!(primary.awaits_room());
        exchange_at(primary, backup, ms);
        add_to(primary, sequence, key, ms)
    });
    exchange_at(primary, backup, ms);
    outcome.expect("ordered")
}

/// The milliseconds until a primary wants its backup removed. The primary checks at every
/// `BACKUP_LOOK_INTERVAL`, and `between` runs before each check.
fn patience(primary: &mut Logged, is_awaited: bool, between: impl Fn(&mut Logged)) -> Option<u128> {
    let times = (0..1_000_000).step_by(BACKUP_LOOK_INTERVAL.as_millis() as usize);
    let mut overdue = times.filter(|now_ms| {
        between(primary);
        primary.check_backup(OTHER, *now_ms, is_awaited).is_some()
    });
    overdue.next().map(u128::from)
}

/// I-1, I-4: the primary applies an entry only after the backup has confirmed it.
#[test]
fn an_entry_is_applied_when_the_backup_holds_it() {
    let (mut primary, mut backup) = pair(1, None);
    add_one(&mut primary, 2);
    let ticket = primary.ticket().expect("an entry waits");
    primary.commit(&mut Work::default());
    assert_eq!(
        (value(&primary), primary.fate(ticket)),
        (Some(1.0), Fate::Waiting)
    );
    exchange(&mut primary, &mut backup);
    assert_eq!(
        (value(&primary), primary.fate(ticket)),
        (Some(2.0), Fate::Committed)
    );
    assert_eq!(value(&backup), Some(1.0));
    assert!(primary.has_news_for(OTHER) && !primary.is_owed_by(OTHER));
    exchange(&mut primary, &mut backup);
    assert_eq!(
        (value(&backup), primary.has_news_for(OTHER)),
        (Some(2.0), false)
    );
}

/// I-2, I-3: a deposed primary's push is in doubt. Its successor answers the retry, and applies the
/// push only once.
#[test]
fn a_deposed_primary_leaves_its_push_in_doubt_and_the_next_one_answers_the_repeat() {
    let (mut old, mut new) = pair(1, None);
    let outcome = add_one(&mut old, 2);
    let (ticket, mut bytes) = (old.ticket().expect("an entry waits"), Vec::new());
    old.write_append(OTHER, usize::MAX, &mut bytes);
    let append = &Append::parse_all(&bytes).expect("a message")[0];
    new.accept(append, &mut Work::default());
    old.follow(Epoch(2));
    new.lead(Epoch(2), &[MEMBER], 1, 0);
    assert_eq!(old.fate(ticket), Fate::InDoubt);
    assert!(!old.is_serving() && !new.is_serving());
    let late = new.accept(append, &mut Work::default());
    assert!(matches!(late, Verdict::Unready(_)), "{late:?}");
    exchange(&mut new, &mut old);
    let rows_of = |outcome| matches!(outcome, Outcome::Applied { rows: 1, .. });
    assert!(rows_of(outcome) && rows_of(add_one(&mut new, 2)));
    assert_eq!((value(&new), new.ticket()), (Some(2.0), None));
}

/// I-12: a full backup makes the primary refuse new rows, and stays in its set.
#[test]
fn new_rows_are_refused_when_the_backup_is_full() {
    let (mut primary, mut backup) = pair(1, Some(3));
    let outcomes: Vec<_> = (2..6)
        .map(|sequence| insert(&mut primary, &mut backup, sequence, 100 + sequence, 0))
        .collect();
    let is_full =
        |o: &Outcome| matches!(o, Outcome::Refused(r) if matches!(**r, Refusal::Limit { .. }));
    let full: Vec<_> = outcomes.iter().map(is_full).collect();
    assert_eq!(full, [false, false, true, true]);
    assert!(!is_full(&insert(&mut primary, &mut backup, 6, KEY, 0)));
    assert_eq!(primary.check_backup(OTHER, 0, true), None);
    let later_ms = BACKUP_SHORTAGE_KEPT.as_millis() as u64;
    assert!(add_to(&mut primary, 7, 200, later_ms).is_err() && primary.awaits_room());
}

#[test]
fn a_silent_backup_is_removed_sooner_while_a_request_waits() {
    let owed = || {
        let (mut primary, _) = pair(1, None);
        add_one(&mut primary, 2);
        primary
    };
    let (silent, alive) = (
        |_: &mut Logged| {},
        |primary: &mut Logged| primary.note_alive(OTHER),
    );
    let after = |limit: std::time::Duration| Some(limit.as_millis());
    assert_eq!(patience(&mut owed(), true, silent), after(BACKUP_SILENCE));
    assert_eq!(
        patience(&mut owed(), false, silent),
        after(BACKUP_IDLE_SILENCE)
    );
    assert_eq!(patience(&mut owed(), true, alive), after(BACKUP_STALL));
    assert_eq!(patience(&mut owed(), false, alive), None);
    assert_eq!(patience(&mut pair(1, None).0, true, silent), None);
    let mut paused = owed();
    assert_eq!(
        [0, 60_000].map(|ms| paused.check_backup(OTHER, ms, true)),
        [None, None]
    );
}

/// A backup refuses messages until it has the map of a new epoch. If the primary is cut off just
/// then, it must not take that refusal for an answer and remove a healthy copy.
#[test]
fn a_refusal_shows_only_briefly_that_a_backup_is_reached() {
    let third = Member {
        node: NodeId(3),
        ..MEMBER
    };
    for is_cut_off in [true, false] {
        let (mut primary, mut bytes) = (copy(None), Vec::new());
        primary.lead(EPOCH, &[MEMBER, third], 1, 0);
        primary.write_append(OTHER, usize::MAX, &mut bytes);
        let append = &Append::parse_all(&bytes).expect("a message")[0];
        let why = || "it is not a backup".to_owned();
        for now_ms in (0..=2000).step_by(100) {
            if now_ms == 0 || !is_cut_off {
                primary.confirm(OTHER, append.reply(Verdict::Unready(why())), now_ms);
            }
            primary.check_backup(third.node, now_ms, true);
            let removal = primary.check_backup(OTHER, now_ms, true);
            if now_ms >= BACKUP_SILENCE.as_millis() as u64 {
                assert_eq!(primary.awaits_verdict(OTHER), is_cut_off);
                assert_eq!(primary.unreached_backups().len() == 2, is_cut_off);
                assert_eq!(removal, Some(Removal::Silent((!is_cut_off).then(why))));
            }
        }
    }
}

/// While no request waits, a refused message is repeated only after a pause.
#[test]
fn an_idle_primary_reports_being_cut_off_after_a_refusal() {
    let third = Member {
        node: NodeId(3),
        ..MEMBER
    };
    let pause_ms = RETRY_PAUSE[1].as_millis() as u64;
    for is_cut_off in [true, false] {
        let (mut primary, mut bytes) = (copy(None), Vec::new());
        primary.lead(EPOCH, &[MEMBER, third], 1, 0);
        primary.write_append(OTHER, usize::MAX, &mut bytes);
        let append = &Append::parse_all(&bytes).expect("a message")[0];
        let is_reported = (0..5 * pause_ms).step_by(100).any(|now_ms| {
            if now_ms == 0 || !is_cut_off && now_ms % pause_ms == 0 {
                let refusal = Verdict::Unready("it is not a backup".into());
                primary.confirm(OTHER, append.reply(refusal), now_ms);
            }
            let removals = [OTHER, third.node].map(|n| primary.check_backup(n, now_ms, false));
            assert_eq!(removals, [None, None]);
            !primary.unreached_backups().is_empty()
        });
        assert_eq!(is_reported, is_cut_off);
    }
}

/// A backup that owes nothing is not asked, so the primary reports nothing until a push comes.
#[test]
fn the_wait_for_a_verdict_begins_when_the_last_backup_falls_silent() {
    let third = Member {
        node: NodeId(3),
        ..MEMBER
    };
    let mut primary = copy(None);
    primary.lead(EPOCH, &[MEMBER, third], 1, 0);
    let wait_ms = CUT_OFF_WAIT.as_millis() as u64;
    let push_ms = 2 * wait_ms;
    let removed_ms = (0..4 * wait_ms).step_by(100).find(|now_ms| {
        let is_awaited = *now_ms >= push_ms;
        if is_awaited {
            primary.check_backup(third.node, *now_ms, true);
        }
        let removal = primary.check_backup(OTHER, *now_ms, is_awaited);
        removal.is_some() && !primary.awaits_verdict(OTHER)
    });
    assert_eq!(removed_ms, Some(push_ms + wait_ms));
}

/// A primary that is cut off during a repair must keep the backup that can take over.
#[test]
fn only_a_joiner_that_answers_replaces_a_silent_backup_at_the_minimum() {
    let joiner = NodeId(3);
    for is_cut_off in [true, false] {
        let ((mut primary, _), mut bytes) = (pair(2, None), Vec::new());
        primary.begin_move(EPOCH, Some(joiner), false, 0);
        primary.write_append(OTHER, usize::MAX, &mut bytes);
        let append = &Append::parse_all(&bytes).expect("a message")[0];
        primary.confirm(joiner, append.reply(Verdict::Empty), 0);
        add_one(&mut primary, 2);
        let is_removed = (0..1500).step_by(100).any(|now_ms| {
            if !is_cut_off {
                primary.note_alive(joiner);
            }
            primary.check_backup(joiner, now_ms, true);
            primary.check_backup(OTHER, now_ms, true).is_some()
        });
        assert_eq!(is_removed, !is_cut_off);
    }
}

/// I-1: nothing is acknowledged with fewer copies than the minimum.
#[test]
fn a_silent_backup_is_kept_at_the_minimum_and_pushes_go_on_when_it_is_back() {
    let (mut primary, mut backup) = pair(2, None);
    add_one(&mut primary, 2);
    let limit_ms = BACKUP_IDLE_SILENCE.as_millis();
    assert_eq!(patience(&mut primary, true, |_| {}), Some(limit_ms));
    let refusal = add_to(&mut primary, 3, KEY, 0).expect_err("too few copies");
    assert_contains!(refusal, "--min-replicas 1");
    add_to(&mut primary, 2, KEY, 0).expect("an ordered part is never refused");
    exchange(&mut primary, &mut backup);
    add_one(&mut primary, 3);
    primary.lead(Epoch(2), &[], 2, 0);
    let refusal = add_to(&mut primary, 4, KEY, 0).expect_err("too few copies");
    assert!(matches!(refusal, Refusal::TableState { .. }), "{refusal}");
    assert_eq!(value(&primary), Some(3.0));
}

/// I-1: a copy that was restored from older files is never served over a newer one.
#[test]
fn a_primary_that_lacks_committed_entries_never_serves() {
    let (_, mut newer) = pair(1, None);
    let mut older = copy(None);
    newer.follow(Epoch(2));
    older.lead(Epoch(2), &[MEMBER], 1, 0);
    exchange(&mut older, &mut newer);
    older.lead(Epoch(3), &[], 1, 0);
    assert!(older.is_outdated() && !older.is_serving());
}

#[test]
fn a_copy_that_has_caught_up_without_being_listed_catches_up_again() {
    let (mut primary, backup) = pair(1, None);
    primary.lead(Epoch(2), &[], 1, 0);
    primary.unlogged().note_changes_for(OTHER);
    add_one(&mut primary, 2);
    let (removed, caught_up) = (backup.held(), primary.applied());
    let mut begin = |held| primary.unlogged().begin_catch_up(OTHER, &[held]).ok();
    assert_eq!(begin(caught_up), None, "no attempt has brought that entry");
    assert_eq!(begin(removed), Some(removed.index));
    assert_eq!(begin(caught_up), Some(caught_up.index));
    let mut foreign = caught_up;
    foreign.epoch = EPOCH;
    assert_eq!(begin(foreign), None);
}

#[test]
fn a_message_that_is_cut_off_is_not_parsed() {
    let ((mut primary, _), mut bytes) = (pair(1, None), Vec::new());
    add_one(&mut primary, 2);
    primary.write_append(OTHER, usize::MAX, &mut bytes);
    assert!((1..bytes.len()).all(|cut| Append::parse_all(&bytes[..cut]).is_none()));
}

/// I-4: a promoted copy waits for its backups only if it has uncommitted entries or was just read
/// from disk.
#[test]
fn a_backup_that_has_applied_its_whole_log_serves_without_removing_anybody() {
    let dead = Member {
        is_dead: true,
        ..MEMBER
    };
    let (mut old, mut new) = pair(2, None);
    exchange(&mut old, &mut new);
    new.lead(Epoch(2), &[dead], 2, 0);
    assert!(new.is_serving() && add_to(&mut new, 2, KEY, 0).is_err());
    assert_eq!(new.check_backup(OTHER, 0, true), None);

    let (_, mut restarted) = pair(1, None);
    restarted.await_role();
    restarted.lead(Epoch(2), &[dead], 1, 0);
    assert!(!restarted.is_serving());
    let waited = patience(&mut restarted, true, |_| {});
    assert_eq!(
        waited,
        Some(crate::limits::BACKUP_START_SILENCE.as_millis())
    );
}

/// Delivers the primary's next message at `now_ms`, and loses the reply.
fn deliver(primary: &mut Logged, backup: &mut Logged, now_ms: u64) -> u64 {
    let mut bytes = Vec::new();
    primary.write_append(OTHER, usize::MAX, &mut bytes);
    backup.accept(&Append::parse_all(&bytes).unwrap()[0], &mut Work::default());
    backup.note_arrivals(now_ms);
    backup.current_until_ms()
}

/// I-15
#[test]
fn a_copy_is_as_old_as_the_first_arrival_of_its_oldest_unapplied_push() {
    let (mut primary, mut backup) = pair(1, None);
    assert_eq!(deliver(&mut primary, &mut backup, 50), u64::MAX);
    add_one(&mut primary, 2);
    assert_eq!(deliver(&mut primary, &mut backup, 100), 100);
    assert_eq!(deliver(&mut primary, &mut backup, 200), 100);
    exchange(&mut primary, &mut backup);
    add_one(&mut primary, 3);
    assert_eq!(deliver(&mut primary, &mut backup, 300), 300);

    let dead = Member {
        is_dead: true,
        ..MEMBER
    };
    backup.lead(Epoch(2), &[dead], 1, 400);
    assert_eq!(backup.current_until_ms(), 300);
    assert_eq!(
        patience(&mut backup, false, |_| ()),
        Some(0),
        "it opens unasked"
    );
    backup.lead(Epoch(3), &[], 1, 500);
    assert_eq!(
        (value(&backup), backup.current_until_ms()),
        (Some(3.0), u64::MAX)
    );
    backup.close(Epoch(4));
    assert_eq!(backup.current_until_ms(), 0);
}

/// I-15
#[test]
fn staleness_is_unknown_for_a_joiner_and_for_recovered_entries() {
    let (mut primary, mut backup) = pair(1, None);
    add_one(&mut primary, 2);
    let mut bytes = Vec::new();
    primary.write_append(OTHER, usize::MAX, &mut bytes);
    backup.accept(&Append::parse_all(&bytes).unwrap()[0], &mut Work::default());
    backup.await_role();
    assert_eq!(deliver(&mut primary, &mut backup, 100), 0);
    exchange(&mut primary, &mut backup);
    assert_eq!(deliver(&mut primary, &mut backup, 200), u64::MAX);
    backup.await_role();
    assert_eq!(backup.current_until_ms(), 0, "its files may be old ones");
    let mut joiner = copy(None);
    joiner.begin_joining();
    assert_eq!(joiner.current_until_ms(), 0);
}

#[test]
fn a_stopping_primary_keeps_a_backup_that_has_stopped_before_it() {
    let (mut primary, _) = pair(1, None);
    add_one(&mut primary, 2);
    let dead = Member {
        is_dead: true,
        ..MEMBER
    };
    primary.lead(Epoch(1), &[dead], 1, 0);
    assert!(primary.check_backup(OTHER, 100, true).is_some());
    primary.stop_for_good();
    assert!(primary.check_backup(OTHER, 200, true).is_none());
}

#[test]
fn an_entry_is_encoded_once_for_all_backups_and_retries() {
    let (mut primary, _) = pair(1, None);
    let third = Member {
        node: NodeId(3),
        ..MEMBER
    };
    add_one(&mut primary, 2);
    let index = primary.held().index;
    let wanted = primary.uncommitted(index).expect("it waits").to_bytes();
    primary.lead(EPOCH, &[MEMBER, third], 1, 0);
    let sent = [OTHER, third.node, OTHER].map(|node| {
        let (parts, _) = primary.next_append(node, 0, 0);
        let message = parts.concat();
        let append = &Append::parse_all(&message).expect("a message")[0];
        assert_eq!(append.entries, [&wanted[..]]);
        parts.last().expect("the entry").clone()
    });
    assert!(sent.iter().all(|entry| entry.as_ptr() == sent[0].as_ptr()));
}
