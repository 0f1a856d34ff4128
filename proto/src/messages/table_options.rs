//! The settings of a table that are not part of [`TableSpec`].
//!
//! Programs build a `TableSpec` as a struct literal, so a new field would break them. Every new
//! setting of a table is a tagged field of [`TableOptions`] instead (see `tags.rs`). The options
//! travel beside the spec in maps, in the catalogue's records and in the nodes' records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::ids::{Epoch, NodeId, ShardIndex, TableGeneration, TableId};
use crate::limits::{COLUMN_NAMES_BYTES_MAX, REPLICAS_MAX};
use crate::publish::{Source, VersionNote};
use crate::refusal::Refusal;
use crate::retention::Retention;
use crate::schema::{Dtype, KeyType, SchemaError, TableKind, TableSpec, TierChoice};

/// The settings of a table beside its [`TableSpec`].
///
/// The default of each field describes a table that was created before the field existed.
#[serializable]
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TableOptions {
    /// Whether the catalogue refuses to drop or reset the table, or to replace its rows.
    pub protected: bool,
    /// Whether a restore has begun to fill the table and has not ended, so rows may be missing.
    pub restoring: bool,
    /// Whether each row holds a value of varying length for Redis clients: its length as a
    /// little-endian u32, the value, and zeros.
    // In the rkyv archive this field uses a padding byte, which earlier releases zero and ignore.
    #[serde(
        default,
        deserialize_with = "crate::since::version::<5, _, _>",
        skip_serializing_if = "crate::since::omits::<5, _>"
    )]
    pub padded: bool,
    /// Whether the pad id of an [Engram table](crate::engram) ends a text, so that n-grams begin
    /// anew after it. It is fixed at creation. A catalogue before cluster version 2 drops it.
    // In the rkyv archive this field uses a padding byte, which earlier releases zero and ignore.
    #[serde(
        default,
        deserialize_with = "crate::since::version::<5, _, _>",
        skip_serializing_if = "crate::since::omits::<5, _>"
    )]
    pub pad_ends_text: bool,
    /// Whether nodes serve the table's sealed versions from their files: [`TierChoice::Disk`].
    // In the rkyv archive this field uses a padding byte, which earlier releases zero and ignore.
    #[serde(
        default,
        deserialize_with = "crate::since::version::<5, _, _>",
        skip_serializing_if = "crate::since::omits::<5, _>"
    )]
    pub on_disk: bool,
    /// Whether nodes keep the previous version in its files only, and not in memory.
    // In the rkyv archive this field uses a padding byte, which earlier releases zero and ignore.
    #[serde(
        default,
        deserialize_with = "crate::since::version::<5, _, _>",
        skip_serializing_if = "crate::since::omits::<5, _>"
    )]
    pub previous_on_disk: bool,
    /// What initial rows are computed from. A table of release 0.2.0 or older has none; see
    /// [`TableOptions::row_seed_of`].
    pub row_seed: Option<RowSeed>,
    /// Present while nodes keep the mutable rows that a sealed version replaced. Only the
    /// catalogue sets it.
    pub replaced: Option<ReplacedTable>,
    /// How many copies each shard should have; 0 means 1. See [`TableOptions::copies`].
    pub replicas: u32,
    /// Pushes to a shard are refused while it has fewer copies; 0 means 1. See
    /// [`TableOptions::min_copies`].
    pub min_replicas: u32,
    /// Whether `replicas` was lowered to 1. Only the catalogue sets it; see
    /// [`TableOptions::is_replicated`].
    pub was_replicated: bool,
    /// Present if the table is a [cache](crate::cache): a JSON object that says what its values
    /// mean. It is fixed at creation.
    pub cache_layout: Option<String>,
    /// Which keys get a row, and which rows are removed.
    pub retention: Retention,
    /// How often the ages of all rows were set to zero, because an option of `retention` was
    /// switched on. Only the catalogue sets it.
    pub age_resets: u32,
    /// The number of nodes that each copy of the table was placed on at its creation; 0 if its size
    /// decided that. Clients read such a table from as few nodes as they can.
    #[rkyv(with = crate::tags::NodesPerCopy)]
    #[serde(default, with = "crate::tags::NodesPerCopy")]
    pub nodes: u32,
    /// Whether a `protected` table still takes new versions and restores. See
    /// [`TableOptions::check_unprotected`].
    #[rkyv(with = crate::tags::ProtectedFromDrop)]
    #[serde(default, with = "crate::tags::ProtectedFromDrop")]
    pub protected_from_drop: bool,
    /// Whether the table's ids are signed, so that exports and data frames give them as `i64`.
    #[rkyv(with = crate::tags::SignedKeys)]
    #[serde(default, with = "crate::tags::SignedKeys")]
    pub signed_keys: bool,
    /// The name of each element of a row, or none. An import orders a file's columns by them.
    #[rkyv(with = crate::tags::Columns)]
    #[serde(default, with = "crate::tags::Columns")]
    pub columns: Vec<String>,
    /// The notes of the table's versions. Only the catalogue sets them.
    #[rkyv(with = crate::tags::VersionNotes)]
    #[serde(default, with = "crate::tags::VersionNotes")]
    pub version_notes: BTreeMap<TableGeneration, VersionNote>,
    /// What the initial rows of a dense table were computed from, if that has changed since: the
    /// seed, and the bits of FTRL's learning rate. Only the catalogue sets it.
    #[rkyv(with = crate::tags::FilledFrom)]
    #[serde(default, with = "crate::tags::FilledFrom")]
    pub filled_from: Option<(RowSeed, Option<u64>)>,
    /// The disk space for a cache's cold values on its nodes, or 0. It is fixed at creation.
    #[rkyv(with = crate::tags::CacheDiskBytes)]
    #[serde(default, with = "crate::tags::CacheDiskBytes")]
    pub cache_disk_bytes: u64,
    /// The leader's time at the table's last erasure, in milliseconds since 1970, or 0. Each
    /// erasure raises it, whatever the clock does. Only the catalogue sets it.
    #[rkyv(with = crate::tags::ErasedAt)]
    #[serde(default, with = "crate::tags::ErasedAt")]
    pub erased_ms: u64,
    /// The tables that its versions were made from, the latest last. Only the catalogue sets them.
    #[rkyv(with = crate::tags::TableSources)]
    #[serde(default, with = "crate::tags::TableSources")]
    pub sources: Vec<Source>,
    /// The loads that erasures have begun, which nothing else may publish. Only the catalogue sets
    /// them.
    #[rkyv(with = crate::tags::ErasureLoads)]
    #[serde(default, with = "crate::tags::ErasureLoads")]
    pub erasure_loads: BTreeSet<TableGeneration>,
    /// For each version that erasures have written, the number that its rows were first published
    /// under. Only the catalogue sets them.
    #[rkyv(with = crate::tags::ErasedFrom)]
    #[serde(default, with = "crate::tags::ErasedFrom")]
    pub erased_from: BTreeMap<TableGeneration, TableGeneration>,
    /// The most nodes that each copy of a new table with a given number of shards is spread over,
    /// or 0. It is a hint, and is not stored.
    #[rkyv(with = crate::tags::NodesMax)]
    #[serde(skip)]
    pub nodes_max: u32,
    /// While it is `restoring`: the random number of the last restore or import that has emptied
    /// it, or 0. Two resets can merge into one, so only this shows which job may continue.
    #[rkyv(with = crate::tags::RestoreId)]
    #[serde(default, with = "crate::tags::RestoreId")]
    pub restore_id: u64,
    /// The catalogue's revision at the table's last reset, or 0. Each reset raises it. Only the
    /// catalogue sets it.
    #[rkyv(with = crate::tags::ResetAt)]
    #[serde(default, with = "crate::tags::ResetAt")]
    pub reset_at: u64,
    /// The catalogue's revision at the table's last change of version, or 0. Unlike the version's
    /// number, it does not come back with a rollback. Only the catalogue sets it.
    #[rkyv(with = crate::tags::SwitchedAt)]
    #[serde(default, with = "crate::tags::SwitchedAt")]
    pub switched_at: u64,
    /// While it is `restoring`: the rows that it had before, if its nodes keep them. Only the
    /// catalogue sets it.
    #[rkyv(with = crate::tags::Kept)]
    #[serde(default, with = "crate::tags::Kept")]
    pub kept: Option<Box<KeptRows>>,
    #[cfg(test)]
    #[rkyv(with = crate::tags::tests::AddedOption)]
    #[serde(default, with = "crate::tags::tests::AddedOption")]
    pub(crate) added: Option<u64>,
}

