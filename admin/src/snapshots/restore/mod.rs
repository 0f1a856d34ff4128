//! Restores the tables of a snapshot.
//!
//! `all` first fills a new cluster's catalogue, if that is asked for. The plan changes nothing, and
//! a dry run ends with it: `target` checks each table, and `room` all of them together.
//!
//! Then `target` creates or empties each table, which stays marked until all are complete. `fill`
//! moves the rows, and `version` gives them to the loader of sealed versions, which are all
//! published at the end. If that fails, the tables that the restore has created are dropped.
//! `bundles` restores the records of bundles last.

mod all;
mod bundles;
mod erasures;
mod fill;
mod grants;
mod room;
pub(super) mod staging;
mod target;
mod version;

use std::cmp::Reverse;
use std::ops::ControlFlow;

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal};
use mneme_files::RowKeys;
use mneme_host::sort::SharedSort;
use mneme_proto::bundle::BundleRecord;
use mneme_proto::schema::{TableSpec, TierChoice};
use mneme_snapshot::{Manifest, StoredTable};

use super::parallel::Tally;
use super::{Restored, RestoredTable, SnapshotError, SnapshotRef, Snapshots};
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::{as_listed, in_full};
use crate::version::{self as loader, Began, Loaded, NewVersion, VersionOptions, version_setters};
use crate::{Removals, capacity};
use fill::Filler;
use room::Room;
use target::Target;
use version::StoredRows;

/// A restore of a snapshot, with the options of `mneme snapshot restore`.
#[derive(Debug, Clone)]
#[must_use]
pub struct Restore {
    from: SnapshotRef,
    tables: Vec<String>,
    /// Pairs of old and new table names. The old name may be `None` if there is one table.
    names: Vec<(Option<String>, String)>,
    all: bool,
    replace: bool,
    seal: bool,
    grants: bool,
    rows_only: bool,
    allow_erased: bool,
    /// The erased keys of tables. The name may be `None` if there is one table.
    erased_keys: Vec<(Option<String>, RowKeys)>,
    hash_ids: bool,
    dry_run: bool,
    replicas: Option<u32>,
    nodes: Option<u32>,
    tier: Option<TierChoice>,
    version: VersionOptions,
    bundle: Option<bundles::IntoBundle>,
}

impl Restore {
    /// A restore of all tables of a snapshot. Given a directory or repository, it uses the newest.
    /// New tables have the snapshot's shards by default. All sealed versions are published at once.
    pub fn new(from: impl Into<SnapshotRef>) -> Self {
        Self {
            from: from.into(),
            tables: Vec::new(),
            names: Vec::new(),
            all: false,
            replace: false,
            seal: false,
            grants: false,
            rows_only: false,
            allow_erased: false,
            erased_keys: Vec::new(),
            hash_ids: false,
            dry_run: false,
            replicas: None,
            nodes: None,
            tier: None,
            version: VersionOptions::default(),
            bundle: None,
        }
    }

    setters! {
        /// Restores all that [`SnapshotAll`](super::SnapshotAll) has taken. Without a name that is
        /// the caller's newest such snapshot. For the role `admin`, a cluster that has never had a
        /// table first gets the tenants, quotas, grants, repositories, revocations and settings.
        pub fn all(bool);
        /// Replaces the rows of tables that exist. They keep their shards, copies, limits and
        /// grants.
        pub fn replace(bool);
        /// Restores all tables, even mutable ones, as sealed versions without optimizer state.
        pub fn seal(bool);
        /// Gives the tables the grants that a snapshot of all tables has for them, although some
        /// may have been revoked since. It needs the role `admin`.
        pub fn grants(bool);
        /// Leaves the optimizer state and the ages of rows out, so that a table that is replaced
        /// may have another optimizer. The rows pass through this process.
        pub fn rows_only(bool);
        /// Takes a snapshot that is older than an erasure of one of its tables, with a warning,
        /// although that brings the erased rows back.
        pub fn allow_erased(bool);
        /// Tables of integer keys have the string ids of [`Restore::erased_keys`] under their
        /// [`string_key`](mneme_client::string_key), as the hashed tables of torch's `attach` do.
        pub fn hash_ids(bool);
        /// Changes nothing: makes the checks that come before the first change, and says what would
        /// be restored.
        pub fn dry_run(bool);
        /// The copies of each shard of new tables. By default they are as in the snapshot.
        pub fn replicas(impl Into<Option<u32>>);
        /// The nodes that each copy of a new table is placed on. A snapshot does not record them.
        pub fn nodes(impl Into<Option<u32>>);
        /// The memory tier of new tables. By default it is as in the snapshot.
        pub fn tier(impl Into<Option<TierChoice>>);
    }

