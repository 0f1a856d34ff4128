//! Backs up and restores the catalogue data that cannot be rebuilt from the nodes' records.

use mneme_proto::backup::{CatalogueBackup, TableBackup};
use mneme_proto::bundle::BundleRecord;
use mneme_proto::limits::{LEADERS_KEPT, TENANTS_MAX};
use mneme_proto::lineage::Leader;
use mneme_proto::maintenance::ClusterSettings;
use mneme_proto::refusal::Refusal;
use mneme_proto::revocation::Revocations;
use mneme_proto::tenant::TenantChange;
use serde::{Deserialize, Serialize};

use crate::limits::{
    BACKUP_TERM_MAX, BUNDLES_BYTES_MAX, GRANTS_MAX, NODES_MAX, REPOSITORIES_MAX, REVOCATIONS_MAX,
    TABLES_MAX,
};
use crate::state::State;
use crate::state::command::Outcome;
use crate::state::grants::AwaitedGrants;
use crate::state::history::History;
use crate::state::rebuild::Rebuilt;
use crate::state::revocations::merged;

/// What a new catalogue is filled with.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Restoration {
    /// The state rebuilt from the nodes' records, the cluster version, and the earlier catalogue
    /// leaders. `None` when a backup is restored into a new cluster.
    pub rebuilt: Option<(Rebuilt, u32, Vec<Leader>)>,
    /// The backup of the data that nodes do not record, such as settings and tenants.
    pub backup: Option<CatalogueBackup>,
}

/// Checks that a backup keeps the limits of a catalogue (I-12).
///
/// # Errors
/// [`Refusal::Schema`].
pub fn check(backup: &CatalogueBackup) -> Result<(), Refusal> {
    for tenant in &backup.tenants {
        TenantChange::default().apply(&mut { tenant.limits }, &mut Vec::new())?;
    }
    let mut repositories = backup.repositories.iter();
    let bundle_bytes: usize = backup.bundles.iter().map(BundleRecord::bytes).sum();
    let fits = backup.tenants.len() <= TENANTS_MAX
        && backup.repositories.len() <= REPOSITORIES_MAX
        && backup.revocations.len() <= REVOCATIONS_MAX
        && backup.tables.len() <= 2 * TABLES_MAX
        && backup.tables.iter().all(|t| t.grants.len() <= GRANTS_MAX)
        && repositories.all(|r| r.grants.len() <= GRANTS_MAX)
        && bundle_bytes <= BUNDLES_BYTES_MAX
        && backup.draining.len() <= NODES_MAX
        && backup.lineage.leaders.len() <= LEADERS_KEPT
        && backup.lineage.revision.term() <= BACKUP_TERM_MAX
        && backup.settings.copy_bytes_per_s >= ClusterSettings::COPY_BYTES_PER_S_MIN;
    fits.then_some(()).ok_or_else(|| Refusal::Schema {
        field: "the backup".into(),
        why: "it exceeds the catalogue's limits, so it cannot be a valid backup".into(),
    })
}

impl State {
    /// A backup of the settings, tenants, repositories, revocations, grants and bundles.
    #[must_use]
    pub fn backup(&self) -> CatalogueBackup {
        let table = |id, (tenant, name): &(String, String), grants| TableBackup {
            id,
            tenant: tenant.clone(),
            name: name.clone(),
            grants,
        };
        let existing = self.tables.names().iter();
        let existing = existing.map(|(name, id)| table(Some(*id), name, self.tables[*id].grants()));
        let awaited = self.awaited_grants.all();
        let awaited = awaited.filter(|(name, _)| !self.tables.names().contains_key(name));
        let awaited = awaited.map(|(name, grants)| table(None, name, grants.clone()));
        let draining = self.nodes().filter(|node| node.is_draining);
        let mut backup = CatalogueBackup::default();
        backup.cluster = self.cluster.unwrap_or_default();
        backup.lineage = self.lineage(None);
        backup.settings = self.upkeep.settings;
        backup.keeps_primaries = self.upkeep.keeps_primaries;
        backup.draining = draining.map(|node| node.entry.name.clone()).collect();
        backup.tenants = self.tenants.backup();
        backup.repositories = self.repositories().to_vec();
        backup.read_only = self.read_only.iter().cloned().collect();
        backup.revocations.clone_from(&self.revocations.list);
        backup.tables = existing.chain(awaited).collect();
        backup.last_table = self.given.table;
        backup.bundles = self.bundles().cloned().collect();
        backup
    }

