//! The manifest: the JSON file that names a snapshot, and that is written last.

use std::collections::{BTreeMap, BTreeSet};

use mneme_proto::limits::ID_BYTES_MAX;
use mneme_proto::map::TableMap;
use mneme_proto::publish::Source;
use mneme_proto::retention::Retention;
use mneme_proto::schema::{Optimizer, TableKind, TableSpec, validate_name};
use mneme_proto::snapshot::{
    FileId, RowShape, SnapshotId, SnapshotInfo, SnapshotState, StoredFile, StoredShard,
};
use mneme_proto::table_options::RowSeed;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::limits::{MANIFEST_BYTES_MAX, MANIFEST_PART_BYTES, MANIFEST_PARTS_MAX, ROWS_MAX};
use crate::read::{Files, read_checked};
use crate::series::Coverage;
use crate::{Error, FORMAT_VERSION, FORMAT_VERSION_PARTS, FORMAT_VERSION_QUANTIZED};

/// The description of a complete snapshot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Manifest {
    /// The name, which is unique in its directory or repository.
    pub name: String,
    /// The id in the names of its files.
    pub id: SnapshotId,
    /// When it was begun, in milliseconds since 1970.
    pub created_ms: u64,
    /// For an incremental snapshot, the name of the earlier snapshot that it was compared with.
    pub since: Option<String>,
    /// The earlier snapshots whose `.rows` files it uses.
    pub needs: BTreeSet<SnapshotId>,
    /// The size of the files that it wrote.
    pub written_bytes: u64,
    /// The tables.
    pub tables: Vec<StoredTable>,
    /// Present if the snapshot covers all tables that its creator could read.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub all: Option<Coverage>,
    /// Set for an incremental snapshot, unless release 0.5.0 or older took one in its chain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub chain: Option<Chain>,
}

/// A full snapshot, and the incremental ones that build on it one after the other. Their files
/// may hold any row that the tables have had since it began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Chain {
    /// Its snapshots so far.
    pub length: u32,
    /// When the full snapshot was begun, in milliseconds since 1970.
    pub began_ms: u64,
}

/// One table of a snapshot.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct StoredTable {
    /// The table's definition.
    pub spec: TableSpec,
    /// The optimizer's options as text. They replace those in `spec` when the manifest is read,
    /// because a JSON number may come back with another last bit.
    optimizer_options: BTreeMap<String, String>,
    /// What the table's initial rows and its stochastic rounding are computed from.
    pub row_seed: RowSeed,
    /// Whether the table was sealed, and so had no optimizer state.
    pub sealed: bool,
    /// Whether the table was protected.
    pub protected: bool,
    /// Whether that protection allowed new versions and restores.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub protected_from_drop: bool,
    /// Whether the table's ids were signed.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub signed_keys: bool,
    /// The name of each element of a row, if the table had such names.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub columns: Vec<String>,
    /// Whether each row held a length and a value.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub padded: bool,
    /// Whether the n-grams of an Engram table began anew after its pad id.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub pad_ends_text: bool,
    /// Whether the table was served from disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub on_disk: bool,
    /// Whether it kept its previous version on disk only.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub previous_on_disk: bool,
    /// The copies of each shard.
    pub replicas: u32,
    /// The copies that a shard needed to take pushes.
    pub min_replicas: u32,
    /// The table's settings for admission, time to live and eviction.
    #[serde(default)]
    pub retention: Retention,
    /// The time of the table's last erasure by the catalogue's clock, or 0. Clients before release
    /// 0.7.0 leave it out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub erased_ms: Option<u64>,
    /// The tables that its rows were published from.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sources: Vec<Source>,
    /// All shards, in order.
    pub shards: Vec<StoredShard>,
}

/// The outer object of the file. Every later format keeps its `format`.
#[derive(Serialize, Deserialize)]
struct Envelope<'a> {
    format: u16,
    /// CRC32C of the text of `snapshot`.
    checksum: u32,
    #[serde(borrow)]
    snapshot: &'a RawValue,
    /// The CRC32C of each file that holds tables, if `snapshot` has none itself.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    parts: Vec<u32>,
}

