//! Erases rows from tables, with all their versions, and names what may still hold them.
//!
//! No list of erased keys is kept: it would be personal data itself. Every step can be repeated.

mod others;
mod report;
mod table;

use std::collections::BTreeSet;
use std::ops::ControlFlow;
use std::time::Duration;

use mneme_client::blocking::{Client, Table};
use mneme_client::{ClientError, KeyType, NodeProblem};
use mneme_files::RowKeys;
use mneme_proto::bundle::BundleName;
use mneme_proto::cache::not_for_caches;
use mneme_proto::health::Sickness;
use mneme_proto::map::TableState;
use mneme_proto::version::CLUSTER_VERSION_FIFTH;

use crate::limits::ERASURE_ROUNDS_MAX;
use crate::progress::OnProgress;
use crate::setters::setters;
use crate::text::joined;
use crate::{AdminError, bulk, keyed};
pub use report::{Erased, ErasedTable};
use table::TableErasure;

/// An erasure, with the options of `mneme table erase`.
///
/// ```no_run
/// # fn erase(client: &mneme_client::blocking::Client) -> Result<(), mneme_admin::AdminError> {
/// let erased = mneme_admin::Erase::new(["users", "users-live", "ranker:users"])
///     .keys(vec![7, 42])
///     .run(client)?;
/// assert!(erased.remaining.is_empty(), "{}", erased.text());
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[must_use]
pub struct Erase {
    tables: Vec<String>,
    keys: RowKeys,
    hash_ids: bool,
    dry_run: bool,
    release_mutable: bool,
    release_previous: bool,
    only_named: bool,
    deadline: Option<Duration>,
}