    /// Fills a catalogue that has never had a table.
    pub(super) fn restore(&mut self, restoration: Restoration) -> Result<Outcome, Refusal> {
        self.check_young()?;
        let is_new_cluster = restoration.rebuilt.is_none();
        match restoration.rebuilt {
            Some((rebuilt, version, leaders)) => {
                self.rebuild(rebuilt)?;
                self.upkeep.version = version;
                self.history = History::new(leaders);
            }
            None => drop(self.advance()),
        }
        if let Some(backup) = restoration.backup {
            self.take_backup(backup, is_new_cluster);
        }
        Ok(self.done())
    }

    /// Applies a backup. Its grants and revocations apply only to a new cluster, since existing
    /// nodes have newer ones. Its drains and bundles apply only to a rebuilt cluster, which has
    /// the same nodes and tables.
    fn take_backup(&mut self, backup: CatalogueBackup, is_new_cluster: bool) {
        self.upkeep.settings = backup.settings;
        self.upkeep.keeps_primaries = backup.keeps_primaries;
        self.tenants.merge_backup(backup.tenants);
        let mut added = self.repositories.merge_backup(&backup.repositories);
        added.retain(|name| backup.read_only.contains(name));
        self.read_only.extend(added);
        if is_new_cluster {
            // An earlier attempt may have taken another backup.
            self.awaited_grants = AwaitedGrants::default();
        }
        for table in backup.tables {
            let name = (table.tenant, table.name);
            let is_awaited = is_new_cluster || table.id.is_none();
            if is_awaited && !table.grants.is_empty() && !self.tables.names().contains_key(&name) {
                self.awaited_grants.insert(name, table.grants);
            }
        }
        if is_new_cluster {
            let list = merged(backup.revocations.iter().chain(&self.revocations.list));
            let changed = self.revision;
            self.revocations = Revocations { changed, list };
        } else {
            self.nodes.set_draining(&backup.draining);
            self.rebuild_bundles(backup.bundles);
        }
    }
}

#[cfg(test)]
mod tests {
    use mneme_proto::grant::{Grant, Level};
    use mneme_proto::repository::Repository;
    use mneme_proto::tenant::TenantEdit;

    use super::*;
    use crate::state::command::Command;

    #[test]
    fn grants_follow_the_url_and_go_with_their_tenant() {
        let repository = |name: &str, url: &str, principals: &[&str]| Repository {
            name: name.into(),
            url: url.into(),
            grants: principals
                .iter()
                .map(|name| Grant {
                    principal: (*name).into(),
                    level: Level::Read,
                })
                .collect(),
        };
        let mut state = State::default();
        let mut backup = CatalogueBackup::default();
        state.repositories.add("backups".into(), "/all").unwrap();
        backup.repositories = vec![
            repository("all", "/all", &["ann"]),
            repository("backups", "/red", &["bob"]),
        ];
        let awaited = |state: &mut State| {
            state
                .awaited_grants
                .insert(("red".into(), "t".into()), Vec::new())
        };
        awaited(&mut state);
        state.take_backup(backup, true);
        assert_eq!(
            state.repositories(),
            [repository("backups", "/all", &["ann"])]
        );
        assert_eq!(state.awaited_grants, AwaitedGrants::default());
        awaited(&mut state);
        let name = "red".into();
        let change = TenantChange::default();
        state.apply(Command::EditTenant(TenantEdit::Create { name, change }));
        state.apply(Command::EditTenant(TenantEdit::Drop { name: "red".into() }));
        assert_eq!(state.awaited_grants, AwaitedGrants::default());
    }

    /// I-12: a term that overflows would reuse the ids of the first term.
    #[test]
    fn a_backup_with_impossible_counts_is_refused() {
        let is_taken = |change: fn(&mut CatalogueBackup)| {
            let mut backup = CatalogueBackup::default();
            change(&mut backup);
            check(&backup).is_ok()
        };
        assert!(is_taken(|_| ()));
        assert!(!is_taken(|backup| backup.lineage.revision.0 = u64::MAX));
        assert!(!is_taken(
            |backup| backup.draining = vec![String::new(); NODES_MAX + 1]
        ));
    }
}