impl StoredTable {
    /// Whether `name` is the table's, with or without its tenant.
    #[must_use]
    pub fn is_named(&self, name: &str) -> bool {
        name == self.spec.name || name == self.spec.full_name()
    }

    /// The entry of a table, still without its shards.
    #[must_use]
    pub fn of(map: &TableMap) -> Self {
        let options = map.spec.optimizer.options().into_iter();
        Self {
            spec: map.spec.clone(),
            optimizer_options: options.map(|(k, v)| (k.into(), v.to_string())).collect(),
            row_seed: map.options.row_seed_of(map.table, &map.spec),
            sealed: map.generation.0 != 0,
            protected: map.options.protected,
            protected_from_drop: map.options.protected_from_drop,
            signed_keys: map.options.signed_keys,
            columns: map.options.columns.clone(),
            padded: map.options.padded,
            on_disk: map.options.on_disk,
            previous_on_disk: map.options.previous_on_disk,
            pad_ends_text: map.options.pad_ends_text,
            replicas: map.options.copies(),
            min_replicas: map.options.min_copies(),
            retention: map.options.retention,
            erased_ms: Some(map.options.erased_ms),
            sources: map.options.sources.clone(),
            shards: Vec::new(),
        }
    }

    /// The shape of its rows.
    #[must_use]
    pub fn shape(&self) -> RowShape {
        RowShape::of(&self.spec, self.sealed)
            .with_usage(!self.sealed && self.retention.keeps_usage())
    }

    /// The rows of all shards.
    #[must_use]
    pub fn rows(&self) -> u64 {
        let rows = self.shards.iter().map(|shard| shard.rows);
        rows.fold(0, u64::saturating_add)
    }

    /// Whether the rows of two tables have the same columns and the same kind of keys.
    #[must_use]
    pub fn has_rows_like(&self, other: &TableSpec) -> bool {
        let is_hashed = |spec: &TableSpec| spec.kind == TableKind::Hashed;
        (&self.spec.schema, self.spec.key_type) == (&other.schema, other.key_type)
            && is_hashed(&self.spec) == is_hashed(other)
    }

    fn complete(&mut self) -> Result<(), String> {
        let options = Vec::from_iter(self.optimizer_options.clone());
        let optimizer = Optimizer::from_options(self.spec.optimizer.word(), &options);
        self.spec.optimizer = optimizer.map_err(|error| error.to_string())?;
        self.spec.validate().map_err(|error| error.to_string())?;
        let name = self.spec.full_name();
        let listed = self.shards.iter().map(|shard| shard.shard.0);
        if self.shards.is_empty() || !listed.eq(0..self.spec.shards) {
            return Err(format!("it lacks shards of table '{name}'"));
        }
        let is_possible = |shard: &StoredShard| {
            shard.written_rows <= shard.rows
                && shard.id_bytes <= shard.rows.saturating_mul(2 * ID_BYTES_MAX as u64)
        };
        let layout = self.spec.dense_layout();
        let rows_max = layout.map_or(ROWS_MAX, |layout| layout.rows());
        if self.rows() > rows_max || !self.shards.iter().all(is_possible) {
            return Err(format!(
                "it counts more rows or ids than table '{name}' can have"
            ));
        }
        Ok(())
    }
}

/// Returns the group of `shard`, for matching a table with `spec.shards` shards to the same table
/// with `other_count`. Each group is one shard under the smaller count, so a key is in the same
/// group under both counts.
#[must_use]
pub fn group_of(spec: &TableSpec, shard: u32, other_count: u32) -> u32 {
    let groups = spec.shards.min(other_count);
    match spec.kind {
        TableKind::Hashed => shard / (spec.shards / groups),
        TableKind::Dense { .. } => shard % groups,
    }
}

