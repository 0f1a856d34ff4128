//! The bodies of frames about one row of a table.

use mneme_proto::frame::{
    LoadHeader, Missing, PullGroup, PullHeader, PushHeader, PushMode, PushPart,
};
use mneme_proto::ids::TableId;
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

pub fn pull_body(table: TableId, missing: Missing) -> Vec<u8> {
    let header = PullHeader {
        table: table.0.into(),
        generation: 0.into(),
        groups: 1.into(),
        keys: 1.into(),
        missing: missing as u8,
        flags: 0,
        reserved: [0; 6],
    };
    let group = PullGroup {
        shard: 0.into(),
        keys: 1.into(),
        epoch: 1.into(),
    };
    [header.as_bytes(), group.as_bytes(), U64::new(1).as_bytes()].concat()
}

pub fn push_body(table: TableId, mode: PushMode) -> Vec<u8> {
    let value_bytes = if mode == PushMode::Delete { 0 } else { 16 };
    let header = PushHeader {
        table: table.0.into(),
        step: 0.into(),
        parts: 1.into(),
        keys: 1.into(),
        value_bytes: value_bytes.into(),
        mode: mode as u8,
        assigned: 0,
        flags: 0,
        reserved: 0,
    };
    let part = PushPart {
        shard: 0.into(),
        keys: 1.into(),
        epoch: 1.into(),
        session: 1.into(),
        sequence: 1.into(),
    };
    let key = U64::new(1);
    let values = vec![0; value_bytes as usize];
    [header.as_bytes(), part.as_bytes(), key.as_bytes(), &values].concat()
}

pub fn load_body(table: TableId) -> Vec<u8> {
    let header = LoadHeader {
        table: table.0.into(),
        generation: 1.into(),
        first: 0.into(),
        shard: 0.into(),
        rows: 1.into(),
        keyed: 1,
        reserved: [0; 7],
    };
    [header.as_bytes(), U64::new(1).as_bytes(), &[0; 16]].concat()
}
