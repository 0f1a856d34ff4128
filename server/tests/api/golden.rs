//! The messages of a catch-up have the bytes that nodes of release 0.5.0 send to each other.

use mneme_proto::codec;
use mneme_proto::ids::{Epoch, LogIndex, ShardIndex};
use mneme_server::replica::{Append, CopyPart, Verdict};
use mneme_server::shard::entry::EntryId;
use mneme_server::shard::rows::Capacity;

#[test]
fn messages_of_a_catch_up_are_written_as_the_release_wrote_them() {
    let previous = EntryId {
        epoch: Epoch(1),
        index: LogIndex(2),
    };
    let parts = [CopyPart::Resume(LogIndex(8), b"head"), CopyPart::StartOver];
    let appends = parts.map(|part| Append {
        shard: ShardIndex(3),
        epoch: Epoch(4),
        previous,
        commit: LogIndex(5),
        wanted: Capacity {
            rows: 6,
            id_bytes: 7,
        },
        part,
        entries: Vec::new(),
    });
    let mut bytes = Vec::new();
    for append in &appends {
        append.write_with(std::iter::empty(), usize::MAX, &mut bytes);
    }
    assert_eq!(Append::parse_all(&bytes).unwrap(), appends);
    let replies = vec![appends[0].reply(Verdict::Kept(vec![previous]))];
    bytes.extend_from_slice(&codec::encode(&replies));

    let path = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("golden/catch_up_v5.bin");
    if std::env::var_os("MNEME_BLESS").is_some() && !path.exists() {
        std::fs::write(&path, &bytes).unwrap();
    }
    let golden = std::fs::read(&path).unwrap();
    assert_eq!(golden, bytes, "other bytes need another version");
}