impl Erase {
    /// An erasure from these tables, in this order. Name a table before those that are published
    /// from it. `BUNDLE:TABLE` stands for that table in all versions of a bundle.
    pub fn new(tables: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            tables: tables.into_iter().map(Into::into).collect(),
            keys: RowKeys::default(),
            hash_ids: false,
            dry_run: false,
            release_mutable: false,
            release_previous: false,
            only_named: false,
            deadline: None,
        }
    }

    setters! {
        /// The keys or string ids whose rows are erased.
        pub fn keys(impl Into<RowKeys>);
        /// The keys are string ids, and tables of integer keys have their rows under their
        /// [`string_key`](mneme_client::string_key), as the hashed tables of torch's `attach` do.
        pub fn hash_ids(bool);
        /// Changes nothing, and reports what would be erased.
        pub fn dry_run(bool);
        /// Deletes all the mutable rows that a sealed version replaced, if they have one of the
        /// keys. They may be the only copy of a training's state.
        pub fn release_mutable(bool);
        /// Deletes a previous version instead of rewriting it, and also if its room is needed. The
        /// table then loses its rollback.
        pub fn release_previous(bool);
        /// Only warns of the rows in tables that are not named, such as copies and sources, and of
        /// those under the other form of an id. Otherwise they are in [`Erased::remaining`].
        pub fn only_named(bool);
        /// The deadline of each step. `None` stands for
        /// [`LONG_STEP_DEADLINE`](crate::limits::LONG_STEP_DEADLINE), and for 20 s where mutable
        /// rows are deleted.
        pub fn deadline(Option<Duration>);
    }

    /// The type of the tables' keys, for a caller that has them as text.
    #[doc(hidden)]
    pub fn key_type(&self, client: &Client) -> Result<KeyType, AdminError> {
        if self.hash_ids {
            return Ok(KeyType::String);
        }
        key_type_of(&self.open(client, &mut Erased::default())?)
    }

    /// The keys as string ids if they are hashed, and otherwise in the type of the tables' keys.
    fn keys_for(&self, tables: &[Table]) -> Result<RowKeys, AdminError> {
        let (keys, wanted) = (self.keys.clone(), key_type_of(tables)?);
        if !self.hash_ids {
            let mut ids = keys.strings.iter().flatten();
            if wanted == KeyType::U64
                && let Some(id) = ids.find(|id| RowKeys::integer_of(id).is_err())
            {
                return Err(AdminError::Mismatch(format!(
                    "id '{id:.40}' is no integer: if the tables have hashed string ids, give \
                     --hash-ids"
                )));
            }
            return keys.into_type(wanted).map_err(AdminError::Mismatch);
        }
        if keys.strings.is_none() && !keys.numbers.is_empty() {
            let line = "--hash-ids takes string ids: leave it out for keys that are hashed already";
            return Err(AdminError::Options(line.into()));
        }
        Ok(keys)
    }

    /// Erases the rows. They are gone from the tables only if [`Erased::remaining`] is empty.
    ///
    /// # Errors
    /// An unknown table, an incomplete one, a missing grant `admin` or keys of the wrong type,
    /// before anything is changed. After any other error, repeat the erasure.
    pub fn run(&self, client: &Client) -> Result<Erased, AdminError> {
        self.run_with(client, &mut |_| ControlFlow::Continue(()))
    }

    /// As [`Erase::run`]. `progress` is called meanwhile, and may stop the erasure.
    ///
    /// # Errors
    /// As [`Erase::run`].
    pub fn run_with(
        &self,
        client: &Client,
        progress: OnProgress<'_>,
    ) -> Result<Erased, AdminError> {
        let mut erased = Erased::default();
        let mut tables = self.open(client, &mut erased)?;
        let keys = self.keys_for(&tables)?;
        let mut seen = BTreeSet::new();
        let firsts = (0..keys.numbers.len()).filter(|at| seen.insert(keys.numbers[*at]));
        let mut keys = keys.select(Vec::from_iter(firsts).into_iter());
        (erased.keys, erased.dry_run) = (keys.numbers.len() as u64, self.dry_run);
        if keys.numbers.is_empty() {
            erased.remaining.clear();
            return Ok(erased);
        }
        for table in &tables {
            let checked = bulk::check_path(client, table);
            checked.map_err(|error| AdminError::from(error).about(bulk::NO_PATH))?;
        }
        erased.warnings.extend(keyed::padded_ids_warning(&keys));
        if key_type_of(&tables)? == KeyType::U64 {
            keys.strings = None;
        }
        let mut done = Vec::<Table>::new();
        // Meanwhile a table may be created again under its name, or a bundle may get a new version.
        for _ in 0..ERASURE_ROUNDS_MAX {
            for table in tables {
                let mut erasure = TableErasure::new(self, client, &table, &keys);
                let ended = erasure.run(&mut erased.remaining, progress);
                erased.tables.push(erasure.done);
                erased.warnings.append(&mut erasure.warnings);
                ended.map_err(|error| stopped(error, &erased))?;
                done.push(table);
            }
            let mut now = Erased::default();
            let opened = self.open(client, &mut now);
            tables = opened.map_err(|error| stopped(error, &erased))?;
            tables.retain(|table| done.iter().all(|own| own.id() != table.id()));
            now.remaining
                .retain(|line| !erased.remaining.contains(line));
            erased.remaining.append(&mut now.remaining);
            if tables.is_empty() {
                break;
            }
        }
        let late = |table| {
            format!(
                "table '{}' was created during the erasure: stop the job that creates it",
                name_of(table)
            )
        };
        erased.remaining.extend(tables.iter().map(late));
        self.report_others(client, &done, &keys, &mut erased)?;
        let missed = self.missed_warning(&erased);
        erased.warnings.extend(missed);
        erased.remaining.extend(of_nodes(client)?);
        let repositories = client.repositories()?;
        erased.repositories = repositories.into_iter().map(|own| own.name).collect();
        Ok(erased)
    }

    /// The warning of an erasure that may have looked for the wrong keys.
    fn missed_warning(&self, erased: &Erased) -> Option<String> {
        let mut ids = self.keys.strings.iter().flatten();
        let has_missed = erased.tables.iter().all(|own| own.rows < erased.keys);
        if has_missed && ids.any(|id| id.contains([',', '\t'])) {
            let line = "not all ids were found, and a comma or a tab counts as part of an id: if \
                        it separates ids, repeat the erasure with one id on each line";
            return Some(line.into());
        }
        if !erased.remaining.is_empty() || erased.tables.iter().any(ErasedTable::had_rows) {
            return None;
        }
        let line =
            "none of the keys was found: they are erased already, or belong to another table";
        Some(line.into())
    }

    /// Opens all tables, each once, and checks that the client may erase their rows.
    fn open(&self, client: &Client, erased: &mut Erased) -> Result<Vec<Table>, AdminError> {
        client.check_cluster_version("an erasure", CLUSTER_VERSION_FIFTH)?;
        let mut tables = Vec::new();
        for name in &self.tables {
            match name.split_once(':') {
                Some((bundle, short)) => {
                    tables.extend(of_bundle(client, bundle, short, &mut erased.remaining)?)
                }
                None => tables.push(by_name(client, name)?),
            }
        }
        let mut seen = BTreeSet::new();
        tables.retain(|table| seen.insert(table.id()));
        for table in &tables {
            if table.map().options.cache_layout.is_some() {
                return Err(not_for_caches("an erasure", &name_of(table)).into());
            }
            if table.map().state == TableState::Mutable {
                table.check_restored()?;
            }
            // Only the table's admins may list its grants.
            client.grants(&name_of(table))?;
        }
        Ok(tables)
    }
}

