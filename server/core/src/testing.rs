//! What the tests of this crate share: specs, a plain model of rows, an engine with tables.

#[path = "../../../server/tests/api/support/frames.rs"]
mod frames;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;

use mneme_memory::mutable::create_filled;
use mneme_memory::{
    MutableKind, MutableSpec, MutableWriter, PlaneLayout, Pool, PoolSpec, SealedBuilder, SealedSpec,
};
use mneme_net::{Certificate, Principal, Role};
use mneme_proto::frame::{PullView, PushMode, PushPart, PushView};
use mneme_proto::ids::{
    ClusterId, Epoch, Generation, RegionId, SessionId, ShardIndex, TableGeneration, TableId,
};
use mneme_proto::refusal::Refusal;
use mneme_proto::schema::{Dtype, Initializer, Optimizer, RowSchema, TableKind, TableSpec};
use zerocopy::little_endian::U64;

use crate::engine::Engine;
use crate::shard::Shard;
use crate::shard::rules::TableRules;
use crate::shard::work::PartData;
use crate::tables::{LocalShard, MutableShard, SealedSet, Table};
use frames::body_of_part;
pub use frames::{bytes, floats, pull_body, push_part};

/// A hashed f32 table of dim 1 and one shard, without an optimizer.
pub fn spec(name: &str) -> TableSpec {
    TableSpec {
        shards: 1,
        tenant: "default".into(),
        ..TableSpec::new(name, TableKind::Hashed, RowSchema::single(Dtype::F32, 1))
    }
}

/// Adagrad whose accumulators start at `acc0`.
pub const fn adagrad(lr: f64, eps: f64, acc0: f64) -> Optimizer {
    Optimizer::Adagrad { lr, eps, acc0 }
}

/// Initial values between `low` and `high`.
pub const fn uniform(low: f32, high: f32) -> Initializer {
    Initializer::Uniform { low, high }
}

/// The principal of a client.
pub fn principal(name: &str) -> Principal {
    Principal {
        role: Role::Client,
        name: name.into(),
    }
}

/// The certificate of a client without a tenant.
pub fn client(name: &str) -> Certificate {
    Certificate {
        principal: principal(name),
        tenant: None,
        issued_ms: 0,
        not_after: std::time::UNIX_EPOCH,
    }
}

/// The keys and values of a push part without a step or optional fields.
pub fn part_data<'a>(mode: PushMode, keys: &'a [U64], payload: &'a [u8]) -> PartData<'a> {
    PartData {
        extras: Default::default(),
        mode,
        keys,
        payload,
        step: 0,
    }
}

/// How shard 0 refuses a request of another epoch.
pub const fn wrong_epoch(asked: Epoch, current: Epoch) -> Refusal {
    Refusal::WrongEpoch {
        shard: ShardIndex(0),
        asked,
        current,
    }
}

/// An engine with a live lease and the tables that [`table`] makes.
pub fn engine(tables: Vec<Table>) -> Engine {
    let engine = Engine::default();
    engine.lease.renewed(crate::clock::now_ms() + 3_600_000);
    tables
        .into_iter()
        .for_each(|table| engine.tables.put(Arc::new(table)));
    engine
}

/// The epoch of every shard of [`table`].
pub const EPOCH: Epoch = Epoch(1);

/// The memory of one shard; a dense one has its initial rows.
pub fn store(rules: &TableRules, shard: u32, pool: &Arc<Pool>) -> MutableWriter {
    let kind = match &rules.dense {
        Some(layout) => MutableKind::Dense {
            rows: layout.rows_of_shard(shard),
        },
        None => MutableKind::Hashed,
    };
    let fill = rules.fresh_rows(shard);
    let spec = MutableSpec {
        cluster: ClusterId(1),
        shard: rules.shard_id(shard),
        region: RegionId(1),
        state_region: RegionId(2),
        generation: Generation(1),
        kind,
        row_bytes: rules.row_bytes as u32,
        state_bytes: rules.state_bytes as u32,
        seed: 5,
        planes: PlaneLayout::of_schema(&rules.schema),
    };
    create_filled(pool, &spec, fill).expect("room").0
}

