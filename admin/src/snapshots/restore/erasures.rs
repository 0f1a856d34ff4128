//! Keeps a restore from undoing an erasure: it refuses an older snapshot, or leaves out the rows
//! that the user lists as erased.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal, TableSummary, string_key};
use mneme_files::RowKeys;
use mneme_proto::publish::{KnownErasure, Source, erased_name};
use mneme_proto::schema::{KeyType, TableKind, TableSpec};
use mneme_proto::snapshot::SnapshotState;
use mneme_snapshot::{Manifest, StoredTable};

use super::Restore;
use super::fill::Filler;
use super::target::Target;
use crate::keyed::MISREAD;
use crate::progress::OnProgress;
use crate::snapshots::{SnapshotError, Snapshots};
use crate::text::in_full;
use crate::version::current_map;

/// A table of the snapshot, and the spec of the table that it becomes.
type Pair<'a> = (&'a StoredTable, &'a TableSpec);

fn name_of(spec: &TableSpec) -> String {
    erased_name(&spec.tenant, &spec.name)
}

/// Whether `stored`, whose snapshot was begun at `created_ms`, is older than an erasure of the
/// table `spec`. No two clocks are compared where the snapshot is of that table.
fn precedes(stored: &StoredTable, created_ms: u64, spec: &TableSpec, erased_ms: u64) -> bool {
    let is_same = spec.full_name() == stored.spec.full_name();
    erased_ms > stored.erased_ms.filter(|_| is_same).unwrap_or(created_ms)
}

/// What is known of the erasures that concern one table of a snapshot.
#[derive(Default)]
struct Erasures {
    /// The tables whose next erasure concerns it too.
    known: Vec<KnownErasure>,
    /// A table that was erased after the snapshot was taken.
    later: Option<String>,
}