impl TableOptions {
    /// The number that this version had before erasures rewrote it.
    #[must_use]
    pub fn first_number(&self, version: TableGeneration) -> TableGeneration {
        *self.erased_from.get(&version).unwrap_or(&version)
    }

    /// The name under which `SetTable` changes [`TableOptions::protected`].
    pub const PROTECT: &str = "protect";
    /// The value of [`TableOptions::PROTECT`] for [`TableOptions::protected_from_drop`].
    pub const PROTECT_FROM_DROP: &str = "drop";
    /// The name under which `SetTable` changes [`TableOptions::signed_keys`].
    pub const SIGNED_KEYS: &str = "signed_keys";
    /// The name under which `SetTable` changes [`TableOptions::columns`], which it takes joined by
    /// commas.
    pub const COLUMNS: &str = "columns";
    /// The name under which `SetTable` changes [`TableOptions::restoring`].
    pub const RESTORING: &str = "restoring";
    /// Makes a `SetTable` fail if the table has another `restore_id`. It needs cluster version 5.
    pub const IF_RESTORE_ID: &str = "if_restore_id";
    /// The name under which `SetTable` changes [`TableOptions::padded`].
    pub const PADDED: &str = "padded";
    /// The name under which `SetTable` changes [`TableOptions::row_seed`].
    pub const ROW_SEED: &str = "row_seed";
    /// The name under which `SetTable` changes [`TableOptions::replicas`].
    pub const REPLICAS: &str = "replicas";
    /// The name under which `SetTable` changes [`TableOptions::min_replicas`].
    pub const MIN_REPLICAS: &str = "min_replicas";

