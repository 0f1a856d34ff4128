//! Table specifications, maps, and the record that a node keeps of a table.

use crate::frozen::frozen;
use crate::ids::{ClusterId, Revision, TableGeneration, TableId};
use crate::packed::Packed;
use crate::wire1::tables::{
    EngramSpec, Grant, Initializer, NodeEntry, Optimizer, Rounding, RowSchema, ShardEntry,
    ShardRecord, TableKind, TableLimits, TableState, types_with_spec,
};
use crate::{map, records, schema};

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
    enum TierChoice = schema::TierChoice { Auto, Dram, Cxl } else {
        schema::TierChoice::Disk => None,
    }
}

types_with_spec!(TableSpec);
