//! The properties of a table that pushes and pulls need, computed once per table.

use mneme_proto::cache::CacheGeometry;
use mneme_proto::dense::DenseLayout;
use mneme_proto::frame::{Assigned, PushMode, PushView};
use mneme_proto::ids::{ShardId, ShardIndex, TableId};
use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::mix64::shard_of_key;
use mneme_proto::refusal::Refusal;
use mneme_proto::retention::{Retention, Usage};
use mneme_proto::schema::{KeyType, Optimizer, RowSchema, TableSpec};
use mneme_proto::table_options::{RowSeed, TableOptions};
use zerocopy::IntoBytes;

use super::narrow::Narrow;
use crate::optimizer::Rule;
use crate::optimizer::init::RowInit;

/// A table's fixed arithmetic: sizes, update rule, initializer, placement of keys.
#[derive(Debug, Clone)]
pub struct TableRules {
    /// The table.
    pub table: TableId,
    /// The table as `TENANT/TABLE`, for messages.
    pub name: String,
    /// Bytes of a row.
    pub row_bytes: usize,
    /// Bytes of a row's optimizer state.
    pub state_bytes: usize,
    /// Elements of a row.
    pub dim: usize,
    /// What a gradient does.
    pub rule: Rule,
    /// How new rows are made.
    pub init: RowInit,
    /// How rows narrower than f32 are converted; `None` if no rounding is needed.
    pub narrow: Option<Narrow>,
    /// What `init` and `narrow` are computed from.
    pub seed: RowSeed,
    /// Columns.
    pub schema: RowSchema,
    /// Reads as zeros, ignores pushes.
    pub padding_key: Option<u64>,
    /// The row that answers an absent key.
    pub default_row: Vec<u8>,
    /// Number of shards.
    pub shards: u32,
    /// Placement of a dense table's rows; `None` for a hashed one.
    pub dense: Option<DenseLayout>,
    /// The sizes of a table that is a cache.
    pub cache: Option<CacheGeometry>,
    /// Which keys get a row, and which rows are removed.
    pub retention: Retention,
    /// How often the ages of all rows were set to zero.
    pub age_resets: u32,
    /// Whether a restore is filling the table. No row is pulled or removed meanwhile.
    pub is_restoring: bool,
    /// Whether sealed versions are served from their files.
    pub on_disk: bool,
    /// Whether the previous version is served from its files.
    pub(crate) previous_on_disk: bool,
    /// The number of the table's last reset, or 0.
    reset_at: u64,
    optimizer: Optimizer,
    key_type: KeyType,
    /// The rules by which a dense table was filled, if these would fill it otherwise (I-10).
    first: Option<Box<Self>>,
    /// Whether an assign or an add can change a row's optimizer state.
    pub(crate) may_derive_state: bool,
}

impl TableRules {
    /// The rules of `table`. The catalogue has validated the spec, and a node validates it again
    /// before using it.
    #[must_use]
    pub fn new(table: TableId, spec: &TableSpec) -> Self {
        Self::with_options(table, spec, &TableOptions::default())
    }

    /// Like [`TableRules::new`], for a table that has options beside its spec.
    #[must_use]
    pub fn with_options(table: TableId, spec: &TableSpec, options: &TableOptions) -> Self {
        let seed = options.row_seed_of(table, spec);
        let first = options.filled_from.map(|(seed, lr_bits)| {
            let (mut spec, mut options) = (spec.clone(), options.clone());
            (options.row_seed, options.filled_from) = (Some(seed), None);
            if let (Optimizer::Ftrl { lr, .. }, Some(bits)) = (&mut spec.optimizer, lr_bits) {
                *lr = f64::from_bits(bits);
            }
            Box::new(Self::with_options(table, &spec, &options))
        });
        Self {
            first,
            may_derive_state: matches!(spec.optimizer, Optimizer::Ftrl { .. })
                || spec.optimizer.catches_up(),
            table,
            name: spec.full_name(),
            row_bytes: spec.row_bytes() as usize,
            state_bytes: spec.state_bytes() as usize,
            dim: spec.schema.dim() as usize,
            rule: Rule::from(&spec.optimizer),
            init: RowInit::new(spec.init, seed),
            narrow: Narrow::of(spec, seed),
            seed,
            schema: spec.schema.clone(),
            padding_key: spec.padding_key,
            default_row: spec.default_row(),
            shards: spec.shards,
            dense: spec.dense_layout(),
            cache: CacheGeometry::of(spec, options),
            retention: options.retention,
            age_resets: options.age_resets,
            is_restoring: options.restoring,
            on_disk: options.on_disk,
            previous_on_disk: options.previous_on_disk,
            reset_at: options.reset_at,
            optimizer: spec.optimizer,
            key_type: spec.key_type,
        }
    }

