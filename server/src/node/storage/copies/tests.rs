//! Every state with every event, and with each record and file that the state allows.

use mneme_proto::ids::LogIndex;
use mneme_proto::refusal::Refusal;

use super::*;
use crate::testing::{spec, table};

const SHARD: ShardIndex = ShardIndex(0);
const OLD: Epoch = Epoch(1);
const NEW: Epoch = Epoch(2);
const IDS: [Option<Epoch>; 3] = [None, Some(OLD), Some(NEW)];
const STATES: usize = 12;

fn rows(copy: Epoch) -> Rows {
    let rows = table(1, spec("t")).places.remove(0).mutable;
    rows.expect("it has rows").renamed(copy)
}

fn no_memory() -> Arc<LogError> {
    LogError::Memory(Refusal::unavailable("no memory")).into()
}

fn damage() -> Arc<LogError> {
    LogError::invalid("file".as_ref(), "it is damaged").into()
}

/// The state of this number, for the copy on record. Only the first three need no record.
fn copies(state: usize, record: Option<Epoch>, file: Option<Epoch>) -> Option<Copies> {
    let closed = |copy| close(&rows(copy), NEW, &mut Vec::new());
    let state = match state {
        0 => State::Absent,
        1 => State::Unmade(OLD, no_memory()),
        2 => State::Filling(rows(NEW), None),
        3 => record.and(Some(State::Recovering))?,
        4 => record.and(Some(State::Interrupted))?,
        5 => record.and(Some(State::Failed(no_memory())))?,
        6 => record.and(Some(State::Failed(damage())))?,
        7 => record.map(|_| State::CatchingUp(rows(OLD)))?,
        8 => State::Ready(rows(record?)),
        9 => State::Listed(rows(record?)),
        10 => State::Removed(closed(record.filter(|copy| *copy == OLD)?)),
        _ => State::Closed(closed(record?)),
    };
    let mut copies = Copies::default();
    copies.states.insert(SHARD, state);
    let journal = Some(JournalRecord {
        id: JournalId(7),
        base: LogIndex(0),
    });
    let record = record.map(|began| MutableRecord {
        began,
        touched: true,
        journal,
    });
    copies.records.extend(record.map(|record| (SHARD, record)));
    copies.set_file(SHARD, file.map(|began| ReplacedFile { began, rows: 1 }));
    Some(copies)
}

fn all_copies() -> impl Iterator<Item = Copies> {
    let ids = || IDS.into_iter().flat_map(|a| IDS.map(|b| (a, b)));
    (0..STATES).flat_map(move |state| ids().filter_map(move |(a, b)| copies(state, a, b)))
}

/// Those on which a map is applied without a running move.
fn settled_copies() -> impl Iterator<Item = Copies> {
    all_copies().filter(|copies| copies.state(SHARD).joining().is_none())
}

const fn listed(copy: Epoch) -> Event {
    let is_lost = false;
    Event::Mapped(Wanted::Listed { copy, is_lost }, NEW)
}

const fn unlisted(kept: Option<Epoch>, joiner: Option<Epoch>) -> Event {
    Event::Mapped(Wanted::Unlisted { kept, joiner }, NEW)
}

fn all_events() -> Vec<Event> {
    vec![
        listed(OLD),
        listed(NEW),
        unlisted(None, None),
        unlisted(Some(OLD), None),
        unlisted(Some(OLD), Some(NEW)),
        Event::Mapped(Wanted::Replaced, NEW),
        Event::Mapped(Wanted::Nothing, NEW),
        Event::Read(Ok(rows(OLD))),
        Event::Read(Err(LogError::clone(&damage()))),
        Event::Made(rows(OLD)),
        Event::Unmade(OLD, no_memory()),
        Event::Reported,
        Event::Unfit(damage()),
        Event::Relocated(rows(OLD)),
        Event::Saved,
        Event::Fill(rows(NEW)),
        Event::CatchUp,
        Event::MoveEnded(NEW),
        Event::Dropped,
    ]
}

/// Whether the effects release rows, discard a journal and delete a file.
fn losses(effects: &[Effect]) -> [bool; 3] {
    let has = |is_it: fn(&Effect) -> bool| effects.iter().any(is_it);
    [
        has(|effect| matches!(effect, Effect::Release(_))),
        has(|effect| matches!(effect, Effect::Discard(_))),
        has(|effect| matches!(effect, Effect::Delete)),
    ]
}