    /// The name of [`TableOptions::nodes`] in errors.
    pub const NODES: &str = "nodes";

    /// The name under which `SetTable` changes the table's tier. Its rows move there.
    pub const TIER: &str = "tier";
    /// The name under which `SetTable` changes [`TableOptions::previous_on_disk`].
    pub const PREVIOUS_ON_DISK: &str = "previous_on_disk";

    /// The `SetTable` option that starts (`true`) or stops (`false`) moving the table's rows to new
    /// regions.
    pub const RELOCATE: &str = "relocate";

    /// Returns the table's tier as users name it.
    #[must_use]
    pub const fn tier_of(&self, spec: &TableSpec) -> TierChoice {
        if self.on_disk {
            TierChoice::Disk
        } else {
            spec.tier
        }
    }

    /// Whether an option of `SetTable` needs cluster version 4.
    #[must_use]
    pub fn is_of_fourth_version((name, value): &(String, String)) -> bool {
        name == Self::SIGNED_KEYS
            || name == Self::COLUMNS
            || name == Self::PROTECT && value == Self::PROTECT_FROM_DROP
    }

    /// Whether an option of `SetTable` needs cluster version 5.
    #[must_use]
    pub fn is_of_fifth_version((name, _): &(String, String)) -> bool {
        name == Self::IF_RESTORE_ID
    }

