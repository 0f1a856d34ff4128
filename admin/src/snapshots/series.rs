//! Finds and prunes snapshots of all tables. Those that one caller has taken of one cluster form a
//! *series*.

use std::num::NonZeroU32;
use std::time::{Duration, UNIX_EPOCH};

use mneme_proto::snapshot::{Removed, SnapshotInfo, SnapshotState};
use mneme_snapshot::{Coverage, Error, Files, Manifest, kept_unfinished, surplus};

use super::{SnapshotError, Snapshots};
use crate::progress::OnProgress;

/// Fails if a listed manifest cannot be read. `hence` states the consequence for the message.
pub(super) fn check_readable(listed: &[SnapshotInfo], hence: &str) -> Result<(), Error> {
    let fault = listed.iter().find_map(|info| info.fault.as_ref());
    fault.map_or(Ok(()), |why| Err(Error::Refused(format!("{why}; {hence}"))))
}

/// Returns the name of another snapshot that the user may have meant instead of `all[at]`, with the
/// reason, or `None` if the choice is unambiguous. `all` is sorted newest first.
fn rival(all: &[Manifest], at: usize) -> Option<(&str, &'static str)> {
    let own = all.get(at)?.all.as_ref()?;
    let oldest = all
        .iter()
        .rposition(|m| m.all.as_ref().is_some_and(|all| all.continues(own)))?;
    let mut others = all[..=oldest].iter().enumerate();
    others.find_map(|(position, other)| {
        let its = other.all.as_ref()?;
        let continues = its.continues(own);
        let why = if !continues && !other.tables.is_empty() {
            "is of another cluster that ran at the same time"
        } else if continues && position < at {
            "has a newer catalogue and no table"
        } else if continues && its.catalogue.is_some() && own.catalogue.is_none() {
            "has the catalogue"
        } else {
            return None;
        };
        Some((&*other.name, why))
    })
}

impl Snapshots {
    /// Reads the listed snapshots of all tables that `is_wanted` accepts, the newest first.
    fn of_all_tables<'a>(
        &'a self,
        listed: &'a [SnapshotInfo],
        is_wanted: impl Fn(&Coverage) -> bool + 'a,
    ) -> impl Iterator<Item = Result<Manifest, SnapshotError>> + 'a {
        let complete = listed.iter().filter(|i| i.state == SnapshotState::Complete);
        let read = |info: &SnapshotInfo| Manifest::read(self, &info.name).transpose();
        let is_other = move |found: &Manifest| !found.all.as_ref().is_some_and(&is_wanted);
        let all = complete.rev().filter_map(read);
        all.filter(move |found| !found.as_ref().is_ok_and(&is_other))
    }

    /// The newest snapshot in the series that `coverage` belongs to.
    pub(super) fn newest_in_series(
        &self,
        coverage: &Coverage,
    ) -> Result<Option<Manifest>, SnapshotError> {
        let listed = self.list()?;
        let mut series = self.of_all_tables(&listed, |other| coverage.continues(other));
        series.next().transpose()
    }

    /// Returns the newest snapshot of all tables that `client` took of any cluster. Empty snapshots
    /// rank last, because a backup job may have run in a new cluster before its restore.
    pub(super) fn newest_of_all(&self, client: Option<&str>) -> Result<Manifest, SnapshotError> {
        let listed = self.list()?;
        let place = self.place();
        let hence = format!("it may be the newest snapshot, so name one as {place}@NAME");
        check_readable(&listed, &hence)?;
        let all = self.of_all_tables(&listed, |all| all.client.as_deref() == client);
        let mut all: Vec<_> = all.collect::<Result<_, _>>()?;
        let at = all.iter().position(|found| !found.tables.is_empty());
        let at = at.unwrap_or(0);
        let why = match (all.get(at), rival(&all, at)) {
            (Some(_), None) => return Ok(all.swap_remove(at)),
            (Some(Manifest { name, .. }), Some((other, why))) => format!(
                "'{name}' is the newest snapshot with tables, but '{other}' {why}: name one as \
                 {place}@NAME"
            ),
            (None, _) => {
                let who = client.map_or("an admin".into(), |name| format!("client '{name}'"));
                format!(
                    "{place} has no snapshot of all tables by {who}: see `mneme snapshot list \
                     {place}`"
                )
            }
        };
        Err(Error::Refused(why).into())
    }

    /// Like [`Snapshots::prune`], for the series of a snapshot that has just been verified.
    /// Verifying the other snapshots that are kept is spread over all nodes.
    pub(super) fn prune_series(
        &self,
        verified: &str,
        coverage: &Coverage,
        keep: NonZeroU32,
        progress: OnProgress<'_>,
    ) -> Result<Removed, SnapshotError> {
        let listed = self.list()?;
        check_readable(&listed, "it is unknown which files that snapshot needs")?;
        let series = self.of_all_tables(&listed, |other| coverage.continues(other));
        let series: Vec<_> = series.collect::<Result<_, _>>()?;
        let mut warning = None;
        let is_intact = |Manifest { name, .. }: &Manifest| {
            let checked = (name != verified).then(|| self.verify_with(Some(name), progress));
            match checked {
                None | Some(Ok(_)) => Ok(true),
                Some(Err(error @ SnapshotError::Interrupted)) => Err(error),
                Some(Err(why)) => {
                    let why = format!(
                        "snapshot '{name}' failed to verify, so it stays and does not count \
                         towards the number to keep: {why}"
                    );
                    warning.get_or_insert(why);
                    Ok(false)
                }
            }
        };
        let oldest_first = series.iter().rev().collect();
        let old = surplus(oldest_first, keep.get() as usize, is_intact)?;
        let is_stale = |info: &&SnapshotInfo| {
            let begun = UNIX_EPOCH + Duration::from_millis(info.created_ms);
            let age = begun.elapsed().unwrap_or_default();
            info.state == SnapshotState::Unfinished && age > kept_unfinished(&info.name)
        };
        // List again: during the verification, snapshots may have been deleted and names reused.
        let now = self.list()?;
        let is_own = |info: &&SnapshotInfo| series.iter().any(|own| own.name == info.name);
        let complete = listed.iter().filter(|i| i.state == SnapshotState::Complete);
        if let Some(gone) = complete.filter(is_own).find(|info| !now.contains(info)) {
            let why = format!("snapshot '{}' was deleted meanwhile", gone.name);
            return Err(Error::Refused(why).into());
        }
        let stale = now.iter().filter(is_stale).map(|info| info.name.clone());
        let old = old.iter().rev().map(|manifest| manifest.name.clone());
        let mut removed = self.delete(&Vec::from_iter(old.chain(stale)))?;
        removed.warning = warning.or(removed.warning);
        Ok(removed)
    }
}
