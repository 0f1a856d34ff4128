//! The types of a node's table record that changed in format 2.

use super::format_1::{
    EngramSpec, Grant, Initializer, NodeEntry, Optimizer, Rounding, RowSchema, ShardRecord,
    TableKind, TableLimits, TableState, table_record,
};
use super::frozen::{Frozen, frozen};
use crate::ids::{Revision, TableGeneration, TableId};
use crate::packed::Packed;
use crate::{records, schema};

frozen! {
    struct TableSpec = schema::TableSpec {
        name: String,
        tenant: String,
        kind: TableKind,
        schema: RowSchema,
        shards: u32,
        optimizer: Optimizer,
        init: Initializer,
        seed: u64,
        default_value: f32,
        padding_key: Option<u64>,
        rounding: Rounding,
        master: bool,
        engram: Option<Box<EngramSpec>>,
        limits: TableLimits,
        durability: Durability,
        key_type: KeyType,
        tier: TierChoice,
        rdma_reads: bool,
    }
    enum Durability = schema::Durability { Memory, Disk }
    enum KeyType = schema::KeyType { U64, String }
    enum TierChoice = schema::TierChoice { Auto, Dram, Cxl }
}

table_record!(TableSpec);
