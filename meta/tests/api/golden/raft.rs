//! Raft's messages and records. Release 0.7.0 has written `golden/raft-4.bin`, from the types of
//! openraft 0.9.

use mneme_meta::log_store::format;
use mneme_meta::network::message::{Append, Appended, Content, Message, Piece, Reply};
use mneme_meta::raft::{self, DiskId, MemberNode};
use mneme_meta::records::{Entry, LogId, Membership, Payload, SnapshotMeta, Vote};
use mneme_meta::state::command::Command;
use mneme_proto::ids::ClusterId;
use serde::Serialize;
use serde::de::DeserializeOwned;

const VOTE: Vote = Vote {
    term: 300,
    member: 2,
    committed: true,
};

fn id(index: u64) -> LogId {
    LogId {
        term: 299,
        leader: 3,
        index,
    }
}

fn node(id: u64) -> MemberNode {
    let address = format!("m{id}:7400");
    let disk = DiskId(10 + id);
    MemberNode { address, disk }
}

fn membership() -> Membership {
    Membership {
        voters: vec![[1].into(), [1, 2, 3].into()],
        nodes: (1..=4).map(|id| (id, node(id))).collect(),
    }
}

fn meta() -> SnapshotMeta {
    SnapshotMeta {
        end: Some(id(500)),
        membership_id: Some(id(7)),
        membership: membership(),
        name: "T299-N3-500".into(),
    }
}

fn entries() -> Vec<Entry> {
    let cluster = ClusterId(9);
    let payloads = [
        Payload::Blank,
        Payload::Command(Box::new(Command::Found { cluster })),
        Payload::Membership(membership()),
    ];
    let entry = |(index, payload)| Entry {
        id: id(index),
        payload,
    };
    (501..).zip(payloads).map(entry).collect()
}

fn messages() -> [Message; 7] {
    let contents = [
        Content::Append(Append {
            vote: VOTE,
            previous: Some(id(500)),
            entries: entries(),
            committed: Some(id(499)),
        }),
        Content::Vote {
            vote: VOTE,
            log_end: Some(id(503)),
        },
        Content::Snapshot(Piece {
            vote: VOTE,
            meta: meta(),
            offset: 1000,
            bytes: vec![5, 6],
            last: true,
        }),
        Content::Ping,
        Content::Removed,
        Content::PreVote(Some(id(503))),
        Content::Health(498),
    ];
    contents.map(|content| Message {
        from: 2,
        sender: node(2),
        to: 1,
        disk: DiskId(11),
        content,
    })
}

fn replies() -> [Reply; 14] {
    [
        Reply::Appended(Appended::All),
        Reply::Appended(Appended::Through(Some(id(501)))),
        Reply::Appended(Appended::Conflict),
        Reply::Appended(Appended::HigherVote(VOTE)),
        Reply::Voted {
            vote: VOTE,
            granted: false,
            log_end: Some(id(503)),
        },
        Reply::Received,
        Reply::Installed(VOTE),
        Reply::NotMe,
        Reply::Removed,
        Reply::Gap,
        Reply::Stopped("why".into()),
        Reply::Leads,
        Reply::Votes(true),
        Reply::Health(Some("why".into())),
    ]
}

fn check<T: Serialize + DeserializeOwned + std::fmt::Debug>(value: &T, golden: Option<&[u8]>) {
    let golden = golden.expect("one more record");
    assert_eq!(format::encode("it", value).unwrap(), golden, "{value:?}");
    let read: T = format::decode("it", golden).unwrap();
    assert_eq!(format!("{read:?}"), format!("{value:?}"));
}

#[test]
fn messages_votes_and_snapshots_have_their_released_bytes() {
    let mut golden = super::records(include_bytes!("../../../golden/raft-4.bin")).into_iter();
    messages().iter().for_each(|one| check(one, golden.next()));
    replies().iter().for_each(|one| check(one, golden.next()));
    check(&VOTE, golden.next());
    check(&id(500), golden.next());
    check(&meta(), golden.next());
    assert_eq!(golden.next(), None);
}

#[test]
fn conversions_to_openraft_lose_nothing() {
    assert_eq!(raft::Vote::from(VOTE), raft::Vote::new_committed(300, 2));
    assert_eq!(Vote::from(raft::Vote::from(VOTE)), VOTE);
    for entry in entries() {
        assert_eq!(Entry::from(raft::Entry::from(entry.clone())), entry);
    }
    let converted = raft::SnapshotMeta::from(meta());
    assert_eq!(SnapshotMeta::from(&converted), meta());
}
