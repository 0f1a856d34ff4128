//! One refusal of every kind.

use mneme_proto::grant::Level;
use mneme_proto::ids::{Epoch, ShardIndex, TableGeneration};
use mneme_proto::refusal::Refusal;

use super::text;

/// Every refusal.
pub fn refusals() -> Vec<Refusal> {
    [refusals_of_requests(), refusals_of_shards()].concat()
}

fn refusals_of_requests() -> Vec<Refusal> {
    let table = || text("emb");
    vec![
        Refusal::Version { theirs: 2, ours: 1 },
        Refusal::Malformed { why: text("short") },
        Refusal::PermissionDenied {
            principal: text("client:ann"),
            action: text("push"),
        },
        Refusal::Schema {
            field: text("lr"),
            why: text("it must be finite"),
        },
        Refusal::UnknownTable { table: table() },
        Refusal::TableExists { table: table() },
        Refusal::TableState {
            table: table(),
            state: text("sealed"),
            remedy: text("import a new version"),
        },
        Refusal::TableLost { table: table() },
        Refusal::NoNodes,
    ]
}

fn refusals_of_shards() -> Vec<Refusal> {
    let table = || text("emb");
    let shard = ShardIndex(28);
    vec![
        Refusal::NotServed { shard },
        Refusal::WrongEpoch {
            shard,
            asked: Epoch(29),
            current: Epoch(30),
        },
        Refusal::GenerationGone {
            asked: TableGeneration(31),
            current: TableGeneration(32),
        },
        Refusal::RowOutOfRange { row: 33, rows: 33 },
        Refusal::MissingKeys {
            keys: vec![34, u64::MAX],
            total: 35,
        },
        Refusal::Mode {
            mode: text("gradient"),
            why: text("the table has no optimizer"),
        },
        Refusal::Shape {
            what: text("values"),
            found: text("12"),
            wanted: text("16"),
        },
        Refusal::NonFinite {
            what: text("gradient"),
            key: 36,
        },
        Refusal::UnknownSession { shard },
        Refusal::Sequence {
            shard,
            sequence: 37,
            why: text("it skips one"),
        },
        Refusal::Limit {
            what: text("pool dram:8GiB"),
            asked: 38,
            used: 39,
            limit: 40,
        },
        Refusal::Conflict {
            what: text("table"),
            why: text("another publish"),
        },
        Refusal::StaleIncarnation { node: text("n1") },
        Refusal::Unavailable {
            why: text("no leader"),
        },
        Refusal::Internal { why: text("bug") },
        Refusal::ShardFailed {
            table: table(),
            shard,
            node: text("n1"),
            why: text("no room"),
        },
        Refusal::NotPermitted {
            principal: text("ann"),
            table: table(),
            needs: Level::Write,
            has: Some(Level::Read),
        },
        Refusal::TableLimit {
            table: table(),
            option: text("max-rows"),
            asked: 41,
            used: 42,
            share: 43,
            limit: 44,
        },
        Refusal::AwaitsRebuild {
            who: text("node 'n1'"),
        },
        Refusal::NodeRuns {
            node: text("n1"),
            address: text("10.0.0.1:7401"),
        },
    ]
}
