//! Erases rows from one table and its versions.
//!
//! A round plans first, then replaces the published and the previous version, and deletes the
//! others last. It deletes them earlier only to make room, and only if the new version is then
//! known to fit.

use mneme_client::blocking::{Client, Table};
use mneme_client::{PushMode, Refusal, Values};
use mneme_files::RowKeys;
use mneme_proto::control::SealedVersion;
use mneme_proto::ids::TableGeneration;
use mneme_proto::map::{TableMap, TableState};
use mneme_proto::publish::{EraseStep, FoundRows};
use mneme_proto::schema::TableKind;
use mneme_proto::version::CLUSTER_VERSION_SIXTH;

use super::{Erase, ErasedTable, name_of};
use crate::bulk::{self, Batch, ConvertedRows, Keys, RowSink, RowSource};
use crate::limits::{ERASURE_PUSH_DEADLINE, ERASURE_ROUNDS_MAX};
use crate::progress::{OnProgress, report};
use crate::version::{Began, Changes, MergedRows, NewVersion, Target, VersionOptions};
use crate::{AdminError, Progress, Refused, capacity, holders_text, keyed};

/// The version under which nodes search the mutable rows that the first version replaced.
const KEPT_MUTABLE: TableGeneration = TableGeneration(0);

/// The versions and loads, other than the published version, that a round will remove.
#[derive(Default)]
struct Releases {
    /// The running loads, whose rows are not known, and those of other erasures.
    loads: Vec<TableGeneration>,
    staged: Vec<TableGeneration>,
    previous: Option<TableGeneration>,
    /// The previous version and the keys that it holds, if it is rewritten and not deleted.
    rewritten: Option<(TableGeneration, Vec<u64>)>,
    mutable: bool,
}

impl Releases {
    const fn has_versions(&self) -> bool {
        self.previous.is_some() || !self.staged.is_empty()
    }
}

pub(super) struct TableErasure<'a> {
    erase: &'a Erase,
    client: &'a Client,
    table: &'a Table,
    keys: &'a RowKeys,
    options: VersionOptions,
    /// The changes made so far.
    pub(super) done: ErasedTable,
    pub(super) warnings: Vec<String>,
}

impl<'a> TableErasure<'a> {
    pub(super) fn new(
        erase: &'a Erase,
        client: &'a Client,
        table: &'a Table,
        keys: &'a RowKeys,
    ) -> Self {
        let options = VersionOptions {
            deadline: erase.deadline,
            is_erasure: true,
            ..VersionOptions::default()
        };
        let done = ErasedTable {
            table: name_of(table),
            ..ErasedTable::default()
        };
        Self {
            erase,
            client,
            table,
            keys,
            options,
            done,
            warnings: Vec::new(),
        }
    }

    /// Erases the rows, and adds to `remaining` what may still hold them.
    pub(super) fn run(
        &mut self,
        remaining: &mut Vec<String>,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        self.step(EraseStep::Announce(self.keys.numbers.len() as u64))?;
        let name = self.done.table.clone();
        let mut rounds = 0..ERASURE_ROUNDS_MAX;
        // A publish, a seal or a rollback may bring the rows back during a round.
        loop {
            let mut left = Vec::new();
            let is_settled = self.round(&mut left, progress)? || self.erase.dry_run;
            if !is_settled && rounds.next().is_some() {
                continue;
            }
            remaining.append(&mut left);
            if !is_settled {
                remaining.push(format!(
                    "table '{name}' keeps getting new versions: stop the job that publishes them"
                ));
            }
            break;
        }
        for node in self.table.confirm_erasure()? {
            remaining.push(format!(
                "node '{node}' keeps a removed copy of table '{name}', until the table has all its \
                 copies again: see `mneme status`"
            ));
        }
        remaining.extend(self.views()?);
        Ok(())
    }

