//! The grants that a snapshot of all tables has for the tables that are restored from it.

use mneme_client::blocking::Client;
use mneme_proto::grant::Grant;
use mneme_snapshot::Manifest;

use super::Restore;
use super::all::read_backup;
use super::target::Target;
use crate::snapshots::{SnapshotError, Snapshots};

impl Restore {
    /// Stores the snapshot's grants in each target that will get them, or will get a warning that
    /// they are missing.
    pub(super) fn find_grants(
        &self,
        client: &Client,
        snapshots: &Snapshots,
        manifest: &Manifest,
        targets: &mut [Target<'_>],
    ) -> Result<(), SnapshotError> {
        let is_admin = client.name_unless_admin().is_none();
        let is_wanted = |target: &Target<'_>| {
            let is_renamed = target.spec.full_name() != target.stored.spec.full_name();
            self.grants || target.is_first_fill && !is_renamed && !self.all
        };
        let backup = if is_admin && (self.grants || targets.iter().any(is_wanted)) {
            read_backup(snapshots, manifest)
        } else {
            Ok(None)
        };
        let backup = match backup {
            Ok(Some(backup)) => backup,
            // The rows do not depend on that file.
            Ok(None) | Err(_) if !self.grants => return Ok(()),
            Err(error) => return Err(error),
            Ok(None) => {
                let why =
                    "--grants needs the role admin, and a snapshot that an admin took with --all";
                return Err(SnapshotError::Options(why.into()));
            }
        };
        for target in targets.iter_mut().filter(|target| is_wanted(target)) {
            let spec = &target.stored.spec;
            let mut tables = backup.tables.iter();
            let own = tables.find(|own| (&own.tenant, &own.name) == (&spec.tenant, &spec.name));
            target.grants = own.map(|own| own.grants.clone()).unwrap_or_default();
        }
        Ok(())
    }
}

impl Target<'_> {
    /// With `applies`, gives the table the stored grants that it lacks. Otherwise warns that they
    /// are missing.
    pub(super) fn restore_grants(
        &mut self,
        client: &Client,
        applies: bool,
    ) -> Result<(), SnapshotError> {
        if self.grants.is_empty() {
            return Ok(());
        }
        let name = self.spec.full_name();
        let present = client.grants(&name)?;
        let mut commands = Vec::new();
        for grant in std::mem::take(&mut self.grants) {
            let (principal, level) = (&grant.principal, grant.level);
            let command = format!("`mneme grant {name} {principal} {level}`");
            let covers = |own: &Grant| own.principal == *principal && own.level >= level;
            if present.iter().any(covers) {
                continue;
            } else if !applies {
                commands.push(command);
            } else if let Err(error) = client.grant(&name, principal, Some(level)) {
                self.warnings.push(format!("{command} has failed: {error}"));
            }
        }
        if !commands.is_empty() {
            self.warnings.push(format!(
                "table '{name}' lacks the grants that it had, which --grants restores: unless they \
                 were revoked since, run {}",
                commands.join(", ")
            ));
        }
        Ok(())
    }
}