/// I-3, I-6.
#[test]
fn rows_serve_only_after_a_report_and_leave_closed_and_without_a_job() {
    for event in all_events() {
        for mut copies in all_copies() {
            let before = copies.state(SHARD).clone();
            let job = copies.begin_job(SHARD).expect("it has none");
            let effects = copies.on(SHARD, event.clone());
            let after = copies.state(SHARD);
            let case = format!("{before:?} with {event:?}");
            let core = |state: &State| state.rows().map(|rows| Arc::as_ptr(rows.primary()));
            let left = before.rows().filter(|_| core(&before) != core(after));
            assert_eq!(losses(&effects)[0], left.is_some(), "{case}");
            let mut closed = left.into_iter().chain(after.closed());
            assert!(closed.all(|rows| rows.core().is_replaced()), "{case}");
            let is_same = std::mem::discriminant(&before) == std::mem::discriminant(after);
            assert!(job.is_cancelled() || is_same && left.is_none(), "{case}");
            let is_reported = matches!((&before, &event), (State::Ready(_), Event::Reported));
            let is_listed = matches!(after, State::Listed(_));
            assert!(is_same || is_listed == is_reported, "{case}");
            assert!(copies.begin_job(SHARD).is_err(), "the job has not ended");
        }
    }
}

#[test]
fn a_repeated_map_changes_nothing() {
    let maps = all_events().into_iter();
    for event in maps.filter(|event| matches!(event, Event::Mapped(..))) {
        for mut copies in settled_copies() {
            copies.on(SHARD, event.clone());
            let job = copies.begin_job(SHARD).expect("it has none");
            let [released, discarded, _] = losses(&copies.on(SHARD, event.clone()));
            let is_absent = matches!(copies.state(SHARD), State::Absent);
            assert!(!released && !discarded && (is_absent || !job.is_cancelled()));
        }
    }
}

/// I-1.
#[test]
fn a_listed_copy_loses_nothing_and_an_earlier_one_gives_way() {
    for mut copies in settled_copies() {
        let before = copies.state(SHARD).clone();
        let is_old = copies.record(SHARD).is_some_and(|r| r.began == OLD);
        let expected = [is_old && before.rows().is_some(), is_old, false];
        assert_eq!(losses(&copies.on(SHARD, listed(NEW))), expected);
        let is_made = is_old || matches!(before, State::Absent | State::Unmade(..));
        assert_eq!(matches!(copies.state(SHARD), State::Absent), is_made);
    }
}

#[test]
fn a_removed_copy_stays_while_it_can_be_read() {
    for mut copies in settled_copies() {
        let (before, file) = (copies.state(SHARD).clone(), copies.file(SHARD));
        let Some(record) = copies.record(SHARD) else {
            continue;
        };
        let is_readable = match &before {
            State::Failed(error) => !error.is_damage(),
            other => other.rows().is_some() || other.outage().is_some(),
        };
        // A later copy that was never listed takes the place of one without a file.
        let stays = is_readable && (record.began == OLD || file.is_none());
        let is_other_file = file.is_some_and(|file| file.began != OLD);
        let expected = [!stays && before.rows().is_some(), !stays, is_other_file];
        let effects = copies.on(SHARD, unlisted(Some(OLD), None));
        assert_eq!(losses(&effects), expected, "{before:?}");
        assert_eq!(copies.record(SHARD).map(|r| r.began), stays.then_some(OLD));
        let kept = copies.state(SHARD).closed().map(|rows| rows.began);
        assert_eq!(kept, before.rows().filter(|_| stays).map(|_| OLD));
    }
}

#[test]
fn nothing_is_left_of_a_shard_that_has_moved_and_all_of_one_that_is_replaced() {
    for (mut moved, mut replaced) in settled_copies().zip(settled_copies()) {
        let has = [
            moved.state(SHARD).rows().is_some(),
            moved.record(SHARD).is_some(),
            moved.file(SHARD).is_some(),
        ];
        assert_eq!(losses(&moved.on(SHARD, unlisted(None, None))), has);
        assert!(matches!(moved.state(SHARD), State::Absent));
        let effects = replaced.on(SHARD, Event::Mapped(Wanted::Replaced, NEW));
        assert_eq!(losses(&effects), [false; 3]);
    }
}

/// I-1: only a joiner with a record may be listed.
#[test]
fn a_joiner_outlasts_maps_and_is_ready_only_with_its_record() {
    for mut copies in all_copies().filter(|copies| copies.state(SHARD).joining().is_some()) {
        let is_recorded = copies.record(SHARD).is_some_and(|r| r.began == NEW);
        assert!(!losses(&copies.on(SHARD, unlisted(Some(OLD), Some(NEW))))[0]);
        copies.on(SHARD, Event::MoveEnded(NEW));
        let ready = copies.state(SHARD).open().map(|rows| rows.began);
        assert_eq!(ready, is_recorded.then_some(NEW));
    }
}
