//! Restores the tables of a snapshot.
//!
//! `all` first fills a new cluster's catalogue, if that is asked for.
//! `target` checks each table before anything changes, and then creates or empties it. `fill` moves
//! the rows. If that fails, the tables that the restore has created are dropped. A table that is
//! created or emptied has the option `restoring` until all tables are complete.

mod all;
mod fill;
pub(super) mod staging;
mod target;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::ops::ControlFlow;
use std::time::{Duration, Instant};

use mneme_client::blocking::Client;
use mneme_client::{ClientError, Refusal, check_version_rows};
use mneme_proto::schema::{TableSpec, TierChoice};
use mneme_snapshot::{Manifest, StoredTable};

use super::parallel::Tally;
use super::{Restored, RestoredTable, SnapshotError, SnapshotRef, Snapshots};
use crate::Removals;
use crate::limits::{HEARTBEAT_POLL_INTERVAL, LONG_STEP_DEADLINE};
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::{as_listed, in_full};
use fill::Filler;
use target::Target;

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
    replace_previous: bool,
    seal: bool,
    shards: Option<NonZeroU32>,
    replicas: Option<u32>,
    nodes: Option<u32>,
    tier: Option<TierChoice>,
    deadline: Option<Duration>,
}

impl Restore {
    /// A restore of all tables of a snapshot. Given a directory or repository, it uses the newest.
    pub fn new(from: impl Into<SnapshotRef>) -> Self {
        Self {
            from: from.into(),
            tables: Vec::new(),
            names: Vec::new(),
            all: false,
            replace: false,
            replace_previous: false,
            seal: false,
            shards: None,
            replicas: None,
            nodes: None,
            tier: None,
            deadline: None,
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
        /// First releases the version that a sealed table keeps for a rollback. Needs `replace`.
        pub fn replace_previous(bool);
        /// Restores all tables, even mutable ones, as sealed versions without optimizer state.
        pub fn seal(bool);
        /// The shards of new tables, a power of two. By default they are as in the snapshot.
        pub fn shards(impl Into<Option<NonZeroU32>>);
        /// The copies of each shard of new tables. By default they are as in the snapshot.
        pub fn replicas(impl Into<Option<u32>>);
        /// The nodes that each copy of a new table is placed on. A snapshot does not record them.
        pub fn nodes(impl Into<Option<u32>>);
        /// The memory tier of new tables. By default it is as in the snapshot.
        pub fn tier(impl Into<Option<TierChoice>>);
        /// The deadline of each step. `None` stands for [`LONG_STEP_DEADLINE`].
        pub fn deadline(Option<Duration>);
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
    /// [`SnapshotError::Refused`] if a table exists, is protected or does not fit; no table has
    /// changed then. After a later failure the message says what has become of the tables.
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
        let snapshots = Snapshots::open(client, &self.from.place)?.deadline(self.deadline);
        let manifest = self.manifest(client, &snapshots)?;
        let snapshot = snapshots.reference(&manifest.name);
        let (has_catalogue, mut warnings) =
            self.begin_with_catalogue(client, &snapshots, &manifest)?;
        let mut targets = self.targets(client, &manifest)?;
        target::check_quotas(client, &targets)?;
        target::check_memory(client, &snapshot, &targets)?;
        // Before existing rows are deleted, verify the snapshot and protect it from deletion.
        let losing = targets.iter().filter(|target| target.loses_rows());
        let losing = Vec::from_iter(losing.map(|target| target.stored));
        let _held = (!losing.is_empty()).then(|| snapshots.hold(&manifest.name));
        snapshots.verify_tables(&losing, progress)?;
        let filler = Filler {
            client,
            snapshots: &snapshots,
            tally: Tally::new(targets.iter().map(|target| target.stored.rows()).sum()),
            deadline: self.deadline.unwrap_or(LONG_STEP_DEADLINE),
            errors: Default::default(),
        };
        let mut room = Room::default();
        let mut restore = |target: &mut Target<'_>| {
            room.take(client, target.copy_bytes())?;
            let table = target.open(client)?;
            if target.is_sealed && target.existing.is_some() {
                let rows = check_version_rows(
                    &target.name,
                    target.stored.rows(),
                    table.published_rows(),
                    0,
                );
                target.warnings.extend(rows.unwrap_or_default());
            }
            filler.fill(target, &table, progress)?;
            if !target.is_sealed {
                let uncounted = fill::check_rows(target, &table)?;
                target.warnings.extend(uncounted);
                // The table is new or was emptied, and removes no row until it is complete.
                target.warnings.extend(Removals::after(0).warnings(&table));
            }
            Ok(RestoredTable {
                table: target.name.clone(),
                tenant: target.spec.tenant.clone(),
                listed_name: as_listed(client, &target.name),
                rows: target.stored.rows(),
                shards: target.spec.shards,
                state: if target.is_sealed {
                    "sealed"
                } else {
                    "mutable"
                },
                replaced: target.existing.is_some(),
            })
        };
        // The largest shards go first, because small ones that are spread evenly leave no room for
        // them.
        let mut order = Vec::from_iter(targets.iter_mut().enumerate());
        order.sort_by_key(|(_, target)| {
            Reverse(target.copy_bytes() / u64::from(target.spec.shards.max(1)))
        });
        let restored: Result<BTreeMap<_, _>, SnapshotError> = order
            .into_iter()
            .map(|(at, target)| restore(target).map(|table| (at, table)))
            .collect();
        let tables = restored.map_err(|error| error.during(target::undo(client, &targets)))?;
        targets
            .iter()
            .try_for_each(|target| target.complete(client))?;
        warnings.extend(targets.into_iter().flat_map(|target| target.warnings));
        Ok(Restored {
            snapshot,
            name: manifest.name.clone(),
            tables: tables.into_values().collect(),
            catalogue: has_catalogue,
            warnings,
        })
    }

