//! Bytes of entries, copies and their messages: what a release has written stays readable.

use super::*;
use crate::replica::{Append, CopyPart, Reply, Stage, Verdict};
use crate::shard::record::FormatError;
use crate::shard::rows::Capacity;
use crate::testing::check_golden;
use mneme_proto::codec;
use mneme_proto::ids::ShardIndex;
use mneme_proto::retention::{Eviction, Retention};
use mneme_proto::table_options::TableOptions;

/// An entry of each kind, by name.
fn entries() -> Vec<(&'static str, Entry)> {
    let mut t = Bench::new(&TableSpec {
        schema: RowSchema::single(Dtype::Bf16, 3),
        ..table(3, adagrad(0.5, 1e-8, 0.25))
    });
    let mut entries = Vec::new();
    let (ones, session) = ([0x80, 0x3F].repeat(6), t.session);
    t.deliver(1, PushMode::Assign, &[1, u64::MAX], &ones)
        .expect("ordered");
    entries.push(("set", std::mem::take(&mut t.work.entry)));
    t.deliver(2, PushMode::Delete, &[1, 2], &[])
        .expect("ordered");
    entries.push(("remove", std::mem::take(&mut t.work.entry)));
    t.deliver(3, PushMode::Add, &[1], &bytes(&[f32::NAN; 3]))
        .expect("ordered");
    entries.push(("refuse", std::mem::take(&mut t.work.entry)));
    t.shard
        .order_void(session, 4, 7, &mut t.work)
        .expect("open");
    entries.push(("void", std::mem::take(&mut t.work.entry)));
    t.shard
        .init(EPOCH, &[U64::new(9)], 8, &mut t.work)
        .expect("room");
    entries.push(("init", std::mem::take(&mut t.work.entry)));
    let load = TableGeneration(5);
    let bodies = [
        ("open", Body::Open(SessionId(77))),
        ("expire", Body::Expire { until_ms: 3 }),
        ("seal", Body::Seal(load)),
        ("reopen", Body::Reopen(load)),
    ];
    for (name, body) in bodies {
        t.shard.order(&mut t.work, 9, body);
        entries.push((name, std::mem::take(&mut t.work.entry)));
    }
    assert_eq!(t.shard.copy_rows(0, 10, &mut t.work), None);
    entries.push(("rows", std::mem::take(&mut t.work.entry)));
    entries
}

/// The head of a shard with sessions, notes and a seal.
fn head() -> Vec<u8> {
    let mut t = Bench::new(&table(1, sgd(1.0)));
    t.push(PushMode::Assign, &[1, 2], &[1.0, 2.0]);
    t.push(PushMode::Delete, &[1, 9], &[]);
    t.push(PushMode::Add, &[2], &[f32::NAN]);
    t.shard.void(t.session, 5, 0).expect("open");
    t.shard.open_session(EPOCH, 40, || 5).expect("room");
    t.shard.seal(TableGeneration(6), true, 50);
    let mut head = Vec::new();
    t.shard.copy_head(&mut head);
    head
}

/// Checks that an entry is written as its golden file has it, and is read back from it.
fn check_entry(file: &str, entry: &Entry) {
    let mut bytes = Vec::new();
    entry.encode(&mut bytes);
    check_golden(file, &bytes);
    let (mut read, mut again) = (Entry::default(), Vec::new());
    read.decode(&bytes).expect("an entry");
    assert_eq!((read.index, &read.body), (entry.index, &entry.body));
    read.encode(&mut again);
    assert_eq!(again, bytes);
}

#[test]
fn entries_are_written_as_the_release_wrote_them() {
    for (name, entry) in entries() {
        check_entry(&format!("entry_{name}_v1.bin"), &entry);
    }
}

#[test]
fn an_entry_of_a_shard_with_backups_carries_the_commit_point() {
    let (_, mut entry) = entries().swap_remove(0);
    entry.committed = Some(LogIndex(1));
    let (mut bytes, mut read) = (Vec::new(), Entry::default());
    entry.encode(&mut bytes);
    check_golden("entry_set_v2.bin", &bytes);
    read.decode(&bytes).expect("an entry");
    assert_eq!((read.id(), read.committed), (entry.id(), entry.committed));
    assert_eq!(read.effects.len(), entry.effects.len());
}

#[test]
fn the_heads_of_copies_are_written_as_the_release_wrote_them() {
    let head = head();
    check_golden("copy_v1.bin", &head);
    let rules = Arc::new(TableRules::new(TableId(7), &table(1, sgd(1.0))));
    let joined = Shard::of_copy(rules, 0, &head, PlainRows::default()).expect("a head");
    let mut again = Vec::new();
    joined.copy_head(&mut again);
    assert_eq!(again, head);
    assert_eq!(joined.seals(), [TableGeneration(6)]);
}