/// The error of an erasure that failed at the last of these tables. It lists the changes made so
/// far.
fn stopped(error: AdminError, erased: &Erased) -> AdminError {
    let last = erased.tables.last().map_or("", |own| &own.table);
    let mut about = format!("erasing stopped at table '{last}', so run it again");
    let changed = (erased.tables.iter()).filter(|own| own.has_changed() && !erased.dry_run);
    let changes = joined(changed.map(|own| own.text(false)), ". ");
    if !changes.is_empty() {
        about += &format!(" (done so far: {changes})");
    }
    match error {
        AdminError::Interrupted => AdminError::from(ClientError::Interrupted).about(about),
        other => other.about(about),
    }
}

fn name_of(table: &Table) -> String {
    table.spec().full_name()
}

fn key_type_of(tables: &[Table]) -> Result<KeyType, AdminError> {
    let first = tables.first();
    let first = first.ok_or_else(|| AdminError::Options("an erasure needs a table".into()))?;
    let key_type = first.spec().key_type;
    match tables.iter().find(|own| own.spec().key_type != key_type) {
        None => Ok(key_type),
        Some(other) => Err(AdminError::Options(format!(
            "only one of the tables '{}' and '{}' has string ids: erase them one after the other",
            name_of(first),
            name_of(other)
        ))),
    }
}

fn by_name(client: &Client, name: &str) -> Result<Table, AdminError> {
    client.table(name).map_err(|error| {
        let line = format!("'{name}' is a bundle: name its table, as {name}:TABLE");
        (client.bundle_record(name)).map_or(error.into(), |_| AdminError::Options(line))
    })
}

/// The table `short` of each version of a bundle. That includes the open one, and those whose
/// record was lost with the catalogue, since servers may still read them.
fn of_bundle(
    client: &Client,
    bundle: &str,
    short: &str,
    remaining: &mut Vec<String>,
) -> Result<Vec<Table>, AdminError> {
    let (record, _) = client.bundle_record(bundle)?;
    let all = record.versions.values().flat_map(|own| &own.tables);
    let mut all = Vec::from_iter(all.map(|(name, table)| (name.clone(), table.id)));
    for table in client.list_tables()? {
        if let Some((name, _, own)) = BundleName::of_table(&table.spec.tenant, &table.spec.name)
            && name == record.name
        {
            all.push((own.into(), table.table));
        }
    }
    if let Some(open) = &record.open {
        remaining.push(format!(
            "version {} of bundle '{bundle}' is open, and may still get the rows: wait until it is \
             committed or dropped",
            open.number
        ));
    }
    let ids = Vec::from_iter(all.iter().filter(|own| own.0 == short).map(|own| own.1));
    if ids.is_empty() {
        let names = joined(BTreeSet::from_iter(all.iter().map(|own| &own.0)), ", ");
        return Err(AdminError::Options(format!(
            "no version of bundle '{bundle}' has a table '{short}'; they have: {names}"
        )));
    }
    let tables = ids.into_iter().map(|id| client.table_by_id(id));
    Ok(tables.collect::<Result<_, _>>()?)
}

/// Names the nodes that may hold erased rows without the catalogue's knowledge.
fn of_nodes(client: &Client) -> Result<Vec<String>, ClientError> {
    let mut lines = Vec::new();
    for node in client.status()?.nodes.iter().filter(|node| node.entry.dead) {
        let name = &node.entry.name;
        lines.push(format!(
            "node '{name}' is dead or paused, and its disk may hold the rows: resume its process \
             if that still exists, or else start it; if it is gone for good, check in `mneme \
             status` which shards have no other copy, before you remove it and wipe its disk"
        ));
    }
    for problem in client.health()?.nodes {
        // On a failing disk a node can neither delete files nor rewrite its log.
        let of_disk = [Sickness::DiskHung, Sickness::DiskFull, Sickness::DiskFailed];
        if [NodeProblem::FILES_ASIDE, NodeProblem::LOG_KEPT].contains(&&*problem.cause)
            || of_disk.iter().any(|own| own.word() == problem.cause)
        {
            lines.push(format!("node '{}': {}", problem.node, problem.what));
        }
    }
    Ok(lines)
}
