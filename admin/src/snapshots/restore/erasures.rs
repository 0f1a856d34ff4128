//! Finds the erasures that a restore may undo, because its snapshot is older.

use std::collections::BTreeMap;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_proto::publish::{KnownErasure, erased_name};
use mneme_proto::schema::TableSpec;

use super::Restore;
use super::target::Target;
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

impl Restore {
    /// Looks at the tables, also dropped ones, that have the name of a target or of its table in
    /// the snapshot. Returns a warning for each target whose snapshot is older than their erasure.
    ///
    /// With `may_refuse` the option `refuse_erased` makes that an error, and keeps a sealed version
    /// from being published after a later erasure.
    pub(super) fn find_erasures(
        &self,
        client: &Client,
        created_ms: u64,
        targets: &mut [Target<'_>],
        may_refuse: bool,
    ) -> Result<Vec<String>, ClientError> {
        let mut warnings = Vec::new();
        if may_refuse && !self.refuse_erased {
            return Ok(warnings);
        }
        let mut listed = BTreeMap::<_, Vec<_>>::new();
        for table in client.list_tables()? {
            listed
                .entry(name_of(&table.spec))
                .or_default()
                .push(table.table);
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
            target.erasures = known;
            erasures.retain(|(spec, ms)| target.precedes_erasure(spec, *ms, created_ms));
            let Some(erased) = erasures.first().map(|(spec, _)| spec.full_name()) else {
                continue;
            };
            if may_refuse {
                let remedy = "restore a newer one, or leave --refuse-erased out and erase the same \
                              keys again afterwards";
                let state = "erased since the snapshot was taken";
                return Err(Refusal::table_state(erased, state, remedy).into());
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