    /// Refuses what would destroy rows of a protected table; `what` completes "it cannot be". A
    /// table that is only protected from a drop allows what `is_routine`: another version of rows
    /// that are sealed already, and a restore.
    ///
    /// # Errors
    /// [`Refusal::TableState`] with the remedy.
    pub fn check_unprotected(
        &self,
        spec: &TableSpec,
        what: &str,
        is_routine: bool,
    ) -> Result<(), Refusal> {
        if !self.protected || self.protected_from_drop && is_routine {
            return Ok(());
        }
        let table = spec.full_name();
        let lesser = if is_routine {
            format!(", as `mneme table set {table} --protect=drop` does too")
        } else {
            String::new()
        };
        Err(Refusal::table_state(
            spec.name.clone(),
            "protected",
            format!(
                "it cannot be {what} until `mneme table set {table} --no-protect` allows \
                 that{lesser}"
            ),
        ))
    }

    /// Checks that the table's keys can be signed if they are to be, and that its columns name each
    /// element of a row.
    ///
    /// # Errors
    /// [`SchemaError`].
    pub fn check_meaning(&self, spec: &TableSpec) -> Result<(), SchemaError> {
        if self.signed_keys && (spec.kind, spec.key_type) != (TableKind::Hashed, KeyType::U64) {
            let why = "it is for hashed tables with integer keys";
            return Err(SchemaError::new(Self::SIGNED_KEYS, why));
        }
        let names = &self.columns;
        let dim = spec.schema.dim() as usize;
        let why = if names.is_empty() {
            return Ok(());
        } else if names.iter().map(String::len).sum::<usize>() > COLUMN_NAMES_BYTES_MAX {
            format!("the names have over {COLUMN_NAMES_BYTES_MAX} B together")
        } else if names.len() != dim {
            format!("{} are named, but a row has {dim} elements", names.len())
        } else if BTreeSet::from_iter(names).len() < dim {
            "a name appears twice".into()
        } else {
            return Ok(());
        };
        Err(SchemaError::new(Self::COLUMNS, why))
    }

    /// Checks that only sealed rows are to be served from disk.
    ///
    /// # Errors
    /// [`SchemaError`] with the remedy.
    pub fn check_disk_tier(&self, is_mutable: bool) -> Result<(), SchemaError> {
        let why = if self.cache_layout.is_some() && (self.on_disk || self.previous_on_disk) {
            "a cache is served from memory: choose auto, dram or cxl, and give it disk bytes for \
             its cold values"
        } else if self.on_disk && is_mutable {
            "disk is for sealed tables: run `mneme table seal` first, or publish the rows with \
             `mneme table publish NAME --from TABLE --tier disk`"
        } else {
            return Ok(());
        };
        Err(SchemaError::new(Self::TIER, why))
    }

    /// Sets a tier. Released clients cannot decode `disk` in a spec, so it becomes an option.
    pub fn set_tier(&mut self, spec: &mut TableSpec, tier: TierChoice) {
        self.on_disk = tier == TierChoice::Disk;
        spec.tier = if self.on_disk { TierChoice::Auto } else { tier };
    }

    /// Returns whether a replica set may have several copies. It stays true when `replicas` is
    /// lowered to 1, because the other copies leave their sets one by one.
    #[must_use]
    pub fn is_replicated(&self) -> bool {
        self.copies() > 1 || self.was_replicated
    }

    /// Returns the number of copies in a full replica set, which is at least 1.
    #[must_use]
    pub fn copies(&self) -> u32 {
        self.replicas.max(1)
    }

    /// Returns the number of copies that a shard needs to take pushes, which is at least 1.
    #[must_use]
    pub fn min_copies(&self) -> u32 {
        self.min_replicas.max(1)
    }

    /// Checks the numbers of copies.
    ///
    /// # Errors
    /// [`SchemaError`] if there are too many, or if the minimum is above the full number.
    pub fn validate(&self) -> Result<(), SchemaError> {
        let copies = self.copies();
        let least = self.min_copies();
        if copies > REPLICAS_MAX {
            let why = format!("{copies} is over the limit of {REPLICAS_MAX}");
            return Err(SchemaError::new(Self::REPLICAS, why));
        }
        if least > copies {
            let why = format!("{least} is more than the table's replicas ({copies})");
            return Err(SchemaError::new(Self::MIN_REPLICAS, why));
        }
        Ok(())
    }

