//! Snapshots and repositories, as `mneme snapshot` and `mneme repository` handle them. Results are
//! returned as the JSON that those commands print.

use std::num::NonZeroU32;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::Duration;

use mneme_admin::NewBundleVersion;
use mneme_admin::snapshots::{
    self as admin, DeltaExport, NewRepository, Place, Restore, Snapshot, SnapshotAll, SnapshotError,
};
use mneme_client::blocking::Client;
use mneme_client::{ClientError, Level, Refusal, RepositoryChange, TierChoice};
use mneme_host::sync::lock;
use pyo3::prelude::*;
use serde::Serialize;

use crate::bundles::NewVersion;
use crate::errors::{self, OnProgress};
use crate::files::{Keys, VersionOptions, json, line, parsed, with_version};
use crate::fork::ProcessLocal;
use crate::link::Link;
use crate::log::detached;
use crate::table::deadline_of;

fn raise(py: Python<'_>, error: &SnapshotError) -> PyErr {
    let line = line(error);
    let class = match (error.root(), error.refusal()) {
        (SnapshotError::Client(cause), _) => return errors::with_message(py, None, cause, line),
        (SnapshotError::Options(_), _) => "InvalidError",
        (_, Some(Refusal::Snapshot { .. }) | None) => "SnapshotError",
        (_, Some(refusal)) => {
            return errors::with_message(py, None, &ClientError::Refused(refusal.clone()), line);
        }
    };
    errors::plain(py, class, line)
}

/// Calls `work` without the GIL, and passes it a progress callback that a signal stops.
fn call<T: Send>(
    py: Python<'_>,
    link: &Link,
    work: impl FnOnce(&Client, OnProgress<'_>) -> Result<T, SnapshotError> + Send,
) -> PyResult<T> {
    let live = link.live(py)?;
    let client = live.own(py)?;
    detached(py, || errors::interruptible(|check| work(client, check)))??
        .map_err(|error| raise(py, &error))
}

/// The snapshots in one place.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct Snapshots {
    link: Py<Link>,
    place: Place,
    deadline: Option<Duration>,
}

/// The options of `mneme snapshot restore`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct RestoreOptions<'py> {
    all: bool,
    tables: Vec<String>,
    names: Vec<(Option<String>, String)>,
    replace: bool,
    seal: bool,
    grants: bool,
    rows_only: bool,
    allow_erased: bool,
    erased_keys: Vec<(Option<String>, Keys<'py>)>,
    hash_ids: bool,
    /// Whether only the erasures are checked.
    checks_erasures: bool,
    dry_run: bool,
    version: VersionOptions,
    replicas: Option<u32>,
    nodes: Option<u32>,
    tier: Option<String>,
}

impl Snapshots {
    fn snapshot(
        &self,
        tables: Vec<String>,
        [name, since, group]: [Option<&str>; 3],
        full_every: Option<NonZeroU32>,
    ) -> Snapshot {
        Snapshot::new(tables, self.place.clone())
            .deadline(self.deadline)
            .name(name)
            .since(since)
            .full_every(full_every)
            .group(group)
    }

    /// Calls `work` as [`call`] does, and returns its report as JSON.
    fn run<T: Serialize + Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&Client, OnProgress<'_>) -> Result<T, SnapshotError> + Send,
    ) -> PyResult<String> {
        json(py, &call(py, self.link.get(), work)?)
    }

    fn report<T: Serialize + Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&admin::Snapshots, OnProgress<'_>) -> Result<T, SnapshotError> + Send,
    ) -> PyResult<String> {
        self.run(py, |client, check| {
            let snapshots = admin::Snapshots::open(client, &self.place)?;
            work(&snapshots.deadline(self.deadline), check)
        })
    }
}

