//! Finds the erasures that a restore may undo, because its snapshot is older.

use std::collections::BTreeMap;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_proto::publish::{KnownErasure, erased_name};
use mneme_proto::schema::TableSpec;
use mneme_proto::snapshot::SnapshotState;
use mneme_snapshot::Manifest;

use super::Restore;
use super::target::Target;
use crate::snapshots::{SnapshotError, Snapshots};
use crate::version::current_map;

fn name_of(spec: &TableSpec) -> String {
    erased_name(&spec.tenant, &spec.name)
}

impl Target<'_> {
    /// Whether the snapshot, which was begun at `created_ms`, is older than an erasure of the table
    /// `spec`. No two clocks are compared where the snapshot is of that table.
    fn precedes_erasure(&self, spec: &TableSpec, erased_ms: u64, created_ms: u64) -> bool {
        let is_same = spec.full_name() == self.stored.spec.full_name();
        let known_ms = self.stored.erased_ms.filter(|_| is_same);
        erased_ms > known_ms.unwrap_or(created_ms)
    }
}

fn refusal(table: String) -> Refusal {
    let remedy = "restore a newer one, or leave --refuse-erased out and erase the same keys again \
                  afterwards";
    Refusal::table_state(table, "erased since the snapshot was taken", remedy)
}

impl Restore {
    /// Returns the warnings that are known before the first change. With `refuse_erased` it fails
    /// instead, also for an erasure that only a later snapshot in the same place records: a cluster
    /// that was restored from a backup does not know those of the old one.
    pub(super) fn check_erasures(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
        targets: &mut [Target<'_>],
    ) -> Result<Vec<String>, SnapshotError> {
        let created_ms = manifest.created_ms;
        let found = self.find_erasures(client, created_ms, targets, self.refuse_erased);
        if !self.refuse_erased {
            // The restore looks again at its end, and reports such an error then.
            return Ok(found.unwrap_or_default());
        }
        let warnings = found?;
        let mut later = snapshots.list()?;
        later.retain(|own| own.state == SnapshotState::Complete && own.created_ms > created_ms);
        for snapshot in later {
            let tables = Manifest::read(snapshots, &snapshot.name)?.map(|own| own.tables);
            for table in tables.into_iter().flatten() {
                let erased_ms = table.erased_ms.unwrap_or(0);
                let is_older = |target: &Target<'_>| {
                    name_of(&target.stored.spec) == name_of(&table.spec)
                        && target.precedes_erasure(&table.spec, erased_ms, created_ms)
                };
                if erased_ms > created_ms && targets.iter().any(is_older) {
                    return Err(refusal(table.spec.full_name()).into());
                }
            }
        }
        Ok(warnings)
    }

    /// Looks at the tables, also dropped ones, that have the name of a target or of its table in
    /// the snapshot. Returns a warning for each target whose snapshot is older than their erasure.
    ///
    /// `refuses` makes that an error, and keeps the restore from completing after a later erasure.
    pub(super) fn find_erasures(
        &self,
        client: &Client,
        created_ms: u64,
        targets: &mut [Target<'_>],
        refuses: bool,
    ) -> Result<Vec<String>, ClientError> {
        let mut warnings = Vec::new();
        let mut listed = BTreeMap::<_, Vec<_>>::new();
        for table in client.list_tables()? {
            let name = name_of(&table.spec);
            listed.entry(name).or_default().push(table.table);
        }
        for target in targets {
            let specs = [&target.spec, &target.stored.spec];
            let (mut known, mut erasures) = (Vec::new(), Vec::new());
            for (name, spec) in BTreeMap::from(specs.map(|spec| (name_of(spec), spec))) {
                for id in listed.get(&name).into_iter().flatten() {
                    if let Some(map) = current_map(client, *id)? {
                        known.push(KnownErasure::of(&map));
                        erasures.push((map.spec, map.options.erased_ms));
                    }
                }
                let dropped_ms = client.dropped_erasure(spec)?;
                // The time of a bundle may be that of another version than the snapshot's.
                if name == spec.full_name() || dropped_ms > created_ms {
                    erasures.push((spec.clone(), dropped_ms));
                }
            }
            if refuses {
                target.erasures = known;
            }
            erasures.retain(|(spec, ms)| target.precedes_erasure(spec, *ms, created_ms));
            let Some(erased) = erasures.first().map(|(spec, _)| spec.full_name()) else {
                continue;
            };
            if refuses {
                return Err(refusal(erased).into());
            }
            warnings.push(format!(
                "rows of table '{erased}' were erased after the snapshot was taken, and may be \
                 back: run `mneme table erase {}` with the keys of all erasures since then",
                target.spec.full_name()
            ));
        }
        Ok(warnings)
    }
}
