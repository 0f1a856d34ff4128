//! Messages that make and publish sealed versions.
//!
//! A *merge* makes a version from its *base*, the published one, and some changes. The client asks
//! in which slots the base has the changed keys. It then sends each copy of a shard the same steps,
//! so all copies get the same bytes.

use mneme_macros::serializable;
use rkyv::{Archive, Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use crate::bundle::BundleName;
use crate::control::SealedReplica;
use crate::ids::{ShardIndex, TableGeneration, TableId};
use crate::limits::{FRAME_KEYS_MAX, ID_BYTES_MAX, MERGE_STEP_BYTES};
use crate::map::TableMap;
use crate::refusal::Refusal;
use crate::schema::{KeyType, TableSpec};
use crate::snapshot::row_hash;
use crate::table_options::TableOptions;

/// One table's part of a compare-and-swap of versions.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Switch {
    /// The table.
    pub table: TableId,
    /// The version that the table must have published; 0 for none.
    pub from: TableGeneration,
    /// The version to publish.
    pub to: TableGeneration,
    /// Every replica of every shard of that version.
    pub replicas: Vec<SealedReplica>,
    /// What the job knew of its target and its source when it began. A later erasure of either
    /// refuses the switch.
    #[rkyv(with = crate::tags::KnownErasures)]
    #[serde(default, with = "crate::tags::KnownErasures")]
    pub erasures: Vec<KnownErasure>,
}

/// The last erasure of a table that a job knows of.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct KnownErasure {
    /// The table.
    pub table: TableId,
    /// Its [`TableOptions::erased_ms`].
    pub erased_ms: u64,
}

impl KnownErasure {
    /// The last erasure in a map, which must be from before the job has read any row.
    #[must_use]
    pub const fn of(map: &TableMap) -> Self {
        Self {
            table: map.table,
            erased_ms: map.options.erased_ms,
        }
    }

    /// Checks that the table, as it is now, has had no later erasure.
    ///
    /// # Errors
    /// [`Refusal::Conflict`].
    pub fn check(self, spec: &TableSpec, options: &TableOptions) -> Result<(), Refusal> {
        if options.erased_ms <= self.erased_ms {
            return Ok(());
        }
        Err(Refusal::conflict(
            format!("table '{}'", spec.full_name()),
            "rows were erased from it after this job began, and the job may still have them: start \
             it again, from data without those rows",
        ))
    }
}

/// The name under which a table's erasures outlast it. A bundle never reuses a table's name,
/// so its tables count as `TENANT/BUNDLE:TABLE`.
#[must_use]
pub fn erased_name(tenant: &str, table: &str) -> String {
    match BundleName::of_table(tenant, table) {
        Some((bundle, _, short)) => format!("{tenant}/{}:{short}", bundle.name),
        None => format!("{tenant}/{table}"),
    }
}

/// A table that rows were copied from. It is a hash of the name, so it outlasts a drop or a restore
/// of that table, and does not name it to another tenant (I-13).
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Source(u64);

impl Source {
    /// The source that stands for this table.
    #[must_use]
    pub fn of(spec: &TableSpec) -> Self {
        Self(xxh3_64(spec.full_name().as_bytes()))
    }

    /// The sources of a copy of the table `spec`, whose own sources are `earlier`.
    #[must_use]
    pub fn of_copy(spec: &TableSpec, earlier: &[Self]) -> Vec<Self> {
        [earlier, &[Self::of(spec)]].concat()
    }
}

/// A step of an erasure. It ignores the table's protection, and needs the grant `admin`.
#[serializable]
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EraseStep {
    /// Writes to the audit log that so many keys are being erased. From cluster version 5 on it
    /// also records the erasure, so that no job that began earlier can publish.
    Announce(u64),
    /// As `BeginLoad` with stand-ins, for a table that has a version.
    BeginLoad,
    /// Puts a load in the place of the published version, which is deleted. The previous one stays.
    Replace(Switch),
    /// Deletes this version, if it is still the previous one.
    ReleasePrevious(TableGeneration),
    /// As `ReleaseMutable`.
    ReleaseMutable,
    /// Records the erasure once more when the rows are gone, for the jobs that began during it.
    End(#[serde(serialize_with = "crate::since::needs::<8, _, _>")] ()),
    /// Puts a load in the place of the previous version, which `from` names and which is deleted.
    ReplacePrevious(#[serde(serialize_with = "crate::since::needs::<9, _, _>")] Switch),
}

/// What a node has found in the shards of a version.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct FoundRows {
    /// The shards that it has searched.
    pub shards: Vec<ShardIndex>,
    /// The keys that have a row there. A dense version's default row counts as none.
    pub keys: Vec<u64>,
    /// Whether the node has finished its load of the version, even if it has not read it since it
    /// started.
    pub has_files: bool,
}

/// Checks that the table `spec`, which has published the version `found`, still has `expected`.
///
/// # Errors
/// [`Refusal::Conflict`].
pub fn check_published(
    spec: &TableSpec,
    found: TableGeneration,
    expected: TableGeneration,
) -> Result<(), Refusal> {
    if found == expected {
        return Ok(());
    }
    Err(Refusal::conflict(
        format!("table '{}'", spec.full_name()),
        format!(
            "it has version {found}, not {expected}: if {expected} is the right number, another \
             version was published or a rollback ran; make the new version again"
        ),
    ))
}

/// What the catalogue records of one version.
#[serializable]
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct VersionNote {
    /// The only version that this one may replace. It is cleared when this one is published.
    pub base: Option<TableGeneration>,
    /// The sum of the [hashes](row_hash) of its rows before they were cast or
    /// quantized. A delta between snapshots of those rows names that sum.
    pub source_digest: Option<u64>,
    /// Its rows with a NaN or an infinity.
    pub non_finite_rows: u64,
    /// The leader's time when it was first published, in milliseconds since 1970. Only the
    /// catalogue sets it.
    pub published_ms: Option<u64>,
}

/// What was found in the rows that went into a version.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct RowSums {
    /// The rows with a NaN or an infinity.
    pub non_finite_rows: u64,
    /// See [`VersionNote::source_digest`]. Only rows that are converted add to it.
    pub source_digest: u64,
}

