//! Sessions against a model that forgets nothing, and at their limits.

use super::*;
use proptest::prelude::*;

const ID: SessionId = SessionId(1);

const APPLIED: Settled = Settled::Applied { missing: 0 };

fn opened() -> Sessions {
    let mut sessions = Sessions::default();
    sessions.open(ID, 0);
    sessions
}

fn refused(text: &str) -> Settled {
    Settled::Refused(Refused {
        code: 1,
        text: text.into(),
    })
}

#[test]
fn sequence_zero_and_unknown_sessions_are_never_fresh() {
    let sessions = opened();
    assert_eq!(sessions.standing(ID, 0), Some(SequenceState::Forgotten));
    assert_eq!(sessions.standing(SessionId(2), 1), None);
}

#[test]
fn the_window_starts_at_the_lowest_open_sequence() {
    let mut sessions = opened();
    let standing = |sessions: &Sessions, sequence| sessions.standing(ID, sequence).expect("open");
    assert_eq!(standing(&sessions, SESSION_WINDOW), SequenceState::Fresh);
    let ahead = SESSION_WINDOW + 1;
    assert_eq!(standing(&sessions, ahead), SequenceState::Ahead(1));
    for sequence in 2..=SESSION_WINDOW {
        sessions.settle(ID, sequence, &APPLIED, 0);
    }
    assert_eq!(standing(&sessions, ahead), SequenceState::Ahead(1));
    sessions.settle(ID, 1, &Settled::Voided, 0);
    assert_eq!(
        standing(&sessions, 2 * SESSION_WINDOW),
        SequenceState::Fresh
    );
    assert_eq!(
        standing(&sessions, 1),
        SequenceState::Settled(Settled::Voided)
    );
    sessions.settle(ID, ahead, &APPLIED, 0);
    assert_eq!(standing(&sessions, 1), SequenceState::Forgotten);
    assert_eq!(standing(&sessions, 2), SequenceState::Settled(APPLIED));
}

/// I-12: a shard holds over 40,000 sessions. When full, it refuses a new session until some have
/// been idle long enough, and then expires those idle longest.
#[test]
fn a_full_shard_expires_the_sessions_that_are_idle_longest() {
    let mut sessions = Sessions::default();
    let fit = SESSIONS_BYTES_MAX / SESSION_BYTES;
    assert!(fit > 40_000);
    for id in 1..=fit {
        assert_eq!(sessions.to_expire(id).expect("room"), None);
        sessions.open(SessionId(id), id);
    }
    let refusal = sessions.to_expire(SESSION_IDLE_MS_MIN).expect_err("full");
    assert!(matches!(refusal, Refusal::Limit { .. }), "{refusal}");
    let (idle, late) = (SESSION_IDLE_MS_MIN + 2, 10 * SESSION_IDLE_MS_MIN);
    assert_eq!(sessions.to_expire(idle).expect("idle"), Some(2));
    // Sessions in use survive with their notes.
    sessions.settle(SessionId(1), 1, &refused("kept"), late);
    sessions.settle(SessionId(2), 1, &refused("dropped"), 2);
    let until_ms = sessions.to_expire(late).expect("idle").expect("full");
    let part = SESSIONS_EXPIRED_PART as u64;
    assert!(until_ms.abs_diff(fit / part) <= 2, "{until_ms} of {fit}");
    sessions.expire(until_ms);
    assert!(sessions.contains(SessionId(1)) && !sessions.contains(SessionId(2)));
    assert_eq!(
        (sessions.len() as u64, sessions.notes.len()),
        (fit - until_ms + 1, 1)
    );
    assert_eq!(sessions.notes_bytes, refused("kept").note_bytes());
    assert_eq!(sessions.to_expire(late).expect("room"), None);
}

/// I-12: notes stay within their byte limit, however long the refusals are. I-2: a retry of a
/// refused push is still refused if its note was not kept.
#[test]
fn refusals_beyond_the_memory_limit_are_kept_without_a_reason() {
    let mut sessions = Sessions::default();
    let long = "x".repeat(1000);
    for id in 1..=100 {
        sessions.open(SessionId(id), 0);
        for sequence in 1..=SESSION_WINDOW {
            sessions.settle(SessionId(id), sequence, &refused(&long), 0);
        }
    }
    assert!(sessions.notes_bytes <= SESSION_NOTES_BYTES_MAX);
    let last = sessions.standing(SessionId(100), 1);
    let reasonless = Settled::Refused(Refused::without_reason());
    assert_eq!(last, Some(SequenceState::Settled(reasonless)));
    let first = sessions.standing(SessionId(1), 1);
    assert_eq!(first, Some(SequenceState::Settled(refused(&long))));
    // As sessions advance, their old notes are released.
    for id in 1..=100 {
        for sequence in SESSION_WINDOW + 1..=2 * SESSION_WINDOW {
            sessions.settle(SessionId(id), sequence, &APPLIED, 0);
        }
    }
    assert_eq!((sessions.notes.len(), sessions.notes_bytes), (0, 0));
}

proptest! {
    /// I-2: whatever arrives in whatever order and however often, a sequence is fresh until
    /// it is settled and never again, against a model that forgets nothing.
    #[test]
    fn a_sequence_is_settled_at_most_once(
        arrivals in prop::collection::vec((0u64..300, 0u8..5), 0..900),
    ) {
        let mut sessions = opened();
        let mut model = BTreeMap::new();
        for (at, (sequence, kind)) in arrivals.into_iter().enumerate() {
            let lowest = (1..).find(|s| !model.contains_key(s)).expect("endless");
            let highest = model.keys().next_back().copied().unwrap_or(0);
            match sessions.standing(ID, sequence).expect("open") {
                SequenceState::Fresh => {
                    prop_assert!(sequence >= 1 && sequence < lowest + SESSION_WINDOW);
                    let settled = match kind {
                        0 => Settled::Voided,
                        1 => refused(&at.to_string()),
                        2 => Settled::Applied { missing: at as u32 },
                        _ => APPLIED,
                    };
                    sessions.settle(ID, sequence, &settled, 0);
                    prop_assert!(model.insert(sequence, settled).is_none());
                }
                SequenceState::Settled(settled) => prop_assert_eq!(&settled, &model[&sequence]),
                SequenceState::Forgotten => {
                    // No client retries this sequence: the session is a whole window past it.
                    prop_assert!(sequence == 0 || sequence + SESSION_WINDOW <= highest);
                }
                SequenceState::Ahead(open) => {
                    prop_assert_eq!(open, lowest);
                    prop_assert!(sequence >= lowest + SESSION_WINDOW);
                }
            }
        }
    }
}