    /// The rules that give a dense shard its initial rows.
    pub fn of_first_rows(&self) -> &Self {
        self.first.as_deref().unwrap_or(self)
    }

    /// The name without the tenant, as the fields of refusals have it.
    pub(crate) fn bare_name(&self) -> &str {
        mneme_proto::tenant::split_name(&self.name, "").1
    }

    /// Whether these rules are still up to date, given the table's current `options`.
    #[must_use]
    pub fn are_those_of(&self, spec: &TableSpec, options: &TableOptions) -> bool {
        self.seed == options.row_seed_of(self.table, spec)
            && self.first.is_none()
            && options.filled_from.is_none()
            && (self.retention, self.age_resets) == (options.retention, options.age_resets)
            && self.is_restoring == options.restoring
            && self.reset_at == options.reset_at
            && self.on_disk == options.on_disk
            && self.previous_on_disk == options.previous_on_disk
    }

    /// Whether a push of `mode` is subject to admission: a new key needs several pushes to get a
    /// row.
    #[must_use]
    pub const fn filters(&self, mode: PushMode) -> bool {
        self.retention.filters_keys() && matches!(mode, PushMode::Gradient | PushMode::Add)
    }

    /// The id of one of its shards.
    #[must_use]
    pub fn shard_id(&self, shard: u32) -> ShardId {
        ShardId {
            table: self.table,
            shard: ShardIndex(shard),
        }
    }

    /// The rule of a push that may bring its own learning rate.
    ///
    /// # Errors
    /// [`Refusal::Schema`] if the optimizer cannot have this rate.
    pub fn rule_with(&self, lr: Option<f64>) -> Result<Rule, Refusal> {
        match lr {
            Some(lr) => Ok(Rule::from(&self.optimizer.with_lr(lr)?)),
            None => Ok(self.rule),
        }
    }

    /// The key by which clients name the row at `local_key` of a shard.
    #[inline]
    #[must_use]
    pub fn key_of(&self, shard: u32, local_key: u64) -> u64 {
        self.dense
            .map_or(local_key, |layout| layout.row_of(shard, local_key))
    }

    /// Words of the optimizer's state: the rest of the state is the master copy.
    #[must_use]
    pub fn optimizer_words(&self) -> usize {
        let master = self.narrow.as_ref().is_some_and(|narrow| narrow.master);
        self.state_bytes / 4 - if master { self.dim } else { 0 }
    }

    /// Writes the initial row and state of `key`. `words` is scratch space.
    pub fn fresh(&self, key: u64, row: &mut [u8], state: &mut [u8], words: &mut Vec<f32>) {
        if self.cache.is_some() {
            // A piece holds no numbers, and computing each byte would take most of a creation.
            return row.copy_from_slice(&self.default_row);
        }
        words.resize(self.dim + self.state_bytes / 4, 0.0);
        let (values, made) = words.split_at_mut(self.dim);
        self.init.fill(&[key], values);
        self.store_fresh(values, row, state, made);
    }