    version_setters!(version);

    /// Refuses a snapshot that is older than an erasure of one of its tables. That is the default,
    /// and only [`Restore::allow_erased`] turns it off.
    pub const fn refuse_erased(mut self, refuse_erased: bool) -> Self {
        self.allow_erased &= !refuse_erased;
        self
    }

    /// Leaves the rows of these keys out of a table, so that the snapshot may be older than their
    /// erasure. List all keys that were erased since: mneme cannot check that.
    ///
    /// `table` is its old or its new name, or `BUNDLE:TABLE`. It may be `None` if there is one
    /// table. A dense row becomes what an erasure makes of it.
    pub fn erased_keys<'a>(
        mut self,
        table: impl Into<Option<&'a str>>,
        keys: impl Into<RowKeys>,
    ) -> Self {
        let table = table.into().map(str::to_owned);
        self.erased_keys.push((table, keys.into()));
        self
    }

    /// Restores only these tables, by their names in the snapshot.
    pub fn tables(self, tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        let tables = tables.into_iter().map(Into::into).collect();
        Self { tables, ..self }
    }

    /// Restores the table `old` under the name `new`. `old` may be `None` if there is one table.
    pub fn rename<'a>(mut self, old: impl Into<Option<&'a str>>, new: &str) -> Self {
        self.names
            .push((old.into().map(str::to_owned), new.to_owned()));
        self
    }

    /// Restores the tables.
    ///
    /// # Errors
    /// [`SnapshotError::Refused`] if a table exists, is protected, does not fit or was erased since
    /// the snapshot; no table has changed then. After a later failure the message says what has
    /// become of the tables.
    pub fn run(&self, client: &Client) -> Result<Restored, SnapshotError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Restore::run`]. `progress` is called meanwhile, and may stop the restore.
    ///
    /// # Errors
    /// As [`Restore::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Restored, SnapshotError> {
        let snapshots = Snapshots::open(client, &self.from.place)?.deadline(self.version.deadline);
        let manifest = self.manifest(client, &snapshots)?;
        let snapshot = snapshots.reference(&manifest.name);
        if self.all && client.is_new_cluster()? {
            // Filling the catalogue is the first change.
            self.check_stored(client, &snapshots, &manifest)?;
        }
        let (has_catalogue, mut warnings) =
            self.begin_with_catalogue(client, &snapshots, &manifest)?;
        let bundles = self.saved_bundles(client, &snapshots, &manifest)?;
        let mut targets = self.targets(client, &manifest, &bundles)?;
        let erased = self.check_erasures(client, &snapshots, &manifest, &mut targets)?;
        let mut filler = Filler {
            client,
            snapshots: &snapshots,
            tally: Tally::new(0).into(),
            deadline: self.version.deadline(),
        };
        for target in &mut targets {
            target.find_left_out(self, &filler, progress)?;
        }
        if !has_catalogue {
            self.find_grants(client, &snapshots, &manifest, &mut targets)?;
        }
        let by_turns = self.needs_turns(client, &snapshot, &mut targets)?;
        warnings.extend(by_turns.then(|| BY_TURNS.into()));
        // Before existing rows are deleted, verify the snapshot and protect it from deletion.
        let is_at_stake = |target: &&Target<'_>| by_turns || self.dry_run || target.loses_rows();
        let at_stake = Vec::from_iter(targets.iter().filter(is_at_stake).map(|own| own.stored));
        for target in targets.iter().filter(|target| target.loses_rows()) {
            target.check_path(client, &snapshots)?;
        }
        let is_held = !at_stake.is_empty() && !self.dry_run;
        let _held = is_held.then(|| snapshots.hold(&manifest.name));
        snapshots.verify_tables(&at_stake, progress)?;
        if !self.dry_run {
            for line in &erased {
                // A restore that is interrupted or killed has no report.
                tracing::warn!("{line}, even if this restore is interrupted");
            }
            filler.tally = Tally::new(targets.iter().map(|own| own.stored.rows()).sum()).into();
            let filled = self.fill_all(&filler, &mut targets, by_turns, progress);
            filled.map_err(|error| error.during(target::undo(client, &targets)))?;
            let mut mutable = targets.iter().filter(|target| !target.is_sealed);
            mutable.try_for_each(|target| target.complete(client))?;
        }
        let late = erasures::late_warnings(client, &manifest, &targets);
        warnings.extend(erased.into_iter().filter(|line| !late.contains(line)));
        warnings.extend(late);
        let table = |target: &Target<'_>| RestoredTable {
            table: target.name.clone(),
            tenant: target.spec.tenant.clone(),
            listed_name: as_listed(client, &target.name),
            rows: target.source().rows(),
            shards: target.spec.shards,
            state: if !target.is_sealed {
                "mutable"
            } else if self.version.no_publish {
                "waiting"
            } else {
                "sealed"
            },
            replaced: target.existing.is_some(),
            generation: target.version.as_ref().map(|own| own.generation),
            quantized: target.version.as_ref().and_then(|own| own.quantized),
        };
        let tables = targets.iter().map(table).collect();
        warnings.extend(targets.into_iter().flat_map(Target::into_warnings));
        if !self.dry_run {
            warnings.extend(self.restore_bundles(client, bundles, has_catalogue)?);
        }
        Ok(Restored {
            snapshot,
            name: manifest.name.clone(),
            tables,
            catalogue: has_catalogue,
            dry_run: self.dry_run,
            warnings,
        })
    }

    /// Checks the room for all tables. Returns whether their versions fit only one after the other.
    fn needs_turns(
        &self,
        client: &Client,
        snapshot: &str,
        targets: &mut [Target<'_>],
    ) -> Result<bool, SnapshotError> {
        if let Some(open) = self.bundle.as_ref().and_then(|into| into.replaced.as_ref()) {
            return room::check_room_instead_of(client, snapshot, targets, open).map(|()| false);
        }
        match room::check_room(client, snapshot, targets) {
            Ok(()) => Ok(false),
            Err(error) if self.version.no_publish || !error.is_lack_of_room() => Err(error),
            Err(error) if room::check_room_by_turns(client, snapshot, targets).is_err() => {
                let mut tables = targets.iter().filter_map(|own| own.existing.as_ref());
                let staged = tables.find_map(loader::staged_line);
                Err(staged.iter().fold(error, SnapshotError::during))
            }
            Err(_) => Ok(true),
        }
    }

    /// Fills the mutable tables and loads the sealed versions, and then publishes those together.
    /// `by_turns` publishes each before the next is loaded.
    fn fill_all(
        &self,
        filler: &Filler<'_>,
        targets: &mut [Target<'_>],
        by_turns: bool,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let client = filler.client;
        let mut room = Room::default();
        let options = Vec::from_iter(targets.iter().map(|own| self.version_of(own.stored)));
        let mut loaded = Vec::new();
        let mutable = targets.iter().filter(|own| !own.is_sealed);
        let erasures = Vec::from_iter(mutable.flat_map(|own| own.erasures.clone()));
        // New tables go first, so that none is refused after another was emptied. So do the largest
        // shards, because small ones that are spread evenly leave no room for them.
        let mut order = Vec::from_iter(targets.iter_mut().zip(&options));
        order.shared_sort_by_key(|(own, _)| {
            let shard_bytes = own.copy_bytes() / u64::from(own.spec.shards.max(1));
            (own.existing.is_some(), Reverse(shard_bytes))
        });
        for (target, options) in order {
            room.take(client, target.copy_bytes())?;
            // An erasure may have come while the snapshot was verified or other tables were filled.
            loader::check_erasures(client, &target.erasures)?;
            let table = target.open(client, by_turns, filler.tally.shown(progress))?;
            if target.existing.is_none() {
                // A new table takes over the last erasure of a dropped one.
                target.began = Began::of(&table.map());
            }
            target.restore_grants(client, self.grants)?;
            if !target.is_sealed {
                filler.fill(target, &table, progress)?;
                target.mark.check(&table)?;
                let uncounted = fill::check_rows(target, &table)?;
                target.warnings.extend(uncounted);
                // The table is new or was emptied, and removes no row until it is complete.
                target.warnings.extend(Removals::after(0).warnings(&table));
                let unrecorded = target.meaning().record(client, &table);
                target.warnings.extend(unrecorded);
                continue;
            }
            if !self.version.no_publish {
                target.warnings.extend(loader::staged_line(&table));
            }
            let into = loader::Target::Existing(table, target.began);
            let mut version = NewVersion::new(client, &target.name, into, options);
            version.meaning = target.meaning();
            version.origin = target.origin();
            version.was_published = target.stored.sealed;
            let mut rows = StoredRows {
                filler: filler.clone(),
                source: target.source(),
                is_verified: by_turns || target.loses_rows(),
            };
            let of_all_tables = &mut |_| progress(filler.tally.progress());
            let version = version.load(&mut rows, false, of_all_tables)?;
            target.loaded = Some(version.generation());
            loaded.push((target, version));
            if by_turns {
                publish(client, std::mem::take(&mut loaded))?;
                capacity::await_heartbeats(client)?;
            }
        }
        // For sealed versions, the catalogue checks the erasures.
        loader::check_erasures(client, &erasures)?;
        publish(client, loaded)
    }

    fn chosen<'a>(&self, manifest: &'a Manifest) -> Vec<&'a StoredTable> {
        let is_named = |stored: &StoredTable| self.tables.iter().any(|name| stored.is_named(name));
        let all = manifest.tables.iter();
        Vec::from_iter(all.filter(|stored| self.tables.is_empty() || is_named(stored)))
    }

    fn new_name(&self, stored: &StoredTable) -> Option<&String> {
        let mut names = self.names.iter();
        let found = names.find(|(old, _)| old.as_ref().is_none_or(|old| stored.is_named(old)));
        found.map(|(_, new)| new)
    }

    /// Chooses and checks the tables.
    fn targets<'a>(
        &self,
        client: &Client,
        manifest: &'a Manifest,
        saved_bundles: &[BundleRecord],
    ) -> Result<Vec<Target<'a>>, SnapshotError> {
        let refuse = |why: String| Err(SnapshotError::Options(why));
        let named = |stored: &StoredTable| self.tables.iter().find(|name| stored.is_named(name));
        let chosen = self.chosen(manifest);
        let is_chosen = |name: &String| chosen.iter().any(|stored| stored.is_named(name));
        let version = &self.version;
        if version.replace_previous && !self.replace {
            return refuse("--replace-previous needs --replace".into());
        }
        let converts = version.cast.is_some() || version.quantize.is_some();
        let is_conditional = version.min_rows > 0 || version.if_version.is_some();
        let has_mutable = !self.seal && chosen.iter().any(|stored| !stored.sealed);
        if has_mutable && (converts || is_conditional || version.no_publish) {
            return refuse(
                "--cast, --quantize, --min-rows, --if-version and --no-publish need --seal".into(),
            );
        }
        if version.if_version.is_some() && chosen.len() > 1 {
            return refuse("--if-version is for one table: choose it with --table".into());
        }
        for (at, (old, new)) in self.names.iter().enumerate() {
            let is_second =
                |(other, _): &(Option<String>, String)| other == old || chosen.len() == 1;
            match old {
                None if chosen.len() > 1 => {
                    return refuse(format!(
                        "the snapshot has {} tables: choose one with --table, or write --as \
                         OLD={new}",
                        chosen.len()
                    ));
                }
                Some(old) if !is_chosen(old) => {
                    return refuse(format!(
                        "table '{old}' is renamed, but --table leaves it out"
                    ));
                }
                _ if self.names[..at].iter().any(is_second) => {
                    return refuse(format!("'{new}' is a second new name for one table"));
                }
                _ => {}
            }
        }
        let existing = client.list_tables()?;
        let bundles = client.bundle_records()?.bundles;
        let mut targets = Vec::<Target<'a>>::new();
        for stored in chosen {
            let is_in_full = named(stored).is_some_and(|name| *name != stored.spec.name);
            let renamed = self.new_name(stored);
            let (name, warning) = match (&self.bundle, renamed) {
                (Some(into), _) => {
                    match Self::name_in_bundle(into, &bundles, &stored.spec, renamed) {
                        Some(name) => (name, None),
                        None => continue,
                    }
                }
                (None, Some(new)) => (new.clone(), None),
                (None, None) => self.own_name(client, &stored.spec, is_in_full)?,
            };
            let full = in_full(client, &name);
            let mut same = existing.iter().filter(|own| own.spec.full_name() == full);
            if same.any(|own| self.keeps([&bundles, saved_bundles], own)) {
                continue;
            }
            if targets.iter().any(|target| target.spec.full_name() == full) {
                return refuse(format!("two tables would both be restored as '{full}'"));
            }
            let mut target = Target::plan(self, client, stored, &name, &existing)?;
            target.warnings.extend(warning);
            targets.push(target);
        }
        Ok(targets)
    }

    /// Chooses the target name of a table that is not renamed. The table keeps its tenant if the
    /// client may create tables there. Otherwise it moves to the client's tenant, and a warning is
    /// returned too. `is_in_full` says whether the caller named it as `TENANT/TABLE`.
    fn own_name(
        &self,
        client: &Client,
        spec: &TableSpec,
        is_in_full: bool,
    ) -> Result<(String, Option<String>), SnapshotError> {
        let full = spec.full_name();
        let own = &client.config().tenant;
        if spec.tenant == *own && !is_in_full {
            return Ok((spec.name.clone(), None));
        }
        // An admin of a table may replace its rows without the right to create one.
        if spec.tenant == *own || is_in_full && self.replace || may_create(client, &spec.tenant)? {
            return Ok((full, None));
        }
        if self.replace {
            return Err(SnapshotError::Options(format!(
                "the snapshot holds '{full}' of another tenant: name the table to replace, as in \
                 --table {full}"
            )));
        }
        let warning = format!(
            "table '{full}' was restored as '{own}/{}', because this client may not create tables \
             in tenant '{}'",
            spec.name, spec.tenant
        );
        Ok((spec.name.clone(), Some(warning)))
    }
}