    /// Chooses and checks the tables.
    fn targets<'a>(
        &self,
        client: &Client,
        manifest: &'a Manifest,
    ) -> Result<Vec<Target<'a>>, SnapshotError> {
        let refuse = |why: String| Err(SnapshotError::Options(why));
        let named = |stored: &StoredTable| self.tables.iter().find(|name| stored.is_named(name));
        let chosen = Vec::from_iter(
            manifest
                .tables
                .iter()
                .filter(|t| self.tables.is_empty() || named(t).is_some()),
        );
        let is_chosen = |name: &String| chosen.iter().any(|stored| stored.is_named(name));
        if self.replace_previous && !self.replace {
            return refuse("--replace-previous needs --replace".into());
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
        let mut targets = Vec::<Target<'a>>::new();
        for stored in chosen {
            let mut names = self.names.iter();
            let renamed =
                names.find(|(old, _)| old.as_ref().is_none_or(|old| stored.is_named(old)));
            let is_in_full = named(stored).is_some_and(|name| *name != stored.spec.name);
            let (name, warning) = match renamed {
                Some((_, new)) => (new.clone(), None),
                None => self.own_name(client, &stored.spec, is_in_full)?,
            };
            let full = in_full(client, &name);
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

/// Keeps a restore from outrunning the heartbeats, by whose free bytes the catalogue places shards.
#[derive(Default)]
struct Room {
    /// The bytes that even the fullest node takes; `None` before the first table.
    spare_bytes: Option<u64>,
}

impl Room {
    /// Counts a table of `bytes`. If some node might not take it, first waits for new heartbeats.
    fn take(&mut self, client: &Client, bytes: u64) -> Result<(), ClientError> {
        let begun = Instant::now();
        let is_first = self.spare_bytes.is_none();
        while self.spare_bytes.is_none_or(|spare| spare < bytes) {
            let waited = begun.elapsed();
            let mut nodes = client.status()?.nodes;
            nodes.retain(|node| node.alive);
            if is_first
                || nodes
                    .iter()
                    .all(|node| u128::from(node.silent_ms) < waited.as_millis())
            {
                let memory = nodes
                    .iter()
                    .flat_map(|node| &node.pools)
                    .map(|pool| pool.limit_bytes.saturating_sub(pool.used_bytes));
                let disks = nodes
                    .iter()
                    .flat_map(|node| &node.disk)
                    .map(|disk| disk.free_bytes);
                // Half is left for keys, indexes and rounding.
                self.spare_bytes = memory.chain(disks).min().map(|free| free / 2);
                break;
            }
            std::thread::sleep(HEARTBEAT_POLL_INTERVAL);
        }
        self.spare_bytes = self.spare_bytes.map(|spare| spare.saturating_sub(bytes));
        Ok(())
    }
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