    /// Returns what writes the initial row and state at a local key of a dense shard. It makes the
    /// values of a block of neighbours at once, so it is fast for keys in order.
    pub fn fresh_rows(&self, shard: u32) -> impl FnMut(u64, &mut [u8], &mut [u8]) {
        const BLOCK_VALUES: usize = 2048;
        let rows = (BLOCK_VALUES / self.dim).max(1) as u64;
        let (mut keys, mut values, mut made) = (Vec::new(), Vec::new(), Vec::new());
        let mut unused = 0..0;
        move |local, row, state| {
            if self.cache.is_some() {
                return row.copy_from_slice(&self.default_row);
            }
            if !unused.contains(&local) {
                let layout = self.dense.expect("only a dense shard's rows are filled");
                unused = local..(local + rows).min(layout.rows_of_shard(shard));
                keys.clear();
                keys.extend(unused.clone().map(|local| layout.row_of(shard, local)));
                values.resize(keys.len() * self.dim, 0.0);
                made.resize(self.state_bytes / 4, 0.0);
                self.init.fill(&keys, &mut values);
            }
            let start = values.len() - (unused.end - local) as usize * self.dim;
            unused.start = local + 1;
            self.store_fresh(&mut values[start..][..self.dim], row, state, &mut made);
        }
    }

    /// Stores initial `values` as a row, with the state that belongs to them. `made` is scratch
    /// space of the state's size.
    fn store_fresh(&self, values: &mut [f32], row: &mut [u8], state: &mut [u8], made: &mut [f32]) {
        self.schema.narrow_row(values, row);
        let (own, master) = made.split_at_mut(self.optimizer_words());
        if let Some(narrow) = &self.narrow {
            narrow.reload(row, values);
            master.copy_from_slice(if narrow.master { values } else { &[] });
        }
        self.rule.fresh(values, own);
        state.copy_from_slice(made.as_bytes());
    }

    /// The state of a row that is older than the table's optimizer. It is `None` for the tables
    /// that must be created with their optimizer, and for those without state.
    pub fn added_state(&self) -> Option<Vec<u8>> {
        let mut state = vec![0.0; self.optimizer_words()];
        let is_constant =
            state.len() * 4 == self.state_bytes && !matches!(self.rule, Rule::Ftrl(_));
        (is_constant && !state.is_empty()).then(|| {
            self.rule.fresh(&[], &mut state);
            state.as_bytes().to_vec()
        })
    }

    /// Bytes that a row's string id may take in a list; 0 where keys are integers.
    #[must_use]
    pub const fn id_bytes_max(&self) -> usize {
        match self.key_type {
            KeyType::U64 => 0,
            KeyType::String => size_of::<u16>() + ID_BYTES_MAX,
        }
    }

    /// Checks that a request that makes rows brings string ids if, and only if, the table has them.
    ///
    /// # Errors
    /// [`Refusal::Shape`].
    pub fn check_ids(&self, has_ids: bool) -> Result<(), Refusal> {
        self.key_type.check(if has_ids {
            KeyType::String
        } else {
            KeyType::U64
        })
    }

    /// Checks a push frame as a whole. A shard uses the result only for a part that is new to it,
    /// so a repeat still gets the outcome of its original (I-2).
    ///
    /// # Errors
    /// [`Refusal::Fenced`], or as [`TableRules::check_ids`] and [`TableRules::check_push`].
    pub fn check_frame(&self, view: &PushView<'_>) -> Result<(), Refusal> {
        if view.fence < self.reset_at {
            mneme_host::reached("a push from before a reset was fenced");
            let table = self.bare_name().into();
            return Err(Refusal::Fenced { table });
        }
        self.check_ids(!view.ids.0.is_empty())?;
        let value_bytes = view.header.value_bytes.get();
        let step = view.header.step.get();
        match view.assigned {
            Assigned::Rows => self.check_push(view.mode, value_bytes, step),
            Assigned::RowsAndState => {
                let record = self.row_bytes + self.state_bytes;
                check_payload(view.mode, value_bytes, record + Usage::BYTES)
                    .or_else(|_| check_payload(view.mode, value_bytes, record))
            }
            Assigned::Initial => check_payload(view.mode, value_bytes, 0),
        }
    }

