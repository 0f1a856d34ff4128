//! The bodies of pulls and pushes. The crate's unit tests include this file by its path.

use mneme_proto::frame::{Missing, PullGroup, PullHeader, PushHeader, PushMode, PushPart};
use mneme_proto::ids::{Epoch, SessionId};
use zerocopy::IntoBytes;
use zerocopy::little_endian::U64;

/// Bytes of f32 values.
pub fn bytes(values: &[f32]) -> Vec<u8> {
    values.iter().flat_map(|v| v.to_le_bytes()).collect()
}

/// f32 values of bytes.
pub fn floats(bytes: &[u8]) -> Vec<f32> {
    let words = bytes.as_chunks().0.iter();
    words.map(|word| f32::from_le_bytes(*word)).collect()
}

/// A pull's body.
pub fn pull_body(
    table: u64,
    generation: u64,
    missing: Missing,
    flags: u8,
    groups: &[(u32, u64, &[u64])],
) -> Vec<u8> {
    let keys: Vec<U64> = groups
        .iter()
        .flat_map(|(_, _, keys)| keys.iter().map(|k| U64::new(*k)))
        .collect();
    let header = PullHeader {
        table: table.into(),
        generation: generation.into(),
        groups: (groups.len() as u32).into(),
        keys: (keys.len() as u32).into(),
        missing: missing as u8,
        flags,
        reserved: [0; 6],
    };
    let group = |(shard, epoch, keys): &(u32, u64, &[u64])| PullGroup {
        shard: (*shard).into(),
        keys: (keys.len() as u32).into(),
        epoch: (*epoch).into(),
    };
    let groups: Vec<PullGroup> = groups.iter().map(group).collect();
    [header.as_bytes(), groups.as_bytes(), keys.as_bytes()].concat()
}

/// The head of a part for shard 0 with this number of keys.
pub fn push_part(epoch: Epoch, session: SessionId, sequence: u64, keys: usize) -> PushPart {
    PushPart {
        shard: 0.into(),
        keys: (keys as u32).into(),
        epoch: epoch.0.into(),
        session: session.0.into(),
        sequence: sequence.into(),
    }
}

/// The body of a push that has only `part`.
pub fn body_of_part(
    table: u64,
    part: &PushPart,
    mode: PushMode,
    keys: &[u64],
    payload: &[u8],
) -> Vec<u8> {
    let header = PushHeader {
        table: table.into(),
        step: 0.into(),
        parts: 1.into(),
        keys: (keys.len() as u32).into(),
        value_bytes: ((payload.len() / keys.len().max(1)) as u32).into(),
        mode: mode as u8,
        assigned: 0,
        flags: 0,
        reserved: 0,
    };
    let keys: Vec<U64> = keys.iter().map(|k| (*k).into()).collect();
    [header.as_bytes(), part.as_bytes(), keys.as_bytes(), payload].concat()
}
