//! Publishes versions that are loaded, and abandons those that are not published.

use std::time::Duration;

use mneme_client::ClientError;
use mneme_client::blocking::{Client, Table};
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::TableState;
use mneme_proto::publish::{EraseStep, Switch, check_published};
use mneme_proto::refusal::Refusal;

use super::{Published, check_erasures};
use crate::definition::Meaning;
use crate::incomplete::Mark;
use crate::limits::{PUBLISH_TRIES, SWITCHED_REPLICAS_MAX};
use crate::{AdminError, bulk};

/// A version on its way to [`publish_all`]. Dropping it undoes what was done for it.
pub(crate) struct Loaded<'a> {
    pub(super) client: &'a Client,
    pub(super) table: Table,
    pub(super) switch: Switch,
    /// Whether the publish fails if the table got another version meanwhile. Otherwise it replaces
    /// that version, with a warning.
    pub(super) is_conditional: bool,
    pub(super) is_erasure: bool,
    pub(super) deadline: Duration,
    /// What the table has yet to record.
    pub(super) meaning: Meaning,
    /// Whether the nodes hold the version, and nobody else knows that it should stay.
    pub(super) is_held: bool,
    pub(crate) report: Published,
}

impl Loaded<'_> {
    pub(super) fn record_meaning(&mut self) {
        let warning = std::mem::take(&mut self.meaning).record(self.client, &self.table);
        self.report.warnings.extend(warning);
    }

    pub(crate) const fn generation(&self) -> TableGeneration {
        self.switch.to
    }

    /// Puts the version of an erasure in the place of the previous one, `switch.from`.
    pub(crate) fn replace_previous(mut self) -> Result<TableGeneration, ClientError> {
        let step = EraseStep::ReplacePrevious(self.switch.clone());
        let replaced = self.table.erase_step(step, Some(self.deadline));
        // Unless the catalogue has refused, the version may be in its place.
        self.is_held = matches!(replaced, Err(ClientError::Refused(_)));
        replaced.map(|()| self.switch.to)
    }

    /// Returns whether the table has got another version, which this one will then replace.
    fn follow_table(&mut self) -> Result<bool, AdminError> {
        let now = self.client.table_by_id(self.switch.table)?.map();
        if [self.switch.from, self.switch.to].contains(&now.generation) {
            return Ok(false);
        } else if self.is_conditional {
            check_published(&now.spec, now.generation, self.switch.from)?;
        }
        self.switch.from = now.generation;
        let name = &self.report.full_name;
        self.report.warnings.push(format!(
            "table '{name}' got version {} meanwhile, and this one has replaced it: `mneme table \
             rollback {name}` goes back, and --if-version refuses such a publish",
            now.generation
        ));
        Ok(true)
    }

    /// Replaces an error by its root cause, if an erasure has ended the load or a merge's base was
    /// replaced.
    pub(super) fn explain(&mut self, error: AdminError) -> AdminError {
        if error.refusal().is_some()
            && let Err(cause @ ClientError::Refused(_)) =
                check_erasures(self.client, &self.switch.erasures)
        {
            return cause.into();
        }
        let may_be_late = self.is_conditional && error.refusal().is_some();
        match may_be_late.then(|| self.follow_table()) {
            Some(Err(cause @ AdminError::Refused(_))) => cause,
            _ => error,
        }
    }

    fn into_report(mut self) -> Published {
        self.is_held = false;
        self.record_meaning();
        std::mem::take(&mut self.report)
    }
}

impl Drop for Loaded<'_> {
    fn drop(&mut self) {
        if self.is_held {
            // The error that has led here matters more than a failure of this cleanup.
            let _ = self.table.abandon_load(self.switch.to);
        }
        if !self.report.created {
            return;
        }
        if let Ok(false) = has_other_rows(self.client, &self.table, Some(self.switch.to)) {
            let unmarked = Mark::default();
            bulk::drop_if_unpublished(self.client, &self.report.table, &self.table, unmarked);
        }
    }
}

/// Whether another job has filled the table that was `created` for the version `own`, or has staged
/// a version of it.
pub(crate) fn has_other_rows(
    client: &Client,
    created: &Table,
    own: Option<TableGeneration>,
) -> Result<bool, ClientError> {
    let now = client.table_by_id(created.id())?;
    let staged = now.versions()?.staged;
    Ok(now.state() != TableState::Loading || staged.iter().any(|one| Some(one.generation) != own))
}

/// Publishes all versions that are not to stay staged, or none. Returns the reports in order.
pub(crate) fn publish_all(mut all: Vec<Loaded<'_>>) -> Result<Vec<Published>, AdminError> {
    let mut wanted = Vec::from_iter(all.iter_mut().filter(|loaded| !loaded.report.staged));
    let mut rest = &mut wanted[..];
    let mut done = None;
    while !rest.is_empty() {
        let mut replicas = 0;
        let fits = |loaded: &&&mut Loaded<'_>| {
            replicas += loaded.switch.replicas.len();
            replicas <= SWITCHED_REPLICAS_MAX
        };
        let count = rest.iter().take_while(fits).count().max(1);
        let some;
        (some, rest) = rest.split_at_mut(count);
        switch(some).map_err(|error| done.iter().fold(error, AdminError::about))?;
        let last = &some[count - 1].report.full_name;
        done = Some(format!("only the tables up to '{last}' have switched"));
        if let Some(next) = rest.first_mut() {
            next.report.warnings.push(format!(
                "table '{}' and those after it switched later than those before, because one \
                 command holds at most {SWITCHED_REPLICAS_MAX} copies of shards",
                next.report.full_name
            ));
        }
    }
    Ok(all.into_iter().map(Loaded::into_report).collect())
}

/// Publishes versions by one command. The command is repeated if the table of an unconditional
/// version got another version meanwhile.
fn switch(all: &mut [&mut Loaded<'_>]) -> Result<(), AdminError> {
    let mut tries = 1..PUBLISH_TRIES;
    loop {
        let switches = all.iter().map(|loaded| loaded.switch.clone()).collect();
        let (first, deadline) = (&all[0], Some(all[0].deadline));
        let published = if first.is_erasure {
            (first.table).erase_step(EraseStep::Replace(first.switch.clone()), deadline)
        } else {
            first.client.publish_all(switches, deadline)
        };
        if let Err(ClientError::Refused(Refusal::Conflict { .. })) = published {
            let mut has_changed = false;
            for loaded in all.iter_mut() {
                has_changed |= loaded.follow_table()?;
            }
            if has_changed && tries.next().is_some() {
                continue;
            }
        }
        // Unless the catalogue has refused, the versions may be published.
        if !matches!(published, Err(ClientError::Refused(_))) {
            all.iter_mut().for_each(|loaded| loaded.is_held = false);
        }
        return Ok(published?);
    }
}