/// A mutable table with all its shards here, in a small pool.
pub fn table(id: u64, spec: TableSpec) -> Table {
    spec.validate().expect("a valid spec");
    let rules = Arc::new(TableRules::new(TableId(id), &spec));
    let pool = Pool::open(PoolSpec::dram(64 << 20)).expect("a pool");
    let local = |shard: u32| {
        let writer = store(&rules, shard, &pool);
        let core = Shard::new(Arc::clone(&rules), shard, EPOCH, writer);
        let mutable = Some(Arc::new(MutableShard::new(core, EPOCH, Generation(1))));
        LocalShard {
            epoch: EPOCH,
            began: EPOCH,
            mine: true,
            mutable,
            ..LocalShard::default()
        }
    };
    Table {
        grants: Arc::default(),
        allowance: Arc::default(),
        id: TableId(id),
        places: (0..spec.shards).map(local).collect(),
        spec: Arc::new(spec),
        rules: Arc::clone(&rules),
        generation: TableGeneration(0),
        loading: false,
        is_lost: false,
        is_replicated: false,
        lacks_copies: false,
        revision: 0.into(),
        published_ms: 0,
        completed_ms: 0,
        lapsed_ms: Arc::new(u64::MAX.into()),
        copies: 1,
        is_moving: false,
        regions_from: Generation(0),
        min_copies: 1,
        previous: TableGeneration(0),
        sealed: BTreeMap::new(),
    }
}

/// Returns `table` with `rows` (key or local row, and row) sealed as `generation`, in one shard.
pub fn sealed_table(table: Table, generation: u64, rows: &[(u64, Vec<u8>)]) -> Table {
    let pool = Pool::open(PoolSpec::dram(64 << 20)).expect("a pool");
    let keyed = table.rules.dense.is_none();
    let spec = SealedSpec {
        cluster: ClusterId(1),
        shard: table.rules.shard_id(0),
        region: RegionId(3),
        generation: Generation(3),
        row_bytes: table.rules.row_bytes as u32,
        rows: rows.len() as u64,
        keyed,
        seed: 5,
        planes: PlaneLayout::of_schema(&table.spec.schema),
    };
    let mut builder = SealedBuilder::new(&pool, &spec).expect("room");
    for (at, (key, row)) in rows.iter().enumerate() {
        let keys: &[u64] = if keyed { &[*key] } else { &[] };
        builder.put(at as u64, keys, row).expect("in range");
    }
    let set: SealedSet = [(ShardIndex(0), Arc::new(builder.finish().expect("whole")))].into();
    let mut sealed = table.sealed.clone();
    sealed.insert(TableGeneration(generation), Arc::new(set));
    Table {
        generation: TableGeneration(generation),
        previous: table.generation,
        sealed,
        ..table
    }
}

/// A push's body with one part.
pub fn push_body(
    table: u64,
    shard: u32,
    session: SessionId,
    sequence: u64,
    mode: PushMode,
    keys: &[u64],
    payload: &[u8],
) -> Vec<u8> {
    let part = PushPart {
        shard: shard.into(),
        ..push_part(EPOCH, session, sequence, keys.len())
    };
    body_of_part(table, &part, mode, keys, payload)
}

/// Runs a future to completion.
pub fn ended<T>(answer: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build();
    runtime.expect("a runtime").block_on(answer)
}

fn known_table(engine: &Engine, id: u64) -> Result<Arc<Table>, Refusal> {
    let table = id.to_string();
    let found = engine.tables.get(TableId(id));
    found.ok_or(Refusal::UnknownTable { table })
}

/// What the service does with a pull's body, without a network.
pub fn pull(engine: &Engine, body: &[u8]) -> Result<Vec<u8>, Refusal> {
    let view = PullView::parse(body).map_err(|e| Refusal::malformed(e.to_string()))?;
    let table = known_table(engine, view.header.table.get())?;
    let layout = crate::engine::pull::layout(&table, &view)?;
    let permit = engine.replies.try_reserve(layout.bytes)?;
    let scratch = RefCell::default();
    Ok(ended(engine.pull(&table, &view, layout, permit, &scratch))?.concat())
}

/// What the service does with a push's body, without a network.
pub fn push(engine: &Engine, body: &[u8]) -> Result<Vec<u8>, Refusal> {
    let view = PushView::parse(body).map_err(|e| Refusal::malformed(e.to_string()))?;
    let table = known_table(engine, view.header.table.get())?;
    Ok(ended(engine.push(&table, &view, &RefCell::default()))
        .expect("an answer")
        .concat())
}

/// Compares bytes with those that a release wrote. `MNEME_BLESS=1` writes a file that is missing.
pub fn check_golden(name: &str, bytes: &[u8]) {
    let folder = std::path::Path::new(env!("CARGO_MANIFEST_DIR")).join("golden");
    let path = folder.join(name);
    if std::env::var_os("MNEME_BLESS").is_some() && !path.exists() {
        std::fs::write(&path, bytes).expect("the golden folder is writable");
    }
    let golden = std::fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
    assert_eq!(golden, bytes, "{name}: other bytes need another version");
}