impl RowSums {
    /// Adds a row that is about to be converted for table `spec`, unless it is the padding row.
    pub fn add_source(&mut self, spec: &TableSpec, key: u64, row: &[u8]) {
        if Some(key) != spec.padding_key {
            self.source_digest = self.source_digest.wrapping_add(row_hash(key, row));
        }
    }
}

impl std::ops::AddAssign for RowSums {
    fn add_assign(&mut self, other: Self) {
        self.non_finite_rows += other.non_finite_rows;
        self.source_digest = self.source_digest.wrapping_add(other.source_digest);
    }
}

/// Copies consecutive slots of a shard of the base into a load, with the changes to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct MergeStep {
    /// The version whose rows are copied.
    pub base: TableGeneration,
    /// The shard.
    pub shard: ShardIndex,
    /// The first slot of the base.
    pub first: u64,
    /// The number of slots, at most [`MergeStep::slots_max`].
    pub slots: u32,
    /// The slot of the load that gets the first row.
    pub to: u64,
    /// The slots that are left out, counted from `first`, ascending.
    pub deleted: Vec<u32>,
    /// The slots that get another row, counted from `first`, ascending.
    pub replaced: Vec<u32>,
    /// The rows of `replaced`.
    pub rows: Vec<u8>,
}

impl MergeStep {
    /// The most slots of one step in this table.
    #[must_use]
    pub fn slots_max(spec: &TableSpec) -> u32 {
        let id_bytes = usize::from(spec.key_type == KeyType::String) * ID_BYTES_MAX;
        let slot_bytes = spec.row_bytes() as usize + size_of::<u64>() + id_bytes;
        (MERGE_STEP_BYTES / slot_bytes).clamp(1, FRAME_KEYS_MAX as usize) as u32
    }

    /// Checks a step that a peer has sent for the table `spec`.
    ///
    /// # Errors
    /// [`Refusal::Malformed`].
    pub fn check(&self, spec: &TableSpec) -> Result<(), Refusal> {
        let is_in_step = |slots: &[u32]| {
            slots.is_sorted_by(|a, b| a < b) && slots.last().is_none_or(|last| *last < self.slots)
        };
        let is_valid = self.slots <= Self::slots_max(spec)
            && is_in_step(&self.deleted)
            && is_in_step(&self.replaced)
            && self.rows.len() == self.replaced.len() * spec.row_bytes() as usize
            && (self.deleted.is_empty() || spec.dense_layout().is_none());
        if is_valid {
            Ok(())
        } else {
            Err(Refusal::malformed(
                "the changes of a merge do not fit its slots",
            ))
        }
    }

    /// What becomes of each slot of a checked step, in turn.
    pub fn changes(&self, row_bytes: usize) -> impl Iterator<Item = Change<'_>> {
        let mut deleted = self.deleted.iter().peekable();
        let mut replaced = self
            .replaced
            .iter()
            .zip(self.rows.chunks(row_bytes))
            .peekable();
        (0..self.slots).map(move |slot| {
            let row = replaced.next_if(|(own, _)| **own == slot);
            match (deleted.next_if_eq(&&slot), row) {
                (Some(_), _) => Change::Deleted,
                (None, Some((_, row))) => Change::Replaced(row),
                (None, None) => Change::Kept,
            }
        })
    }
}

/// What a merge does to one row of its base.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change<'a> {
    /// It is copied.
    Kept,
    /// Its key gets this row.
    Replaced(&'a [u8]),
    /// Its key is left out.
    Deleted,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::schema::{Dtype, RowSchema, TableKind};

    fn step() -> MergeStep {
        MergeStep {
            slots: 4,
            deleted: vec![1],
            replaced: vec![0, 3],
            rows: vec![7, 8],
            ..MergeStep::default()
        }
    }

    #[test]
    fn a_step_keeps_the_slots_that_it_does_not_name() {
        use Change::{Deleted, Kept, Replaced};
        let step = step();
        assert!(
            step.changes(1)
                .eq([Replaced(&[7]), Deleted, Kept, Replaced(&[8])])
        );
    }

    /// I-12.
    #[test]
    fn a_step_that_does_not_fit_is_refused() {
        let spec = |kind| TableSpec {
            shards: 1,
            ..TableSpec::new("t", kind, RowSchema::single(Dtype::U8, 1))
        };
        assert_eq!(step().check(&spec(TableKind::Hashed)), Ok(()));
        assert!(step().check(&spec(TableKind::Dense { rows: 4 })).is_err());
        let faults: [fn(&mut MergeStep); 5] = [
            |step| step.slots = u32::MAX,
            |step| step.slots = 3,
            |step| step.deleted = vec![1, 1],
            |step| step.replaced.reverse(),
            |step| step.rows.push(9),
        ];
        for fault in faults {
            let mut step = step();
            fault(&mut step);
            assert!(step.check(&spec(TableKind::Hashed)).is_err(), "{step:?}");
        }
    }
}