/// A shard that keeps the age and the count of each row.
fn with_retention() -> Bench {
    let spec = table(1, sgd(1.0));
    let mut options = TableOptions::default();
    options.retention = Retention::default()
        .with_admit_after(2)
        .with_eviction(Eviction::Lfu);
    let rules = TableRules::with_options(TableId(7), &spec, &options);
    Bench::with_rules(rules)
}

#[test]
fn entries_and_copies_with_usages_are_written_as_the_release_wrote_them() {
    let mut t = with_retention();
    t.push(PushMode::Gradient, &[1], &[1.0]);
    t.push(PushMode::Gradient, &[1, 2], &[1.0, 2.0]);
    let mut entries = vec![("admit", std::mem::take(&mut t.work.entry))];
    let reset = Body::ResetAges {
        resets: 4,
        since: 5,
    };
    for (name, body) in [
        ("expire_rows", Body::ExpireRows),
        ("evict_rows", Body::EvictRows),
        ("reset_ages", reset),
    ] {
        t.shard.order(&mut t.work, 9, body);
        entries.push((name, std::mem::take(&mut t.work.entry)));
    }
    for (name, entry) in entries {
        check_entry(&format!("entry_{name}_v3.bin"), &entry);
    }
    let mut head = Vec::new();
    t.shard.copy_head(&mut head);
    check_golden("copy_v2.bin", &head);
    let joined = Shard::of_copy(t.rules, 0, &head, PlainRows::default()).expect("a head");
    let counts = joined.retention_report().counts;
    assert_eq!((counts.admitted, counts.refused), (1, 2));
}

/// Damaged or truncated entries, and those of a later format, fail to decode with a specific error.
#[test]
fn damaged_or_unknown_bytes_are_refused() {
    let (_, set) = entries().swap_remove(0);
    let mut bytes = Vec::new();
    set.encode(&mut bytes);
    let mut entry = Entry::default();
    for cut in 0..bytes.len() {
        let refused = entry.decode(&bytes[..cut]).expect_err("cut off");
        assert!(refused.to_string().contains("log entry"), "{refused}");
        let mut damaged = bytes.clone();
        damaged[cut] ^= 0x10;
        entry.decode(&damaged).expect_err("damaged");
    }
    bytes[0] = 9;
    let refused = entry.decode(&bytes).expect_err("a later version");
    let (what, found, known) = ("log entry", 9, entry::ENTRY_VERSION);
    assert_eq!(refused, FormatError::Version { what, found, known });
}

#[test]
fn messages_to_backups_are_written_as_the_release_wrote_them() {
    let rows = |next| CopyPart::Rows {
        from: 1,
        next,
        piece: b"rows",
    };
    let parts = [
        CopyPart::None,
        CopyPart::Probe,
        CopyPart::Head(b"head"),
        rows(Some(2)),
        rows(None),
    ];
    let (_, entry) = entries().swap_remove(0);
    let mut bytes = Vec::new();
    for part in parts {
        let append = Append {
            shard: ShardIndex(3),
            epoch: Epoch(4),
            previous: entry.id(),
            commit: LogIndex(5),
            wanted: Capacity {
                rows: 6,
                id_bytes: 7,
            },
            part,
            entries: Vec::new(),
        };
        append.write_with([&entry].into_iter(), usize::MAX, &mut bytes);
    }
    check_golden("appends_v3.bin", &bytes);
    let read = Append::parse_all(&bytes).expect("messages");
    assert!(read.iter().map(|append| append.part).eq(parts));
}

#[test]
fn replies_of_backups_are_written_as_the_release_wrote_them() {
    let holds = |stage| Verdict::Holds {
        last: LogIndex(1),
        commit: LogIndex(2),
        granted: Capacity {
            rows: 3,
            id_bytes: 4,
        },
        shortage: Some(Box::new(Refusal::RowOutOfRange { row: 9, rows: 9 })),
        stage,
    };
    let stages = [Stage::Empty, Stage::Rows(5), Stage::Filled, Stage::Complete];
    let others = [
        Verdict::Empty,
        Verdict::Busy,
        Verdict::Recovering,
        Verdict::Unready("starting".into()),
        Verdict::Unfit("damaged".into()),
        Verdict::Ahead,
    ];
    let reply = |verdict| Reply {
        shard: ShardIndex(6),
        epoch: Epoch(7),
        verdict,
        pause_us: 8,
    };
    let verdicts = stages.map(holds).into_iter().chain(others);
    let replies: Vec<Reply> = verdicts.map(reply).collect();
    check_golden("replies_v3.bin", &codec::encode(&replies));
}