const BY_TURNS: &str = "all new versions together do not fit beside the old ones, so the tables \
                        switch one after the other: --replace-previous makes room for all";

/// Publishes the versions of these tables, all or none.
fn publish(
    client: &Client,
    loaded: Vec<(&mut Target<'_>, Loaded<'_>)>,
) -> Result<(), SnapshotError> {
    let (mut targets, versions): (Vec<_>, Vec<_>) = loaded.into_iter().unzip();
    // A new table is unreadable without a version, so the publish alone makes all of them visible.
    // Complete each table first, so that a killed restore never leaves one served without its
    // protection.
    let mut new = targets.iter().filter(|target| target.has_no_rows());
    new.try_for_each(|target| target.complete(client))?;
    let published = loader::publish_all(versions);
    // Unless the catalogue has refused, the versions may be published.
    if !matches!(&published, Err(error) if error.refusal().is_some()) {
        targets.iter_mut().for_each(|own| own.is_touched = true);
    }
    for (target, version) in targets.iter_mut().zip(published?) {
        target.version = Some(version);
    }
    targets.iter().try_for_each(|own| own.complete(client))
}

/// Whether the client may create tables in a tenant.
fn may_create(client: &Client, tenant: &str) -> Result<bool, ClientError> {
    // No table has an empty name, so this succeeds only with the right to create tables.
    match client.check_quota(&format!("{tenant}/"), 0) {
        Ok(()) | Err(ClientError::Refused(Refusal::OverQuota { .. })) => Ok(true),
        Err(ClientError::Refused(Refusal::NotPermitted { .. })) => Ok(false),
        Err(error) => Err(error),
    }
}