impl Manifest {
    /// The chain that ends with this snapshot, if that is known.
    #[must_use]
    pub const fn own_chain(&self) -> Option<Chain> {
        match self.since {
            Some(_) => self.chain,
            None => Some(Chain {
                length: 1,
                began_ms: self.created_ms,
            }),
        }
    }

    /// Whether both snapshots hold the same tables. Two tables are the same if their tenant, name,
    /// columns and kind of keys agree.
    pub(crate) fn has_tables_like(&self, other: &Self) -> bool {
        let is_in_other = |own: &StoredTable| {
            other.tables.iter().any(|StoredTable { spec, .. }| {
                (&spec.tenant, &spec.name) == (&own.spec.tenant, &own.spec.name)
                    && own.has_rows_like(spec)
            })
        };
        self.tables.len() == other.tables.len() && self.tables.iter().all(is_in_other)
    }

    /// The contents of the file.
    ///
    /// # Errors
    /// [`Error::Refused`] if the snapshot has too many shards.
    pub fn encode(&self) -> Result<Vec<u8>, Error> {
        self.encode_with(Vec::new())
    }

    /// As [`Manifest::encode`], for a manifest that is too large for one file. `write` must store
    /// each part.
    pub fn encode_in_parts<E: From<Error>>(
        &self,
        mut write: impl FnMut(FileId, Vec<u8>) -> Result<(), E>,
    ) -> Result<Vec<u8>, E> {
        let mut parts = Vec::new();
        let mut part = Vec::new();
        for (table, count) in self.tables.iter().zip(1..) {
            serde_json::to_writer(&mut part, table).expect("a table holds only plain values");
            if part.len() >= MANIFEST_PART_BYTES || count == self.tables.len() {
                let file = FileId {
                    snapshot: self.id,
                    lane: parts.len() as u32,
                };
                parts.push(crc32c::crc32c(&part));
                write(file, std::mem::take(&mut part))?;
            }
        }
        let mut head = self.clone();
        head.tables.clear();
        Ok(head.encode_with(parts)?)
    }

    fn encode_with(&self, parts: Vec<u32>) -> Result<Vec<u8>, Error> {
        let plain = "a manifest holds only plain values";
        let snapshot = serde_json::value::to_raw_value(self).expect(plain);
        let is_quantized = |table: &StoredTable| table.spec.schema.quantization().is_some();
        let envelope = Envelope {
            format: if !parts.is_empty() {
                FORMAT_VERSION_PARTS
            } else if self.tables.iter().any(is_quantized) {
                FORMAT_VERSION_QUANTIZED
            } else {
                FORMAT_VERSION
            },
            checksum: crc32c::crc32c(snapshot.get().as_bytes()),
            snapshot: &snapshot,
            parts,
        };
        let bytes = serde_json::to_vec(&envelope).expect(plain);
        if bytes.len() > MANIFEST_BYTES_MAX || envelope.parts.len() > MANIFEST_PARTS_MAX {
            let why = "the tables have too many shards for one snapshot: take several";
            return Err(Error::Refused(why.into()));
        }
        Ok(bytes)
    }

    /// Checks and decodes the contents of a file. `file` names it in errors. Tables that are in
    /// files of their own are left out.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Newer`].
    pub fn decode(file: &str, bytes: &[u8]) -> Result<Self, Error> {
        Ok(Self::decode_with_parts(file, bytes)?.0)
    }