    /// Checks that the rows of a table can hold a length and a value.
    ///
    /// # Errors
    /// [`SchemaError`] unless they have more than 4 u8.
    pub fn check_paddable(spec: &TableSpec) -> Result<(), SchemaError> {
        if spec.schema.dtype() == Some(Dtype::U8) && spec.row_bytes() as usize > size_of::<u32>() {
            return Ok(());
        }
        let name = spec.full_name();
        let rows = spec.schema.words();
        let why = format!("it needs rows of more than 4 u8, and table '{name}' has {rows}");
        Err(SchemaError::new(Self::PADDED, why))
    }

    /// Returns the seed of a table's initial rows. Without a `row_seed`, it is made of the spec's
    /// seed and the table's id.
    #[must_use]
    pub fn row_seed_of(&self, table: TableId, spec: &TableSpec) -> RowSeed {
        self.row_seed.unwrap_or(RowSeed {
            seed: spec.seed,
            salt: table.0,
        })
    }

    /// Sets the option `name` from its text. Returns false if there is no such option.
    ///
    /// # Errors
    /// [`SchemaError`] if `value` is not a value of that option.
    pub fn set(&mut self, name: &str, value: &str) -> Result<bool, SchemaError> {
        let copies = || {
            let number = value.parse::<u32>().ok().filter(|number| *number > 0);
            let why = || format!("{value:?} is not a number of at least 1");
            number.ok_or_else(|| SchemaError::new(name, why()))
        };
        let flag = || crate::words::parse(name, &value.to_lowercase(), &[true, false]);
        match name {
            Self::PROTECT => {
                self.protected_from_drop = value == Self::PROTECT_FROM_DROP;
                self.protected = self.protected_from_drop
                    || flag().map_err(|_| {
                        SchemaError::new(name, format!("{value:?} is not true, false or drop"))
                    })?;
            }
            Self::SIGNED_KEYS => self.signed_keys = flag()?,
            Self::COLUMNS => self.columns = value.split_terminator(',').map(Into::into).collect(),
            Self::RESTORING => {
                self.restoring = flag()?;
                self.restore_id = 0;
            }
            Self::PADDED => self.padded = flag()?,
            Self::PREVIOUS_ON_DISK => self.previous_on_disk = flag()?,
            Self::ROW_SEED => self.row_seed = Some(value.parse()?),
            Self::MIN_REPLICAS => self.min_replicas = copies()?,
            Self::REPLICAS => {
                let replicas = copies()?;
                self.was_replicated = self.is_replicated() && replicas == 1;
                self.replicas = replicas;
            }
            _ => return self.retention.set(name, value),
        }
        Ok(true)
    }
}

/// The mutable table that a sealed version replaced. Its nodes keep its rows and optimizer state on
/// disk until a rollback restores them or they are released.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReplacedTable {
    /// The mutable table's kind. A sealed version of a dense table may have another number of rows.
    pub kind: TableKind,
    /// Whether it was marked as incomplete. A rollback marks it again.
    #[rkyv(with = crate::tags::ReplacedMark)]
    #[serde(default, with = "crate::tags::ReplacedMark")]
    pub was_marked: bool,
}

/// The rows and optimizer state of a table that an import has emptied. Its nodes keep them on disk
/// until the import is complete, or a rollback restores them.
#[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KeptRows {
    /// For each shard, the nodes that had a copy, each with the copy's id.
    pub copies: Vec<Vec<(NodeId, Epoch)>>,
    /// The table's [`TableOptions::row_seed`], which an import may change.
    pub row_seed: Option<RowSeed>,
    /// The table's [`TableOptions::filled_from`].
    pub filled_from: Option<(RowSeed, Option<u64>)>,
    /// The table's [`TableOptions::signed_keys`].
    pub signed_keys: bool,
    /// The table's [`TableOptions::columns`].
    pub columns: Vec<String>,
}