#[pymethods]
impl Snapshots {
    #[new]
    fn new(py: Python<'_>, link: Py<Link>, place: &str, deadline: Option<f64>) -> PyResult<Self> {
        // The program may change its working directory while a snapshot is written.
        let place = match place.parse().map_err(|error| raise(py, &error))? {
            Place::Directory(path) => Place::Directory(std::path::absolute(path)?),
            other => other,
        };
        let deadline = deadline_of(py, deadline)?;
        Ok(Self {
            link,
            place,
            deadline,
        })
    }

    fn place(&self) -> String {
        self.place.to_string()
    }

    fn begin(
        &self,
        py: Python<'_>,
        tables: Vec<String>,
        name: Option<&str>,
        since: Option<&str>,
        group: Option<&str>,
        full_every: Option<NonZeroU32>,
    ) -> PyResult<PendingSnapshot> {
        let snapshot = self.snapshot(tables, [name, since, group], full_every);
        let pending = call(py, self.link.get(), |client, _| snapshot.begin(client))?;
        Ok(PendingSnapshot {
            name: pending.name().to_owned(),
            pending: ProcessLocal::new(Mutex::new(Some(pending))),
        })
    }

    fn create(
        &self,
        py: Python<'_>,
        tables: Vec<String>,
        name: Option<&str>,
        since: Option<&str>,
        group: Option<&str>,
        full_every: Option<NonZeroU32>,
    ) -> PyResult<String> {
        let snapshot = self.snapshot(tables, [name, since, group], full_every);
        self.run(py, |client, check| snapshot.run_with(client, check))
    }

    fn create_all(
        &self,
        py: Python<'_>,
        name: Option<&str>,
        since: Option<&str>,
        group: Option<&str>,
        full_every: Option<NonZeroU32>,
        keep: Option<NonZeroU32>,
    ) -> PyResult<String> {
        let snapshot = SnapshotAll::new(self.place.clone())
            .name(name)
            .since(since)
            .full_every(full_every)
            .group(group)
            .keep(keep)
            .deadline(self.deadline);
        self.run(py, |client, check| snapshot.run_with(client, check))
    }

    /// With `into`, the tables make a new version of a bundle.
    fn restore(
        &self,
        py: Python<'_>,
        name: &str,
        options: RestoreOptions<'_>,
        into: Option<NewVersion>,
    ) -> PyResult<String> {
        let mut restore = with_version!(py, Restore::new(self.place.at(name)), options.version)
            .all(options.all)
            .tables(options.tables)
            .replace(options.replace)
            .seal(options.seal)
            .grants(options.grants)
            .rows_only(options.rows_only)
            .allow_erased(options.allow_erased)
            .hash_ids(options.hash_ids)
            .dry_run(options.dry_run)
            .replicas(options.replicas)
            .nodes(options.nodes)
            .tier(parsed::<TierChoice>(py, "", options.tier)?)
            .deadline(self.deadline);
        for (old, new) in &options.names {
            restore = restore.rename(old.as_deref(), new);
        }
        for (table, keys) in options.erased_keys {
            restore = restore.erased_keys(table.as_deref(), keys);
        }
        if options.checks_erasures {
            return self.run(py, |client, _| restore.check_not_erased(client));
        }
        match into.map(NewBundleVersion::from) {
            Some(new) => self.run(py, |client, check| new.publish_with(client, restore, check)),
            None => self.run(py, |client, check| restore.run_with(client, check)),
        }
    }

    fn list(&self, py: Python<'_>) -> PyResult<String> {
        self.report(py, |snapshots, _| snapshots.list())
    }

    fn verify(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        let name = self.place.at(name).name;
        self.report(py, |snapshots, check| {
            snapshots.verify_with(name.as_deref(), check)
        })
    }

    fn delete(&self, py: Python<'_>, names: Vec<String>) -> PyResult<String> {
        self.report(py, |snapshots, _| snapshots.delete(&names))
    }