    /// Erases from all versions of the table. Returns false if the table got another version
    /// meanwhile.
    fn round(
        &mut self,
        left: &mut Vec<String>,
        progress: OnProgress<'_>,
    ) -> Result<bool, AdminError> {
        report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
        let before = self.map()?;
        let mut releases = self.plan_releases(&before, left)?;
        let base = before.generation;
        let is_sealed = base.0 != 0 && before.state != TableState::Loading;
        let found = if is_sealed {
            self.search_published(base, &releases)?
        } else {
            Vec::new()
        };
        // The search may have taken long, and nothing has been deleted yet.
        report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
        for load in std::mem::take(&mut releases.loads) {
            if self.abandon(load, left)? {
                self.done.ended_loads.push(load.0);
            }
        }
        if self.map()?.generation != base && !self.erase.dry_run {
            return Ok(false);
        }
        if let Some((previous, keys)) = &releases.rewritten {
            let rows = self.merge(*previous, keys, true, progress)?;
            let staged = self.staged_of(&releases)?;
            self.check_room(&rows, &staged)?;
        }
        if !found.is_empty() {
            self.replace_published(base, &found, &mut releases, left, progress)?;
        } else if !is_sealed && before.state != TableState::Loading {
            self.delete(progress)?;
        }
        self.release_versions(&mut releases, left)?;
        if let Some((previous, keys)) = &releases.rewritten {
            self.replace_previous(*previous, keys, progress)?;
        }
        if releases.mutable {
            self.step(EraseStep::ReleaseMutable)?;
            self.done.released_mutable = true;
        }
        // From here on, jobs that began earlier are refused. Any version that they have already
        // published is in the next map.
        self.step(EraseStep::End(()))?;
        let after = self.map()?;
        Ok(after.generation == base
            && [before.previous, TableGeneration(0)].contains(&after.previous)
            && after.loads.iter().all(|load| before.loads.contains(load)))
    }

    fn map(&self) -> Result<TableMap, AdminError> {
        Ok(self.client.table_by_id(self.table.id())?.map())
    }

    fn step(&self, step: EraseStep) -> Result<(), AdminError> {
        if !self.erase.dry_run {
            self.table.erase_step(step, None)?;
        }
        Ok(())
    }

    fn find(&self, version: TableGeneration) -> Result<FoundRows, AdminError> {
        let deadline = Some(self.options.deadline());
        Ok((self.table).find_rows(version, &self.keys.numbers, deadline)?)
    }

    fn is_whole(&self, found: &FoundRows) -> bool {
        found.shards.len() == self.table.spec().shards as usize
    }

    /// Whether a version is known to hold a key. One that could not be searched is named in `left`,
    /// with the `option` of `table release` that deletes it.
    fn holds(
        &self,
        version: TableGeneration,
        found: &FoundRows,
        option: &str,
        left: &mut Vec<String>,
    ) -> bool {
        if found.keys.is_empty() && !self.is_whole(found) {
            let name = &self.done.table;
            let what = match version {
                KEPT_MUTABLE => "the kept mutable rows".into(),
                _ => format!("version {version}"),
            };
            left.push(format!(
                "{what} of table '{name}' could not be searched in full: wait until its nodes are \
                 up and have read their files, or delete all those rows with `mneme table release \
                 {name} {option}`"
            ));
        }
        !found.keys.is_empty()
    }

