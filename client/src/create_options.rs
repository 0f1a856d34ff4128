//! The options with which a table is created.

use mneme_proto::engram::EngramModel;
use mneme_proto::retention::Retention;
use mneme_proto::schema::{Optimizer, Rounding, SchemaError, TableSpec};
use mneme_proto::table_options::{RowSeed, TableOptions};

#[cfg(doc)]
use crate::Client;

/// Options for creating a table that are not part of its spec.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct CreateOptions {
    pub(crate) expected_rows: Option<u64>,
    pub(crate) to_load: bool,
    protected: bool,
    protected_from_drop: bool,
    signed_keys: bool,
    pub(crate) restoring: bool,
    pub(crate) padded: bool,
    pub(crate) exist_ok: bool,
    pad_ends_text: Option<bool>,
    row_seed: Option<RowSeed>,
    pub(crate) rounding: Option<Rounding>,
    pub(crate) replicas: Option<u32>,
    min_replicas: Option<u32>,
    nodes: Option<u32>,
    nodes_max: u32,
    retention: Retention,
}

/// Writes builder methods that set the field of their own name to the value after `=>`.
macro_rules! setters {
    ($($(#[$doc:meta])* pub const fn $name:ident($given:ident: $type:ty) => $value:expr;)*) => {$(
        $(#[$doc])*
        #[must_use]
        pub const fn $name(mut self, $given: $type) -> Self {
            self.$name = $value;
            self
        }
    )*};
}

impl CreateOptions {
    setters! {
        /// Sets the number of rows that a hashed table is expected to reach. It decides the table's
        /// nodes and shards, and is not a limit. Without it the table gets up to 8 nodes.
        pub const fn expected_rows(rows: Option<u64>) => rows;
        /// Whether the table is made as by [`Client::create_table_to_load`].
        pub const fn to_load(to_load: bool) => to_load;
        /// Whether the table is protected: it then cannot be dropped, reset or replaced by another
        /// version until the option `protect` is set to `false` ([`Client::set_table`]).
        pub const fn protected(protected: bool) => protected;
        /// Whether the table is protected, but still takes new versions once it is sealed, and can
        /// be restored.
        pub const fn protected_from_drop(protected: bool) => protected;
        /// Whether the table's ids are [signed](TableOptions::signed_keys). It needs cluster
        /// version 4.
        pub const fn signed_keys(signed: bool) => signed;
        /// See [`TableOptions::nodes_max`].
        #[doc(hidden)]
        pub const fn nodes_max(nodes: u32) => nodes;
        /// Whether the table is [padded](TableOptions::padded), for Redis values of varying length.
        pub const fn padded(padded: bool) => padded;
        /// Whether the pad id of an Engram table [ends a text](TableOptions::pad_ends_text). By
        /// default it does if the table has the multipliers of Qwen4-Exp.
        pub const fn pad_ends_text(pad_ends_text: bool) => Some(pad_ends_text);
        /// Whether the table is marked as incomplete until the option `restoring` is set to
        /// `false`.
        #[doc(hidden)]
        pub const fn restoring(restoring: bool) => restoring;
        /// Whether a table of this name is opened if it exists, so that all workers of a job can
        /// make the same call. It must have the wanted spec and number of copies, except for what
        /// [`Client::set_table`] can change; that stays as it is.
        pub const fn exist_ok(exist_ok: bool) => exist_ok;
        /// Sets the row seed, so that the table has the same initial rows as the table that the
        /// seed came from. By default initial rows depend on the spec's seed and on the table's
        /// name.
        pub const fn row_seed(seed: Option<RowSeed>) => seed;
        /// Sets the table's rounding, in place of the spec's. Without it, a new table of narrow
        /// floats with an optimizer and no master copy rounds stochastically, because rounding to
        /// nearest would lose its small steps. One that exists keeps its rule.
        pub const fn rounding(rounding: Option<Rounding>) => rounding;
        /// Sets the number of copies of each shard, each on a node of its own. The default is 1.
        /// With two or more, the table loses no acknowledged push and is served while any one node
        /// fails.
        pub const fn replicas(replicas: u32) => Some(replicas);
        /// Sets the number of copies below which a shard refuses pushes. The default is 1.
        pub const fn min_replicas(min_replicas: u32) => Some(min_replicas);
        /// Places each copy of the table on exactly this many nodes, so that a pull asks no more.
        /// By default the table's size decides.
        pub const fn nodes(nodes: Option<u32>) => nodes;
        /// Sets which keys of a hashed table get a row, and which rows it removes.
        pub const fn retention(retention: Retention) => retention;
    }

    /// The settings that a table created with these options has beside its spec.
    ///
    /// # Errors
    /// [`SchemaError`] if a number of copies or nodes is 0 or too large.
    pub fn table_options(&self) -> Result<TableOptions, SchemaError> {
        let positive = |name, number| match number {
            Some(0) => Err(SchemaError::new(name, "it must be at least 1")),
            number => Ok(number.unwrap_or(0)),
        };
        // One copy is sent as the default, which catalogues of earlier releases understand.
        let copies = |name, number: Option<u32>| positive(name, number.filter(|n| *n != 1));
        let mut options = TableOptions::default();
        options.protected = self.protected || self.protected_from_drop;
        options.protected_from_drop = self.protected_from_drop && !self.protected;
        options.signed_keys = self.signed_keys;
        options.nodes_max = self.nodes_max;
        options.row_seed = self.row_seed;
        options.restoring = self.restoring;
        options.retention = self.retention;
        options.padded = self.padded;
        options.pad_ends_text = self.pad_ends_text == Some(true);
        options.replicas = copies(TableOptions::REPLICAS, self.replicas)?;
        options.min_replicas = copies(TableOptions::MIN_REPLICAS, self.min_replicas)?;
        options.nodes = positive(TableOptions::NODES, self.nodes)?;
        options.validate()?;
        Ok(options)
    }

    /// The rounding of a new table.
    pub(crate) fn rounding_for(&self, spec: &TableSpec) -> Rounding {
        let is_narrow = spec.schema.is_float() && !spec.schema.is_f32();
        let loses_steps = is_narrow && spec.optimizer != Optimizer::None && !spec.master;
        match self.rounding {
            Some(rounding) => rounding,
            None if loses_steps && !self.to_load => Rounding::Stochastic,
            None => spec.rounding,
        }
    }

    /// [`CreateOptions::table_options`] with the defaults that depend on the spec.
    pub(crate) fn table_options_for(&self, spec: &TableSpec) -> Result<TableOptions, SchemaError> {
        let mut options = self.table_options()?;
        match (&spec.engram, self.pad_ends_text) {
            (Some(numbers), None) => {
                options.pad_ends_text = numbers.is_drawn_by(EngramModel::Qwen4Exp)
            }
            (None, Some(true)) => {
                return Err(SchemaError::new("pad_ends_text", "it is for Engram tables"));
            }
            _ => (),
        }
        Ok(options)
    }
}