    fn prune(&self, py: Python<'_>, keep: u32, dry_run: bool) -> PyResult<String> {
        self.report(py, |snapshots, _| {
            if dry_run {
                snapshots.plan_prune(keep)
            } else {
                snapshots.prune(keep)
            }
        })
    }

    fn export_delta(
        &self,
        py: Python<'_>,
        table: &str,
        path: PathBuf,
        since: &str,
        until: &str,
        state: bool,
    ) -> PyResult<String> {
        let since = self.place.at(since);
        let until = self.place.at(until);
        let export = DeltaExport::new(table, path, since, until).state(state);
        self.run(py, |client, _| export.run(Some(client)))
    }
}

/// A snapshot whose files are being written.
#[pyclass(frozen, module = "mneme._mneme")]
#[derive(Debug)]
pub struct PendingSnapshot {
    #[pyo3(get)]
    name: String,
    /// `None` once the outcome has been taken.
    pending: ProcessLocal<Mutex<Option<admin::PendingSnapshot>>>,
}

impl PendingSnapshot {
    fn with<T: Send>(
        &self,
        py: Python<'_>,
        work: impl FnOnce(&mut Option<admin::PendingSnapshot>) -> T + Send,
    ) -> PyResult<T> {
        let Some(pending) = self.pending.get() else {
            let why = "the snapshot belongs to the process that began it";
            return Err(errors::plain(py, "MnemeError", why));
        };
        Ok(py.detach(|| work(&mut lock(pending))))
    }
}

#[pymethods]
impl PendingSnapshot {
    /// Waits up to `seconds`, and returns whether the snapshot has ended.
    fn wait_for(&self, py: Python<'_>, seconds: f64) -> PyResult<bool> {
        let timeout = Duration::try_from_secs_f64(seconds).unwrap_or_default();
        self.with(py, |pending| {
            pending.as_ref().is_none_or(|p| p.wait_for(timeout))
        })
    }

    fn cancel(&self, py: Python<'_>) -> PyResult<()> {
        self.with(py, |pending| {
            pending.iter().for_each(admin::PendingSnapshot::cancel)
        })
    }

    /// Returns the report of a snapshot that has ended, or raises its error. It does so once.
    fn take(&self, py: Python<'_>) -> PyResult<String> {
        let outcome = self.with(py, |pending| {
            pending.take().map(admin::PendingSnapshot::wait)
        })?;
        json(py, &outcome.transpose().map_err(|error| raise(py, &error))?)
    }
}

/// Returns what `mneme repository list --json` prints.
#[pyfunction]
pub fn list_repositories(py: Python<'_>, link: &Link) -> PyResult<String> {
    let all = call(py, link, |client, _| admin::list_repositories(client))?;
    json(py, &all)
}

/// Adds a repository, or without a URL removes it. Returns the warnings.
#[pyfunction]
pub fn set_repository(
    py: Python<'_>,
    link: &Link,
    name: String,
    url: Option<&str>,
    group: Option<&str>,
    read_only: bool,
) -> PyResult<Vec<String>> {
    call(py, link, |client, _| {
        let Some(url) = url else {
            client.change_repository(RepositoryChange::Remove { name })?;
            return Ok(Vec::new());
        };
        let new = NewRepository::new(name, url).group(group);
        Ok(new.read_only(read_only).run(client)?.warnings)
    })
}

/// Returns an error message if `path` is a URL instead of a local path.
#[pyfunction]
pub fn fault_of_path(path: PathBuf) -> Option<String> {
    mneme_proto::repository::check_local(&path).err()
}

/// Sets a client's access level for a repository.
#[pyfunction]
pub fn grant_repository(
    py: Python<'_>,
    link: &Link,
    name: String,
    principal: String,
    level: Option<&str>,
) -> PyResult<()> {
    let change = RepositoryChange::Grant {
        name,
        principal,
        level: parsed::<Level>(py, "", level)?,
    };
    call(py, link, |client, _| Ok(client.change_repository(change)?))
}