    /// Searches all but the served rows. Changes nothing.
    fn plan_releases(
        &self,
        map: &TableMap,
        left: &mut Vec<String>,
    ) -> Result<Releases, AdminError> {
        let mut releases = Releases::default();
        let staged = self.table.versions()?.staged;
        for &load in &map.loads {
            if map.options.erasure_loads.contains(&load) {
                releases.loads.push(load);
                continue;
            }
            // The catalogue does not list a staged version while one of its nodes restarts.
            let found = self.find(load)?;
            if !found.has_files && staged.iter().all(|own| own.generation != load) {
                releases.loads.push(load);
            } else if self.holds(load, &found, "--staged", left) {
                releases.staged.push(load);
            }
        }
        if map.options.replaced.is_some()
            && self.holds(KEPT_MUTABLE, &self.find(KEPT_MUTABLE)?, "--mutable", left)
        {
            releases.mutable = self.erase.release_mutable;
            if !releases.mutable {
                left.push(format!(
                    "table '{}' still has these keys in the mutable rows that its first version \
                     replaced: --release-mutable deletes all of those, with their optimizer state",
                    self.done.table
                ));
            }
        }
        if map.previous.0 == 0 {
            return Ok(releases);
        }
        let found = self.find(map.previous)?;
        if !self.holds(map.previous, &found, "--previous", left) {
            return Ok(releases);
        } else if self.erase.release_previous {
            releases.previous = Some(map.previous);
        } else if !self.client.has_cluster_version(CLUSTER_VERSION_SIXTH)? {
            let remedy = "its previous version has the rows, and rewriting that needs cluster \
                          version 6: upgrade the servers and run `mneme cluster finalize`, or \
                          give up the rollback with --release-previous";
            let state = "kept with a rollback";
            return Err(Refusal::table_state(&self.done.table, state, remedy).into());
        } else {
            releases.rewritten = Some((map.previous, found.keys));
        }
        Ok(releases)
    }

    /// Returns the keys that the published version holds. Fails if that version is incomplete: it
    /// could not be copied, and the versions in `releases` might be the only complete ones.
    fn search_published(
        &self,
        base: TableGeneration,
        releases: &Releases,
    ) -> Result<Vec<u64>, AdminError> {
        let found = self.find(base)?;
        if !self.is_whole(&found) {
            // This names a dead node or a lost shard, if that is the cause.
            self.table.serving_nodes()?;
            let why = "its nodes have not read all of its published version: see `mneme status`";
            return Err(Refusal::unavailable(why).into());
        }
        let changes_others = releases.has_versions() || releases.rewritten.is_some();
        if !found.keys.is_empty() || changes_others || releases.mutable {
            capacity::scrub_if_on_disk(self.client, self.table)?;
            if capacity::has_bad_blocks(self.client, self.table)? {
                let name = &self.done.table;
                let remedy = format!(
                    "`mneme table scrub {name}` names the files with bad blocks: put them back, \
                     or import the table again; `mneme export --partial` saves the other rows"
                );
                return Err(Refusal::table_state(name, "damaged", remedy).into());
            }
        }
        Ok(found.keys)
    }

    /// Ends a load or deletes a staged version. Returns false if it stays, and names it in `left`.
    fn abandon(&self, load: TableGeneration, left: &mut Vec<String>) -> Result<bool, AdminError> {
        if self.erase.dry_run {
            return Ok(true);
        }
        self.table.abandon_load(load)?;
        let stays = self.map()?.loads.contains(&load);
        let name = &self.done.table;
        if stays {
            left.push(format!(
                "no node has released version {load} of table '{name}'"
            ));
        }
        Ok(!stays)
    }

    /// Deletes the staged and the previous version of `releases`, and takes them out of it.
    fn release_versions(
        &mut self,
        releases: &mut Releases,
        left: &mut Vec<String>,
    ) -> Result<(), AdminError> {
        for staged in std::mem::take(&mut releases.staged) {
            if self.abandon(staged, left)? {
                self.done.released_staged.push(staged.0);
            }
        }
        if let Some(previous) = releases.previous.take() {
            self.step(EraseStep::ReleasePrevious(previous))?;
            self.done.released_previous = Some(previous.0);
        }
        Ok(())
    }

