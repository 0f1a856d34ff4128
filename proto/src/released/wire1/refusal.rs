//! Refusals, frozen at wire version 1.

use super::tables::Level;
use crate::frozen::frozen;
use crate::ids::{Epoch, ShardIndex, TableGeneration};
use crate::refusal;

/// Declares `Refusal` with the variants of version 1, followed by those that a version has `added`.
/// `lacks` matches the current refusals that the version cannot express.
macro_rules! refusals {
    (added { $($added:tt)* } lacks { $lacks:pat }) => {
        frozen! {
            enum Refusal = refusal::Refusal {
                Version { theirs: u16, ours: u16 },
                Malformed { why: String },
                PermissionDenied { principal: String, action: String },
                Schema { field: String, why: String },
                UnknownTable { table: String },
                TableExists { table: String },
                TableState { table: String, state: String, remedy: String },
                TableLost { table: String },
                NoNodes,
                NotServed { shard: ShardIndex },
                WrongEpoch { shard: ShardIndex, asked: Epoch, current: Epoch },
                GenerationGone { asked: TableGeneration, current: TableGeneration },
                RowOutOfRange { row: u64, rows: u64 },
                MissingKeys { keys: Vec<u64>, total: u64 },
                Mode { mode: String, why: String },
                Shape { what: String, found: String, wanted: String },
                NonFinite { what: String, key: u64 },
                UnknownSession { shard: ShardIndex },
                Sequence { shard: ShardIndex, sequence: u64, why: String },
                Limit { what: String, asked: u64, used: u64, limit: u64 },
                Conflict { what: String, why: String },
                StaleIncarnation { node: String },
                Unavailable { why: String },
                Internal { why: String },
                ShardFailed { table: String, shard: ShardIndex, node: String, why: String },
                NotPermitted { principal: String, table: String, needs: Level, has: Option<Level> },
                TableLimit {
                    table: String,
                    option: String,
                    asked: u64,
                    used: u64,
                    share: u64,
                    limit: u64,
                },
                AwaitsRebuild { who: String },
                NodeRuns { node: String, address: String },
                $($added)*
            } else {
                $lacks => None,
                over @ Today::OverQuota { .. } => over.released_quota().and_then(Self::freeze),
            }
        }
    };
}
pub(crate) use refusals;

refusals! {
    added {}
    lacks { Today::IdCollision { .. } | Today::Snapshot { .. } | Today::UnknownBundle { .. } }
}
