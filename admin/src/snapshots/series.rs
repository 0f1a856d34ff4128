//! The snapshots of all tables in a place: which is the newest, and which can go.

use std::num::NonZeroU32;
use std::time::{Duration, UNIX_EPOCH};

use mneme_proto::snapshot::{Removed, SnapshotInfo, SnapshotState};
use mneme_snapshot::limits::UNFINISHED_KEPT;
use mneme_snapshot::{Coverage, Error, Files, Manifest, surplus};

use super::parallel::OnProgress;
use super::{SnapshotError, Snapshots};

/// Refuses a list with a manifest that cannot be read. `hence` says what follows from that.
fn check_readable(listed: &[SnapshotInfo], hence: &str) -> Result<(), Error> {
    let fault = listed.iter().find_map(|info| info.fault.as_ref());
    fault.map_or(Ok(()), |why| Err(Error::Refused(format!("{why}; {hence}"))))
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

    /// The newest snapshot that a new one of this coverage continues.
    pub(super) fn newest_in_series(
        &self,
        coverage: &Coverage,
    ) -> Result<Option<Manifest>, SnapshotError> {
        let listed = self.list()?;
        let mut series = self.of_all_tables(&listed, |other| coverage.continues(other));
        series.next().transpose()
    }

    /// The newest snapshot of all tables that `client` has taken, of any cluster. Those without a
    /// table come last, because a job may have run in the new cluster before it is restored.
    pub(super) fn newest_of_all(&self, client: Option<&str>) -> Result<Manifest, SnapshotError> {
        let (listed, place) = (self.list()?, self.place());
        let hence = format!("it may be the newest snapshot, so name one as {place}@NAME");
        check_readable(&listed, &hence)?;
        let mut empty = None;
        for found in self.of_all_tables(&listed, |all| all.client.as_deref() == client) {
            match found? {
                found if found.tables.is_empty() => empty = empty.or(Some(found)),
                found => return Ok(found),
            }
        }
        let who = client.map_or("an admin".into(), |name| format!("client '{name}'"));
        let why = format!(
            "{place} has no snapshot of all tables by {who}: see `mneme snapshot list {place}`"
        );
        Ok(empty.ok_or(Error::Refused(why))?)
    }

    /// Like [`Snapshots::prune`], for the series of a snapshot that has just been verified. All
    /// nodes share the reading of the others that stay.
    pub(super) fn prune_series(
        &self,
        (verified, coverage): (&str, &Coverage),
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
                    let why = format!("snapshot '{name}' stays and does not count: {why}");
                    warning.get_or_insert(why);
                    Ok(false)
                }
            }
        };
        let oldest_first = series.iter().rev().collect();
        let old = surplus(oldest_first, keep.get() as usize, is_intact)?;
        let is_stale = |info: &&SnapshotInfo| {
            let begun = UNIX_EPOCH + Duration::from_millis(info.created_ms);
            info.state == SnapshotState::Unfinished
                && begun.elapsed().is_ok_and(|age| age > UNFINISHED_KEPT)
        };
        let stale = listed.iter().filter(is_stale).map(|info| info.name.clone());
        let old = old.iter().rev().map(|manifest| manifest.name.clone());
        let mut removed = self.delete(&Vec::from_iter(old.chain(stale)))?;
        removed.warning = warning.or(removed.warning);
        Ok(removed)
    }
}