impl KeptRows {
    /// Whether the copy of a shard with this id is among them.
    #[must_use]
    pub fn has(&self, shard: ShardIndex, copy: Epoch) -> bool {
        let copies = self.copies.get(shard.0 as usize);
        copies.is_some_and(|copies| copies.iter().any(|(_, own)| *own == copy))
    }
}

/// What a node has of one shard of a [`ReplacedTable`], or of [`KeptRows`].
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum ReplacedShard {
    /// The shard can be restored, with this many rows. A shard that took no push has none.
    Kept(u64),
    /// The shard is still being written to disk.
    Writing,
    /// The shard cannot be restored, for this reason.
    Missing(String),
}

/// The two numbers that a table's initializer and its stochastic rounding are computed from.
///
/// Two tables with the same `RowSeed` and initializer give a key the same initial row. The text
/// form is `SEED:SALT`, both in decimal.
#[serializable]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RowSeed {
    /// The seed that the table's creator chose.
    pub seed: u64,
    /// Makes the rows of tables with the same seed differ: the hash of the table's name.
    pub salt: u64,
}

impl RowSeed {
    /// Returns the seed of a new table. It is the same in every cluster and tenant.
    #[must_use]
    pub fn of_new_table(spec: &TableSpec) -> Self {
        Self {
            seed: spec.seed,
            salt: xxh3_64(spec.name.as_bytes()),
        }
    }
}

impl fmt::Display for RowSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.seed, self.salt)
    }
}

impl FromStr for RowSeed {
    type Err = SchemaError;

    fn from_str(text: &str) -> Result<Self, SchemaError> {
        let parsed = text.split_once(':').and_then(|(seed, salt)| {
            Some(Self {
                seed: seed.parse().ok()?,
                salt: salt.parse().ok()?,
            })
        });
        parsed.ok_or_else(|| {
            let why = format!("{text:?} is not SEED:SALT, two numbers of 64 bits");
            SchemaError::new(TableOptions::ROW_SEED, why)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::RowSchema;

    fn spec(name: &str) -> TableSpec {
        TableSpec::new(name, TableKind::Hashed, RowSchema::single(Dtype::F32, 1))
    }

    /// A different hash would change the initial rows of every new table.
    #[test]
    fn the_salt_of_a_new_table_is_the_xxh3_of_its_name() {
        assert_eq!(
            RowSeed::of_new_table(&spec("a")).salt,
            0xE6C6_32B6_1E96_4E1F
        );
    }

    #[test]
    fn the_minimum_of_copies_is_at_most_their_number() {
        let mut options = TableOptions::default();
        assert_eq!((options.copies(), options.min_copies()), (1, 1));
        assert_eq!(options.set("min_replicas", "2"), Ok(true));
        assert!(options.validate().is_err());
        options.replicas = 2;
        assert_eq!(options.validate(), Ok(()));
        assert!(options.set("min_replicas", "0").is_err());
        assert!(options.set("replicas", "0").is_err());
        options.replicas = REPLICAS_MAX + 1;
        assert!(options.validate().is_err());
    }

    #[test]
    fn a_table_without_a_row_seed_uses_its_id() {
        let mut options = TableOptions::default();
        let seed_of = |options: &TableOptions| options.row_seed_of(TableId(7), &spec("t"));
        assert_eq!(seed_of(&options).to_string(), "1:7");
        assert_eq!(options.set("row_seed", "3:18446744073709551615"), Ok(true));
        assert_eq!(
            seed_of(&options),
            RowSeed {
                seed: 3,
                salt: u64::MAX
            }
        );
        assert!(options.set("row_seed", "3").is_err());
        assert_eq!(options.set("lr", "3"), Ok(false));
    }
}