    fn delete(&mut self, progress: OnProgress<'_>) -> Result<(), AdminError> {
        let (spec, all) = (self.table.spec(), &self.keys.numbers);
        let rows = spec.dense_layout().map(|layout| layout.rows());
        let may_have_row = |at: &usize| rows.is_none_or(|rows| all[*at] < rows);
        let deadline = self.erase.deadline.or(Some(ERASURE_PUSH_DEADLINE));
        let stride = spec.row_bytes() as usize;
        for batch in bulk::batch_ranges(all.len(), stride) {
            let now = Progress::new(batch.start as u64, all.len() as u64);
            report(progress, now, AdminError::Interrupted)?;
            let keys = self.keys.select(batch.filter(may_have_row));
            self.done.rows += if self.erase.dry_run {
                keyed::served_rows(self.table, &keys, deadline)?
            } else {
                let options = bulk::push_settings(false, deadline);
                let pushed =
                    keyed::push(self.table, PushMode::Delete, &keys, Values::None, options);
                if pushed.is_err() {
                    // This names a dead node, if that is the cause.
                    self.table.serving_nodes()?;
                }
                pushed?.rows
            };
        }
        Ok(())
    }

    /// Plans a copy of the version `base` without the rows of the `found` keys. Changes nothing.
    fn merge(
        &self,
        base: TableGeneration,
        found: &[u64],
        is_previous: bool,
        progress: OnProgress<'_>,
    ) -> Result<MergedRows<'a>, AdminError> {
        let all = &self.keys.numbers;
        let is_found = |at: &usize| found.binary_search(&all[*at]).is_ok();
        let keys = self.keys.select((0..all.len()).filter(is_found));
        let spec = self.table.spec();
        let (deleted, reset) = match spec.kind {
            TableKind::Hashed => (keys, Vec::new()),
            TableKind::Dense { .. } => (RowKeys::default(), keys.numbers),
        };
        let mut reset = DefaultRows(reset, spec.default_row());
        let changes = Changes {
            base,
            rows: ConvertedRows::new(&mut reset, None),
            deleted: &deleted,
            dense_rows: None,
            deadline: self.options.deadline(),
        };
        MergedRows::plan_from(self.client, self.table, changes, is_previous, progress)
    }

    fn staged_of(&self, releases: &Releases) -> Result<Vec<SealedVersion>, AdminError> {
        let mut staged = self.table.versions()?.staged;
        staged.retain(|own| releases.staged.contains(&own.generation));
        Ok(staged)
    }

    /// Checks that `rows` fit beside the table's versions, once the `staged` ones are deleted.
    fn check_room(
        &self,
        rows: &MergedRows<'_>,
        staged: &[SealedVersion],
    ) -> Result<(), AdminError> {
        let check = |without_previous| {
            let Self { client, table, .. } = *self;
            capacity::check_version_room(client, table, &rows.incoming, without_previous, staged)
        };
        let error = match check(false) {
            Err(error) if is_lack_of_room(&error) && self.map()?.previous.0 != 0 => error,
            checked => return checked,
        };
        check(true)?;
        let refusal = error
            .refusal()
            .expect("a lack of room is a refusal")
            .clone();
        let lack = match refusal {
            Refusal::OverQuota { .. } => "its tenant's quota has",
            _ => "its nodes have",
        };
        let line = format!(
            "{lack} no room for a copy without the rows, beside the published and the previous \
             version: make room, or give up the rollback with --release-previous"
        );
        Err(Refused::new(line, refusal).into())
    }

    /// Replaces the published version by a copy without the rows of the `found` keys.
    fn replace_published(
        &mut self,
        base: TableGeneration,
        found: &[u64],
        releases: &mut Releases,
        left: &mut Vec<String>,
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        let mut rows = self.merge(base, found, false, progress)?;
        let Self { client, table, .. } = *self;
        let merged = capacity::check_version_room(client, table, &rows.incoming, false, &[])
            .and_then(|()| self.publish(base, &mut rows, progress));
        self.done.new_version = match merged {
            Err(error) if is_lack_of_room(&error) => {
                let staged = self.staged_of(releases)?;
                let previous = Some(self.map()?.previous).filter(|own| own.0 != 0);
                if self.erase.release_previous && previous.is_some() {
                    capacity::check_version_room(client, table, &rows.incoming, true, &staged)?;
                    if staged.is_empty() || self.check_room(&rows, &staged).is_err() {
                        releases.previous = previous;
                    }
                } else {
                    self.check_room(&rows, &staged)?;
                }
                if !releases.has_versions() {
                    return Err(error);
                }
                report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
                self.release_versions(releases, left)?;
                self.warnings.push(format!(
                    "table '{}' has no room for one more version, so others are deleted before \
                     the published one is replaced",
                    self.done.table
                ));
                self.publish(base, &mut rows, progress)?
            }
            merged => merged?,
        };
        self.done.replaced_version = Some(base.0);
        self.done.rows += found.len() as u64;
        Ok(())
    }

    /// Replaces the previous version by a copy without the rows of the `found` keys.
    fn replace_previous(
        &mut self,
        previous: TableGeneration,
        found: &[u64],
        progress: OnProgress<'_>,
    ) -> Result<(), AdminError> {
        if !self.erase.dry_run {
            let mut rows = self.merge(previous, found, true, progress)?;
            // The readers of the version that was just replaced may still hold its memory.
            capacity::retry_if_emptied(self.done.has_changed(), || {
                report(progress, Progress::new(0, 0), AdminError::Interrupted)?;
                self.check_room(&rows, &[])
            })?;
            let version = self.successor_of(previous);
            version
                .load(&mut rows, false, progress)?
                .replace_previous()?;
        }
        self.done.replaced_previous = Some(previous.0);
        Ok(())
    }

    fn successor_of(&self, version: TableGeneration) -> NewVersion<'_> {
        let began = Began {
            version,
            ..Began::default()
        };
        let target = Target::Existing(self.table.clone(), began);
        NewVersion::new(self.client, &self.done.table, target, &self.options)
    }

    /// Publishes `rows` in place of the version `base`. Returns the new version, or `None` in a dry
    /// run.
    fn publish(
        &self,
        base: TableGeneration,
        rows: &mut MergedRows<'_>,
        progress: OnProgress<'_>,
    ) -> Result<Option<u64>, AdminError> {
        if self.erase.dry_run {
            return Ok(None);
        }
        let published = self.successor_of(base).publish(rows, progress)?;
        Ok(Some(published.generation))
    }

    /// Names the views of versions that are gone, or in a dry run would be.
    fn views(&self) -> Result<Option<String>, AdminError> {
        let map = self.map()?;
        if map.spec.kind == TableKind::Hashed {
            return Ok(None);
        }
        let mut holders = self.client.view_holders(Some(map.table), None, false)?;
        let done = &self.done;
        let given_up = [
            done.replaced_version,
            done.replaced_previous,
            done.released_previous,
        ];
        holders.retain(|view| {
            ![map.generation, map.previous].contains(&view.generation)
                || given_up.contains(&Some(view.generation.0))
        });
        let name = &self.done.table;
        Ok((!holders.is_empty()).then(|| {
            format!(
                "views of {} read old versions of table '{name}': close them, or end them with \
                 `mneme table views {name} --force`",
                holders_text(&holders)
            )
        }))
    }
}

fn is_lack_of_room(error: &AdminError) -> bool {
    matches!(
        error.refusal(),
        Some(Refusal::Limit { .. } | Refusal::OverQuota { .. })
    )
}

/// Row ids of a dense table, and the row that each gets.
struct DefaultRows(Vec<u64>, Vec<u8>);

impl RowSource<AdminError> for DefaultRows {
    fn total_rows(&self) -> u64 {
        self.0.len() as u64
    }

    fn send_to(&mut self, sink: RowSink<'_, AdminError>) -> Result<(), AdminError> {
        let Self(ids, row) = self;
        bulk::batch_ranges(ids.len(), row.len()).try_for_each(|batch| {
            let rows = row.repeat(batch.len());
            sink(&Batch::new(Keys::Integers(ids[batch].to_vec()), rows))
        })
    }
}