    /// Checks that the table takes pushes of this mode with payloads of this size and this step
    /// number, 0 for none.
    ///
    /// # Errors
    /// [`Refusal::Mode`] or [`Refusal::Shape`], which names both sides.
    pub fn check_push(&self, mode: PushMode, value_bytes: u32, step: u64) -> Result<(), Refusal> {
        let refused = |why: &str| Err(Refusal::mode(mode.word(), why));
        let wanted = match mode {
            PushMode::Gradient if self.rule == Rule::None => {
                return refused(
                    "the table has no optimizer: give it one with `table set --optimizer`",
                );
            }
            PushMode::Gradient | PushMode::Add if !self.schema.is_float() => {
                return refused(&format!(
                    "the table has {}: i8 and u8 take assign and delete only",
                    self.schema.words()
                ));
            }
            PushMode::Gradient
                if self.optimizer.wants_step() && !self.optimizer.catches_up() && step == 0 =>
            {
                return refused("the table has step=caller: give the step's number, from 1");
            }
            _ if step != 0 && !(self.optimizer.wants_step() && mode == PushMode::Gradient) => {
                return refused("a step's number is for gradients of a table with step=caller");
            }
            PushMode::Gradient | PushMode::Add => self.dim * 4,
            PushMode::Assign => self.row_bytes,
            PushMode::Delete => 0,
        };
        check_payload(mode, value_bytes, wanted)
    }

    /// Checks that `key` belongs to `shard`. For a dense table, returns its local row number.
    ///
    /// # Errors
    /// [`Refusal::RowOutOfRange`] naming id and rows, or [`Refusal::Malformed`] for a key of
    /// another shard.
    #[inline]
    pub fn place(&self, key: u64, shard: u32) -> Result<u64, Refusal> {
        let (found, local) = match &self.dense {
            None => (shard_of_key(key, self.shards), 0),
            Some(layout) => layout.locate(key).ok_or_else(|| Refusal::RowOutOfRange {
                row: key,
                rows: layout.rows(),
            })?,
        };
        if found == shard {
            return Ok(local);
        }
        Err(Refusal::malformed(format!(
            "key {key} belongs to shard {found}, it was sent to shard {shard}"
        )))
    }

    /// What a shard finds a key's row by: the local row if the table is dense, and otherwise the
    /// key. Returns `None` where [`TableRules::place`] fails.
    #[inline(always)]
    pub(crate) fn local_key(&self, key: u64, shard: u32) -> Option<u64> {
        let (found, local) = match &self.dense {
            None => (shard_of_key(key, self.shards), key),
            Some(layout) => layout.locate(key)?,
        };
        (found == shard).then_some(local)
    }

    /// Replaces keys by their local keys. Returns whether all are the shard's and ascend strictly.
    pub(super) fn make_local(&self, keys: &mut [u64], shard: u32) -> bool {
        if !keys.is_sorted_by(|a, b| a < b) {
            return false;
        }
        let Some(layout) = self.dense else {
            return keys.iter().all(|key| self.local_key(*key, shard).is_some());
        };
        // The rows of one block of the layout have the same distance from their local rows.
        let mut block_end = 0;
        let mut distance = 0;
        for key in keys {
            if *key >= block_end {
                let Some(local) = self.local_key(*key, shard) else {
                    return false;
                };
                block_end = (*key | (layout.block_rows() - 1)).min(layout.rows() - 1) + 1;
                distance = *key - local;
            }
            *key -= distance;
        }
        true
    }
}

fn check_payload(mode: PushMode, value_bytes: u32, wanted: usize) -> Result<(), Refusal> {
    if value_bytes as usize == wanted {
        return Ok(());
    }
    Err(Refusal::Shape {
        what: format!("the {} payload of a key", mode.word()),
        found: format!("{value_bytes} B"),
        wanted: format!("{wanted} B"),
    })
}

/// Checks that the node can work with a spec that the catalogue sent.
///
/// # Errors
/// [`Refusal::Schema`] naming the field.
pub fn check_spec(spec: &TableSpec) -> Result<(), Refusal> {
    spec.validate()?;
    if spec.shards == 0 {
        return Err(Refusal::schema("shards", "it must be at least 1"));
    }
    debug_assert!(spec.optimizer == Optimizer::None || spec.schema.is_float());
    Ok(())
}