    fn decode_with_parts(file: &str, bytes: &[u8]) -> Result<(Self, Vec<u32>), Error> {
        #[derive(Deserialize)]
        struct Version {
            format: u16,
        }
        let malformed = |error| Error::damaged(file, error);
        let Version { format } = serde_json::from_slice(bytes).map_err(malformed)?;
        if format > FORMAT_VERSION_PARTS {
            let file = file.to_owned();
            let found = format;
            return Err(Error::Newer { file, found });
        }
        let envelope: Envelope<'_> = serde_json::from_slice(bytes).map_err(malformed)?;
        let text = envelope.snapshot.get();
        if format == 0 || crc32c::crc32c(text.as_bytes()) != envelope.checksum {
            return Err(Error::damaged(file, "it fails its checksum"));
        }
        let mut manifest: Self = serde_json::from_str(text).map_err(malformed)?;
        validate_name("name", &manifest.name).map_err(|why| Error::damaged(file, why))?;
        if (format == FORMAT_VERSION_PARTS) == envelope.parts.is_empty()
            || envelope.parts.len() > MANIFEST_PARTS_MAX
        {
            return Err(Error::damaged(file, "its list of parts is wrong"));
        }
        manifest.complete(file)?;
        Ok((manifest, envelope.parts))
    }

    fn complete(&mut self, file: &str) -> Result<(), Error> {
        let damaged = |why: String| Error::damaged(file, why);
        let mut tables = self.tables.iter_mut();
        tables.try_for_each(|table| table.complete().map_err(damaged))?;
        match self.info().rows {
            ..=ROWS_MAX => Ok(()),
            _ => Err(damaged(format!("it counts more than {ROWS_MAX} rows"))),
        }
    }

    /// Reads the manifest of the snapshot with this name, if there is one.
    ///
    /// # Errors
    /// [`Error::Damaged`], [`Error::Newer`], or the error of `files`.
    pub fn read<F: Files + ?Sized>(files: &F, name: &str) -> Result<Option<Self>, F::Error> {
        let file = StoredFile::Manifest(name.to_owned());
        let Some(bytes) = files.read(&file, 0, MANIFEST_BYTES_MAX as u64)? else {
            return Ok(None);
        };
        let manifest = match Self::decode_whole(files, &files.path(&file), &bytes) {
            // The snapshot was deleted meanwhile, with its parts.
            Err(_) if matches!(files.read(&file, 0, 1), Ok(None)) => return Ok(None),
            decoded => decoded?,
        };
        // The file may have been renamed, which renames the snapshot.
        let name = name.to_owned();
        Ok(Some(Self { name, ..manifest }))
    }

    /// As [`Manifest::decode`], with the tables in its parts.
    pub(crate) fn decode_whole<F: Files + ?Sized>(
        files: &F,
        file: &str,
        bytes: &[u8],
    ) -> Result<Self, F::Error> {
        let (mut manifest, parts) = Self::decode_with_parts(file, bytes)?;
        for (checksum, lane) in parts.into_iter().zip(0..) {
            let part = StoredFile::Part(FileId {
                snapshot: manifest.id,
                lane,
            });
            let bytes = read_checked(files, &part, checksum)?;
            for table in serde_json::Deserializer::from_slice(&bytes).into_iter() {
                let table = table.map_err(|why| Error::damaged(files.path(&part), why))?;
                manifest.tables.push(table);
            }
        }
        manifest.complete(file)?;
        Ok(manifest)
    }

    /// The table of this name.
    #[must_use]
    pub fn table(&self, name: &str) -> Option<&StoredTable> {
        self.tables.iter().find(|table| table.is_named(name))
    }

    /// The snapshot as a list shows it.
    #[must_use]
    pub fn info(&self) -> SnapshotInfo {
        let rows = self.tables.iter().map(StoredTable::rows);
        let first = self.tables.first().map(|table| &table.spec.tenant);
        let own = self.all.as_ref().map(|all| &all.tenant);
        let name = |StoredTable { spec, .. }: &StoredTable| match own {
            Some(own) if *own != spec.tenant => spec.full_name(),
            _ => spec.name.clone(),
        };
        SnapshotInfo {
            name: self.name.clone(),
            state: SnapshotState::Complete,
            created_ms: self.created_ms,
            since: self.since.clone(),
            tenant: own.or(first).cloned().unwrap_or_default(),
            tables: self.tables.iter().map(name).collect(),
            rows: rows.fold(0, u64::saturating_add),
            written_bytes: self.written_bytes,
            fault: None,
        }
    }
}