/// Looks at the tables, also dropped ones, that have the name of a target or of its table in the
/// snapshot, and at the sources and published copies of the latter.
fn of_cluster(
    client: &Client,
    created_ms: u64,
    pairs: &[Pair<'_>],
) -> Result<Vec<Erasures>, ClientError> {
    let listed = client.list_tables()?;
    let ids = |table: &TableSummary| (name_of(&table.spec), Source::of(&table.spec));
    let ids = Vec::from_iter(listed.iter().map(ids));
    let mut fetched = BTreeMap::new();
    let mut all = Vec::new();
    for &(stored, spec) in pairs {
        let specs = BTreeMap::from([spec, &stored.spec].map(|spec| (name_of(spec), spec)));
        let as_source = Source::of(&stored.spec);
        let mut found = Erasures::default();
        let mut erasures = Vec::new();
        for (table, (name, source)) in listed.iter().zip(&ids) {
            let is_related = specs.contains_key(name) || stored.sources.contains(source);
            let may_be_copy = table.generation.0 != 0
                && table.spec.key_type == stored.spec.key_type
                && table.spec.schema.dim() == stored.spec.schema.dim();
            if !(is_related || may_be_copy) {
                continue;
            }
            let now = match fetched.entry(table.table) {
                Entry::Occupied(now) => now.into_mut(),
                Entry::Vacant(now) => now.insert(
                    current_map(client, table.table)?
                        .map(|map| (KnownErasure::of(&map), map.options.sources)),
                ),
            };
            if let Some((known, sources)) = now
                && (is_related || sources.contains(&as_source))
            {
                found.known.push(*known);
                erasures.push((&table.spec, known.erased_ms));
            }
        }
        for (name, spec) in specs {
            let dropped_ms = client.dropped_erasure(spec)?;
            // The time of a bundle may be that of another version than the snapshot's.
            if name == spec.full_name() || dropped_ms > created_ms {
                erasures.push((spec, dropped_ms));
            }
        }
        erasures.retain(|(spec, ms)| precedes(stored, created_ms, spec, *ms));
        found.later = erasures.first().map(|(spec, _)| spec.full_name());
        all.push(found);
    }
    Ok(all)
}

/// As [`of_cluster`], with the erasures that later snapshots in the same place record: a cluster
/// that is restored from a backup does not know those of the old one.
fn of_cluster_and_place(
    client: &Client,
    snapshots: &Snapshots,
    manifest: &Manifest,
    pairs: &[Pair<'_>],
) -> Result<Vec<Erasures>, SnapshotError> {
    let created_ms = manifest.created_ms;
    let mut all = of_cluster(client, created_ms, pairs)?;
    let mut later = snapshots.list()?;
    later.retain(|own| own.state == SnapshotState::Complete && own.created_ms > created_ms);
    for snapshot in later {
        let tables = match Manifest::read(snapshots, &snapshot.name) {
            // Its damage may be the reason for going back to an older one.
            Err(error) if error.is_damage() => continue,
            read => read?.map(|own| own.tables),
        };
        for table in tables.into_iter().flatten() {
            let Some(erased_ms) = table.erased_ms.filter(|ms| *ms > created_ms) else {
                continue;
            };
            let name = name_of(&table.spec);
            for ((stored, _), found) in pairs.iter().zip(&mut all) {
                let is_related = name_of(&stored.spec) == name
                    || stored.sources.contains(&Source::of(&table.spec))
                    || table.sources.contains(&Source::of(&stored.spec));
                if is_related && precedes(stored, created_ms, &table.spec, erased_ms) {
                    found.later.get_or_insert_with(|| table.spec.full_name());
                }
            }
        }
    }
    Ok(all)
}

fn warning(erased: &str, target: &Target<'_>) -> String {
    format!(
        "rows of table '{erased}' were erased after the snapshot was taken, and may be back: run \
         `mneme table erase {}` with the keys of all erasures since then",
        target.spec.full_name()
    )
}

fn pairs_of<'a>(targets: &'a [Target<'_>]) -> Vec<Pair<'a>> {
    targets.iter().map(|own| (own.stored, &own.spec)).collect()
}

impl Restore {
    /// Fails as [`Restore::run`] would because of an erasure, but reads no row. It knows the tables
    /// by their names in the snapshot, and by those of [`Restore::rename`].
    #[doc(hidden)]
    pub fn check_not_erased(&self, client: &Client) -> Result<(), SnapshotError> {
        let snapshots = Snapshots::open(client, &self.from.place)?.deadline(self.version.deadline);
        self.check_stored(client, &snapshots, &self.manifest(client, &snapshots)?)
    }

    pub(super) fn check_stored(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
    ) -> Result<(), SnapshotError> {
        let renamed = |stored: &StoredTable| {
            let mut spec = stored.spec.clone();
            if let Some(name) = self.new_name(stored) {
                (spec.name, spec.tenant) = (name.clone(), client.config().tenant.clone());
            }
            spec.with_name_split()
        };
        let chosen = self.chosen(manifest);
        let specs = Vec::from_iter(chosen.iter().copied().map(renamed));
        let pairs = Vec::from_iter(chosen.into_iter().zip(&specs));
        self.check_pairs(client, snapshots, manifest, &pairs)
            .map(drop)
    }

    /// Refuses the tables that are older than an erasure, unless that is allowed or their erased
    /// keys are listed. Returns the erasures and the listed keys of each.
    fn check_pairs(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
        pairs: &[Pair<'_>],
    ) -> Result<Vec<(Erasures, Vec<u64>)>, SnapshotError> {
        let listed = self.listed_keys(client, manifest, pairs)?;
        let found = match of_cluster_and_place(client, snapshots, manifest, pairs) {
            // The restore looks again at its end, and reports such an error then.
            Err(_) if self.allow_erased => pairs.iter().map(|_| Erasures::default()).collect(),
            found => found?,
        };
        let mut all = Vec::new();
        for ((found, keys), (_, spec)) in found.into_iter().zip(listed).zip(pairs) {
            if let Some(table) = &found.later
                && !self.allow_erased
                && keys.is_empty()
            {
                let remedy = format!(
                    "take a newer one, or list all erased keys of '{}' in --erased-keys; \
                     --allow-erased brings their rows back",
                    name_of(spec)
                );
                let state = "erased since the snapshot was taken";
                return Err(Refusal::table_state(table, state, remedy).into());
            }
            all.push((found, keys));
        }
        Ok(all)
    }

    /// The sorted keys that the user has listed for each pair.
    fn listed_keys(
        &self,
        client: &Client,
        manifest: &Manifest,
        pairs: &[Pair<'_>],
    ) -> Result<Vec<Vec<u64>>, SnapshotError> {
        let mut all = vec![Vec::new(); pairs.len()];
        for (name, keys) in &self.erased_keys {
            let full = name.as_ref().map(|name| in_full(client, name));
            let is_it = |spec: &TableSpec| {
                let mut names = [spec.full_name(), name_of(spec)].into_iter();
                names.any(|own| Some(own) == full)
            };
            let is_stored = |stored: &StoredTable| {
                is_it(&stored.spec) || name.as_ref().is_some_and(|name| stored.is_named(name))
            };
            let mut is_known = manifest.tables.iter().any(is_stored);
            let is_new_name = pairs.iter().any(|(_, spec)| is_it(spec));
            for (&(stored, spec), own) in pairs.iter().zip(&mut all) {
                let is_only = name.is_none() && pairs.len() == 1;
                if is_only || is_it(spec) || !is_new_name && is_stored(stored) {
                    own.extend(self.keys_in(&stored.spec, keys)?);
                    is_known = true;
                }
            }
            if !is_known {
                let names = crate::text::joined(pairs.iter().map(|own| own.1.full_name()), ", ");
                let fault = name
                    .as_ref()
                    .map_or("needs the table of its keys".into(), |name| {
                        format!("names '{name}', which the snapshot lacks")
                    });
                let line = format!("--erased-keys {fault}: name one of {names}");
                return Err(SnapshotError::Options(line));
            }
        }
        for keys in &mut all {
            keys.sort_unstable();
            keys.dedup();
        }
        Ok(all)
    }

    /// The keys under which a table may have the rows of these ids. In a hashed table of integer
    /// keys, an id of digits stands for the integer and for its hash.
    fn keys_in(&self, spec: &TableSpec, ids: &RowKeys) -> Result<Vec<u64>, SnapshotError> {
        let texts = ids.clone().into_type(KeyType::String);
        let texts = texts.map_err(SnapshotError::Options)?;
        if spec.key_type == KeyType::String {
            return Ok(texts.numbers);
        }
        let mut keys = Vec::new();
        for id in texts.strings.iter().flatten() {
            match RowKeys::integer_of(id) {
                Ok(key) => keys.push(key),
                Err(_) if self.hash_ids && spec.kind == TableKind::Hashed => {}
                Err(_) => {
                    return Err(SnapshotError::Options(format!(
                        "the erased id '{id:.40}' is no integer: if table '{}' has hashed string \
                         ids, give --hash-ids",
                        spec.full_name()
                    )));
                }
            }
            keys.extend((spec.kind == TableKind::Hashed).then(|| string_key(id)));
        }
        Ok(keys)
    }

    /// Checks the erasures, and gives each target its listed keys. Returns the warnings about the
    /// rows that the restore is allowed to bring back.
    pub(super) fn check_erasures(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
        targets: &mut [Target<'_>],
    ) -> Result<Vec<String>, SnapshotError> {
        let checked = self.check_pairs(client, snapshots, manifest, &pairs_of(targets))?;
        let mut warnings = Vec::new();
        for (target, (found, keys)) in targets.iter_mut().zip(checked) {
            if !self.allow_erased {
                target.erasures = found.known;
            }
            let later = found.later.filter(|_| keys.is_empty());
            warnings.extend(later.map(|erased| warning(&erased, target)));
            target.left_out = keys;
        }
        Ok(warnings)
    }
}

/// The warnings about the erasures that the cluster knows now, for tables without listed keys.
pub(super) fn late_warnings(
    client: &Client,
    manifest: &Manifest,
    targets: &[Target<'_>],
) -> Vec<String> {
    match of_cluster(client, manifest.created_ms, &pairs_of(targets)) {
        Ok(all) => {
            let unlisted = all.into_iter().zip(targets).filter(|own| !own.1.has_list);
            let of = |(found, target): (Erasures, _)| Some(warning(&found.later?, target));
            unlisted.filter_map(of).collect()
        }
        Err(error) => vec![format!(
            "the snapshot may be older than an erasure: {error}"
        )],
    }
}

impl Target<'_> {
    /// Keeps only those of the listed keys that have a row in the snapshot. Refuses a list that
    /// would leave the rows which it likely stands for.
    pub(super) fn find_left_out(
        &mut self,
        restore: &Restore,
        filler: &Filler<'_>,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        self.has_list = !self.left_out.is_empty();
        if let TableKind::Dense { rows } = self.stored.spec.kind {
            self.left_out.retain(|key| *key < rows);
        } else if self.has_list {
            let (listed, spec) = (std::mem::take(&mut self.left_out), &self.stored.spec);
            let lists = restore.erased_keys.iter().filter(|_| !restore.allow_erased);
            let meant = lists.map(|(_, keys)| restore.keys_in(spec, &keys.likely_meant()));
            let mut keys = Vec::from_iter(meant.flatten().flatten().chain(listed.iter().copied()));
            keys.sort_unstable();
            let found = filler.find(self.stored.into(), &keys, progress)?;
            let is_listed = |key: &u64| listed.binary_search(key).is_ok();
            self.left_out
                .extend(found.iter().copied().filter(is_listed));
            if self.left_out.len() < found.len().min(listed.len()) {
                return Err(SnapshotError::Options(format!(
                    "--erased-keys: the snapshot of table '{}' {MISREAD}, or give --allow-erased \
                     to restore those rows",
                    spec.full_name()
                )));
            }
        }
        Ok(())
    }
}
