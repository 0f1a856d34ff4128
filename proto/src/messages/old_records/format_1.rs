//! The types of a node's table record in format 1.

use super::frozen::{Frozen, frozen};
use crate::ids::{Epoch, Incarnation, NodeId, Revision, TableGeneration, TableId};
use crate::optimizer::momentum::Momentum;
use crate::packed::Packed;
use crate::{dtype, engram, grant, init, map, medium, optimizer, records, schema, table_limits};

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
        limits: TableLimits;
        tier: schema::TierChoice::Auto,
        key_type: schema::KeyType::U64,
        rdma_reads: true,
        durability: schema::Durability::Memory,
    }

    enum TableKind = schema::TableKind { Hashed, Dense { rows: u64 } }
    struct RowSchema = schema::RowSchema { planes: Vec<Plane> }
    struct Plane = schema::Plane { name: String, dtype: Dtype, width: u32 }
    enum Dtype = dtype::Dtype { F32, F16, Bf16, F8e4m3, F8e5m2, I8, U8 }
    enum Rounding = schema::Rounding { Nearest, Stochastic }
    struct TableLimits = table_limits::TableLimits {
        max_rows: Option<u64>,
        max_bytes: Option<u64>,
    }

    enum Initializer = init::Initializer {
        Zeros,
        Constant(value: f32),
        Uniform { low: f32, high: f32 },
        Normal { mean: f32, std: f32 },
    }

    enum Optimizer = optimizer::Optimizer {
        None,
        Sgd { lr: f64, #[rkyv(with = Momentum)] momentum: f64, weight_decay: f64 },
        Adagrad { lr: f64, eps: f64, acc0: f64 },
        RowwiseAdagrad { lr: f64, eps: f64, acc0: f64, weight_decay: f64, decay: Decay },
        Adam(options: Adam),
        AdamW(options: Adam),
        Ftrl { lr: f64, l1: f64, l2: f64, beta: f64, n0: f64 },
    }
    struct Adam = optimizer::Adam {
        lr: f64,
        #[rkyv(with = Momentum)]
        beta1: f64,
        beta2: f64,
        eps: f64,
        weight_decay: f64,
        step: StepBy,
        eps_form: EpsForm,
    }
    enum StepBy = optimizer::StepBy { Row, Caller }
    enum EpsForm = optimizer::EpsForm { Standard, TorchSparse }
    enum Decay = optimizer::Decay { L2, Decoupled }

    struct EngramSpec = engram::EngramSpec {
        vocab: u64,
        orders: Vec<u32>,
        heads: u32,
        pad: i64,
        seed: u64,
        vocabulary: Option<VocabularyDigest>,
        layers: Vec<EngramLayer>,
    }
    struct EngramLayer = engram::EngramLayer {
        layer: u32,
        multipliers: Vec<i64>,
        primes: Vec<Vec<u64>>,
        offsets: Vec<u64>,
        rows: u64,
    }
    struct VocabularyDigest = engram::VocabularyDigest { tokens: u64, digest: u64 }

    struct Grant = grant::Grant { principal: String, level: Level }
    enum Level = grant::Level { Read, Write, Admin }
    enum TableState = map::TableState { Creating, Mutable, Sealed, Lost, Loading }
}

/// Declares the record. The formats 1 and 2 differ only in its spec.
macro_rules! table_record {
    ($spec:ty) => {
        frozen! {
            /// What a node keeps of a table beside its rows.
            struct TableRecord = records::TableRecord {
                table: TableId,
                revision: Revision,
                spec: $spec,
                state: TableState,
                generation: TableGeneration,
                previous: TableGeneration,
                #[rkyv(with = Packed)]
                nodes: Vec<NodeEntry>,
                #[rkyv(with = Packed)]
                shards: Vec<ShardRecord>,
                grants: Vec<Grant>;
                options: Default::default(),
            }
        }
    };
}
pub(super) use table_record;

table_record!(TableSpec);

// These types are elements of `Packed` lists, which are encoded with serde.
frozen! {
    #[derive(serde::Serialize, serde::Deserialize)]
    struct ShardRecord = records::ShardRecord {
        epoch: Epoch,
        began: Epoch,
        replicas: Vec<ReplicaRecord>,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct ReplicaRecord = records::ReplicaRecord {
        node: u32,
        incarnation: Incarnation,
        digest: u64,
        lost: bool;
        copy: Default::default(),
    }

    #[derive(serde::Serialize, serde::Deserialize)]
    struct NodeEntry = map::NodeEntry {
        node: NodeId,
        incarnation: Incarnation,
        name: String,
        address: String,
        domain: String,
        dead: bool,
        media: Vec<Medium>,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct Medium = medium::Medium {
        tier: Tier,
        coherence: Coherence,
        page_bytes: u32,
        numa: i16,
        paths: Vec<PathEntry>,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    enum Tier = medium::Tier { Dram, Cxl }
    #[derive(serde::Serialize, serde::Deserialize)]
    enum Coherence = medium::Coherence { Host, MultiHost, SealedOnly }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct PathEntry = medium::PathEntry { kind: PathKind, locator: String, cost: PathCost }
    #[derive(serde::Serialize, serde::Deserialize)]
    enum PathKind = medium::PathKind { Local, Rdma, Quic }
    #[derive(serde::Serialize, serde::Deserialize)]
    struct PathCost = medium::PathCost {
        fixed_ns: u32,
        row_ns: u32,
        kib_ns: u32,
        setup_us: u32,
        origin: CostOrigin,
    }
    #[derive(serde::Serialize, serde::Deserialize)]
    enum CostOrigin = medium::CostOrigin { Configured, Probed, Observed }
}
