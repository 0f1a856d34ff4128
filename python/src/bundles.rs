//! Bundles: reading them, and what `mneme bundle` does. Reports travel as the JSON that it prints.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use mneme_admin::reports::BundleReport;
use mneme_admin::{NewBundleVersion, Prune};
use mneme_client::{Level, blocking};
use mneme_host::sync::lock;
use mneme_proto::bundle::BundleEdit;
use pyo3::prelude::*;

use crate::errors;
use crate::files::parsed;
use crate::fork::ProcessLocal;
use crate::link::{Link, Live, json};
use crate::table::Table;

/// A pinned or followed bundle. It is opened on first use, and again in a forked child.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct BundleReader {
    link: Py<Link>,
    name: String,
    /// Locked only under the GIL, as `Link::live`.
    opened: Mutex<Option<Arc<Connected<blocking::Bundle>>>>,
}

/// A handle with the connection that it belongs to.
struct Connected<T> {
    handle: ProcessLocal<T>,
    live: Arc<Live>,
}

/// One version of a bundle, open in the process that took it.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct OpenedVersion {
    opened: Connected<blocking::BundleVersion>,
    #[pyo3(get)]
    number: u64,
    #[pyo3(get)]
    note: String,
    /// The short name, the own name and the id of each table.
    #[pyo3(get)]
    tables: Vec<(String, String, u64)>,
}

impl BundleReader {
    fn opened(&self, py: Python<'_>) -> PyResult<Arc<Connected<blocking::Bundle>>> {
        let link = self.link.get();
        let found = lock(&self.opened).clone();
        if let Some(opened) = found.filter(|opened| link.is_live(&opened.live)) {
            return Ok(opened);
        }
        let live = link.live(py)?;
        let handle = ProcessLocal::new(link.call(py, None, |client| client.bundle(&self.name))?);
        let opened = Arc::new(Connected { handle, live });
        *lock(&self.opened) = Some(opened.clone());
        Ok(opened)
    }
}

#[pymethods]
impl BundleReader {
    #[new]
    fn new(link: Py<Link>, name: String) -> Self {
        let opened = Mutex::default();
        Self { link, name, opened }
    }

    /// The current version, unless that is `known`.
    fn other_than(
        &self,
        py: Python<'_>,
        known: Option<&OpenedVersion>,
    ) -> PyResult<Option<OpenedVersion>> {
        let opened = self.opened(py)?;
        let version = opened.handle.own(py)?.current();
        let known = known.and_then(|known| known.opened.handle.get());
        if known.is_some_and(|known| known.is(&version)) {
            return Ok(None);
        }
        let entry = |short: &str| {
            let table = version.table(short).ok()?;
            Some((short.into(), table.spec().name.clone(), table.id().0))
        };
        let names = version.table_names().into_iter();
        Ok(Some(OpenedVersion {
            tables: Vec::from_iter(names.filter_map(entry)),
            number: version.number(),
            note: version.note().into(),
            opened: Connected {
                handle: ProcessLocal::new(version),
                live: opened.live.clone(),
            },
        }))
    }

    /// Returns the fault, and forwards its log line: an idle process makes no other call to do so.
    fn fault(&self, py: Python<'_>) -> PyResult<Option<String>> {
        let fault = self.opened(py)?.handle.own(py)?.fault();
        if fault.is_some() {
            crate::log::forward(py)?;
        }
        Ok(fault)
    }
}

#[pymethods]
impl OpenedVersion {
    /// Makes `table`, which is not open yet, a handle of the table with this short name.
    fn open_as(&self, py: Python<'_>, name: &str, table: &Table) -> PyResult<()> {
        let found = self.opened.handle.own(py)?.table(name);
        let found = found.map_err(|error| errors::of_client(py, Some(name), &error))?;
        table.adopt(py, self.opened.live.clone(), found)
    }
}

/// The options of `mneme bundle begin` and `commit`.
#[derive(Debug, FromPyObject)]
#[pyo3(from_item_all)]
pub struct NewVersion {
    bundle: String,
    note: String,
    number: Option<u64>,
    writers: Vec<String>,
    replace_open: bool,
    replace_open_after_ms: Option<u64>,
    reuse: Vec<String>,
    without: Vec<String>,
    force: bool,
    label: Option<String>,
}

