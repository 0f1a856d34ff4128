//! Finds the erasures that a restore may undo, because its snapshot is older.

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_proto::bundle::BundleName;
use mneme_proto::map::TableMap;
use mneme_proto::publish::KnownErasure;
use mneme_proto::schema::TableSpec;

use super::Restore;
use super::target::Target;
use crate::version::current_map;

/// Whether two tables have one name, or are one table in two versions of a bundle.
fn are_namesakes(one: &TableSpec, other: &TableSpec) -> bool {
    fn in_bundle(spec: &TableSpec) -> Option<(BundleName, &str)> {
        BundleName::of_table(&spec.tenant, &spec.name).map(|(bundle, _, short)| (bundle, short))
    }
    (&one.tenant, &one.name) == (&other.tenant, &other.name)
        || in_bundle(one).is_some_and(|own| Some(own) == in_bundle(other))
}

impl Target<'_> {
    /// Whether the snapshot, which was begun at `created_ms`, is older than the last erasure of
    /// the table `map`. No two clocks are compared where the snapshot is of that table.
    fn precedes_erasure(&self, map: &TableMap, created_ms: u64) -> bool {
        let is_same = map.spec.full_name() == self.stored.spec.full_name();
        let known_ms = self.stored.erased_ms.filter(|_| is_same);
        map.options.erased_ms > known_ms.unwrap_or(created_ms)
    }
}

impl Restore {
    /// Looks at the tables that have the name of a target, or of its table in the snapshot. Returns
    /// a warning for each target whose snapshot is older than an erasure of one of those.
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
        let listed = client.list_tables()?;
        for target in targets {
            let names = [&target.spec, &target.stored.spec];
            let mut maps = Vec::new();
            for table in &listed {
                if names.iter().any(|own| are_namesakes(own, &table.spec)) {
                    maps.extend(current_map(client, table.table)?);
                }
            }
            target.erasures = maps.iter().map(KnownErasure::of).collect();
            let mut erased = maps
                .iter()
                .filter(|map| target.precedes_erasure(map, created_ms));
            let Some(erased) = erased.next().map(|map| map.spec.full_name()) else {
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