impl From<NewVersion> for NewBundleVersion {
    fn from(new: NewVersion) -> Self {
        Self::new(new.bundle)
            .note(new.note)
            .number(new.number)
            .writers(new.writers)
            .replace_open(new.replace_open)
            .replace_open_after(new.replace_open_after_ms.map(Duration::from_millis))
            .reuse(new.reuse)
            .without(new.without)
            .force(new.force)
            .label(new.label)
    }
}

/// The calls of `mneme.bundles.Bundles`.
#[pyclass(frozen, module = "mneme._mneme")]
pub struct BundleLink(Py<Link>);

#[pymethods]
impl BundleLink {
    #[new]
    const fn new(link: Py<Link>) -> Self {
        Self(link)
    }

    fn begin(&self, py: Python<'_>, new: NewVersion) -> PyResult<u64> {
        let new = NewBundleVersion::from(new);
        (self.0.get()).call(py, None, |client| Ok(new.begin(client)?.keep()))
    }

    fn commit(&self, py: Python<'_>, new: NewVersion, number: u64, adopt: bool) -> PyResult<()> {
        let new = NewBundleVersion::from(new);
        self.0.get().call(py, None, |client| {
            if adopt {
                new.adopt(client, number)
            } else {
                new.commit(client, number)
            }
        })
    }

    /// Commits the version. If that fails, discards it unless it has mutable tables.
    fn commit_or_discard(&self, py: Python<'_>, new: NewVersion, number: u64) -> PyResult<()> {
        let new = NewBundleVersion::from(new);
        let commit = |client: &blocking::Client| new.resume(client, number).commit().map(drop);
        self.0.get().call(py, None, commit)
    }

    fn discard(&self, py: Python<'_>, name: &str, number: u64) -> PyResult<()> {
        let edit = BundleEdit::Discard { number };
        (self.0.get()).call(py, None, |client| client.edit_bundle(name, edit).map(drop))
    }

    fn label(
        &self,
        py: Python<'_>,
        name: &str,
        label: &str,
        to: Option<u64>,
    ) -> PyResult<Option<u64>> {
        (self.0.get()).call(py, None, |client| client.label_bundle(name, label, to))
    }

    fn rollback(&self, py: Python<'_>, name: &str, left: Option<u64>) -> PyResult<u64> {
        (self.0.get()).call(py, None, |client| Ok(client.rollback_bundle(name, left)?.1))
    }

    fn remove(&self, py: Python<'_>, name: &str, number: Option<u64>) -> PyResult<()> {
        (self.0.get()).call(py, None, |client| client.drop_bundle(name, number))
    }

    fn prune(
        &self,
        py: Python<'_>,
        name: &str,
        idle: Option<f64>,
        keep: usize,
        with_mutable: Vec<u64>,
        dry_run: bool,
    ) -> PyResult<String> {
        let idle = idle.map(Duration::try_from_secs_f64).transpose();
        let idle = idle.map_err(|_| errors::invalid(py, "idle: give 0 or more seconds"))?;
        let prune = Prune::new(name)
            .idle(idle)
            .keep(keep)
            .with_mutable(with_mutable)
            .dry_run(dry_run);
        (self.0.get()).call(py, None, |client| json(&prune.run(client)?))
    }

    fn list(&self, py: Python<'_>) -> PyResult<String> {
        (self.0.get()).call(py, None, |client| json(&BundleReport::all(client)?))
    }

    fn describe(&self, py: Python<'_>, name: &str) -> PyResult<String> {
        (self.0.get()).call(py, None, |client| json(&BundleReport::of(client, name)?))
    }

    fn grant(
        &self,
        py: Python<'_>,
        name: &str,
        to: &str,
        level: Option<&str>,
    ) -> PyResult<Vec<String>> {
        let level = parsed::<Level>(py, "", level)?;
        (self.0.get()).call(py, None, |client| {
            Ok(client.grant_bundle(name, to, level)?.unreached)
        })
    }
}
